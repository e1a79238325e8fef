//! Forks a command into a process backend.

use super::protocol::{CommandRequest, TERM};
use crate::Arm;
use crate::isolation::change_dir;
use crate::job::exit_code_of;
use crate::launch::Launch;
use crate::pid_namespace::{Container, join_namespace, leave_namespace};
use crate::start_error::{self, SetupStage};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::{ForkResult, Pid, fork};
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

pub(crate) struct CommandContext<'a> {
    pub arm: &'a Arm,
    pub launch: &'a Arc<Launch>,
    pub container: &'a Container,
    pub start_before: i64,
}

/// Reopens the drone's descriptors, so that they are blocking even if the drone's are not.
fn open_streams(drone: &UnixStream, request: &CommandRequest, launch: &Launch) -> io::Result<[File; 3]> {
    let drone = getsockopt(drone, PeerCredentials)?.pid();
    let open = |number: usize| -> io::Result<File> {
        let mut options = File::options();
        options.read(number == 0 || request.is_terminal).write(number > 0 || request.is_terminal);
        let file = options
            .custom_flags(libc::O_NOCTTY)
            .open(format!("/proc/{drone}/fd/{}", request.streams[number]))?;
        // Let the backend's user reopen the stream, as through `/dev/stdout`.
        let _ = launch.user.as_ref().map(|user| fchown(&file, Some(user.uid()), None));
        Ok(file)
    };
    Ok([open(0)?, open(1)?, open(2)?])
}

pub(super) fn start(
    surroundings: &CommandContext<'_>,
    drone: &UnixStream,
    request: CommandRequest,
) -> io::Result<Pid> {
    let CommandContext { arm, launch, container, start_before } = *surroundings;
    let (program, arguments) =
        request.command.split_first().ok_or_else(|| io::Error::other("the command is empty"))?;
    let [input, output, errors] = open_streams(drone, &request, launch)?;
    let mut own_errors = errors.try_clone()?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(&arm.env).stdin(input).stdout(output).stderr(errors);
    let is_terminal = request.is_terminal;
    if is_terminal {
        command.env("TERM", TERM);
    }
    command.envs(&request.env);
    let cwd = request.cwd.as_deref().map(CString::new).transpose()?;
    let launch = Arc::clone(launch);
    // SAFETY: only async-signal-safe calls between fork and exec.
    unsafe {
        command.pre_exec(move || {
            launch.enter(start_before)?;
            SetupStage::WorkingDirectory.mark(cwd.as_deref().map_or(Ok(()), change_dir))?;
            let has_failed = is_terminal && libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) != 0;
            if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
        });
    }
    join_namespace(container)?;
    // SAFETY: the only lock that the child needs and another thread may hold is the allocator's, which libc
    // acquires for the fork.
    let forked = match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => Ok(child),
        Err(e) => Err(e.into()),
        Ok(ForkResult::Child) => {
            let error = command.exec();
            let mut described = Arm { command: request.command, ..arm.clone() };
            described.cwd.extend(request.cwd);
            described.env.extend(request.env);
            let error = start_error::map_path_error(&described, error);
            let _ = writeln!(own_errors, "holdfast: {}", start_error::describe_own(&described, &error));
            // SAFETY: ends the process without running the guard's destructors, which are not the child's.
            unsafe { libc::_exit(exit_code_of(&error)) }
        }
    };
    leave_namespace(container);
    forked
}
