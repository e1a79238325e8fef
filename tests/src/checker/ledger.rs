//! The files of a `test-backend` with `LEDGER`. They show which writes they hold, and whether they are of one instant.
//!
//! Each backend appends its writes, numbered from 1, to `writes-TOKEN`. After each write, and on a timer, it rewrites `round-0`,
//! `round-1`, … in that order, with the number of the round and of all writes. So at any instant no such file is ahead of an earlier
//! one, and none is more than a round or a write behind. A copy that is taken while the backend runs breaks this order.
//!
//! With [`WriteStyle::Replace`], each write makes a new `writes-TOKEN.NUMBER` and deletes the old one.
//! Nothing is ever synced.
//!
//! Every other round file is written through a shared mapping, which changes neither its size nor its times.
//! A capture that only compared those before and after reading would otherwise notice each write by itself.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Enough that reading them all takes about as long as the time between two rounds.
const ROUND_FILES: usize = 24;
/// The subdirectory in which a command that runs in the backend keeps a ledger of rounds alone.
pub const COMMAND_DIR: &str = "command";

/// What a key's directory holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contents {
    /// The number of writes of each backend, by its token.
    pub writes: BTreeMap<u64, u64>,
    /// Why no backend can have left the directory like this.
    pub torn: Option<String>,
}

/// How a backend adds a write to its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteStyle {
    /// A power cut loses the last writes.
    Append,
    /// A power cut may keep the new file's name without its data, and so lose all writes.
    Replace,
}

/// The open files of a running backend.
#[derive(Debug)]
pub struct Ledger {
    /// The file that holds its writes now.
    writes: PathBuf,
    style: WriteStyle,
    rounds: Vec<RoundFile>,
    round: u64,
    own_writes: u64,
    earlier_writes: u64,
}

/// It holds one `u64`, so that no stop or kill can split a write: the round in its upper half, and the writes in its lower half.
#[derive(Debug)]
enum RoundFile {
    Written(File),
    Mapped(&'static AtomicU64),
}

impl RoundFile {
    fn open(path: &Path, is_mapped: bool) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).read(true).write(true).truncate(false).open(path)?;
        if !is_mapped {
            return Ok(Self::Written(file));
        }
        file.set_len(8)?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the descriptor is open, and the kernel chooses the address.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), 8, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if at == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the mapping is aligned to a page, is never removed, and is used only through this reference.
        Ok(Self::Mapped(unsafe { AtomicU64::from_ptr(at.cast()) }))
    }

    fn write(&self, value: u64) -> io::Result<()> {
        match self {
            Self::Written(file) => file.write_all_at(&value.to_ne_bytes(), 0)?,
            Self::Mapped(mapped) => mapped.store(value, Ordering::SeqCst),
        }
        Ok(())
    }
}

fn numbers_up_to(count: u64) -> String {
    (1..=count).map(|number| number.to_string() + "\n").collect()
}

fn round_paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..ROUND_FILES).map(|number| dir.join(format!("round-{number}")))
}

/// The round and the number of writes in one file. A file that is not written yet has zeros.
fn read_round(path: &Path) -> (u64, u64) {
    let value = fs::read(path).unwrap_or_default().try_into().map_or(0, u64::from_ne_bytes);
    (value >> 32, value & u64::from(u32::MAX))
}

impl Contents {
    /// Reads a directory that no backend is writing.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let mut contents = Self::default();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let stem = name.split('.').next().unwrap_or_default();
            let Some(Ok(token)) = stem.strip_prefix("writes-").map(str::parse) else { continue };
            let found = fs::read(entry.path())?;
            let count = found.iter().filter(|byte| **byte == b'\n').count() as u64;
            if found != numbers_up_to(count).as_bytes() {
                contents.torn = Some(format!("{name} does not count from 1 to {count}"));
            }
            // A backend may have ended before it deleted the old file.
            let most = contents.writes.entry(token).or_default();
            *most = count.max(*most);
        }
        let rounds: Vec<_> = round_paths(dir).map(|path| read_round(&path)).collect();
        let (first, last, writes) =
            (rounds[0], rounds[ROUND_FILES - 1], contents.writes.values().sum::<u64>());
        let is_in_order = rounds.is_sorted_by(|earlier, later| earlier >= later) && first.0 - last.0 <= 1;
        if !is_in_order || !(first.1..=last.1.saturating_add(1)).contains(&writes) {
            contents.torn = Some(format!("{writes} writes, beside these rounds and writes: {rounds:?}"));
        }
        let of_command = dir.join(COMMAND_DIR);
        if contents.torn.is_none() && of_command.is_dir() {
            contents.torn = Self::of(&of_command)?.torn.map(|why| format!("in a command's files, {why}"));
        }
        Ok(contents)
    }
}

