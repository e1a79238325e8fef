//! A server or a wrapper of a command as a child process: it ends with this process, or when it is dropped.

use crate::problem::{During, Result, problem};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A running server.
#[derive(Debug)]
pub struct Server {
    child: Child,
    log: PathBuf,
    /// The signal that ends it.
    stop: Signal,
}

/// Makes a command without the environment variables that begin with `prefix`.
pub fn command(program: &Path, prefix: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(prefix)) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

impl Server {
    /// Starts a server that writes its output to `log`. The calling thread must outlive it, because the server is ended
    /// with the thread that started it.
    pub fn start(mut command: Command, log: PathBuf, stop: Signal) -> Result<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        let file = File::create(&log).during(log.display())?;
        command.stdout(file.try_clone().during(log.display())?).stderr(file).process_group(0);
        // SAFETY: prctl is async-signal-safe, and nothing is allocated.
        unsafe {
            command.pre_exec(move || Ok(set_pdeathsig(stop)?));
        }
        let child = command.spawn().during(format!("starting {program}"))?;
        Ok(Self { child, log, stop })
    }

    /// Returns its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).during(signal)
    }

    /// Returns an error with the end of its log if it has ended by itself.
    pub fn check(&mut self) -> Result<()> {
        match self.child.try_wait().during("waiting for a server")? {
            None => Ok(()),
            Some(status) => problem(format!("a server ended ({status}):\n{}", self.log_tail())),
        }
    }

    /// Returns the last lines of its log.
    pub fn log_tail(&self) -> String {
        const LINES: usize = 20;
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).into_owned();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LINES)..].join("\n")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both fail only if it has ended already.
        let _ = self.signal(self.stop);
        let _ = self.child.wait();
    }
}
