//! The sandbox of a process backend under `--isolate-backends`. Backends share a user, so permissions do not
//! separate them. Instead, each has its own mount, IPC, UTS and network namespace.
//!
//! A thread of the guard builds the namespaces and stays in them, for [`maintenance`]. The backend's main
//! process, and each command run in the backend, join them between fork and exec. The guard's other threads
//! and the init process of the PID namespace stay outside. The guard holds the namespaces until it exits, so
//! that freeing their memory does not delay its last report to the drone.

mod account;
mod maintenance;
mod mounts;
mod programs;
mod seccomp;
mod tree;

pub use account::{ACCOUNT_NAME, Account};

use crate::isolation::{mount, mount_proc, set_host_name, try_in_child};
use crate::processes::if_there;
use crate::{Arm, Credentials, HeldNamespace, capabilities};
use maintenance::MountMaintenance;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::unistd::{Pid, Uid, User, chroot, fchdir, getegid, geteuid};
use seccomp::SyscallFilter;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::mpsc;
use std::{io, thread};

/// The link in the backend's directory through which drones open terminals in its sandbox.
pub const TERMINALS: &str = "ptmx";
/// The sandbox's host name. The machine's name would resolve to an address that the backend lacks.
const HOST_NAME: &str = "localhost";
const SCRATCH_BYTES_MIN: u64 = 1 << 20;
const STACK_BYTES: usize = 256 * 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    pub resolv_conf: String,
}

fn system_value(name: libc::c_int) -> u64 {
    // SAFETY: `sysconf` takes only an integer.
    u64::try_from(unsafe { libc::sysconf(name) }).unwrap_or(1)
}

/// Returns the size of a backend's tmpfs. Its files count as memory, so the size stays below `memory_limit`.
pub fn scratch_bytes(memory_limit: Option<u64>) -> u64 {
    let of_machine = system_value(libc::_SC_PHYS_PAGES) * system_value(libc::_SC_PAGESIZE);
    memory_limit.map_or(of_machine / 10, |limit| limit / 2).max(SCRATCH_BYTES_MIN)
}

