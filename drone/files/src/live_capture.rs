//! Captures a directory as it is at one instant, while its writers are stopped for as short a time as possible.
//!
//! The listing is always made during the stop. A file's content is then one of three:
//!
//! | the file | its content |
//! | --- | --- |
//! | has the stamp of an earlier read that [can be trusted](KnownFile::is_trusted) | is known |
//! | is beyond a small budget, and not mapped | is read after the stop, and counts if its stamp stays the same |
//! | any other | is read during the stop |
//!
//! New blocks go to a spool, because a stop must not wait for the store.

use crate::budget::Turn;
use crate::capture::FileLocation;
use crate::error::{FilesError, Result};
use crate::listing::{Inode, Listing, Stamp, TICK, has_trusted_times, is_distant};
use crate::packer::{Packer, Reusable, is_zeros};
use crate::settled::Settled;
use crate::tree::{BLOCK_BYTES, BlockHash, block_hash, check_data};
use crate::writers::Writers;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Instant;
use tempfile::SpooledTempFile;

/// So much is read during a stop even if it could be read afterwards, which risks a second stop.
const STOPPED_BYTES_MAX: u64 = 16 << 20;
/// The same for files that have changed since they were last read, and so are likely to change again.
const STOPPED_CHANGING_BYTES_MAX: u64 = 64 << 20;
/// Opening a file takes about as long as reading so much.
const OPEN_BYTES: u64 = 16 << 10;
/// The last of these stops leaves nothing for afterwards.
const STOPS_MAX: u32 = 3;
/// A larger spool is a file without a name.
const SPOOL_MEMORY_MAX: usize = 1 << 20;

/// What a read of a file has found.
pub(crate) struct KnownFile {
    pub stamp: Stamp,
    /// A write may have left no trace in the stamp.
    pub was_mapped: bool,
    /// Any write since the read has changed the stamp.
    pub is_trusted: bool,
    /// The index and hash of each block that has more than zeros.
    pub blocks: Vec<(u32, BlockHash)>,
}

/// Reads and hashes a file. Returns `None` if it does not have this stamp throughout.
pub(crate) fn hash_file(
    location: &FileLocation<'_>,
    file: &File,
    stamp: Stamp,
    mut each: impl FnMut(&[u8], Option<BlockHash>) -> Result<()>,
) -> Result<Option<Vec<(u32, BlockHash)>>> {
    let is_same = || rustix::fs::fstat(file).is_ok_and(|stat| Stamp::of(&stat) == stamp);
    let mut blocks = Vec::new();
    let read = location.read_blocks(file, stamp.size, |position, data| {
        let hash = (!is_zeros(data)).then(|| block_hash(data));
        each(data, hash)?;
        blocks.extend(hash.map(|hash| ((position / BLOCK_BYTES as u64) as u32, hash)));
        // A large file is given up early.
        if blocks.len() % 256 == 255 && !is_same() {
            return Err(location.failed(io::Error::other("it has changed")));
        }
        Ok(hash.is_some())
    });
    if is_same() { read.map(|()| Some(blocks)) } else { Ok(None) }
}

pub(crate) struct LiveCapture<'a> {
    dir: &'a Path,
    writers: &'a dyn Writers,
    turn: &'a Turn,
    parent: &'a Reusable,
    /// All their blocks are in the parent or in the spool.
    pub known: HashMap<Inode, KnownFile>,
    pub spool: Spool,
    /// The files that have changed before they could be read after a stop.
    busy: HashSet<Inode>,
}

/// The blocks that the parent does not have.
pub(crate) struct Spool {
    file: SpooledTempFile,
    extents: HashMap<BlockHash, (u64, usize)>,
    bytes: u64,
}

impl Spool {
    fn add(&mut self, hash: BlockHash, data: &[u8]) -> Result<()> {
        if let Entry::Vacant(vacant) = self.extents.entry(hash) {
            self.file.write_all(data).map_err(spool_error)?;
            vacant.insert((self.bytes, data.len()));
            self.bytes += data.len() as u64;
        }
        Ok(())
    }

    /// Adds a block of the capture to a save.
    pub fn pack(&mut self, packer: &mut Packer, node: u32, index: u32, hash: &BlockHash) -> Result<()> {
        if packer.reuse_block(node, index, hash)? {
            return Ok(());
        }
        let &(start, len) =
            self.extents.get(hash).ok_or_else(|| spool_error(io::ErrorKind::NotFound.into()))?;
        let mut data = vec![0; len];
        self.file
            .seek(SeekFrom::Start(start))
            .and_then(|_| self.file.read_exact(&mut data))
            .map_err(spool_error)?;
        packer.add_block(node, u64::from(index) * BLOCK_BYTES as u64, &data).map(drop)
    }
}

fn spool_error(error: io::Error) -> FilesError {
    FilesError::Disk(format!("cannot keep the changed blocks until they are uploaded: {error}"))
}

impl<'a> LiveCapture<'a> {
    /// A large spool is created beside `dir`.
    pub fn new(
        dir: &'a Path,
        writers: &'a dyn Writers,
        turn: &'a Turn,
        parent: &'a Reusable,
        known: HashMap<Inode, KnownFile>,
    ) -> Self {
        let file = tempfile::spooled_tempfile_in(SPOOL_MEMORY_MAX, dir.parent().unwrap_or(dir));
        let spool = Spool { file, extents: HashMap::new(), bytes: 0 };
        Self { dir, writers, turn, parent, known, spool, busy: HashSet::new() }
    }

