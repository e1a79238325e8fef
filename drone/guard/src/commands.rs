//! The socket on which a drone has the guard run a further command in its backend, for `holdfast keys exec`.
//!
//! ```text
//!   drone ── CommandRequest ──▶ guard ── fork, the backend's launch, exec ──▶ command
//!         ◀── Started, or Refused ──
//!         ◀── Exited ──
//! ```
//!
//! The command is in the backend's PID namespace and cgroups, so whatever stops or kills the backend does the same to it. It gets
//! SIGHUP if the connection ends first. The guard's main loop serves all this, and waits for none of it, not even for the exec.

use crate::drone_link::{Lines, bind, check_peer, peer_credentials, read_all};
use crate::job::{EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND};
use crate::launch::Launch;
use crate::log::log_line;
use crate::pid_namespace::{Container, join_namespace, leave_namespace};
use crate::{Arm, line, start_error};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{ForkResult, Pid, fork};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

/// Name of the socket in the backend's directory.
pub const COMMAND_SOCKET: &str = "exec.sock";
/// The `TERM` of a command with a terminal.
pub const TERM: &str = "xterm-256color";

/// The drone's only line.
#[derive(Debug, Serialize, Deserialize)]
pub struct CommandRequest {
    /// Program and arguments.
    pub command: Vec<String>,
    /// The drone's descriptors of the pipes, or the terminal, for standard input, output and error. It keeps them open until the
    /// first report.
    pub streams: [RawFd; 3],
    pub is_terminal: bool,
}

/// The guard's lines.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandReport {
    Started,
    Refused(String),
    /// With the code that a shell would give.
    Exited(i32),
}

/// The backend in which commands are started.
pub(crate) struct Surroundings<'a> {
    pub arm: &'a Arm,
    pub launch: &'a Arc<Launch>,
    pub container: &'a Container,
    pub start_before: i64,
}

struct Connection {
    stream: UnixStream,
    unread: Lines,
    /// Absent until it is started.
    command: Option<Pid>,
}

impl Connection {
    /// Each is one short line, for which the socket has room.
    fn report(&mut self, report: &CommandReport) {
        let _ = line(report).and_then(|line| self.stream.write_all(&line));
    }

    /// Returns whether it is still needed.
    fn serve(&mut self, surroundings: Option<&Surroundings<'_>>) -> bool {
        if !read_all(&mut self.stream, &mut self.unread) {
            // It has no group of its own yet if it has only just been forked.
            let _ =
                self.command.map(|pid| killpg(pid, Signal::SIGHUP).or_else(|_| kill(pid, Signal::SIGHUP)));
            return false;
        }
        let Some(request) = self.unread.take().filter(|_| self.command.is_none()) else { return true };
        let started = match surroundings {
            Some(surroundings) => start(surroundings, &self.stream, &request),
            None => Err(io::Error::other("the backend is terminating")),
        };
        self.command = started.as_ref().ok().copied();
        self.report(
            &started.map_or_else(|e| CommandReport::Refused(e.to_string()), |_| CommandReport::Started),
        );
        self.command.is_some()
    }
}

pub(crate) struct Commands {
    listener: UnixListener,
    /// Readable when the listener or a connection is.
    epoll: Epoll,
    connections: Vec<Connection>,
}

impl Commands {
    /// Returns `None` unless the backend takes commands. Without the socket it runs all the same.
    pub fn bind(arm: &Arm) -> Option<Self> {
        let dir = arm.log.as_ref().filter(|_| arm.takes_commands)?.parent()?;
        let listen = || -> io::Result<Self> {
            let listener = bind(dir, COMMAND_SOCKET)?;
            listener.set_nonblocking(true)?;
            let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
            epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
            Ok(Self { listener, epoll, connections: Vec::new() })
        };
        listen().inspect_err(|e| log_line(&format!("no socket for commands: {e}"))).ok()
    }

    pub fn poll_fd(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }

    /// Does what drones have asked for since. Without `surroundings` it starts nothing.
    pub fn serve(&mut self, surroundings: Option<&Surroundings<'_>>) {
        while let Ok((stream, _)) = self.listener.accept() {
            let admitted = check_peer(&stream)
                .and_then(|()| stream.set_nonblocking(true))
                .and_then(|()| Ok(self.epoll.add(&stream, EpollEvent::new(EpollFlags::EPOLLIN, 0))?));
            match admitted {
                Ok(()) => {
                    self.connections.push(Connection { stream, unread: Lines::default(), command: None })
                }
                Err(e) => log_line(&format!("a command is refused: {e}")),
            }
        }
        self.retain(|connection| connection.serve(surroundings));
    }

    /// A child of the guard has ended, which need not be a command.
    pub fn take_exit(&mut self, pid: Pid, code: i32) {
        self.retain(|connection| {
            let has_ended = connection.command == Some(pid);
            if has_ended {
                connection.report(&CommandReport::Exited(code));
            }
            !has_ended
        });
    }

    /// Closing a connection would not remove it from the epoll while a child that has not reached its exec shares it.
    fn retain(&mut self, mut is_kept: impl FnMut(&mut Connection) -> bool) {
        for closed in self.connections.extract_if(.., |connection| !is_kept(connection)) {
            let _ = self.epoll.delete(&closed.stream);
        }
    }
}

/// Opens the drone's descriptors anew, so that they block whatever the drone's ends do.
fn open_streams(drone: &UnixStream, request: &CommandRequest, launch: &Launch) -> io::Result<[File; 3]> {
    let (drone, _) = peer_credentials(drone)?;
    let open = |number: usize| -> io::Result<File> {
        let mut options = File::options();
        options.read(number == 0 || request.is_terminal).write(number > 0 || request.is_terminal);
        let file = options
            .custom_flags(libc::O_NOCTTY)
            .open(format!("/proc/{drone}/fd/{}", request.streams[number]))?;
        // Otherwise it could not open `/dev/stdout`.
        let _ = launch.user.as_ref().map(|user| fchown(&file, Some(user.uid()), None));
        Ok(file)
    };
    Ok([open(0)?, open(1)?, open(2)?])
}

fn start(surroundings: &Surroundings<'_>, drone: &UnixStream, request: &[u8]) -> io::Result<Pid> {
    let Surroundings { arm, launch, container, start_before } = *surroundings;
    let request: CommandRequest = serde_json::from_slice(request)?;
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
    let launch = Arc::clone(launch);
    // SAFETY: only async-signal-safe calls between fork and exec.
    unsafe {
        command.pre_exec(move || {
            launch.enter(start_before)?;
            let has_failed = is_terminal && libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) != 0;
            if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
        });
    }
    join_namespace(container)?;
    // SAFETY: the guard's other threads may hold locks. The child needs only the allocator's, which the C library takes for a fork.
    let forked = match unsafe { fork() } {
        Ok(ForkResult::Parent { child }) => Ok(child),
        Err(e) => Err(e.into()),
        Ok(ForkResult::Child) => {
            let error = command.exec();
            let described = Arm { command: request.command, ..arm.clone() };
            let error = start_error::as_a_shell(&described, error);
            let _ = writeln!(own_errors, "holdfast: {}", start_error::describe_blindly(&described, &error));
            let code =
                if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE };
            // SAFETY: ends the process without running the guard's destructors, which are not the child's.
            unsafe { libc::_exit(code) }
        }
    };
    leave_namespace(container);
    forked
}