/// Returns the sysctls that bound System V IPC, which is effectively unlimited in a new namespace.
pub fn ipc_limits(shared_memory_bytes: u64) -> [(&'static str, String); 3] {
    [
        ("kernel.shmall", (shared_memory_bytes / system_value(libc::_SC_PAGESIZE)).to_string()),
        ("kernel.msgmni", "128".to_owned()),
        // The limits on semaphores per set, semaphores in total, operations per call, and sets.
        ("kernel.sem", "32000 128000 500 1024".to_owned()),
    ]
}

/// Prefixes an error with a description of the failed operation.
trait Context<T> {
    fn context(self, what: impl Display) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> io::Result<T> {
        self.map_err(Into::into).map_err(|e| io::Error::new(e.kind(), format!("{what}: {e}")))
    }
}

struct Plan {
    arm: Arm,
    account: Account,
    /// The contents of [`maintenance::ETC_FILES`].
    etc_files: [String; 3],
    scratch_bytes: u64,
}

impl Plan {
    fn new(arm: &Arm, sandbox: &Sandbox, user: Option<&Credentials>) -> io::Result<Self> {
        let read = |path| -> io::Result<String> {
            let bytes = if_there(fs::read(path)).context(path)?.unwrap_or_default();
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let passwd = read("/etc/passwd")?;
        let uid = user.map_or(geteuid().as_raw(), Credentials::uid);
        // Look up the user's name here: it may come from a directory service that the backend cannot reach.
        let known = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        let account = Account {
            name: known.map_or_else(|| ACCOUNT_NAME.to_owned(), |user| user.name),
            uid,
            gid: user.map_or(getegid().as_raw(), Credentials::gid),
            home: arm.env.get("HOME").map_or("/tmp", String::as_str).to_owned(),
            shell: if Path::new("/bin/bash").exists() { "/bin/bash" } else { "/bin/sh" }.to_owned(),
        }
        .as_in(&passwd);
        let group = account.group(&read("/etc/group")?);
        Ok(Self {
            arm: arm.clone(),
            etc_files: [account.passwd(&passwd), group, sandbox.resolv_conf.clone()],
            account,
            scratch_bytes: scratch_bytes(arm.limits.as_ref().and_then(|limits| limits.memory_bytes)),
        })
    }

    /// Builds the sandbox around this thread, which must be in the backend's network namespace.
    fn build(self) -> io::Result<(SandboxEntrance, MountMaintenance)> {
        unshare(CloneFlags::CLONE_NEWIPC).context("an IPC namespace")?;
        set_host_name(HOST_NAME).context("a host name (systemd: ProtectHostname=)")?;
        let maintenance = mounts::build(&self)?;
        let open = |kind| File::open(format!("/proc/thread-self/ns/{kind}"));
        let entrance = SandboxEntrance {
            namespaces: [open("net")?, open("ipc")?, open("uts")?, open("mnt")?],
            root: File::open("/")?,
            terminals: File::open("/dev/pts")?,
            machines_proc: nix::sys::stat::stat("/proc")?.st_dev,
            filter: SyscallFilter::new(),
            account: self.account,
        };
        Ok((entrance, maintenance))
    }
}

/// The handles and settings with which a process joins a sandbox.
pub(crate) struct SandboxEntrance {
    namespaces: [File; 4],
    /// The sandbox's root, which differs from the mount namespace's if the drone runs in a chroot.
    root: File,
    terminals: File,
    /// The device number of the host's `/proc`. A joining process that still sees it mounts a new `/proc`.
    machines_proc: libc::dev_t,
    filter: SyscallFilter,
    pub account: Account,
}

impl SandboxEntrance {
    /// Builds a sandbox on a new thread. Call this before `unshare(CLONE_NEWPID)`.
    pub fn build(arm: &Arm, sandbox: &Sandbox, user: Option<&Credentials>) -> io::Result<Self> {
        let plan = Plan::new(arm, sandbox, user)?;
        let network = HeldNamespace::Backend.open(Pid::this().as_raw())?;
        let network = network.ok_or_else(|| io::Error::other("it has no network namespace"))?;
        let (sender, built) = mpsc::sync_channel(1);
        thread::Builder::new().name("sandbox".to_owned()).stack_size(STACK_BYTES).spawn(move || {
            let entered = setns(network, CloneFlags::CLONE_NEWNET).context("its network namespace");
            match entered.and_then(|()| plan.build()) {
                Ok((entrance, maintenance)) => {
                    let _ = sender.send(Ok(entrance));
                    maintenance.run()
                }
                Err(e) => drop(sender.send(Err(e))),
            }
        })?;
        let entrance = built.recv().map_err(io::Error::other)??;
        if arm.takes_commands
            && let Some(log) = &arm.log
        {
            let ptmx = format!("/proc/{}/fd/{}/ptmx", Pid::this(), entrance.terminals.as_raw_fd());
            symlink(ptmx, log.with_file_name(TERMINALS)).context("the link to its terminals")?;
        }
        Ok(entrance)
    }

    /// Moves this process into the sandbox, and drops the capabilities to leave it. Async-signal-safe.
    pub fn enter(&self) -> io::Result<()> {
        // Keep the backend from opening the guard's descriptors through `/proc` before the exec.
        prctl::set_dumpable(false)?;
        for namespace in &self.namespaces {
            setns(namespace, CloneFlags::empty())?;
        }
        fchdir(&self.root)?;
        chroot(c".")?;
        // Only a process in the backend's PID namespace can mount its `/proc`.
        if nix::sys::stat::stat(c"/proc")?.st_dev == self.machines_proc {
            mount_proc()?;
            if self.account.uid == 0 {
                protect_kernel_settings()?;
            }
        }
        self.filter.apply()?;
        capabilities::keep_only(capabilities::KEPT_IN_SANDBOX)
    }
}

/// Makes kernel settings read-only, since root can write them without any capability. Async-signal-safe.
fn protect_kernel_settings() -> io::Result<()> {
    for path in [c"/proc/sys", c"/proc/sysrq-trigger", c"/proc/irq", c"/proc/bus", c"/proc/fs"] {
        if if_there(mount(Some(path), path, None, libc::MS_BIND, None))?.is_some() {
            mount(None, path, None, libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY, None)?;
        }
    }
    Ok(())
}

/// Tests whether a [`Sandbox`] works on this machine, by building one and running a process in it.
pub fn probe_sandbox() -> io::Result<()> {
    let plan = Plan::new(&Arm::default(), &Sandbox::default(), None)?;
    let builder = thread::Builder::new().spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).context("a network namespace (CAP_SYS_ADMIN)")?;
        plan.build()
    })?;
    let (entrance, _) = builder.join().map_err(|_| io::Error::other("the probe has panicked"))??;
    let ended = try_in_child(move || entrance.enter()).context("entering a sandbox (CAP_SYS_CHROOT)")?;
    match ended.signal() {
        Some(signal) => Err(io::Error::other(format!("a process in a sandbox died of signal {signal}"))),
        None => Ok(()),
    }
}
