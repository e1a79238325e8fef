//! Checks a tracker against the disk without trusting inotify or timestamps. Any change that the tracker
//! missed is logged, counted, and included in the next save.

use super::dirs::{Dirs, Lookup};
use super::mirror::{Id, Name};
use super::refresh::Pace;
use super::stamp::Stamp;
use super::{ReadMode, Task, Tracker};
use crate::capture::cut::Cutter;
use crate::format::catalog::Catalog;
use crate::format::chunk::BLOCK_BYTES;
use crate::format::tree::Kind;
use crate::store::error::Result;
use crate::transfer::disk::{inspect, names};

const WINDOW_BYTES: u64 = 16 * BLOCK_BYTES as u64;

#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AuditCursor {
    id: Id,
    position: u64,
}

impl Tracker {
    /// Audits one inode or one range of a file, and returns the next cursor, if any. Compares content only if
    /// given the last save's `catalog`. Skips unreadable entries; a save reports them if they change.
    pub fn audit(
        &mut self,
        dirs: &mut Dirs,
        cursor: AuditCursor,
        catalog: Option<&mut Catalog>,
    ) -> Option<AuditCursor> {
        let id = self.mirror.ids_from(cursor.id).next()?;
        let position = if id == cursor.id { cursor.position } else { 0 };
        self.pace();
        let next = match self.mirror[id].kind() {
            Kind::Directory => self.audit_directory(dirs, id).map(|()| None),
            _ => self.audit_stamp(dirs, id).and_then(|()| match catalog {
                Some(catalog) => self.audit_content(dirs, id, position, catalog),
                None => Ok(None),
            }),
        };
        Some(match next {
            Ok(Some(position)) => AuditCursor { id, position },
            Ok(None) | Err(_) => AuditCursor { id: id + 1, position: 0 },
        })
    }

    /// Audits every inode without reading any file.
    pub fn audit_metadata(&mut self, pace: Pace<'_>) -> Result<()> {
        let mut dirs = Dirs::new(&self.dir)?;
        let mut cursor = Some(AuditCursor::default());
        while let Some(at) = cursor {
            pace()?;
            cursor = self.audit(&mut dirs, at, None);
        }
        Ok(())
    }

    fn count_missed(&self, id: Id) {
        if let Some(pool) = &self.pool {
            pool.count_missed_change(&self.dir, &self.mirror.path(id));
        }
    }

    fn audit_stamp(&mut self, dirs: &mut Dirs, id: Id) -> Result<()> {
        if !self.candidates.contains(&id)
            && let Some(stamp) = self.stamp_by_name(dirs, id)?
        {
            self.compare_stamp(id, stamp);
        }
        Ok(())
    }

    /// Compares an inode's metadata with the recorded one. A difference counts as a missed change if it is
    /// too old for its inotify event to be still on the way.
    fn compare_stamp(&mut self, id: Id, stamp: Stamp) {
        if stamp != self.mirror[id].stamp {
            self.drain();
            // Don't count a change of only the ctime as missed: setting the atime, say, raises no event.
            if stamp.node != self.mirror[id].stamp.node && !self.candidates.contains(&id) && stamp.is_past() {
                self.count_missed(id);
            }
            self.unwatch(id);
            self.mirror[id].needs_listing = true;
        }
    }

    /// Checks that a directory whose stamp is unchanged still has the same names.
    fn audit_directory(&mut self, dirs: &mut Dirs, id: Id) -> Result<()> {
        let Lookup::Open(fd) = dirs.open(&self.mirror, id)? else { return Ok(()) };
        let failed = |error| self.failed(id, error);
        let path = self.mirror.path(id);
        let mut differs = false;
        let mut count = 0;
        for name in names(fd).map_err(failed)? {
            let name = Name::from(name.map_err(failed)?.to_bytes());
            if self.mirror.child(id, &name).is_some() {
                count += 1;
            } else if !name.ends_with(crate::capture::sqlite::INDEX_SUFFIX) {
                let stat = inspect(fd, &name).ok().flatten().map(|(_, stat)| stat);
                let kind = stat.as_ref().and_then(Stamp::of).map(|stamp| stamp.node.kind);
                differs |=
                    kind.is_some_and(|kind| !self.exclude.matches(&path, &name, kind == Kind::Directory));
            }
        }
        differs |= count != self.mirror.children(id).count();
        let Some(stamp) = Stamp::of(&rustix::fs::fstat(fd).map_err(failed)?) else { return Ok(()) };
        let is_pending = |task: &Task| matches!(task, Task::Name(dir, _) if *dir == id);
        if stamp != self.mirror[id].stamp {
            if !self.candidates.contains(&id) {
                self.compare_stamp(id, stamp);
            }
        } else if differs {
            self.drain();
            let is_expected =
                self.mirror[id].needs_listing || self.tasks.iter().chain(&self.later).any(is_pending);
            if !is_expected && stamp.is_past() {
                self.count_missed(id);
            }
            self.mirror[id].needs_listing = true;
            self.candidates.insert(id);
        }
        Ok(())
    }

    /// Returns true if the tracker assumes that the last save has this file's current content.
    pub fn is_assumed_saved(&self, id: Id) -> bool {
        let changes = &self.changes;
        self.mirror[id].kind() == Kind::File
            && ![&changes.unread, &changes.doubtful, &changes.captured].iter().any(|set| set.contains(&id))
    }

    /// Compares one range of a file with the last save. Returns where the next range starts, if any.
    fn audit_content(
        &mut self,
        dirs: &mut Dirs,
        id: Id,
        position: u64,
        catalog: &mut Catalog,
    ) -> Result<Option<u64>> {
        let saved_id = match self.mirror[id].saved_id {
            Some(saved_id) if self.is_assumed_saved(id) => saved_id,
            _ => return Ok(None),
        };
        let open = match self.open_file(dirs, id, ReadMode::Compare)? {
            Some(open) if self.is_assumed_saved(id) => open,
            _ => return Ok(None),
        };
        let start = open.next_data(position).unwrap_or(u64::MAX - WINDOW_BYTES);
        let end = start + WINDOW_BYTES;
        let saved = catalog.extents(saved_id, position..end)?;
        let mut cutter = Cutter::comparing(&saved);
        let compare = |position, data: Option<&[u8]>| {
            data.map(|data| cutter.cut(position, data, |_| true));
            Ok(())
        };
        if !self.read(&open, start..end, compare)? {
            return Ok(None);
        }
        if !cutter.is_same() {
            self.count_missed(id);
            self.mark_unread(id);
            return Ok(None);
        }
        Ok(Some(end).filter(|&end| end < self.mirror[id].stamp.node.size))
    }
}
