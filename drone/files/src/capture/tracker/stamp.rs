//! Stamps: the metadata of an inode that reveals changes, and the rules for when it can be trusted.

use crate::format::tree::{Kind, Node};
use crate::transfer::disk::file_type;
use rustix::fs::{FileType, Stat};
use rustix::time::{ClockId, clock_gettime};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const SECOND_NS: i64 = 1_000_000_000;
/// The longest tick of the kernel's clock for file times.
const TICK_MS_MAX: i64 = 10;
/// ext4, XFS, Btrfs and F2FS, which update a file's times when `mmap` dirties a page. tmpfs and ZFS do not.
const TRUSTED_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, F2FS];
const F2FS: u32 = 0xF2F5_2010;
const POLLS_PER_MS: u32 = 4;
/// How many test writes `has_fine_times` makes to detect fine-grained timestamps.
const PROBE_WRITES: usize = 16;

/// Returns true if the file system of `dir` updates timestamps on every change.
pub(super) fn has_trusted_times(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|it| TRUSTED_FILE_SYSTEMS.contains(&(it.f_type as u32)))
}

/// Returns true if a write always changes a timestamp that has been read, even within one clock tick
/// (*multigrain* timestamps, since Linux 6.13). Probes with an unnamed file beside `dir`.
pub(super) fn has_fine_times(dir: &Path) -> bool {
    let probe = || -> io::Result<bool> {
        let file = tempfile::tempfile_in(dir.parent().unwrap_or(dir))?;
        // Reject F2FS: it has no fine-grained times, but can seem to by reusing another file system's latest.
        if file.metadata()?.dev() != dir.metadata()?.dev()
            || rustix::fs::fstatfs(&file)?.f_type as u32 == F2FS
        {
            return Ok(false);
        }
        let mut last = 0;
        let mut exact = 0;
        for _ in 0..PROBE_WRITES {
            let began = now(ClockId::Realtime);
            file.write_all_at(&[0], 0)?;
            let metadata = file.metadata()?;
            let changed = nanoseconds(metadata.ctime(), metadata.ctime_nsec());
            if std::mem::replace(&mut last, changed) == changed {
                return Ok(false);
            }
            exact += usize::from(changed >= began);
        }
        // Most writes, not all, must get a fine-grained time: the first write in each tick gets a coarse one.
        Ok(exact > PROBE_WRITES / 2)
    };
    probe().unwrap_or(false)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub node: Node,
    /// The change time, in nanoseconds since 1970. No program can set it.
    changed: i64,
}

impl Stamp {
    /// Returns a placeholder that matches no inode.
    pub(super) fn none() -> Self {
        Self { node: Node::directory(0, 0), changed: i64::MIN }
    }

    /// Converts `stat` to a stamp, or returns `None` for sockets and devices.
    pub(super) fn of(stat: &Stat) -> Option<Self> {
        let kind = match file_type(stat) {
            FileType::Directory => Kind::Directory,
            FileType::RegularFile => Kind::File,
            FileType::Symlink => Kind::Symlink,
            FileType::Fifo => Kind::Fifo,
            _ => return None,
        };
        let node = Node {
            kind,
            mode: stat.st_mode & kind.mode_mask(),
            uid: stat.st_uid,
            gid: stat.st_gid,
            mtime_seconds: stat.st_mtime,
            mtime_nanos: stat.st_mtime_nsec.min(999_999_999) as u32,
            size: if kind == Kind::File { stat.st_size as u64 } else { 0 },
        };
        let changed = nanoseconds(stat.st_ctime, stat.st_ctime_nsec as i64);
        Some(Self { node, changed })
    }

    /// Returns the latest possible time of the change, since the file system may store whole seconds.
    fn latest(&self) -> i64 {
        self.changed.saturating_add(if self.changed % SECOND_NS == 0 { SECOND_NS } else { 0 })
    }

    /// Returns true if the timestamp is so recent that another change might not alter it. Returns false if it
    /// is far in the future.
    pub(super) fn is_fresh(&self) -> bool {
        let now = now(ClockId::RealtimeCoarse);
        self.latest() >= now && self.changed <= now + SECOND_NS
    }

    /// Returns true if the ctime is after `moment` but the mtime is before it, as for a file from a backup.
    pub fn is_backdated_across(&self, moment: i64) -> bool {
        nanoseconds(self.node.mtime_seconds, self.node.mtime_nanos.into()) < moment && moment < self.changed
    }

    /// Returns true if the stamp is so old that the system call that set it must have returned.
    pub(super) fn is_past(&self) -> bool {
        self.latest() < now(ClockId::RealtimeCoarse) - SECOND_NS
    }

    /// Waits, for at most two clock ticks, until any further change would alter the stamp.
    pub(super) fn outlast(&self) {
        for _ in 0..2 * TICK_MS_MAX * i64::from(POLLS_PER_MS) {
            if !self.is_fresh() || self.changed % SECOND_NS == 0 {
                return;
            }
            std::thread::sleep(Duration::from_millis(1) / POLLS_PER_MS);
        }
    }
}

/// A moment at which a directory equalled a save.
#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    at: i64,
    clock_offset: i64,
}

impl Baseline {
    pub fn now() -> Self {
        Self { at: now(ClockId::RealtimeCoarse), clock_offset: clock_offset(now) }
    }

    /// Returns true if `stamp` predates the baseline, and the clock has not been set back since.
    pub fn covers(&self, stamp: &Stamp) -> bool {
        stamp.latest() < self.at && clock_offset(now) > self.clock_offset - TICK_MS_MAX * 1_000_000
    }
}

/// Returns wall time minus monotonic time, which changes only on a clock change or a suspend.
fn clock_offset(mut now: impl FnMut(ClockId) -> i64) -> i64 {
    // Retry until both clocks are read within one tick, so that preemption cannot skew the offset.
    loop {
        let monotonic = now(ClockId::MonotonicCoarse);
        let real = now(ClockId::RealtimeCoarse);
        if now(ClockId::MonotonicCoarse) == monotonic {
            return real - monotonic;
        }
    }
}

fn now(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    nanoseconds(time.tv_sec, time.tv_nsec)
}

fn nanoseconds(seconds: i64, nanos: i64) -> i64 {
    seconds.saturating_mul(SECOND_NS).saturating_add(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preemption_between_two_readings_does_not_look_like_setting_the_clock() {
        for preempted_after in 1..=3 {
            let mut readings = 0;
            let offset = clock_offset(|clock| {
                readings += 1;
                let monotonic = if readings > preempted_after { SECOND_NS } else { 0 };
                if clock == ClockId::RealtimeCoarse { monotonic + 7 } else { monotonic }
            });
            assert_eq!(offset, 7, "preempted after reading {preempted_after}");
        }
    }
}
