//! The file system of a sandbox.
//!
//! ```text
//!   /                                  the machine's, read-only, with the mounts that it had at the start
//!   /tmp, /var/tmp, /dev/shm, /run     directories of one bounded tmpfs
//!   /etc/passwd, group, resolv.conf    files of that tmpfs, read-only
//!   /dev/pts, /dev/mqueue, /sys        those of the sandbox's namespaces
//!   DATA_DIR, MOUNT_BASE               empty but for the backend's own directories
//! ```

use super::maintenance::{ETC_FILES, MountMaintenance, MountTable};
use super::tree::{MountTree, NO_DEVICES, NO_SETUID, READ_ONLY, restrict};
use super::{Context, Plan, ipc_limits, programs};
use crate::Arm;
use crate::isolation::{mount, unshare_mounts};
use crate::processes::if_there;
use libc::{MS_NODEV, MS_NOEXEC, MS_NOSUID, MS_RDONLY};
use nix::mount::MsFlags;
use nix::sys::stat::{Mode, umask};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

const SCRATCH_DIRS: [&str; 4] = ["/tmp", "/var/tmp", "/dev/shm", "/run"];
/// The tmpfs allows one file per this many bytes of its size. Each file also takes about 1 KiB of kernel
/// memory, which the size does not count.
const BYTES_PER_FILE: u64 = 4096;
/// The limit on a sandbox's terminals, since all sandboxes share `kernel.pty.max`.
const TERMINALS_MAX: u32 = 128;
/// Directories in `/run` that packages expect, but that the host may lack.
const SERVICE_DIRS: [&str; 6] = ["lock", "lock/apache2", "apache2", "mysqld", "php", "postgresql"];
const CGROUPS: &str = "/sys/fs/cgroup";

fn mount_new(kind: &str, target: impl AsRef<Path>, flags: libc::c_ulong, options: &str) -> io::Result<()> {
    let target = target.as_ref();
    let flags = MsFlags::from_bits_retain(flags | MS_NOSUID);
    nix::mount::mount(Some(kind), target, Some(kind), flags, Some(options))
        .context(format_args!("mounting {kind} at {}", target.display()))
}

/// Builds the sandbox's mount namespace for this thread, which must be in the sandbox's other namespaces.
pub(super) fn build(plan: &Plan) -> io::Result<MountMaintenance> {
    let Plan { arm, account, .. } = plan;
    let of_machine = MountTable::open()?;
    unshare_mounts().context("a mount namespace")?;
    // Stop mount propagation from the host, since a mount that arrived later would be writable.
    mount(None, c"/", None, libc::MS_REC | libc::MS_PRIVATE, None)?;
    umask(Mode::S_IWGRP | Mode::S_IWOTH);

    limit_ipc(plan.scratch_bytes)?;
    let own_dirs = own_dirs(arm)?;
    let copy = |path| Ok((MountTree::of(&path)?, path));
    restrict(File::open("/")?, READ_ONLY | NO_SETUID)?;
    let programs =
        programs::needed(arm, account.uid).into_iter().map(copy).collect::<io::Result<Vec<_>>>()?;
    let run = RunSkeleton::of_machine()?;
    std::env::set_current_dir("/")?;

    // Canonicalize, since a scratch directory may be missing or a link to another.
    let scratch_dirs: BTreeSet<PathBuf> = SCRATCH_DIRS.iter().flat_map(fs::canonicalize).collect();
    let hidden: BTreeSet<&PathBuf> = arm.hide.iter().chain(&arm.mount_base).collect();
    let covered: Vec<&PathBuf> = scratch_dirs.iter().chain(hidden.iter().copied()).collect();
    let mut own = MountTable::open()?;
    let inherited = own.release_below(&covered)?;

    let etc = mount_scratch(plan, &scratch_dirs)?;
    mount_kernel_interfaces()?;
    for (tree, path) in programs {
        tree.show(&path)?;
    }
    for dir in &hidden {
        fs::create_dir_all(dir).context(dir.display())?;
        mount_new("tmpfs", dir, MS_NODEV | MS_NOEXEC, "size=64k,nr_inodes=1024,mode=755")?;
    }
    for (_, path) in &own_dirs {
        fs::create_dir_all(path).context(path.display())?;
    }
    for dir in hidden {
        restrict(File::open(dir)?, READ_ONLY)?;
    }
    for (tree, path) in own_dirs {
        tree.cover(path)?;
    }
    // Create the directories in `/run` last. The backend's user owns them, so the guard, which runs as root,
    // must not follow a path through them afterwards.
    run.create(account.uid, account.gid).context("/run")?;

    let maintenance = MountMaintenance { of_machine, own, inherited, etc };
    maintenance.cover_etc()?;
    Ok(maintenance)
}

