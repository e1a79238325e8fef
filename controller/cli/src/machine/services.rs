//! Starts and stops a machine's programs with systemd, or says how to start them without it.

use super::layout::{
    BACKUP_ENV, BACKUPS, CONTROLLER_DATA, CONTROLLER_ENV, CONTROLLER_USER, DRONE_DATA, DRONE_ENV, Layout,
    PROXY_ENV, PROXY_USER, delete,
};
use super::record::Machine;
use crate::common::format::{clean, shell_word};
use crate::common::{CliError, failed, sibling_program};
use holdfast_api::machine::MachineRole;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::Stdio;
use tokio::process::{Child, Command};

const SYSTEMD_MARK: &str = "/run/systemd/system";
/// Systemd drop-in that gives the proxy its own user. Manual installations lack it, and run as `holdfast`.
const PROXY_DROP_IN: &str = "/etc/systemd/system/holdfast-proxy.service.d/holdfast-machine.conf";
const BACKUP_DROP_IN: &str = "/etc/systemd/system/holdfast-backup.service.d/holdfast-machine.conf";
const LOG_LINES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Controller,
    Drone,
    Proxy,
    Renew,
    Backups,
}

impl Service {
    /// Returns the services that `machine` runs, in start order.
    pub(crate) fn of(machine: &Machine) -> Vec<Self> {
        let runs = |service: &Self| match service {
            Self::Controller | Self::Backups => machine.has(MachineRole::Controller),
            Self::Drone => machine.has(MachineRole::Drone),
            Self::Proxy => machine.has(MachineRole::Proxy),
            Self::Renew => true,
        };
        [Self::Controller, Self::Proxy, Self::Drone, Self::Renew, Self::Backups]
            .into_iter()
            .filter(runs)
            .collect()
    }

