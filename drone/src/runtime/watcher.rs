//! Supervises one guard: forwards its reports and the desired state, and kills the guard if it is too slow to
//! kill its backend. The runtime cleans up after a dead guard.

use super::agent_link::AgentLink;
use super::guard_process::{Guard, send_part};
use crate::inherited::adopt::ProcessHandle;
use holdfast_agent::{Desired, Observation};
use holdfast_api::TerminationKind;
use holdfast_guard::{Report, line};
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Upper bound of [`kill_timeout`]. A guard that exceeds it is killed, which kills its backend too.
const GUARD_TIMEOUT_MAX: Duration = Duration::from_secs(1);

pub(super) const GUARD_DIED: &str = "its guard process was killed, which ends the backend";

/// Returns how long a guard may take to kill its backend, given the `kill_ms` allowed in total.
fn kill_timeout(kill_ms: u64) -> Duration {
    GUARD_TIMEOUT_MAX.min(Duration::from_millis(kill_ms) / 2)
}

/// Runtime-specific tracking of the processes or the container that one guard supervises.
pub(super) trait Held {
    /// Handles a guard's report. May return an extra observation, which is forwarded before the report.
    fn reported(&mut self, report: &Report, guard: &ProcessHandle) -> Option<Observation>;

    /// Returns a pidfd of the main process, if its exit can be observed without the guard.
    fn main_process(&self) -> Option<&ProcessHandle> {
        None
    }
}

/// The facts that a guard had reported by the time it exited.
pub(super) struct Ended {
    /// All the backend's processes are gone.
    pub(super) gone: bool,
    /// The backend's main process has exited.
    pub(super) exited: bool,
}

pub(super) struct Watcher<'a> {
    pub(super) backend: &'a str,
    pub(super) agent: &'a AgentLink,
}

impl Watcher<'_> {
    /// Supervises a guard until it exits. `told` is the desired state that the guard already has.
    pub(super) async fn watch(&self, guard: Guard, mut told: Desired, held: &mut impl Held) -> Ended {
        let Guard { process, known, mut input, output, arm_line, .. } = guard;
        let mut desired = self.agent.desired.clone();
        let mut lines = output.lines();
        let mut said = Ended { gone: false, exited: false };
        let mut unsent = arm_line;
        // True if `told` changed but is not yet in `unsent`. Changes merge, so a stuck guard has no backlog.
        let mut is_newer = false;
        // If the sender of desired states is dropped, the backend keeps running under its guard.
        let mut sender_lives = true;
        let mut has_timed_out = false;
        // Track the backend's main process directly: a suspended guard neither reaps it nor reports its exit.
        let mut main_has_ended = false;
        let kill_timer = sleep(kill_timeout(told.kill_ms));
        tokio::pin!(kill_timer);
        while !said.gone {
            if is_newer && unsent.is_empty() {
                is_newer = false;
                match line(&told.update(self.agent.clock)) {
                    Ok(bytes) => unsent = bytes,
                    Err(e) => warn!(backend = self.backend, "cannot serialize a guard update: {e}"),
                }
            }
            let is_killing = told.end == Some(TerminationKind::Hard);
            tokio::select! {
                () = ended(held.main_process()), if !main_has_ended => {
                    main_has_ended = true;
                    if !is_killing {
                        kill_timer.as_mut().reset(Instant::now() + kill_timeout(told.kill_ms));
                    }
                }
                () = &mut kill_timer, if (is_killing || (main_has_ended && !said.exited)) && !has_timed_out => {
                    has_timed_out = true;
                    warn!(backend = self.backend, "the guard does not finish: killing it");
                    self.kill(&process);
                }
                line = lines.next_line() => match line {
                    Ok(Some(line)) => self.report(&line, &process, held, &mut said).await,
                    Ok(None) => break,
                    Err(e) => {
                        warn!(backend = self.backend, "cannot read the guard's reports: {e}");
                        break;
                    }
                },
                changed = desired.changed(), if sender_lives => {
                    sender_lives = changed.is_ok();
                    let now = *desired.borrow_and_update();
                    if now == told {
                        continue;
                    }
                    told = now;
                    is_newer = true;
                    if told.end == Some(TerminationKind::Hard) && !is_killing {
                        kill_timer.as_mut().reset(Instant::now() + kill_timeout(told.kill_ms));
                    }
                }
                written = send_part(&mut input, &mut unsent), if input.is_some() && !unsent.is_empty() => {
                    if written.is_err() {
                        input = None;
                    }
                }
            }
        }
        if said.gone {
            // The backend is gone. Wait briefly for the guard to write its files and close its output. Do not
            // wait for its exit, which includes tearing down the sandbox and would delay the key's release.
            tokio::select! {
                _ = process.ended() => {}
                _ = lines.next_line() => {}
                () = sleep(GUARD_TIMEOUT_MAX) => self.kill(&process),
            }
            tokio::spawn(async move { drop((process.ended().await, known)) });
            return said;
        }
        warn!(backend = self.backend, "the guard has died: killing the backend's leftovers");
        // The guard may be alive, but suspended or with closed output. Kill it, so that it starts nothing.
        self.kill(&process);
        if let Err(e) = process.ended().await {
            warn!(backend = self.backend, "cannot wait for the guard: {e}");
        }
        drop(known);
        said
    }

    fn kill(&self, guard: &ProcessHandle) {
        if let Err(e) = guard.kill() {
            warn!(backend = self.backend, "cannot kill the guard: {e}");
        }
    }

    async fn report(&self, line: &str, guard: &ProcessHandle, held: &mut impl Held, said: &mut Ended) {
        let backend = self.backend;
        let report = match serde_json::from_str::<Report>(line) {
            Ok(report) => report,
            Err(e) => {
                warn!(backend, "unreadable report of the guard: {e}");
                return;
            }
        };
        match &report {
            Report::Started { pid } => info!(backend, pid, "started"),
            Report::NotStarted { late, problem } => warn!(backend, late, "not started: {problem}"),
            Report::Exited { code, signal } => {
                info!(backend, code, signal, "the main process has ended");
                said.exited = true;
            }
            Report::OutOfMemory { limit_bytes } => warn!(backend, limit_bytes, "it ran out of memory"),
            Report::Gone => said.gone = true,
            Report::Contained { .. }
            | Report::Grouped { .. }
            | Report::Uncontained { .. }
            | Report::Holds { .. }
            | Report::Ready
            | Report::SoftDeadline
            | Report::EndAsked
            | Report::Killing => {}
        }
        let more = held.reported(&report, guard);
        for observation in more.into_iter().chain(Observation::of(&report)) {
            self.agent.tell(observation).await;
        }
    }
}

/// Waits until `process` exits, or forever if it is `None`.
async fn ended(process: Option<&ProcessHandle>) {
    match process {
        Some(process) if process.ended().await.is_ok() => {}
        _ => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patience_leaves_half_of_the_time_for_the_kill_itself() {
        assert_eq!(kill_timeout(2_000), Duration::from_secs(1));
        assert_eq!(kill_timeout(400), Duration::from_millis(200));
        assert_eq!(kill_timeout(u64::MAX), GUARD_TIMEOUT_MAX);
    }
}
