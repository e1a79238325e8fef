//! Proves that the in-memory mirror of a directory matched it at one instant, while writers keep running.
//!
//! A refresh reads the inodes' stamps (times, size and other metadata) one by one, so at different instants.
//! If any later change must alter a stamp, and a second refresh finds no stamp altered, then the mirror
//! matched the whole directory when the second refresh began.

use super::Tracker;
use super::dirs::{Dirs, Lookup};
use super::refresh::{Pace, Purpose};
use super::stamp::has_fine_times;
use crate::format::tree::Kind;
use crate::store::error::Result;
use crate::transfer::disk::names;
use holdfast_types::files::WATCHED_ENTRIES_MIN;

impl Tracker {
    /// Ensures that any later system call that changes an inode also changes its timestamps. Returns false if
    /// that would take more than a clock tick, or if the in-memory mirror is already stale.
    pub fn settle_stamps(&mut self, pace: Pace<'_>) -> Result<bool> {
        if !self.is_complete() {
            return Ok(false);
        }
        if *self.has_fine_times.get_or_insert_with(|| has_fine_times(&self.dir)) {
            return Ok(true);
        }
        let mut stamps = self.candidates.union(&self.changes.dirty).map(|&id| self.mirror[id].stamp);
        let are_old = stamps.all(|stamp| {
            stamp.outlast();
            !stamp.is_fresh()
        });
        // Refresh again: a directory listed within a clock tick of a change may hide a second change.
        Ok(are_old && self.is_current(pace)?)
    }

    /// Refreshes the in-memory mirror of the directory, and returns true if nothing has changed.
    pub fn is_current(&mut self, pace: Pace<'_>) -> Result<bool> {
        let moves = self.moves();
        let is_current =
            self.finish_renames()? && self.refresh(Purpose::Update, pace)? && self.moves() == moves;
        // Stop reporting a lack of inotify watches once few inodes are unwatched. Don't wait for zero: the
        // last few get their watches only while the backend is paused, which may never happen.
        if is_current && !self.is_refused && (self.candidates.len() as u64) < WATCHED_ENTRIES_MIN {
            self.shortage = None;
        }
        Ok(is_current)
    }

    /// Waits for renames of which only one inotify event was read, by listing their directories. A rename
    /// holds their locks until it has queued both events. Returns false if a directory moved.
    fn finish_renames(&mut self) -> Result<bool> {
        if self.renamed_in.is_empty() {
            return Ok(true);
        }
        let mut dirs = Dirs::new(&self.dir)?;
        for &id in &self.renamed_in {
            if self.mirror.has(id) && self.mirror[id].kind() == Kind::Directory {
                let Lookup::Open(dir) = dirs.open(&self.mirror, id)? else { return Ok(false) };
                names(dir).map_err(|error| self.failed(id, error))?.next();
            }
        }
        self.renamed_in.clear();
        Ok(true)
    }
}