    pub(crate) fn unit(self) -> &'static str {
        match self {
            Self::Controller => "holdfast-controller@1.service",
            Self::Drone => "holdfast-drone.service",
            Self::Proxy => "holdfast-proxy.service",
            Self::Renew => "holdfast-renew.service",
            Self::Backups => "holdfast-backup.timer",
        }
    }

    pub(crate) fn program(self) -> &'static str {
        match self {
            Self::Controller => "holdfast-controller",
            Self::Drone => "holdfast-drone",
            Self::Proxy => "holdfast-proxy",
            Self::Renew | Self::Backups => "holdfast",
        }
    }

    /// Returns the shell command that is equivalent to the service's unit, without the sandbox.
    pub(crate) fn shell_command(self, layout: &Layout) -> Result<String, CliError> {
        self.command(layout, self == Self::Backups)
    }

    fn command(self, layout: &Layout, backs_up_files: bool) -> Result<String, CliError> {
        let word = |path: &Path| shell_word(&path.display().to_string());
        let data = |name| word(&layout.data.join(name));
        let program = word(&sibling_program(self.program())?);
        let (settings, user, arguments) = match self {
            Self::Controller => {
                (CONTROLLER_ENV, Some(CONTROLLER_USER), format!(" --data-dir {}", data(CONTROLLER_DATA)))
            }
            Self::Drone => (DRONE_ENV, None, format!(" --data-dir {}", data(DRONE_DATA))),
            Self::Proxy => (PROXY_ENV, Some(PROXY_USER), String::new()),
            Self::Backups => (
                BACKUP_ENV,
                Some(CONTROLLER_USER),
                format!(" snapshot save {} ${{KEEP:+--keep $KEEP}}", data(BACKUPS)),
            ),
            Self::Renew => {
                let dir = layout.trial_dir.as_deref().map(|dir| format!(" --dir {}", word(dir)));
                return Ok(format!("exec {program} machines renew --watch{}", dir.unwrap_or_default()));
            }
        };
        let capabilities = if self == Self::Proxy {
            "--inh-caps +net_bind_service --ambient-caps +net_bind_service "
        } else {
            ""
        };
        let user = if layout.trial_dir.is_none() { user } else { None };
        let as_user = user.map(|user| {
            format!("setpriv --reuid {user} --regid {user} --clear-groups --pdeathsig keep {capabilities}")
        });
        let settings = word(&layout.path(settings));
        let program = as_user.unwrap_or_default() + &program;
        let run = if backs_up_files {
            let files = format!(r#"exec {program} files backup "$FILES_BACKUP" --with-controllers"#);
            format!(r#"{program}{arguments} && if [ -n "$FILES_BACKUP" ]; then {files}; fi"#)
        } else {
            format!("exec {program}{arguments}")
        };
        Ok(format!("set -a && . {settings} && {run}"))
    }
}

pub(crate) fn has_systemd(layout: &Layout) -> bool {
    layout.trial_dir.is_none() && Path::new(SYSTEMD_MARK).is_dir()
}

/// Runs `program`. Returns its standard output on success, and its standard error on failure.
pub(super) async fn output(program: &str, arguments: &[&str]) -> Result<String, String> {
    let ended = Command::new(program).args(arguments).stdin(Stdio::null()).output().await;
    let ended = ended.map_err(|error| format!("{program} cannot be run: {error}"))?;
    let text = |bytes: &[u8]| {
        String::from_utf8_lossy(bytes).trim().lines().map(clean).collect::<Vec<_>>().join("\n")
    };
    if ended.status.success() { Ok(text(&ended.stdout)) } else { Err(text(&ended.stderr)) }
}

pub(crate) async fn is_installed(service: Service) -> bool {
    output("systemctl", &["cat", service.unit()]).await.is_ok()
}

fn write_drop_in(path: &str, settings: &str) -> Result<(), CliError> {
    let written = Path::new(path).parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = written.and_then(|()| std::fs::write(path, format!("[Service]\n{settings}\n")));
    written.map_err(|error| CliError::io(format!("writing {path}"), error))
}

/// Lets the systemd unit for backups write to `dir`. If `dir` goes missing, the unit still starts.
pub(crate) fn let_backups_write(dir: &Path) -> Result<(), CliError> {
    write_drop_in(BACKUP_DROP_IN, &format!(r#"ReadWritePaths="-{}""#, dir.display()))
}

/// Enables and starts `service`. Does not restart it if it is already running.
pub(crate) async fn enable(service: Service) -> Result<(), CliError> {
    if service == Service::Proxy {
        write_drop_in(PROXY_DROP_IN, &format!("User={PROXY_USER}\nGroup={PROXY_USER}"))?;
    }
    let unit = service.unit();
    // `enable` also loads the drop-in. Avoid `enable --now`, which exits with 0 even if the start fails.
    let start = async {
        output("systemctl", &["enable", "--quiet", unit]).await?;
        output("systemctl", &["start", unit]).await
    };
    let Err(problem) = start.await else { return Ok(()) };
    let lines = (2 * LOG_LINES).to_string();
    let log = output("journalctl", &["--no-pager", "--output=cat", "--lines", &lines, "--unit", unit]).await;
    Err(failed!("{unit} did not start: {problem}\n{}", log.unwrap_or_default()))
}

pub(crate) async fn is_active(service: Service) -> bool {
    output("systemctl", &["is-active", "--quiet", service.unit()]).await.is_ok()
}

/// Replaces the running program with the installed one. A drone is reloaded, so its backends keep running.
pub(crate) async fn replace(service: Service) -> Result<(), CliError> {
    let unit = service.unit();
    let verb = if service == Service::Drone { "reload" } else { "restart" };
    let replaced = output("systemctl", &[verb, unit]).await;
    replaced
        .map(drop)
        .map_err(|_| failed!("`systemctl {verb} {unit}` has failed; `journalctl -u {unit}` shows why"))
}

pub(crate) async fn back_up(layout: &Layout) -> Result<(), String> {
    if has_systemd(layout) {
        let unit = "holdfast-backup.service";
        let started = output("systemctl", &["start", unit]).await;
        return started.map(drop).map_err(|_| format!("`journalctl -u {unit}` shows why"));
    }
    // Back up only the controllers' state: no drone has run yet, so the cluster has no files store.
    let backs_up_files = false;
    let command = Service::Backups.command(layout, backs_up_files).map_err(|error| error.to_string())?;
    let path = format!("PATH={}", std::env::var("PATH").unwrap_or_default());
    output("env", &["-i", &path, "/bin/sh", "-c", &command]).await.map(drop)
}

/// Disables `service`, and waits until it has stopped.
pub(crate) async fn disable(service: Service) -> Result<(), CliError> {
    let unit = service.unit();
    match service {
        Service::Proxy => delete(Path::new(PROXY_DROP_IN))?,
        Service::Backups => delete(Path::new(BACKUP_DROP_IN))?,
        Service::Controller | Service::Drone | Service::Renew => {}
    }
    let stopped = output("systemctl", &["disable", "--now", "--quiet", unit]).await;
    stopped.map(drop).map_err(|problem| failed!("{unit} did not stop: {problem}"))
}

/// A controller that runs only while `init` forms the cluster on a machine without systemd.
pub(crate) struct TemporaryController {
    child: Child,
    log: std::fs::File,
}

impl TemporaryController {
    pub(crate) fn start(layout: &Layout) -> Result<Self, CliError> {
        let failed = |error| CliError::io("starting the controller", error);
        let log = tempfile::tempfile().map_err(failed)?;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(Service::Controller.shell_command(layout)?).kill_on_drop(true);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.try_clone().map_err(failed)?);
        end_with_parent(&mut command);
        Ok(Self { child: command.spawn().map_err(failed)?, log })
    }

    /// Waits for the controller to exit unexpectedly, and returns an error with the end of its log.
    pub(crate) async fn failure(&mut self) -> CliError {
        let mut log = String::new();
        let exited = self.child.wait().await;
        // Ignore errors: the message is useful even without the log.
        let _ = exited.and_then(|_| self.log.rewind()).and_then(|()| self.log.read_to_string(&mut log));
        let lines: Vec<_> = log.lines().map(clean).collect();
        let last_lines = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        failed!("the controller has exited:\n{last_lines}")
    }

    pub(crate) async fn stop(mut self) -> Result<(), CliError> {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            // Ignore the error, which only means that the controller has just exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        self.child.wait().await.map(drop).map_err(|error| CliError::io("stopping the controller", error))
    }
}

/// Kills the child when the spawning thread ends, so that a rerun never finds the data directory in use.
pub(crate) fn end_with_parent(command: &mut Command) {
    // SAFETY: between fork and exec the closure makes one system call, which is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_does_not_outlive_its_parent() {
        let mut command = Command::new("sleep");
        end_with_parent(command.arg("60"));
        let mut child = std::thread::spawn(move || command.as_std_mut().spawn()).join().unwrap().unwrap();
        assert_eq!(child.wait().unwrap().code(), None);
    }
}
