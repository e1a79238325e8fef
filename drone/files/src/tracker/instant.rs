//! Proves that the mirror was the directory at one instant, although the writers run.
//!
//! The mirror's stamps were read one after the other. If every change from then on moves a stamp, and a
//! second refresh finds that none has moved, then all of them were current when that refresh began.

use super::Tracker;
use super::dirs::{Dirs, Lookup};
use super::refresh::{Pace, Purpose};
use super::stamp::has_fine_times;
use crate::disk::names;
use crate::error::Result;
use crate::tree::Kind;
use holdfast_types::files::WATCHED_ENTRIES_MIN;

impl Tracker {
    /// Makes sure that any system call that changes an inode from now on moves its stamp. Returns false if
    /// that takes more than a tick, or if the mirror is out of date already.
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
        // A directory that was listed within the tick of its stamp may have other names by now.
        Ok(are_old && self.is_current(pace)?)
    }

    /// Refreshes the mirror, and returns whether that has found nothing new.
    pub fn is_current(&mut self, pace: Pace<'_>) -> Result<bool> {
        let moves = self.moves();
        let is_current =
            self.finish_renames()? && self.refresh(Purpose::Update, pace)? && self.moves() == moves;
        // Only a stop tries to watch the last few candidates, and there may never be another stop.
        if is_current && !self.is_refused && (self.candidates.len() as u64) < WATCHED_ENTRIES_MIN {
            self.shortage = None;
        }
        Ok(is_current)
    }

    /// Waits for renames of which the mirror may have only half. Returns false if a directory has moved.
    ///
    /// A rename queues its two events after it has taken effect, but before it unlocks its directories. A
    /// listing waits for that lock.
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
