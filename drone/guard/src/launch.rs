//! The steps between fork and exec that make a process part of the backend. The backend's main process and
//! each [command](crate::commands) take the same steps.

use crate::clock::boot_ms;
use crate::isolation::{Isolation, change_dir, mount_own_proc, set_host_name};
use crate::open_files::OpenFiles;
use crate::pid_namespace::{Container, join_namespace, leave_namespace};
use crate::resource_limits::BackendGroups;
use crate::sandbox::SandboxEntrance;
use crate::start_error::SetupStage;
use crate::user::Credentials;
use crate::{Arm, capabilities};
use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::unistd::{Pid, setsid};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub(crate) struct Launch {
    groups: Option<BackendGroups>,
    /// The guard's PID, to check that it is alive. `None` in a PID namespace, which dies with the guard.
    parent: Option<Pid>,
    /// The sandbox to join. If set, it replaces `isolation` and `host_name`.
    sandbox: Option<SandboxEntrance>,
    isolation: Option<Isolation>,
    host_name: Option<String>,
    /// The work, files or code directory that contains the working directory. Entered before switching users.
    own_dir: Option<CString>,
    rest_of_cwd: Option<CString>,
    pub user: Option<Credentials>,
    is_user_forced: bool,
    open_files: Option<OpenFiles>,
}

fn isolation(arm: &Arm) -> io::Result<Option<Isolation>> {
    let Some(hidden) = &arm.hide else { return Ok(None) };
    let work =
        arm.work().ok_or_else(|| io::Error::other("a directory is to be hidden, and there is no log"))?;
    Isolation::new(hidden, &work, arm).map(Some)
}

fn sandbox(
    arm: &Arm,
    container: &Container,
    user: Option<&Credentials>,
) -> io::Result<Option<SandboxEntrance>> {
    let Some(sandbox) = &arm.sandbox else { return Ok(None) };
    leave_namespace(container);
    let built = SandboxEntrance::build(arm, sandbox, user);
    join_namespace(container)?;
    built.map(Some).map_err(|e| io::Error::other(format!("it cannot be isolated: {e}")))
}

impl Launch {
    /// Creates the backend's cgroups and its sandbox, and gives its directory to its user.
    pub fn prepare(arm: &Arm, container: &Container) -> io::Result<Self> {
        let groups = arm.limits.as_ref().map(|limits| limits.make_groups(arm.files.is_some())).transpose()?;
        let isolation = isolation(arm)?;
        let work = arm.work();
        // Make the path absolute, since isolation leaves the guard's working directory.
        let cwd = std::path::absolute(&arm.cwd).unwrap_or_default();
        let mut own_dirs = work.iter().chain(&arm.files).chain(&arm.files_at).chain(&arm.code);
        let own = own_dirs.find_map(|own| Some((own.as_path(), cwd.strip_prefix(own).ok()?)));
        let rest =
            own.map_or(Some(cwd.as_path()), |(_, rest)| Some(rest).filter(|it| !it.as_os_str().is_empty()));
        let text =
            |path: Option<&Path>| path.map(|path| CString::new(path.as_os_str().as_bytes())).transpose();
        let user = arm.user.as_deref().map(Credentials::find).transpose()?;
        if let Some((user, work)) = user.as_ref().zip(work.as_ref()) {
            user.own(work)?;
        }
        Ok(Self {
            groups,
            parent: (!matches!(container, Container::Namespace(_))).then(Pid::this),
            sandbox: sandbox(arm, container, user.as_ref())?,
            isolation,
            host_name: arm.host_name.clone(),
            own_dir: text(own.map(|(own, _)| own))?,
            rest_of_cwd: text(rest)?,
            user,
            is_user_forced: arm.is_user_forced,
            open_files: arm.open_files,
        })
    }

    /// Returns the backend's default variables, which [`Arm::env`] overrides.
    pub fn default_env(&self) -> impl Iterator<Item = (String, String)> {
        self.sandbox.iter().flat_map(|sandbox| sandbox.account.env())
    }

    fn enter_namespaces(&self) -> io::Result<()> {
        if let Some(sandbox) = &self.sandbox {
            return sandbox.enter();
        }
        if let Some(name) = &self.host_name {
            set_host_name(name)?;
        }
        match &self.isolation {
            Some(isolation) => isolation.enter()?,
            None if self.parent.is_none() => mount_own_proc(),
            None => {}
        }
        capabilities::withhold_for_network()
    }

    /// Makes this process part of the backend. Fails with `ETIME` if it is too late. Async-signal-safe.
    pub fn enter(&self, start_before: i64) -> io::Result<()> {
        if let Some(groups) = &self.groups {
            SetupStage::ControlGroup.mark(groups.enter())?;
        }
        setsid()?;
        die_with(self.parent)?;
        SetupStage::Isolation.mark(self.enter_namespaces())?;
        // Change directory before switching to the backend's user, who may be kept out of the data directory.
        if let Some(own) = &self.own_dir {
            SetupStage::WorkingDirectory.mark(change_dir(own))?;
        }
        if let Some(user) = &self.user {
            SetupStage::User.mark(user.enter())?;
            // Changing the user has cleared the parent-death signal.
            die_with(self.parent)?;
        }
        if self.is_user_forced {
            SetupStage::User.mark(capabilities::keep_only(capabilities::NONE))?;
        }
        if let Some(rest) = &self.rest_of_cwd {
            SetupStage::WorkingDirectory.mark(change_dir(rest))?;
        }
        for number in 1..=libc::SIGRTMAX() {
            // SAFETY: `SIG_DFL` installs no handler.
            unsafe { libc::signal(number, libc::SIG_DFL) };
        }
        sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
        if let Some(open_files) = self.open_files {
            let _ = open_files.apply();
        }
        // Recheck the deadline: the machine may have slept since the guard checked it.
        check_deadline(start_before)
    }
}

/// Fails with `ETIME` if `start_before` has passed. Async-signal-safe.
pub(crate) fn check_deadline(start_before: i64) -> io::Result<()> {
    if boot_ms() >= start_before { Err(Errno::ETIME.into()) } else { Ok(()) }
}

/// Arranges for SIGKILL when the parent dies, and fails if it already has. Async-signal-safe.
fn die_with(parent: Option<Pid>) -> io::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    match parent {
        Some(parent) if Pid::parent() != parent => Err(Errno::ECHILD.into()),
        _ => Ok(()),
    }
}
