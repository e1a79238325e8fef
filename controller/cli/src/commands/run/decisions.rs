//! The state machine of `holdfast run`, driven by the lease, the guard's reports, signals and time. It does
//! no IO and reads no clock. All times are in milliseconds of `CLOCK_BOOTTIME`.

use holdfast_api::lease::KILL_MS_MAX;
use holdfast_client::{Deadlines, LeaseState, Lost};
use holdfast_guard::{EndNow, Report, Update};
use nix::libc::{SIGINT, SIGTERM};

/// How long the guard may take to report an exit that has happened or is due, before it is killed.
const GUARD_TIMEOUT_MS: i64 = 1_000;

/// Exit code if the key was lost and the command has ended without an error.
const EXIT_LOST: u8 = 1;

/// Returns the exit code that shells report for a command that was ended by `signal`.
pub(super) fn code_of(signal: i32) -> u8 {
    u8::try_from(signal).map_or(u8::MAX, |signal| signal.saturating_add(128))
}

/// Returns true for SIGINT and SIGTERM, after which this program waits only for the command's exit.
pub(super) fn is_stop(signal: i32) -> bool {
    matches!(signal, SIGINT | SIGTERM)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    Lease(LeaseState),
    Guard(Report),
    /// The command's main process has ended. The kernel shows this even if the guard is stopped.
    MainEnded,
    Signal(i32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunAction {
    Tell(Update),
    /// Forward a signal to the command, unless the command received it too.
    Forward(i32),
    /// Kill the guard, which ends the command too.
    KillGuard,
}

#[derive(Debug, Default)]
pub(super) struct Decisions {
    told: Update,
    /// The latest hard deadline that the guard has acknowledged.
    guarded_until: i64,
    /// When this process noticed that `guarded_until` had passed. `GUARD_TIMEOUT_MS` counts from here, since
    /// this process may have been suspended, and not yet have read that the guard accepted a later deadline.
    unguarded_since: Option<i64>,
    /// The pid of the command's main process, while it runs.
    pub(super) main: Option<i32>,
    has_started: bool,
    received: Vec<i32>,
    /// A signal that came before the command was started.
    early_signal: Option<i32>,
    /// The time since which the guard's final report has been due.
    overdue_since: Option<i64>,
    guard_killed: bool,
    pub(super) lost: Option<Lost>,
    pub(super) code: Option<u8>,
    /// The signal that killed the command, or that made us kill its leftover processes early.
    died_of: Option<i32>,
    pub(super) not_started: Option<String>,
    /// The reason why no containment method was available, if none was.
    pub(super) uncontained: Option<String>,
    pub(super) gone: bool,
}

fn update(deadlines: Deadlines) -> Update {
    let boot_ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    Update {
        soft_boot_ms: boot_ms(deadlines.soft_at_ms),
        hard_boot_ms: boot_ms(deadlines.hard_at_ms),
        acknowledge: true,
        ..Update::default()
    }
}

impl Decisions {
    /// Creates the state for `lease`. The guard must be armed with [`Self::told`].
    pub(super) fn new(lease: LeaseState) -> Self {
        let (LeaseState::Held(deadlines) | LeaseState::Lost(_, deadlines)) = lease;
        let told = update(deadlines);
        let mut decisions = Self { told, guarded_until: told.hard_boot_ms, ..Self::default() };
        if let LeaseState::Lost(why, _) = lease {
            decisions.lose(why);
        }
        decisions
    }

    pub(super) fn told(&self) -> Update {
        self.told
    }

    /// Returns the time allowed for a kill, which must fit between the hard deadline and the key's expiry.
    pub(super) fn kill_ms(&self, now_ms: i64) -> u64 {
        u64::try_from(self.told.hard_boot_ms.saturating_sub(now_ms) / 20).unwrap_or(0).min(KILL_MS_MAX)
    }

    fn lose(&mut self, why: Lost) {
        self.lost = Some(why);
        // Order a kill only if the cluster says we are not the holder. At a deadline, the guard acts unasked.
        if why == Lost::NotHolder {
            self.told.end = Some(EndNow::Hard);
        }
    }

    pub(super) fn on(&mut self, event: Event, now_ms: i64) -> Option<RunAction> {
        match event {
            Event::Lease(LeaseState::Held(deadlines)) => {
                self.told = Update { end: self.told.end, ..update(deadlines) };
                Some(RunAction::Tell(self.told))
            }
            // `keys stop` cut the lease short. The guard never moves a deadline to an earlier time, so tell
            // it explicitly to end the command.
            Event::Lease(LeaseState::Lost(Lost::Deadline, deadlines))
                if update(deadlines).soft_boot_ms < self.told.soft_boot_ms && self.told.end.is_none() =>
            {
                let kill_boot_ms = update(deadlines).hard_boot_ms;
                self.lose(Lost::Deadline);
                self.told.end = Some(EndNow::Soft { kill_boot_ms });
                Some(RunAction::Tell(self.told))
            }
            Event::Lease(LeaseState::Lost(why, _)) => {
                self.lose(why);
                self.told.end?;
                self.overdue_since.get_or_insert(now_ms);
                Some(RunAction::Tell(self.told))
            }
            Event::MainEnded => {
                if self.main.take().is_some() {
                    self.overdue_since.get_or_insert(now_ms);
                }
                None
            }
            Event::Signal(signal) => {
                if !self.received.contains(&signal) {
                    self.received.push(signal);
                }
                if self.code.is_some() && signal == SIGINT {
                    self.died_of = Some(signal);
                    self.told.end = Some(EndNow::Hard);
                    self.overdue_since.get_or_insert(now_ms);
                    return Some(RunAction::Tell(self.told));
                }
                if !self.has_started {
                    self.early_signal = Some(signal);
                }
                self.has_started.then_some(RunAction::Forward(signal))
            }
            Event::Guard(report) => self.reported(report),
        }
    }

    fn reported(&mut self, report: Report) -> Option<RunAction> {
        match report {
            Report::Started { pid } => {
                (self.main, self.has_started) = (Some(pid), true);
                return self.early_signal.take().map(RunAction::Forward);
            }
            Report::Exited { code, signal } => {
                let code = code.map(|code| u8::try_from(code).unwrap_or(u8::MAX));
                self.code = code.or_else(|| signal.map(code_of));
                self.died_of = signal;
                self.main = None;
                // Stop timing the guard's final report, unless we ordered a kill: the guard now gives the
                // command's leftover processes time to exit.
                if self.told.end != Some(EndNow::Hard) {
                    self.overdue_since = None;
                }
            }
            Report::NotStarted { problem, .. } => self.not_started = Some(problem),
            Report::Uncontained { problem } => self.uncontained = Some(problem),
            // Ignore a kill that we ordered. Otherwise the guard kills because the lease's deadline passed.
            Report::Killing if self.told.end.is_some() => {}
            Report::SoftDeadline | Report::Killing => drop(self.lost.get_or_insert(Lost::Deadline)),
            Report::Gone => self.gone = true,
            Report::Holds { hard_boot_ms } if hard_boot_ms > self.guarded_until => {
                self.guarded_until = hard_boot_ms;
                self.unguarded_since = None;
            }
            Report::Contained { .. }
            | Report::Holds { .. }
            | Report::Grouped { .. }
            | Report::OutOfMemory { .. }
            | Report::EndAsked
            | Report::Ready => {}
        }
        None
    }

    /// Returns this program's exit code once the command has ended. It is never 0 if the key was lost.
    pub(super) fn exit_code(&self) -> u8 {
        match self.code {
            Some(0) if self.lost.is_some() => EXIT_LOST,
            Some(code) => code,
            None => u8::MAX,
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.received.iter().copied().any(is_stop)
    }

    /// Returns the signal to re-raise on exit: one that both ended the command and reached this program.
    pub(super) fn fatal_signal(&self) -> Option<i32> {
        self.died_of.filter(|signal| self.received.contains(signal))
    }

    /// Returns the time at which to call [`Self::due`] next, or `None` if no timeout is pending.
    pub(super) fn next_wake(&self) -> Option<i64> {
        let late = |since: i64| since.saturating_add(GUARD_TIMEOUT_MS);
        let at_ms = self.unguarded_since.map_or(self.guarded_until, late);
        let at_ms = self.overdue_since.map_or(at_ms, |since| late(since).min(at_ms));
        (!self.guard_killed && !self.gone).then_some(at_ms)
    }

    /// Checks the timeouts at `now_ms`, and returns `KillGuard` if the guard is overdue.
    pub(super) fn due(&mut self, now_ms: i64) -> Option<RunAction> {
        if now_ms >= self.guarded_until {
            self.unguarded_since.get_or_insert(now_ms);
        }
        if self.next_wake().is_none_or(|at_ms| now_ms < at_ms) {
            return None;
        }
        self.guard_killed = true;
        Some(RunAction::KillGuard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(soft_at_ms: u64, hard_at_ms: u64) -> LeaseState {
        LeaseState::Held(Deadlines { renew_at_ms: soft_at_ms / 2, soft_at_ms, hard_at_ms })
    }

    fn lost(why: Lost) -> Event {
        let deadlines = Deadlines { renew_at_ms: 0, soft_at_ms: 4_000, hard_at_ms: 5_000 };
        Event::Lease(LeaseState::Lost(why, deadlines))
    }

    fn started() -> Decisions {
        let mut decisions = Decisions::new(held(4_000, 5_000));
        assert_eq!(decisions.on(Event::Guard(Report::Started { pid: 7 }), 0), None);
        decisions
    }

    #[test]
    fn a_stop_ends_the_command_gracefully_and_at_once() {
        let mut decisions = started();
        let stopped = Deadlines { renew_at_ms: 1_000, soft_at_ms: 1_000, hard_at_ms: 2_000 };
        let told = decisions.on(Event::Lease(LeaseState::Lost(Lost::Deadline, stopped)), 1_000);
        let end = Some(EndNow::Soft { kill_boot_ms: 2_000 });
        assert_eq!(told, Some(RunAction::Tell(Update { end, ..started().told() })));
        decisions.on(Event::MainEnded, 1_100);
        decisions.on(Event::Guard(Report::Exited { code: Some(0), signal: None }), 1_100);
        assert_eq!((decisions.due(3_000), decisions.exit_code()), (None, EXIT_LOST));
    }

    #[test]
    fn the_guard_learns_of_each_renewal() {
        let mut decisions = started();
        assert_eq!((decisions.told().soft_boot_ms, decisions.told().hard_boot_ms), (4_000, 5_000));
        let Some(RunAction::Tell(told)) = decisions.on(Event::Lease(held(6_000, 7_000)), 2_000) else {
            panic!()
        };
        assert_eq!((told.soft_boot_ms, told.hard_boot_ms, told.end), (6_000, 7_000, None));
        decisions.on(Event::Guard(Report::Holds { hard_boot_ms: 7_000 }), 2_001);
        assert_eq!((decisions.due(6_999), decisions.next_wake()), (None, Some(7_000)));
    }

    #[test]
    fn renewals_that_the_guard_does_not_acknowledge_do_not_put_off_its_end() {
        let mut decisions = started();
        decisions.on(Event::Lease(held(60_000, 70_000)), 2_000);
        assert_eq!(
            [5_000, 5_999, 6_000].map(|ms| decisions.due(ms)),
            [None, None, Some(RunAction::KillGuard)]
        );
    }

    #[test]
    fn an_acknowledgement_that_waited_during_a_pause_counts() {
        let mut decisions = started();
        decisions.on(Event::Lease(held(60_000, 70_000)), 2_000);
        assert_eq!(decisions.due(30_000), None);
        decisions.on(Event::Guard(Report::Holds { hard_boot_ms: 70_000 }), 30_001);
        assert_eq!(decisions.next_wake(), Some(70_000));
    }

    #[test]
    fn a_lease_that_runs_out_is_left_to_the_guard_until_it_is_late() {
        let mut decisions = started();
        assert_eq!(decisions.on(lost(Lost::Deadline), 4_000), None);
        assert_eq!(decisions.lost, Some(Lost::Deadline));
        assert_eq!((decisions.due(5_000), decisions.due(5_999)), (None, None));
        assert_eq!(
            decisions.due(6_000),
            Some(RunAction::KillGuard),
            "the guard and its watchdog are stopped"
        );
        assert_eq!((decisions.due(6_001), decisions.next_wake()), (None, None), "once");
    }

    #[test]
    fn a_key_that_another_holds_ends_the_command_at_once() {
        let mut decisions = started();
        let Some(RunAction::Tell(told)) = decisions.on(lost(Lost::NotHolder), 1_000) else { panic!() };
        assert_eq!(told.end, Some(EndNow::Hard));
        // Of what the command has started, something hangs.
        decisions.on(Event::Guard(Report::Exited { code: None, signal: Some(9) }), 1_100);
        assert_eq!(decisions.due(2_000), Some(RunAction::KillGuard));
    }

    #[test]
    fn a_stopped_guard_does_not_keep_the_key_of_a_command_that_has_ended() {
        let mut decisions = started();
        decisions.on(Event::MainEnded, 1_000);
        assert_eq!((decisions.due(1_999), decisions.due(2_000)), (None, Some(RunAction::KillGuard)));
    }

    #[test]
    fn a_guard_that_reports_the_end_is_left_alone() {
        let mut decisions = started();
        decisions.on(Event::MainEnded, 1_000);
        decisions.on(Event::Guard(Report::Exited { code: Some(3), signal: None }), 1_010);
        assert_eq!((decisions.due(2_000), decisions.code), (None, Some(3)));
        decisions.on(Event::Guard(Report::Gone), 2_100);
        assert!(decisions.gone && decisions.next_wake().is_none());
    }

    #[test]
    fn the_exit_code_of_a_killed_command_names_the_signal() {
        let mut decisions = started();
        decisions.on(Event::Guard(Report::Exited { code: None, signal: Some(15) }), 0);
        assert_eq!(decisions.code, Some(143));
    }

    #[test]
    fn a_command_that_has_lost_its_key_has_not_succeeded() {
        let mut decisions = started();
        decisions.on(Event::Guard(Report::SoftDeadline), 4_000);
        decisions.on(Event::Guard(Report::Exited { code: Some(0), signal: None }), 4_100);
        assert_eq!((decisions.lost, decisions.exit_code()), (Some(Lost::Deadline), 1));
        decisions.code = Some(9);
        assert_eq!(decisions.exit_code(), 9);
    }

    #[test]
    fn signals_reach_the_command_also_if_they_come_before_it() {
        let mut decisions = Decisions::new(held(4_000, 5_000));
        assert_eq!(decisions.on(Event::Signal(2), 0), None);
        let started = decisions.on(Event::Guard(Report::Started { pid: 7 }), 0);
        assert_eq!(started, Some(RunAction::Forward(2)));
        assert_eq!(decisions.on(Event::Signal(15), 0), Some(RunAction::Forward(15)));
        decisions.on(Event::Guard(Report::Exited { code: Some(0), signal: None }), 0);
        assert_eq!(decisions.on(Event::Signal(15), 0), Some(RunAction::Forward(15)), "to its workers");
        assert_eq!(decisions.main, None, "the number may mean another process by now");
    }

    #[test]
    fn sigint_ends_the_grace_period_and_loses_no_key() {
        let mut decisions = started();
        decisions.on(Event::Guard(Report::Exited { code: Some(0), signal: None }), 0);
        let Some(RunAction::Tell(told)) = decisions.on(Event::Signal(SIGINT), 0) else { panic!() };
        decisions.on(Event::Guard(Report::Killing), 0);
        assert_eq!(
            (told.end, decisions.lost, decisions.fatal_signal()),
            (Some(EndNow::Hard), None, Some(SIGINT))
        );
    }

    #[test]
    fn a_lease_that_is_lost_before_the_start_starts_nothing() {
        let deadlines = Deadlines { renew_at_ms: 0, soft_at_ms: 4_000, hard_at_ms: 5_000 };
        let decisions = Decisions::new(LeaseState::Lost(Lost::NotHolder, deadlines));
        assert_eq!((decisions.told().end, decisions.lost), (Some(EndNow::Hard), Some(Lost::NotHolder)));
    }
}
