//! Reconciles a sandbox's mounts with changes on the host.
//!
//! - The host's unmounts do not propagate into a sandbox, so the sandbox would keep such a disk busy.
//! - When the machine replaces a file, as `useradd` and DHCP clients do, the kernel removes the mounts on it.

use super::Context;
use super::tree::MountTree;
use crate::log::log_line;
use crate::processes::if_there;
use nix::mount::{MntFlags, umount2};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The files in `/etc` of which each backend has its own version.
pub(super) const ETC_FILES: [&str; 3] = ["passwd", "group", "resolv.conf"];
/// The minimum time between reactions to the host's mount changes, which wake every guard.
const COOLDOWN_MS: i32 = 2_000;
const FOREVER: i32 = -1;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mounted {
    path: PathBuf,
    device: Vec<u8>,
}

impl Mounted {
    /// Parses a line of `mountinfo`, in which a backslash begins an octal escape.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let device = fields.nth(2)?.to_vec();
        let mut pieces = fields.nth(1)?.split(|byte| *byte == b'\\');
        let mut path = pieces.next()?.to_vec();
        for piece in pieces {
            let (digits, rest) = piece.split_at_checked(3)?;
            path.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
            path.extend(rest);
        }
        Some(Self { path: OsString::from_vec(path).into(), device })
    }

    /// Unmounts this mount. Ignores errors: it may be gone already, or locked by an outer user namespace.
    fn release(&self) {
        let _ = umount2(&self.path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
}

/// The mounts of the namespace that this thread was in when it opened the table.
pub(super) struct MountTable(File);

impl MountTable {
    pub fn open() -> io::Result<Self> {
        const PATH: &str = "/proc/thread-self/mountinfo";
        File::open(PATH).context(PATH).map(Self)
    }

    fn read(&mut self) -> io::Result<BTreeSet<Mounted>> {
        let mut text = Vec::with_capacity(4096);
        self.0.rewind()?;
        self.0.read_to_end(&mut text)?;
        Ok(text.split(|byte| *byte == b'\n').filter_map(Mounted::parse).collect())
    }

    /// Unmounts everything below the `covered` directories, which a new mount will hide. Returns the
    /// remaining mounts, except the ancestors of `covered`.
    pub fn release_below(&mut self, covered: &[&PathBuf]) -> io::Result<Vec<Mounted>> {
        let mut others = Vec::new();
        for mounted in self.read()? {
            let path = &mounted.path;
            // Skip mounts that the host never removes, since each unmount waits for all CPUs.
            let is_permanent = ["/dev/shm", "/dev/pts", "/dev/mqueue"].iter().any(|it| path == Path::new(it));
            if is_permanent || path.starts_with("/proc") || path.starts_with("/sys") {
                continue;
            }
            if covered.iter().any(|dir| path.starts_with(dir)) {
                mounted.release();
            } else if !covered.iter().any(|dir| dir.starts_with(path)) {
                others.push(mounted);
            }
        }
        Ok(others)
    }
}

fn wait_for_change<const N: usize>(tables: [&MountTable; N], timeout_ms: i32) {
    let mut fds = tables.map(|it| libc::pollfd { fd: it.0.as_raw_fd(), events: libc::POLLPRI, revents: 0 });
    // SAFETY: `fds` has `N` valid entries. A failed call only makes the caller check early.
    unsafe { libc::poll(fds.as_mut_ptr(), N as libc::nfds_t, timeout_ms) };
}

/// The state of the thread that maintains the sandbox's mounts from within its namespace.
pub(super) struct MountMaintenance {
    pub of_machine: MountTable,
    pub own: MountTable,
    pub inherited: Vec<Mounted>,
    pub etc: File,
}

impl MountMaintenance {
    /// Mounts the backend's own `ETC_FILES` over the host's in `/etc`. Returns false if the host lacks one.
    pub fn cover_etc(&self) -> io::Result<bool> {
        let own_device = self.etc.metadata()?.dev();
        let mut is_complete = true;
        for name in ETC_FILES {
            let path = Path::new("/etc").join(name);
            let covered = path.symlink_metadata().and_then(|found| {
                if found.dev() == own_device {
                    return Ok(());
                }
                MountTree::at(&self.etc, name.as_ref())?.cover(&path)
            });
            is_complete &= if_there(covered)?.is_some();
        }
        Ok(is_complete)
    }

    fn release_unmounted(&mut self) -> io::Result<()> {
        let present = self.of_machine.read()?;
        self.inherited.extract_if(.., |mounted| !present.contains(mounted)).for_each(|gone| gone.release());
        Ok(())
    }

    pub fn run(mut self) -> ! {
        let mut has_failed = false;
        loop {
            let is_complete = self.cover_etc().unwrap_or(false);
            wait_for_change([&self.own, &self.of_machine], if is_complete { FOREVER } else { COOLDOWN_MS });
            let repaired = self.cover_etc().and(self.release_unmounted());
            if !has_failed && let Err(e) = &repaired {
                log_line(&format!("cannot sync the sandbox's mounts with the host's: {e}"));
            }
            has_failed = repaired.is_err();
            wait_for_change([&self.own], COOLDOWN_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_is_unescaped() {
        let mounted = Mounted::parse(br"36 35 98:0 /a /mnt/my\040disk\134 rw - ext4 /dev/sdb rw");
        assert_eq!(mounted, Some(Mounted { path: r"/mnt/my disk\".into(), device: b"98:0".to_vec() }));
        assert_eq!(Mounted::parse(b""), None);
    }
}
