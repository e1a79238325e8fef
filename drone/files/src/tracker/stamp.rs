//! What an inode's metadata says about changes to it, and when that can be believed.

use crate::disk::file_type;
use crate::tree::{Kind, Node};
use holdfast_types::planted::{Bug, planted};
use rustix::fs::{FileType, Stat};
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::time::Duration;

const SECOND_NS: i64 = 1_000_000_000;
/// The kernel's clock for files ticks at least this often.
const TICK_MS_MAX: i64 = 10;
/// ext4, XFS, Btrfs and F2FS set a file's times when a clean page is written through a mapping. tmpfs and ZFS, for instance, do not.
const TRUSTED_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];

/// Whether the times of the inodes below `dir` show every change.
pub(super) fn has_trusted_times(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|it| TRUSTED_FILE_SYSTEMS.contains(&(it.f_type as u32)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub node: Node,
    /// The change time, in nanoseconds since 1970. No program can set it.
    changed: i64,
}

impl Stamp {
    /// That of no inode.
    pub(super) fn none() -> Self {
        Self { node: Node::directory(0, 0), changed: i64::MIN }
    }

    /// Returns `None` for sockets and devices.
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
        let changed = match planted(Bug::StampWithoutCtime) {
            false => nanoseconds(stat.st_ctime, stat.st_ctime_nsec as i64),
            true => nanoseconds(node.mtime_seconds, node.mtime_nanos.into()),
        };
        Some(Self { node, changed })
    }

    /// The latest time at which the change may have happened. The file system may store whole seconds.
    fn latest(&self) -> i64 {
        self.changed.saturating_add(if self.changed % SECOND_NS == 0 { SECOND_NS } else { 0 })
    }

    /// Whether a change that begins now could leave it as it is. It may be far ahead, if the clock was corrected.
    pub(super) fn is_fresh(&self) -> bool {
        let now = now(ClockId::RealtimeCoarse);
        self.latest() >= now && self.changed <= now + SECOND_NS && !planted(Bug::TrustFreshStamp)
    }

    /// Whether the system call that has set it must have returned by now.
    pub(super) fn is_past(&self) -> bool {
        self.latest() < now(ClockId::RealtimeCoarse) - SECOND_NS
    }

    /// Waits until it is no longer fresh, if that takes no more than two ticks.
    pub(super) fn outlast(&self) {
        for _ in 0..2 * TICK_MS_MAX {
            if self.is_fresh() && self.changed % SECOND_NS != 0 {
                std::thread::sleep(Duration::from_millis(1));
            }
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
        Self { at: now(ClockId::RealtimeCoarse), clock_offset: clock_offset() }
    }

    /// Whether the inode has not changed since. That is unknown if the clock has been set back.
    pub fn covers(&self, stamp: &Stamp) -> bool {
        stamp.latest() < self.at && clock_offset() > self.clock_offset - TICK_MS_MAX * 1_000_000
    }
}

/// It changes only when the clock is set, or the machine sleeps.
fn clock_offset() -> i64 {
    now(ClockId::RealtimeCoarse) - now(ClockId::MonotonicCoarse)
}

fn now(clock: ClockId) -> i64 {
    let time = clock_gettime(clock);
    nanoseconds(time.tv_sec, time.tv_nsec)
}

fn nanoseconds(seconds: i64, nanos: i64) -> i64 {
    seconds.saturating_mul(SECOND_NS).saturating_add(nanos)
}
