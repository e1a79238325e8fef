//! Opens a test's journal and lock files for isolated backends, which cannot open a shared file for writing.
//!
//! A backend sends a path over a Unix socket and gets a descriptor, so appends and locks work as without
//! isolation.

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread;

/// The variable that tells `test-backend` the broker's directory.
pub(crate) const BROKER_DIR: &str = "BROKER_DIR";

/// The directory's own path may be too long for a socket.
fn socket_in(dir: &File) -> String {
    format!("/proc/self/fd/{}/broker.sock", dir.as_raw_fd())
}

fn open_to_append(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)
}

/// Serves the files below `dir` until this process ends. Backends do not see a `dir` below `/tmp` or `/run`.
pub(crate) fn start_file_broker(dir: &Path) -> io::Result<()> {
    let listener = UnixListener::bind(socket_in(&File::open(dir)?))?;
    let dir = dir.to_owned();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let dir = dir.clone();
            // A backend may be stopped or killed in the middle of its request.
            thread::spawn(move || respond(&stream, &dir));
        }
    });
    Ok(())
}

fn respond(stream: &UnixStream, dir: &Path) -> io::Result<()> {
    let file = open_to_append(&dir.join(io::read_to_string(stream)?))?;
    let rights = [ControlMessage::ScmRights(&[file.as_raw_fd()])];
    sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(b"+")], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Creates or opens a file that backends share, for appending. Uses the broker if this backend has one.
pub fn open_shared(path: impl AsRef<Path>) -> io::Result<File> {
    let Some(dir) = std::env::var_os(BROKER_DIR) else { return open_to_append(path.as_ref()) };
    let name = path.as_ref().strip_prefix(&dir).map_err(io::Error::other)?;
    let mut stream = UnixStream::connect(socket_in(&File::open(&dir)?))?;
    stream.write_all(name.as_os_str().as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut byte = [0];
    let mut data = [IoSliceMut::new(&mut byte)];
    let mut space = nix::cmsg_space!(RawFd);
    let response =
        recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let Some(ControlMessageOwned::ScmRights(descriptors)) = response.cmsgs()?.next() else {
        return Err(io::Error::other(format!("the broker cannot open {}", name.display())));
    };
    // SAFETY: the kernel has just made this descriptor, and nothing else owns it.
    let file = unsafe { File::from_raw_fd(descriptors[0]) };
    // Waits until the broker has closed its copy, which would keep a lock beyond this backend's end.
    io::read_to_string(stream)?;
    Ok(file)
}