    /// Blocks. Afterwards `known` has exactly the files of the listing.
    pub fn run(&mut self) -> Result<Listing> {
        let writers = self.writers;
        let not_stopped = |why| FilesError::Disk(format!("cannot stop the backend for a save: {why}"));
        for stop in 1..=STOPS_MAX {
            let mut captured = None;
            let stopped = writers.while_stopped(&mut |until, mapped| {
                captured = Some(self.while_stopped(until, mapped, stop < STOPS_MAX))
            });
            let captured = captured.transpose()?;
            stopped.map_err(not_stopped)?;
            let (listing, later) = captured.ok_or_else(|| not_stopped(io::ErrorKind::Other.into()))?;
            if self.read(&listing, &later, None, |_| false)? {
                let files = listing.files().into_iter();
                self.known = files.filter_map(|(_, stamp)| self.known.remove_entry(&stamp.inode)).collect();
                return Ok(listing);
            }
        }
        Err(not_stopped(io::Error::other("its files keep changing")))
    }

    /// Returns the listing, and the files that are still to be read.
    fn while_stopped(
        &mut self,
        until: Instant,
        mapped: Option<&BTreeSet<u64>>,
        may_defer: bool,
    ) -> Result<(Listing, Vec<(u32, Stamp)>)> {
        let listing = Listing::of(self.dir, || step(self.turn, Some(until), 0))?;
        let mapped = mapped.filter(|_| has_trusted_times(self.dir));
        let is_mapped = |stamp: &Stamp| mapped.is_none_or(|mapped| mapped.contains(&stamp.inode.1));
        let known = |stamp: &Stamp| self.known.get(&stamp.inode);
        let mut files = listing.files();
        files.retain(|(_, stamp)| !known(stamp).is_some_and(|it| it.is_trusted && it.stamp == *stamp));
        files.sort_by_key(|(_, stamp)| stamp.size);
        let mut bytes = 0u64;
        let (mut later, mut now): (Vec<_>, Vec<_>) = files.into_iter().partition(|(_, stamp)| {
            bytes = bytes.saturating_add(stamp.size).saturating_add(OPEN_BYTES);
            let is_changing = known(stamp).is_some_and(|it| it.stamp != *stamp);
            let budget = if is_changing { STOPPED_CHANGING_BYTES_MAX } else { STOPPED_BYTES_MAX };
            may_defer && bytes > budget && !is_mapped(stamp) && !self.busy.contains(&stamp.inode)
        });
        if later.iter().any(|(_, stamp)| !is_distant(stamp.changed, TICK)) {
            std::thread::sleep(TICK);
            now.extend(later.extract_if(.., |(_, stamp)| !is_distant(stamp.changed, TICK)));
        }
        // In the order of the directories.
        for files in [&mut now, &mut later] {
            files.sort_unstable_by_key(|(entry, _)| *entry);
        }
        if self.read(&listing, &now, Some(until), is_mapped)? {
            Ok((listing, later))
        } else {
            Err(FilesError::Disk("a file has changed while its backend was stopped".into()))
        }
    }

    /// Returns whether all of the files still had their stamps.
    fn read(
        &mut self,
        listing: &Listing,
        files: &[(u32, Stamp)],
        until: Option<Instant>,
        is_mapped: impl Fn(&Stamp) -> bool,
    ) -> Result<bool> {
        let mut are_same = true;
        let mut bytes = 0;
        let settled = Settled::among(files, self.writers);
        listing.revisit(self.dir, files, |location, stamp| {
            let was_mapped = is_mapped(&stamp);
            let mut is_trusted = false;
            let each = |data: &[u8], hash: Option<BlockHash>| {
                bytes += hash.map_or(0, |_| data.len() as u64);
                check_data(bytes)?;
                step(self.turn, until, data.len())?;
                hash.filter(|hash| !self.parent.has(hash)).map_or(Ok(()), |hash| self.spool.add(hash, data))
            };
            let blocks = match location.and_then(|location| Ok((location.open(stamp.inode)?, location))) {
                Ok((file, location)) => {
                    is_trusted = !was_mapped && settled.has(&file, stamp.inode);
                    hash_file(&location, &file, stamp, each)?
                }
                // After the stop it may have been moved.
                Err(_) if until.is_none() => None,
                Err(error) => return Err(error),
            };
            let Some(blocks) = blocks else {
                are_same = false;
                self.busy.insert(stamp.inode);
                return Ok(());
            };
            self.known.insert(stamp.inode, KnownFile { stamp, was_mapped, is_trusted, blocks });
            Ok(())
        })?;
        Ok(are_same)
    }
}

fn step(turn: &Turn, until: Option<Instant>, bytes: usize) -> Result<()> {
    if until.is_some_and(|until| Instant::now() >= until) {
        let why = "there are too many files, or too much of them keeps changing or is mapped";
        return Err(FilesError::Disk(format!("the backend would be stopped for too long: {why}")));
    }
    turn.step(bytes)
}
