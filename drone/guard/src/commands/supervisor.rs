//! The thread that supervises one command, even after the drone has disconnected or died.
//!
//! The thread holds copies of the drone's ends of the command's streams. The command thus sees EOF only when
//! the drone orders it, and its background processes can keep writing.

use super::channel::{CommandChannel, report};
use super::interrupt::{Interruption, interrupt};
use super::protocol::{CommandOrder, CommandReport, EngineExec, Supervision};
use super::streams::{CLOSED, discard, discard_to_end, poll};
use crate::log::log_line;
use crate::{container_processes, processes};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const STACK_BYTES: usize = 256 * 1024;
/// How long to wait for the engine's stream to end after a command exits. Docker ends it at once, unless
/// background processes still hold the command's output: then it takes 2 s.
const PROMPT_END: Duration = Duration::from_secs(1);

/// A command's first process, which leads its session.
pub(super) struct Leader {
    process: processes::Process,
    /// A pidfd, readable once the process has exited.
    handle: OwnedFd,
}

impl Leader {
    pub fn open(pid: i32) -> io::Result<Option<Self>> {
        let found = processes::handle(pid)?.zip(processes::one(pid)?);
        Ok(found.map(|(handle, process)| Self { process, handle }))
    }
}

pub(super) struct Supervisor {
    channel: CommandChannel,
    /// The command's input, which is closed once it is complete.
    input: Option<OwnedFd>,
    outputs: Vec<File>,
    is_terminal: bool,
}

fn thread_builder() -> thread::Builder {
    thread::Builder::new().name("command".to_owned()).stack_size(STACK_BYTES)
}

impl Supervisor {
    /// Starts the thread, which holds `slot` until it ends. `leader` is set if the guard started the command.
    pub fn spawn(
        mut channel: CommandChannel,
        Supervision { has_input, is_terminal, in_container }: Supervision,
        leader: Option<Leader>,
        slot: Arc<()>,
    ) -> io::Result<()> {
        let mut descriptors = std::mem::take(&mut channel.descriptors).into_iter();
        let input = if has_input { descriptors.next() } else { None };
        let supervisor = Self { channel, input, outputs: descriptors.map(File::from).collect(), is_terminal };
        let run = move || {
            match in_container {
                Some(exec) => supervisor.run_in_container(&exec),
                None => supervisor.run(Ok(leader.as_ref())),
            }
            drop(slot);
        };
        thread_builder().spawn(run).map(drop)
    }

    fn run_in_container(self, exec: &EngineExec) {
        let began = Instant::now();
        let started = match exec.wait_for_start() {
            Ok(started) => started,
            Err(e) => return log_line(&format!("cannot supervise a command: {e}")),
        };
        let leader = match if started.running { Leader::open(started.pid) } else { Ok(None) } {
            Ok(leader) => leader,
            Err(e) => return self.run(Err(&e.to_string())),
        };
        let is_member = container_processes::belongs(&started.container, started.pid).unwrap_or(false);
        if !is_member && leader.as_ref().is_some_and(|it| !processes::is_readable(it.handle.as_raw_fd())) {
            return self.run(Err("the container's runtime hides its processes"));
        }
        if self.is_terminal {
            return self.run(Ok(leader.as_ref()));
        }
        let stream = self.outputs.first().and_then(|stream| stream.try_clone().ok());
        let keep_output_open = || {
            let running_at = leader.as_ref().map_or(began, |leader| {
                poll([leader.handle.as_raw_fd()], libc::POLLIN, None);
                Instant::now()
            });
            let wait = PROMPT_END.saturating_sub(running_at.elapsed());
            let has_ended = stream.is_some_and(|it| poll([it.as_raw_fd()], libc::POLLRDHUP, Some(wait)));
            if (wait.is_zero() || !has_ended)
                && let Err(e) = exec.take_over_output(&started.container)
            {
                log_line(&format!("the background processes of a command lose their output: {e}"));
            }
        };
        thread::scope(|scope| {
            if let Err(e) = thread_builder().spawn_scoped(scope, keep_output_open) {
                log_line(&format!("no thread for the output of a command's background processes: {e}"));
            }
            self.run(Ok(leader.as_ref()));
        });
    }

    /// Serves the drone's orders until it disconnects. `leader` is the command's first process: `None` if it
    /// has exited, and `Err` if it cannot be signalled.
    fn run(mut self, leader: Result<Option<&Leader>, &str>) {
        let end = |interruption, pause: &mut dyn FnMut(Duration)| match leader {
            Ok(Some(leader)) if !processes::is_readable(leader.handle.as_raw_fd()) => {
                interrupt(leader.process, interruption, pause).map_err(|e| e.to_string())
            }
            Ok(_) => Ok(()),
            Err(problem) => Err(problem.to_owned()),
        };
        while let Some(order) = self.next_order() {
            match order {
                CommandOrder::EndInput => self.input = None,
                CommandOrder::Kill => {
                    let killed = end(Interruption::Kill, &mut thread::sleep);
                    report(
                        &self.channel.stream,
                        &killed.map_or_else(CommandReport::Refused, |()| CommandReport::Killed),
                    );
                }
            }
        }
        let Self { channel, input, mut outputs, is_terminal } = self;
        drop(channel);
        let hang_up = Interruption::HangUp { is_terminal, is_input_cut: input.is_some() };
        if let Err(e) = end(hang_up, &mut |pause| discard(&mut outputs, Some(pause))) {
            log_line(&format!("cannot end a command whose caller is gone: {e}"));
        }
        // Keep draining output pipes, since background jobs may write to them. If the command has a terminal,
        // close that at once instead. The hang-up ends nested shells, but not jobs under `nohup`.
        if !is_terminal {
            discard_to_end(outputs);
            if let Some(input) = input {
                poll([input.as_raw_fd()], CLOSED, None);
            }
        }
    }

    /// Waits for an order, skipping unknown ones. Returns `None` once the connection has ended.
    fn next_order(&mut self) -> Option<CommandOrder> {
        loop {
            let is_open = self.channel.receive();
            let mut lines = std::iter::from_fn(|| self.channel.lines.take());
            let order = lines.find_map(|line| serde_json::from_slice(&line).ok());
            if order.is_some() || !is_open {
                return order;
            }
            poll([self.channel.stream.as_raw_fd()], libc::POLLIN, None);
        }
    }
}
