//! The socket on which a guard supervises the commands of `holdfast keys exec`, one per connection.
//!
//! ```text
//!   drone ── Supervision, with copies of its streams ──▶ guard
//!         ◀── Supervising ──
//!         ── CommandRequest ──▶       ┐ only for a process backend: in a container,
//!         ◀── Started, later Exited ──┘ the drone has the engine start the command
//!         ── CommandOrder… ──▶
//! ```
//!
//! The command runs in the backend's PID namespace and cgroups, so it is stopped and killed with the backend.
//! It is interrupted if the connection ends before it exits. The guard's main loop starts and reaps it
//! without blocking, not even for the exec, and leaves the rest to a `supervisor` thread.

mod channel;
mod in_container;
mod interrupt;
mod protocol;
mod start;
mod streams;
mod supervisor;

pub use channel::send_with_descriptors;
pub use protocol::{
    COMMAND_SOCKET, CommandOrder, CommandReport, CommandRequest, EngineExec, Supervision, TERM,
};
pub(crate) use start::CommandContext;

use crate::Arm;
use crate::drone_link::{bind, check_peer};
use crate::log::log_line;
use channel::{CommandChannel, report};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use supervisor::{Leader, Supervisor};

/// The limit on commands that run, or whose streams are still open in background processes.
const SUPERVISORS_MAX: usize = 1_024;

struct PendingCommand {
    channel: CommandChannel,
    /// The drone's first message, or the default until that arrives.
    supervision: Supervision,
}

pub(crate) struct Commands {
    listener: UnixListener,
    /// Readable when the listener or a pending connection is.
    epoll: Epoll,
    pending: Vec<PendingCommand>,
    /// The connection on which to report each running command's exit.
    running: BTreeMap<Pid, UnixStream>,
    /// Counts the running supervisor threads, each of which holds a clone.
    slots: Arc<()>,
}

impl Commands {
    /// Binds the socket if the backend accepts commands. On failure, the backend runs without it.
    pub fn bind(arm: &Arm) -> Option<Self> {
        let dir = if arm.takes_commands { arm.log.as_ref()?.parent()? } else { return None };
        let listen = || -> io::Result<Self> {
            let listener = bind(dir, COMMAND_SOCKET)?;
            listener.set_nonblocking(true)?;
            let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
            epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
            Ok(Self { listener, epoll, pending: Vec::new(), running: BTreeMap::new(), slots: Arc::default() })
        };
        listen().inspect_err(|e| log_line(&format!("cannot bind the command socket: {e}"))).ok()
    }

    pub fn poll_fd(&self) -> RawFd {
        self.epoll.0.as_raw_fd()
    }

    /// Accepts connections and serves their requests. `surroundings` is `None` if no process may be started.
    pub fn serve(&mut self, surroundings: Option<&CommandContext<'_>>) {
        while let Ok((stream, _)) = self.listener.accept() {
            let admitted = check_peer(&stream)
                .and_then(|()| stream.set_nonblocking(true))
                .and_then(|()| Ok(self.epoll.add(&stream, EpollEvent::new(EpollFlags::EPOLLIN, 0))?));
            match admitted {
                Ok(()) => {
                    let channel = CommandChannel::new(stream);
                    self.pending.push(PendingCommand { channel, supervision: Supervision::default() });
                }
                Err(e) => log_line(&format!("a command is refused: {e}")),
            }
        }
        for command in std::mem::take(&mut self.pending) {
            self.advance(command, surroundings);
        }
    }

    /// Handles the next line from the drone. One line is enough, since the drone waits for each response.
    fn advance(&mut self, mut command: PendingCommand, surroundings: Option<&CommandContext<'_>>) {
        if !command.channel.receive() {
            // Deregister explicitly: closing is not enough while a forked child shares the descriptor.
            let _ = self.epoll.delete(&command.channel.stream);
            return;
        }
        let Some(line) = command.channel.lines.take() else { return self.pending.push(command) };
        if let Ok(supervision) = serde_json::from_slice(&line) {
            command.supervision = supervision;
            if command.supervision.in_container.is_none() {
                report(&command.channel.stream, &CommandReport::Supervising);
                return self.pending.push(command);
            }
        }
        let _ = self.epoll.delete(&command.channel.stream);
        let Ok(drone) = command.channel.stream.try_clone() else { return };
        match self.supervise(command, &line, surroundings) {
            Ok(Some(child)) => {
                report(&drone, &CommandReport::Started);
                self.running.insert(child, drone);
            }
            Ok(None) => report(&drone, &CommandReport::Supervising),
            Err(e) => report(&drone, &CommandReport::Refused(e.to_string())),
        }
    }

    /// Starts a supervisor thread. Outside a container, also starts the command and returns its PID.
    fn supervise(
        &self,
        PendingCommand { channel, supervision }: PendingCommand,
        request: &[u8],
        surroundings: Option<&CommandContext<'_>>,
    ) -> io::Result<Option<Pid>> {
        if Arc::strong_count(&self.slots) > SUPERVISORS_MAX {
            let problem =
                format!("{SUPERVISORS_MAX} earlier commands still have processes in the background");
            return Err(io::Error::other(problem));
        }
        let slot = Arc::clone(&self.slots);
        if supervision.in_container.is_some() {
            return Supervisor::spawn(channel, supervision, None, slot).map(|()| None);
        }
        let surroundings = surroundings.ok_or_else(|| io::Error::other("the backend is terminating"))?;
        let request: CommandRequest = serde_json::from_slice(request)?;
        let child = start::start(surroundings, &channel.stream, request)?;
        let leader = Leader::open(child.as_raw());
        if let Err(e) = leader.and_then(|leader| Supervisor::spawn(channel, supervision, leader, slot)) {
            log_line(&format!("a command is killed, because it cannot be supervised: {e}"));
            let _ = kill(child, Signal::SIGKILL);
        }
        Ok(Some(child))
    }

    /// Reports the exit of the child `pid` to its drone, if that child was a command.
    pub fn take_exit(&mut self, pid: Pid, code: i32) {
        if let Some(drone) = self.running.remove(&pid) {
            report(&drone, &CommandReport::Exited(code));
        }
    }
}
