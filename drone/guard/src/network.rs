//! The network namespaces that a guard keeps alive. They have no name and no mount, so they end with their
//! last holder, and a later drone finds them through the guards.

use crate::Arm;
use crate::processes::if_there;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::fstat;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A path to a network namespace that another process has open.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespacePath {
    path: PathBuf,
    /// The namespace's inode, to detect reuse of the descriptor number.
    inode: libc::ino_t,
}

impl NamespacePath {
    /// Refers to `namespace`, which must stay open until the guard's first report.
    pub fn of(namespace: impl AsFd) -> io::Result<Self> {
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_fd().as_raw_fd());
        Ok(Self { path: path.into(), inode: fstat(namespace)?.st_ino })
    }

    fn open(&self) -> io::Result<File> {
        match open_network(&self.path)? {
            Some(file) if fstat(&file)?.st_ino == self.inode => Ok(file),
            _ => Err(io::Error::other("the drone has closed it")),
        }
    }
}

/// The namespaces that a guard holds, by descriptor number. Drones of other versions rely on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldNamespace {
    /// The namespace of [`Arm::router`].
    Router = 60,
    /// The namespace of [`Arm::network`].
    Backend = 61,
}

impl HeldNamespace {
    /// Opens the namespace, even of a stopped guard. Returns `None` if the guard lacks it or has ended.
    pub fn open(self, guard_pid: i32) -> io::Result<Option<File>> {
        open_network(format!("/proc/{guard_pid}/fd/{}", self as RawFd).as_ref())
    }
}

fn open_network(link: &Path) -> io::Result<Option<File>> {
    match if_there(fs::read_link(link))? {
        Some(target) if target.as_os_str().as_bytes().starts_with(b"net:[") => if_there(File::open(link)),
        _ => Ok(None),
    }
}

/// Reserves `address` by binding without listening, even if closed connections still use it.
fn reserve(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into()).map_err(|e| io::Error::other(format!("cannot reserve {address}: {e}")))?;
    socket.set_reuse_address(false)?;
    Ok(socket)
}

/// Keeps the namespaces open until this process exits or execs. Returns the socket that reserves the port.
pub(crate) fn hold(arm: &Arm) -> io::Result<Option<Socket>> {
    for (held, path) in [(HeldNamespace::Router, &arm.router), (HeldNamespace::Backend, &arm.network)] {
        let number = held as RawFd;
        if let Some(path) = path
            && fcntl(path.open()?, FcntlArg::F_DUPFD_CLOEXEC(number))? != number
        {
            return Err(io::Error::other(format!("descriptor {number} is in use")));
        }
    }
    arm.port.map(reserve).transpose()
}
