//! Network namespaces, to start processes and threads in.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::null;
use std::sync::{Arc, OnceLock};

/// Where `ip netns` keeps its namespaces.
pub(crate) const NAMESPACES: &str = "/run/netns";

/// A network namespace that has a name.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// Its name, as `ip netns` has it.
    pub name: String,
    file: Arc<File>,
    resolv_conf: Arc<OnceLock<CString>>,
}

impl Namespace {
    /// Opens the namespace of that name.
    pub(crate) fn open(name: &str) -> io::Result<Self> {
        let file = File::open(Path::new(NAMESPACES).join(name))?;
        Ok(Self { name: name.to_owned(), file: Arc::new(file), resolv_conf: Arc::default() })
    }

    /// Gives this file as `/etc/resolv.conf` to all processes that are started in this namespace from now on.
    pub fn set_resolv_conf(&self, path: &Path) {
        let path = CString::new(path.as_os_str().as_bytes()).expect("a path without NUL");
        self.resolv_conf.set(path).expect("one resolv.conf for a namespace");
    }

    /// As [`Self::enter`], for a child between fork and exec. With a `resolv.conf`, the child also gets a mount namespace.
    pub(super) fn enter_as_child(&self) -> io::Result<()> {
        self.enter()?;
        let Some(conf) = self.resolv_conf.get() else { return Ok(()) };
        let mount = |source: &CStr, target: &CStr, flags| {
            // SAFETY: both strings outlive the call, and these mounts need neither a type nor data.
            unsafe { libc::mount(source.as_ptr(), target.as_ptr(), null(), flags, null()) == 0 }
        };
        // SAFETY: a system call without pointers.
        let is_done = unsafe { libc::unshare(libc::CLONE_NEWNS) == 0 }
            // Otherwise the next mount would propagate to the machine.
            && mount(c"none", c"/", libc::MS_REC | libc::MS_SLAVE)
            && mount(conf, c"/etc/resolv.conf", libc::MS_BIND);
        if is_done { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Moves the calling thread into this namespace. Only makes a system call, so it is safe between fork and exec.
    pub fn enter(&self) -> io::Result<()> {
        // SAFETY: the descriptor is open while `self` lives.
        match unsafe { libc::setns(self.file.as_raw_fd(), libc::CLONE_NEWNET) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}