/// Sets this thread's IPC limits, through a new `/proc`, since a container's `/proc/sys` is read-only.
fn limit_ipc(shared_memory_bytes: u64) -> io::Result<()> {
    mount_new("proc", "/proc", MS_NODEV | MS_NOEXEC, "")?;
    for (name, value) in ipc_limits(shared_memory_bytes) {
        let path = format!("/proc/sys/{}", name.replace('.', "/"));
        // The kernel may lack System V IPC.
        if_there(fs::write(&path, value)).context(path)?;
    }
    Ok(())
}

/// Clones the mounts of the backend's own directories, each with its path in the sandbox.
fn own_dirs(arm: &Arm) -> io::Result<Vec<(MountTree, PathBuf)>> {
    let writable = |dir: &Path| MountTree::without_links(dir)?.restricted(NO_SETUID | NO_DEVICES);
    let mut dirs = Vec::new();
    for dir in arm.work().iter().chain(&arm.files).chain(&arm.mount) {
        dirs.push((writable(dir)?, dir.clone()));
    }
    if let Some((files, at)) = arm.files.as_ref().zip(arm.files_at.clone()) {
        dirs.push((writable(files)?, at));
    }
    if let Some((code, at)) = arm.code_mount() {
        dirs.push((writable(code)?.restricted(READ_ONLY)?, at.to_owned()));
    }
    if let Some(dir) = &arm.socket_dir {
        dirs.push((MountTree::of(dir)?.restricted(READ_ONLY)?, dir.clone()));
    }
    Ok(dirs)
}

/// Mounts one tmpfs at `/run`, and a subdirectory of it on each of `dirs`. One of those is `/run` itself,
/// which hides the root of the tmpfs. Returns that root, which holds the [`ETC_FILES`].
fn mount_scratch(plan: &Plan, dirs: &BTreeSet<PathBuf>) -> io::Result<File> {
    let root = Path::new("/run");
    let bytes = plan.scratch_bytes;
    mount_new(
        "tmpfs",
        root,
        MS_NODEV,
        &format!("size={bytes},nr_inodes={},mode=700", bytes / BYTES_PER_FILE),
    )?;
    for (name, text) in ETC_FILES.iter().zip(&plan.etc_files) {
        fs::write(root.join(name), text)?;
    }
    let mut trees = Vec::new();
    for (number, target) in dirs.iter().enumerate() {
        let dir = root.join(number.to_string());
        fs::create_dir(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o1777))?;
        trees.push((MountTree::of(dir)?, target));
    }
    let root = File::open(root)?;
    restrict(&root, READ_ONLY)?;
    for (tree, target) in trees {
        tree.show(target)?;
    }
    Ok(root)
}

fn mount_kernel_interfaces() -> io::Result<()> {
    mount_new("devpts", "/dev/pts", MS_NOEXEC, &format!("ptmxmode=666,mode=600,max={TERMINALS_MAX}"))?;
    // Cover `/dev/ptmx`, which in a container may be a bind mount of the host's.
    MountTree::of("/dev/pts/ptmx")?.cover("/dev/ptmx")?;
    if_there(mount_new("mqueue", "/dev/mqueue", MS_NODEV | MS_NOEXEC, ""))?;
    // Keep the cgroup mounts, since language runtimes read their limits to size heaps and thread pools.
    let cgroups = if_there(MountTree::of(CGROUPS))?;
    mount_new("sysfs", "/sys", MS_RDONLY | MS_NODEV | MS_NOEXEC, "")?;
    cgroups.map_or(Ok(()), |tree| tree.cover(CGROUPS))
}

struct RunSkeleton {
    /// Empty directories, owned by the backend's user.
    dirs: Vec<PathBuf>,
    links: Vec<(PathBuf, PathBuf)>,
}

impl RunSkeleton {
    /// Collects the links in the host's `/run`, and the directories there that root does not own.
    fn of_machine() -> io::Result<Self> {
        let mut dirs = SERVICE_DIRS.map(|name| Path::new("/run").join(name)).to_vec();
        let mut links = Vec::new();
        for entry in fs::read_dir("/run").context("/run")?.flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() && found.uid() != 0 => dirs.push(entry.path()),
                Ok(found) if found.is_symlink() => {
                    links.extend(fs::read_link(entry.path()).map(|target| (entry.path(), target)));
                }
                _ => {}
            }
        }
        Ok(Self { dirs, links })
    }

    fn create(self, uid: u32, gid: u32) -> io::Result<()> {
        let unless_present = |created: io::Result<()>| match created {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            other => other,
        };
        for dir in self.dirs.into_iter().chain(["/run/user".into(), format!("/run/user/{uid}").into()]) {
            unless_present(fs::create_dir(&dir).and_then(|()| chown(&dir, Some(uid), Some(gid))))?;
        }
        self.links.into_iter().try_for_each(|(link, target)| unless_present(symlink(target, link)))
    }
}
