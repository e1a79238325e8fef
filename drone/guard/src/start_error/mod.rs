//! Explains to users why a backend was not started, or is likely to fail.
//!
//! A forked child can pass only an error number to the guard, so each setup step encodes its stage in that
//! number. An error without a stage comes from the exec. The guard can read files that must stay secret from
//! a backend, so the files that a command names are inspected only by a child that has joined the backend.

mod arguments;
mod head;
mod program;

use crate::Arm;
use crate::output::WARNING_PREFIX;
use nix::errno::Errno;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// A [`SetupStage`] is encoded in an error number as a multiple of this. Real error numbers end at 4095.
const MARK: i32 = 0x1000;
const SHOWN_MAX: usize = 200;

#[derive(Debug, Clone, Copy)]
pub(crate) enum SetupStage {
    Isolation = 1,
    WorkingDirectory = 2,
    User = 3,
    ControlGroup = 4,
    MountBase = 5,
}

impl SetupStage {
    /// Marks an error with this stage, unless a nested stage has marked it. Async-signal-safe.
    pub(crate) fn mark<T>(self, done: io::Result<T>) -> io::Result<T> {
        done.map_err(|e| {
            let number = e.raw_os_error().unwrap_or(libc::EIO);
            io::Error::from_raw_os_error(if number < MARK { number + MARK * self as i32 } else { number })
        })
    }
}

/// Explains why `arm.command` was not started. Call this in the process whose exec failed.
pub(crate) fn describe_own(arm: &Arm, error: &io::Error) -> String {
    describe(arm, error, |errno| program::obstacle(arm, errno))
}

/// Explains why `arm.command` was not started, given the guard's `error` from [`Command::spawn`]. If the exec
/// failed, forks a child that calls `enter_backend` to repeat the backend's setup, and inspects files there.
pub(crate) fn describe_child(
    arm: &Arm,
    error: &io::Error,
    enter_backend: impl Fn() -> io::Result<()> + Send + Sync + 'static,
) -> String {
    describe(arm, error, |errno| {
        let (reader, mut writer) = io::pipe().ok()?;
        let arm = arm.clone();
        let mut inspector = Command::new("/");
        // SAFETY: another thread may hold a lock at the fork, but the child takes only the allocator's lock,
        // which the C library keeps usable across a fork.
        unsafe {
            inspector.pre_exec(move || {
                enter_backend()?;
                writer.write_all(program::obstacle(&arm, errno).unwrap_or_default().as_bytes())?;
                // Return an error, so that the child exits without an exec.
                Err(Errno::ECANCELED.into())
            });
        }
        inspector.spawn().err()?;
        drop(inspector);
        io::read_to_string(reader).ok().filter(|obstacle| !obstacle.is_empty())
    })
}

fn describe(arm: &Arm, error: &io::Error, obstacle: impl FnOnce(Errno) -> Option<String>) -> String {
    let Some(number) = error.raw_os_error() else { return error.to_string() };
    let errno = Errno::from_raw(number % MARK);
    let problem = errno.desc();
    match number / MARK {
        step if step == SetupStage::Isolation as i32 => format!("its mounts cannot be made: {problem}"),
        step if step == SetupStage::MountBase as i32 => format!("the drone's --mount-base: {problem}"),
        step if step == SetupStage::WorkingDirectory as i32 => {
            format!("cwd {}: {problem}", shown(&arm.cwd.to_string_lossy()))
        }
        step if step == SetupStage::User as i32 => {
            format!("user {}: {problem}", shown(arm.user.as_deref().unwrap_or_default()))
        }
        step if step == SetupStage::ControlGroup as i32 => {
            format!("its control group cannot be entered: {problem}")
        }
        _ => {
            let name = arm.command.first().map_or("", String::as_str);
            // Show only the first word: a whole command line or an assignment may contain a secret.
            let cut = name.split_once(|c: char| c.is_whitespace() || c == '=');
            let program = cut.map_or_else(|| shown(name), |(first, _)| shown(first) + "…");
            format!("{program}: {}", obstacle(errno).as_deref().unwrap_or(problem))
        }
    }
}

/// Prints a warning if the command looks wrong. Call this in the child, just before the exec.
pub(crate) fn warn_of_mistake(arm: &Arm) {
    if let Some(warning) = program::warning(arm) {
        let line = format!("{WARNING_PREFIX}{}\n", warning.replace(char::is_control, " "));
        // This bypasses the lock of `stderr`, which another thread may have held at the fork.
        let _ = nix::unistd::write(io::stderr(), line.as_bytes());
    }
}

/// Turns `EACCES` from an inaccessible `PATH` directory into "not found", as a shell would.
pub(crate) fn map_path_error(arm: &Arm, error: io::Error) -> io::Error {
    let is_missing = |name: &String| !name.contains('/') && program::find(arm, name).is_none();
    if error.raw_os_error() == Some(libc::EACCES) && arm.command.first().is_some_and(is_missing) {
        return io::Error::from_raw_os_error(libc::ENOENT);
    }
    error
}

fn shown(name: &str) -> String {
    name.chars().take(SHOWN_MAX).collect()
}