impl Ledger {
    /// Continues on what was `found` in the directory.
    pub fn open(dir: &Path, token: u64, found: &Contents, style: WriteStyle) -> io::Result<Self> {
        let writes = dir.join(format!("writes-{token}"));
        File::create_new(&writes)?;
        let open = |(number, path): (usize, PathBuf)| RoundFile::open(&path, number % 2 == 1);
        let ledger = Self {
            writes,
            style,
            rounds: round_paths(dir).enumerate().map(open).collect::<io::Result<_>>()?,
            round: round_paths(dir).next().map_or(0, |first| read_round(&first).0),
            own_writes: 0,
            earlier_writes: found.writes.values().sum(),
        };
        // The previous backend may have ended in the middle of this round.
        ledger.write_round()?;
        Ok(ledger)
    }

    /// Adds a write, and returns its number.
    pub fn write(&mut self) -> io::Result<u64> {
        self.own_writes += 1;
        match self.style {
            WriteStyle::Append => {
                let mut file = OpenOptions::new().append(true).open(&self.writes)?;
                file.write_all(format!("{}\n", self.own_writes).as_bytes())?;
            }
            WriteStyle::Replace => {
                let aside = self.writes.with_file_name("next");
                let new = self.writes.with_extension(self.own_writes.to_string());
                fs::write(&aside, numbers_up_to(self.own_writes))?;
                fs::rename(aside, &new)?;
                fs::remove_file(std::mem::replace(&mut self.writes, new))?;
            }
        }
        self.next_round()?;
        Ok(self.own_writes)
    }

    /// The number of this backend's writes so far.
    pub fn own_writes(&self) -> u64 {
        self.own_writes
    }

    /// Rewrites the files of the rounds.
    pub fn next_round(&mut self) -> io::Result<()> {
        self.round += 1;
        self.write_round()
    }

    fn write_round(&self) -> io::Result<()> {
        let value = (self.round << 32) | (self.earlier_writes + self.own_writes);
        self.rounds.iter().try_for_each(|file| file.write(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_two_instants_are_torn_unless_a_backend_can_have_ended_there() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, rounds) = (dir.path(), round_paths(dir.path()).collect::<Vec<_>>());
        let mut ledger = Ledger::open(dir, 5, &Contents::of(dir).unwrap(), WriteStyle::Append).unwrap();
        ledger.write().unwrap();
        let earlier = fs::read(&rounds[0]).unwrap();
        ledger.write().unwrap();
        let is_torn_with = |path: &Path, stale: &[u8]| {
            let current = fs::read(path).unwrap();
            fs::write(path, stale).unwrap();
            let torn = Contents::of(dir).unwrap().torn;
            fs::write(path, current).unwrap();
            torn.is_some()
        };
        assert!(is_torn_with(&rounds[3], &earlier));
        assert!(is_torn_with(&dir.join("writes-5"), b"1\n"));
        assert!(is_torn_with(&dir.join("writes-5"), b"1\n3\n"));
        assert!(is_torn_with(&rounds[ROUND_FILES - 1], b""));

        fs::write(&rounds[ROUND_FILES - 1], earlier).unwrap();
        let found = Contents::of(dir).unwrap();
        assert_eq!(found, Contents { writes: [(5, 2)].into(), torn: None });
        assert_eq!(Ledger::open(dir, 7, &found, WriteStyle::Replace).unwrap().write().unwrap(), 1);
        assert_eq!(Contents::of(dir).unwrap(), Contents { writes: [(5, 2), (7, 1)].into(), torn: None });
        assert!(is_torn_with(&dir.join("writes-7.1"), b""));
    }
}
