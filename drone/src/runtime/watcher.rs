//! The drone's watch over one guard: passes on what the guard reports and what the drone wants, and kills a guard that does
//! not kill in time. What a dead guard has left is ended by the runtime, which knows what the guard held.

use super::guard_process::{Guard, GuardProcess, send_part};
use holdfast_agent::{Desired, DroneClock, Observation};
use holdfast_api::TerminationKind;
use holdfast_guard::{Report, line};
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// A guard that has not finished a kill within this time, or half of the time allowed for it, is killed
/// itself, which ends the backend too.
const GUARD_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// Why a backend ended whose guard did not live to see its end.
pub(super) const GUARD_DIED: &str = "its guard process was killed, which ends the backend";

/// How long a guard that was told to kill is waited for.
fn kill_timeout(kill_ms: u64) -> Duration {
    GUARD_TIMEOUT_MAX.min(Duration::from_millis(kill_ms) / 2)
}

/// What a guard holds: processes or a container.
pub(super) trait Held {
    /// Handles a guard's report. The result, if any, is forwarded before the report's own observation.
    fn reported(&mut self, report: &Report, guard: &GuardProcess) -> Option<Observation>;

    /// The main process, if its end can be seen without the guard.
    fn main_process(&self) -> Option<&AsyncFd<OwnedFd>> {
        None
    }
}

/// What a guard had said when it ended.
pub(super) struct Ended {
    /// Nothing of the backend is left.
    pub(super) gone: bool,
    /// The backend's main process has ended.
    pub(super) exited: bool,
}

pub(super) struct Watcher<'a> {
    pub(super) clock: DroneClock,
    pub(super) backend: &'a str,
    pub(super) observations: &'a mpsc::Sender<Observation>,
}

impl Watcher<'_> {
    /// Watches a guard until it has ended. `told` is what it knows already.
    pub(super) async fn watch(
        &self,
        guard: Guard,
        mut desired: watch::Receiver<Desired>,
        mut told: Desired,
        held: &mut impl Held,
    ) -> Ended {
        let Guard { process, known, mut input, output, arm_line, .. } = guard;
        let mut lines = output.lines();
        let mut said = Ended { gone: false, exited: false };
        let mut unsent = arm_line;
        // `told` is not in `unsent` yet. Only the latest counts, so a stuck guard delays nothing.
        let mut is_newer = false;
        // The end of the sender does not make the backend end: its guard continues without this drone.
        let mut sender_lives = true;
        let mut has_timed_out = false;
        // The main process has ended, and its guard has still to say so. A guard that is stopped reaps no process, and so
        // keeps even the namespace's init from ending.
        let mut main_has_ended = false;
        let kill_timer = sleep(kill_timeout(told.kill_ms));
        tokio::pin!(kill_timer);
        while !said.gone {
            if is_newer && unsent.is_empty() {
                is_newer = false;
                match line(&told.update(self.clock)) {
                    Ok(bytes) => unsent = bytes,
                    Err(e) => warn!(backend = self.backend, "an update that is no JSON: {e}"),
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
        if !said.gone {
            warn!(backend = self.backend, "the guard has died: ending what is left of the backend");
            // It may be stopped, or have closed its output: it must not start anything any more.
            self.kill(&process);
        } else {
            // It has only its files left to write, and closes its output then. The key need not wait for a
            // disk that hangs, nor for the guard's exit, in which the kernel frees the backend's sandbox.
            tokio::select! {
                _ = process.handle().ended() => {}
                _ = lines.next_line() => {}
                () = sleep(GUARD_TIMEOUT_MAX) => self.kill(&process),
            }
            tokio::spawn(async move { drop((process.handle().ended().await, known)) });
            return said;
        }
        if let Err(e) = process.handle().ended().await {
            warn!(backend = self.backend, "cannot wait for the guard: {e}");
        }
        drop(known);
        said
    }

    fn kill(&self, guard: &GuardProcess) {
        if let Err(e) = guard.handle().kill() {
            warn!(backend = self.backend, "cannot kill the guard: {e}");
        }
    }

    async fn report(&self, line: &str, guard: &GuardProcess, held: &mut impl Held, said: &mut Ended) {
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
            tell(self.observations, observation).await;
        }
    }
}

/// Waits until a process has ended; forever if there is none.
async fn ended(process: Option<&AsyncFd<OwnedFd>>) {
    match process {
        Some(process) if process.readable().await.is_ok() => {}
        _ => std::future::pending().await,
    }
}

/// The acknowledgement of these deadlines, while the backend has no guard to give one.
pub(super) fn holds(desired: Desired, clock: DroneClock) -> Observation {
    Observation::Holds(desired.update(clock).hard_boot_ms)
}

/// Keeps a backend's key renewed before it has a guard. The caller must bound the time.
pub(crate) async fn acknowledge_renewals(
    mut desired: watch::Receiver<Desired>,
    clock: DroneClock,
    observations: &mpsc::Sender<Observation>,
) -> ! {
    while desired.changed().await.is_ok() {
        let latest = *desired.borrow_and_update();
        tell(observations, holds(latest, clock)).await;
    }
    std::future::pending().await
}

/// Waits until an end is desired; forever if no one can ask for one any more.
pub(crate) async fn end_desired(mut desired: watch::Receiver<Desired>) {
    if desired.wait_for(|desired| desired.end.is_some()).await.is_err() {
        std::future::pending::<()>().await;
    }
}

pub(crate) async fn tell(observations: &mpsc::Sender<Observation>, observation: Observation) {
    // Without a listener the drone is ending; the guard continues.
    let _ = observations.send(observation).await;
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
