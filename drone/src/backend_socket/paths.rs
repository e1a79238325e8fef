//! The files of a backend's socket. All functions block. None syncs, since no backend survives a reboot.
//!
//! ```text
//!   DIR/backends/<id>/api/sock   the socket; the backend sees `api` read-only
//!   DIR/backends/<id>/api        a link to /tmp/holdfast-<random> instead, if a process could not use the path above
//!   DIR/backends/<id>/awake      until when it stays awake: milliseconds of `CLOCK_BOOTTIME`, as 8 big-endian bytes
//! ```

use crate::disk::small_files;
use crate::random_id::random_id;
use holdfast_guard::path_in;
use holdfast_guard::processes::if_there;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

pub const SOCKET_NAME: &str = "sock";
const SOCKET_DIR: &str = "api";
const AWAKE: &str = "awake";
/// Prefix of socket directories outside the data directory. Ignores `TMPDIR`, which may be long or private.
const OUTSIDE_PREFIX: &str = "/tmp/holdfast-";
/// The longest path that fits into `sockaddr_un`.
const PATH_BYTES_MAX: usize = 107;
/// The socket's file mode. Anyone may connect, since the drone checks each caller. The sticky bit keeps
/// `systemd-tmpfiles` from deleting the socket.
const SOCKET_MODE: u32 = 0o1666;
const DIR_MODE: u32 = 0o755;

/// How a backend accesses the data directory, which decides where its socket can be placed.
#[derive(Debug, Clone, Copy)]
pub enum Reach {
    /// The container engine mounts the socket's directory at a short path.
    Container,
    /// The backend runs as the drone's user.
    OwnUser,
    /// The backend runs as another user, and sees only its own parts of the data directory.
    IsolatedUser,
    /// The backend runs as another user, which cannot enter the data directory.
    OtherUser,
}

#[derive(Debug)]
pub struct Bound {
    /// The directory that contains only the socket.
    pub dir: PathBuf,
    /// The listening socket, in non-blocking mode.
    pub listener: UnixListener,
}

pub(super) fn create(backend_dir: &Path, reach: Reach) -> io::Result<Bound> {
    let inside = backend_dir.join(SOCKET_DIR);
    let fits = inside.join(SOCKET_NAME).as_os_str().len() <= PATH_BYTES_MAX;
    let is_open_to_all = |dir: &Path| dir.metadata().is_ok_and(|dir| dir.mode() & libc::S_IXOTH != 0);
    let is_reached = match reach {
        Reach::Container => true,
        Reach::OwnUser => fits,
        // The backend's user must be able to traverse every directory above `DIR`. Those from `DIR` down need
        // no check, since the guard recreates them in the sandbox.
        Reach::IsolatedUser => fits && backend_dir.ancestors().skip(3).all(is_open_to_all),
        Reach::OtherUser => false,
    };
    let dir = if is_reached {
        inside
    } else {
        let outside = PathBuf::from(format!("{OUTSIDE_PREFIX}{}", random_id()));
        symlink(&outside, inside)?;
        outside
    };
    DirBuilder::new().mode(DIR_MODE).create(&dir)?;
    Ok(Bound { dir, listener: bind(backend_dir)? })
}

/// Replaces the socket in its existing directory, without following links that a backend could have made.
pub(super) fn bind(backend_dir: &Path) -> io::Result<UnixListener> {
    let dir = open_socket_dir(backend_dir)?;
    // Restore any permissions that the umask has removed.
    dir.set_permissions(Permissions::from_mode(DIR_MODE))?;
    let path = path_in(&dir, SOCKET_NAME);
    if_there(fs::remove_file(&path))?;
    let listener = UnixListener::bind(&path)?;
    listener.set_nonblocking(true)?;
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let socket = File::from(open(path.as_path(), flags, Mode::empty())?);
    if !socket.metadata()?.file_type().is_socket() {
        return Err(io::Error::other("something has replaced the socket"));
    }
    let opened = format!("/proc/self/fd/{}", socket.as_raw_fd());
    fs::set_permissions(opened, Permissions::from_mode(SOCKET_MODE))?;
    Ok(listener)
}

/// Removes an ended backend's socket. An `api` directory inside `backend_dir` is kept, since `docker cp`
/// needs the source of every mount.
pub fn remove(backend_dir: &Path) {
    if let Ok(dir) = open_socket_dir(backend_dir) {
        let _ = fs::remove_file(path_in(&dir, SOCKET_NAME));
        // A backend that runs as the drone's user may have added files there. `remove_tree` follows no links.
        let _ = outside_dir(backend_dir).map(|dir| holdfast_files::remove_tree(&dir));
    }
    let _ = fs::remove_file(backend_dir.join(AWAKE));
}

fn outside_dir(backend_dir: &Path) -> Option<PathBuf> {
    let target = fs::read_link(backend_dir.join(SOCKET_DIR)).ok()?;
    let id = target.to_str()?.strip_prefix(OUTSIDE_PREFIX)?;
    id.bytes().all(|byte| byte.is_ascii_hexdigit()).then_some(target)
}

fn open_socket_dir(backend_dir: &Path) -> io::Result<File> {
    let outside = outside_dir(backend_dir);
    let is_outside = outside.is_some();
    let path = outside.unwrap_or_else(|| backend_dir.join(SOCKET_DIR));
    let dir = OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(&path)?;
    // Check the owner: any user can recreate a deleted directory in `/tmp`.
    if is_outside && dir.metadata()?.uid() != nix::unistd::geteuid().as_raw() {
        return Err(io::Error::other(format!("{} belongs to another user", path.display())));
    }
    Ok(dir)
}

/// Stores the awake time with a single in-place write, so a crash leaves either the old or the new value.
pub(super) fn write_awake(backend_dir: &Path, until_boot_ms: i64) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    options.open(backend_dir.join(AWAKE))?.write_all(&until_boot_ms.to_be_bytes())
}

/// Reads the time until which an earlier drone kept the backend awake, in milliseconds of `CLOCK_BOOTTIME`.
pub fn read_awake(backend_dir: &Path) -> io::Result<Option<i64>> {
    let content = small_files::read(&backend_dir.join(AWAKE), 8)?;
    Ok(content.bytes().and_then(|bytes| <[u8; 8]>::try_from(bytes).ok()).map(i64::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_in_the_place_of_the_socket_or_its_directory_is_followed() {
        let (backend, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inside, precious) = (backend.path().join(SOCKET_DIR), other.path().join(SOCKET_NAME));
        fs::write(&precious, "kept").unwrap();
        let mode = precious.metadata().unwrap().mode();
        symlink(other.path(), &inside).unwrap();
        assert!(bind(backend.path()).is_err());
        remove(backend.path());
        fs::remove_file(&inside).unwrap();
        fs::create_dir(&inside).unwrap();
        symlink(&precious, inside.join(SOCKET_NAME)).unwrap();
        bind(backend.path()).unwrap();
        assert_eq!(fs::read_to_string(&precious).unwrap(), "kept");
        assert_eq!(precious.metadata().unwrap().mode(), mode);
    }

    #[test]
    fn a_directory_outside_is_removed_with_what_its_backend_has_put_there() {
        let backend = tempfile::tempdir().unwrap();
        let Bound { dir, .. } = create(backend.path(), Reach::OtherUser).unwrap();
        fs::write(dir.join("litter"), "").unwrap();
        remove(backend.path());
        assert!(!dir.exists());
    }
}
