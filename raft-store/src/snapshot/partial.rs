//! A partly received snapshot, from which a broken transfer resumes, even after a restart of either side.
//!
//! ```text
//! snapshots/incoming-4/          what has arrived from member 4
//! snapshots/incoming-4.header    what is to arrive: description and files
//! ```
//!
//! All progress is on disk. To resume, the receiver sends its position and the checksum of everything before
//! it. The sender resumes there if its own files match, and restarts if not. A torn or corrupt piece thus
//! costs a transfer, but never yields a wrong snapshot.
//!
//! Only one partial transfer is kept at a time.

use crate::raft::encoding::WireVote;
use crate::snapshot::messages::SnapshotHeader;
use crate::system::disk_space::{check_room, free_bytes};
use crate::system::files::{remove_dir_if_there, remove_entry, sync_dir, write_durably};
use crate::system::raft_thread::may_wait_for_disk;
use holdfast_tables::codec::encode;
use holdfast_types::if_there;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ResumePoint {
    /// The index, in the header's list, of the first incomplete file.
    pub file: usize,
    /// How many bytes of the first incomplete file have arrived.
    pub offset: u64,
    /// The CRC-32 of all bytes that have arrived, across all files.
    pub crc: u32,
}

#[derive(Debug)]
pub struct Partial {
    pub dir: PathBuf,
    header: PathBuf,
    files: Vec<(String, u64)>,
}

/// Returns whether `name`, in the snapshots' directory, belongs to an incoming transfer.
pub fn is_incoming(name: &str) -> bool {
    name.starts_with("incoming-")
}

