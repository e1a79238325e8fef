//! Keeps the port of a proxy before version 0.6 open through its restart. Later ones do that themselves.

use super::services::{Service, output};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;

/// A proxy listens before it opens most of its other files.
const DESCRIPTORS_SEARCHED: RawFd = 64;

/// Puts the running proxy's listening socket into its unit's store, where the next proxy finds it.
pub(crate) async fn keep_port_open(port: u16) -> io::Result<()> {
    let pid = output("systemctl", &["show", "--value", "--property", "MainPID", Service::Proxy.unit()]).await;
    let pid = Pid::from_raw(pid.map_err(io::Error::other)?.parse().map_err(io::Error::other)?);
    let environment = std::fs::read(format!("/proc/{pid}/environ"))?;
    let environment = String::from_utf8_lossy(&environment);
    let variable = |prefix: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(prefix));
    match (variable("HOLDFAST_RESTART_SIGNAL="), variable("NOTIFY_SOCKET=")) {
        (None, Some(systemd)) => {
            holdfast_logging::store_listener(Path::new(systemd), pid, &listener_of(pid, port)?)
        }
        _ => Ok(()),
    }
}

/// Duplicates a listening socket of another process, which needs Linux 5.6.
fn listener_of(pid: Pid, port: u16) -> io::Result<TcpListener> {
    // SAFETY: the call takes no pointer, and returns a new descriptor.
    let process = unsafe {
        OwnedFd::from_raw_fd(Errno::result(libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0))? as RawFd)
    };
    for descriptor in 0..DESCRIPTORS_SEARCHED {
        // SAFETY: the call takes no pointer.
        let duplicate = unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), descriptor, 0) };
        let socket = match Errno::result(duplicate) {
            // SAFETY: the descriptor is new. If it is no socket, the calls below fail.
            Ok(duplicate) => unsafe { TcpListener::from_raw_fd(duplicate as RawFd) },
            Err(Errno::EBADF) => continue,
            Err(error) => return Err(error.into()),
        };
        if getsockopt(&socket, sockopt::AcceptConn) == Ok(true)
            && socket.local_addr().is_ok_and(|address| address.port() == port)
        {
            return Ok(socket);
        }
    }
    Err(io::Error::other(format!("it does not listen on port {port}")))
}