/// Adds up to `bytes` of the file at `path` to `hash`, and returns how many bytes it read.
fn add_file(hash: &mut crc32fast::Hasher, path: &Path, bytes: u64) -> io::Result<u64> {
    may_wait_for_disk();
    let mut source = File::open(path)?.take(bytes);
    let mut buffer = vec![0; READ_BYTES];
    let mut done = 0;
    loop {
        let read = match source.read(&mut buffer) {
            Ok(0) => return Ok(done),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hash.update(&buffer[..read]);
        done += read as u64;
    }
}

/// Returns the checksum of `files` up to `offset` in file number `file`. Fails if they are shorter.
pub fn checksum_before(dir: &Path, files: &[(String, u64)], file: usize, offset: u64) -> io::Result<u32> {
    let mut hash = crc32fast::Hasher::new();
    for (number, (name, size)) in files.iter().enumerate().take(file.saturating_add(1)) {
        let bytes = if number < file { *size } else { offset };
        if bytes > *size || (bytes > 0 && add_file(&mut hash, &dir.join(name), bytes)? != bytes) {
            return Err(io::Error::other(format!("{name} is shorter than {bytes} bytes")));
        }
    }
    Ok(hash.finalize())
}

impl Partial {
    /// Resumes or starts this snapshot's transfer from `sender`. Deletes every other partial snapshot.
    pub fn open(root: &Path, sender: u64, header: &SnapshotHeader) -> io::Result<(Self, ResumePoint)> {
        let name = format!("incoming-{sender}");
        let this = Self {
            dir: root.join(&name),
            header: root.join(format!("{name}.header")),
            files: header.files.clone(),
        };
        for entry in std::fs::read_dir(root)? {
            let entry = entry?;
            let path = entry.path();
            if is_incoming(&entry.file_name().to_string_lossy()) && path != this.dir && path != this.header {
                remove_entry(&entry)?;
            }
        }
        // Ignore the vote when comparing, because a leader sends the same snapshot again in its next term.
        let vote = WireVote { term: 0, node: 0, committed: false };
        let described = encode(&SnapshotHeader { vote, ..header.clone() });
        let same = std::fs::read(&this.header).is_ok_and(|found| found == described);
        if same
            && this.dir.is_dir()
            && let Some(resume) = this.resume_point()?
        {
            return Ok((this, resume));
        }
        this.remove()?;
        std::fs::create_dir_all(&this.dir)?;
        write_durably(&this.header, &described)?;
        Ok((this, ResumePoint::default()))
    }

    /// Returns the position after the received bytes, or `None` if the files do not fit this snapshot.
    fn resume_point(&self) -> io::Result<Option<ResumePoint>> {
        let mut hash = crc32fast::Hasher::new();
        for (file, (name, size)) in self.files.iter().enumerate() {
            let path = self.dir.join(name);
            let there = if_there(std::fs::metadata(&path))?.map_or(0, |meta| meta.len());
            if there > *size {
                return Ok(None);
            }
            if there > 0 {
                add_file(&mut hash, &path, there)?;
            }
            if there < *size {
                return Ok(Some(ResumePoint { file, offset: there, crc: hash.finalize() }));
            }
            // An empty file is complete as soon as it exists, so create it.
            if *size == 0 {
                File::create(&path)?;
            }
        }
        Ok(Some(ResumePoint { file: self.files.len(), offset: 0, crc: hash.finalize() }))
    }

    /// Fails if `missing` more bytes would cut into the disk reserve. Then also deletes the partial snapshot,
    /// since this replica may need the space.
    pub fn check_room(&self, missing: u64, reserve: u64) -> io::Result<()> {
        let fits = check_room(missing, free_bytes(&self.dir)?, reserve);
        fits.or_else(|why| {
            self.remove()?;
            Err(io::Error::other(why))
        })
    }

    pub fn restart(&self) -> io::Result<()> {
        remove_dir_if_there(&self.dir)?;
        std::fs::create_dir_all(&self.dir)
    }

    pub fn sync(&self) -> io::Result<()> {
        for (name, _) in &self.files {
            File::open(self.dir.join(name))?.sync_all()?;
        }
        sync_dir(&self.dir)
    }

    /// Removes the header file, once the directory has been renamed or deleted.
    pub fn forget(&self) -> io::Result<()> {
        if_there(std::fs::remove_file(&self.header)).map(drop)
    }

    pub fn remove(&self) -> io::Result<()> {
        self.forget()?;
        remove_dir_if_there(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::encoding::{
        WireLogId, WireMembership, WireSnapshotMeta, WireStoredMembership, WireVote,
    };

    fn header(index: u64, files: &[(&str, u64)]) -> SnapshotHeader {
        let membership = WireMembership { configs: Vec::new(), nodes: Default::default() };
        SnapshotHeader {
            vote: WireVote { term: 1, node: 1, committed: true },
            meta: WireSnapshotMeta {
                last_log_id: Some(WireLogId { term: 1, index }),
                membership: WireStoredMembership { log_id: None, membership },
            },
            files: files.iter().map(|(name, size)| ((*name).to_owned(), *size)).collect(),
        }
    }

    #[test]
    fn a_transfer_continues_where_it_stopped_if_the_checksums_agree() {
        let here = tempfile::tempdir().unwrap();
        let there = tempfile::tempdir().unwrap();
        let files = [("a", 5), ("b", 0), ("c", 6)];
        for (name, content) in [("a", "12345"), ("b", ""), ("c", "abcdef")] {
            std::fs::write(there.path().join(name), content).unwrap();
        }
        let wanted = header(7, &files);
        let (partial, resume) = Partial::open(here.path(), 2, &wanted).unwrap();
        assert_eq!(resume, ResumePoint::default());
        std::fs::write(partial.dir.join("a"), "12345").unwrap();
        std::fs::write(partial.dir.join("c"), "abc").unwrap();
        // Also in another term, and after a restart.
        let mut again = wanted.clone();
        again.vote.term = 9;
        let (partial, resume) = Partial::open(here.path(), 2, &again).unwrap();
        assert_eq!((resume.file, resume.offset), (2, 3));
        let sent = checksum_before(there.path(), &wanted.files, resume.file, resume.offset).unwrap();
        assert_eq!(resume.crc, sent);
        // A changed byte is noticed.
        std::fs::write(partial.dir.join("c"), "abX").unwrap();
        let (_, resume) = Partial::open(here.path(), 2, &wanted).unwrap();
        assert_ne!(resume.crc, checksum_before(there.path(), &wanted.files, 2, 3).unwrap());
        std::fs::write(partial.dir.join("c"), "abcdef").unwrap();
        let (_, resume) = Partial::open(here.path(), 2, &wanted).unwrap();
        assert_eq!((resume.file, resume.offset), (3, 0));
        assert_eq!(resume.crc, checksum_before(there.path(), &wanted.files, 3, 0).unwrap());
    }

    #[test]
    fn pieces_of_another_snapshot_or_too_many_bytes_are_thrown_away() {
        let root = tempfile::tempdir().unwrap();
        let wanted = header(7, &[("a", 5)]);
        let (partial, _) = Partial::open(root.path(), 2, &wanted).unwrap();
        std::fs::write(partial.dir.join("a"), "123456").unwrap();
        assert_eq!(Partial::open(root.path(), 2, &wanted).unwrap().1, ResumePoint::default());
        std::fs::write(partial.dir.join("a"), "123").unwrap();
        assert_eq!(Partial::open(root.path(), 2, &header(8, &[("a", 5)])).unwrap().1, ResumePoint::default());
        std::fs::write(partial.dir.join("a"), "123").unwrap();
        // Another leader's begins; at most one is kept.
        assert_eq!(Partial::open(root.path(), 3, &wanted).unwrap().1, ResumePoint::default());
        let names: Vec<_> = std::fs::read_dir(root.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names.len(), 2, "{names:?}");
        assert!(!partial.dir.exists());
    }

    #[test]
    fn what_does_not_fit_above_the_reserve_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let (partial, _) = Partial::open(root.path(), 2, &header(7, &[("a", 5)])).unwrap();
        std::fs::write(partial.dir.join("a"), "123").unwrap();
        partial.check_room(2, 0).unwrap();
        assert!(partial.dir.exists());
        let refused = partial.check_room(2, u64::MAX).unwrap_err().to_string();
        assert!(refused.starts_with("2 more bytes do not fit"), "{refused}");
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_resume_point_beyond_the_senders_files_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a"), "123").unwrap();
        assert!(checksum_before(dir.path(), &[("a".to_owned(), 3)], 0, 4).is_err());
        assert!(checksum_before(dir.path(), &[("a".to_owned(), 9)], 0, 4).is_err());
    }
}
