//! Decides when a guard sends SIGTERM and SIGKILL. No IO; times are milliseconds of `CLOCK_BOOTTIME`.

use crate::{EndNow, Update};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimelineStep {
    Wait,
    Term {
        /// True if the soft deadline has passed, and false if the drone requested the end.
        by_deadline: bool,
    },
    Kill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// SIGTERM is due or was sent.
    Ending {
        sent: bool,
        kill_at: i64,
        /// True if the soft deadline caused the SIGTERM. False if the drone requested it under a valid lease.
        by_deadline: bool,
    },
    Killing {
        sent: bool,
    },
}

#[derive(Debug)]
pub struct Timeline {
    soft_at: i64,
    hard_at: i64,
    phase: Phase,
}

impl Timeline {
    pub fn new(update: Update) -> Self {
        let mut timeline =
            Self { soft_at: update.soft_boot_ms, hard_at: update.hard_boot_ms, phase: Phase::Running };
        timeline.update(update);
        timeline
    }

    /// Applies a drone's update. Deadlines can only be extended, and only until the soft deadline has passed.
    pub fn update(&mut self, update: Update) {
        if matches!(self.phase, Phase::Running | Phase::Ending { by_deadline: false, .. }) {
            self.soft_at = self.soft_at.max(update.soft_boot_ms);
            self.hard_at = self.hard_at.max(update.hard_boot_ms);
        }
        match (update.end, self.phase) {
            (Some(EndNow::Soft { kill_boot_ms }), Phase::Running) => {
                self.phase = Phase::Ending { sent: false, kill_at: kill_boot_ms, by_deadline: false };
            }
            // Kill again on a repeated request, since the first kill may have had no effect.
            (Some(EndNow::Hard), _) => self.phase = Phase::Killing { sent: false },
            _ => {}
        }
    }

    /// Returns the step that is due at `now`. Each step is returned only once.
    pub fn due(&mut self, now: i64) -> TimelineStep {
        match self.phase {
            Phase::Running | Phase::Ending { .. } if now >= self.hard_at => self.kill(),
            Phase::Running if now >= self.soft_at => {
                self.phase = Phase::Ending { sent: true, kill_at: self.hard_at, by_deadline: true };
                TimelineStep::Term { by_deadline: true }
            }
            Phase::Ending { kill_at, .. } if now >= kill_at => self.kill(),
            Phase::Ending { sent: false, kill_at, by_deadline } => {
                self.phase = Phase::Ending { sent: true, kill_at, by_deadline };
                TimelineStep::Term { by_deadline }
            }
            Phase::Killing { sent: false } => self.kill(),
            _ => TimelineStep::Wait,
        }
    }

    /// Returns when [`Timeline::due`] should be called next, or `None` once the kill was ordered.
    pub fn next_wake(&self) -> Option<i64> {
        match self.phase {
            Phase::Running => Some(self.soft_at.min(self.hard_at)),
            Phase::Ending { sent: true, kill_at, .. } => Some(kill_at.min(self.hard_at)),
            Phase::Ending { sent: false, .. } | Phase::Killing { sent: false } => Some(i64::MIN),
            Phase::Killing { sent: true } => None,
        }
    }

    /// Returns true during the grace period between SIGTERM and SIGKILL.
    pub fn is_ending_softly(&self) -> bool {
        matches!(self.phase, Phase::Ending { .. })
    }

    pub fn may_start(&self, now: i64) -> bool {
        let is_in_time = now < self.soft_at && now < self.hard_at;
        self.phase == Phase::Running && is_in_time
    }

    pub fn hard_at(&self) -> i64 {
        self.hard_at
    }

    /// Returns the time from which the backend must not be started.
    pub fn start_before(&self) -> i64 {
        self.soft_at.min(self.hard_at)
    }

    fn kill(&mut self) -> TimelineStep {
        self.phase = Phase::Killing { sent: true };
        TimelineStep::Kill
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(soft_boot_ms: i64, hard_boot_ms: i64, end: Option<EndNow>) -> Update {
        Update { soft_boot_ms, hard_boot_ms, end, ..Update::default() }
    }

    fn armed() -> Timeline {
        Timeline::new(update(100, 200, None))
    }

    #[test]
    fn left_alone_it_ends_softly_and_then_hard_each_once() {
        let mut timeline = armed();
        assert!(timeline.may_start(99) && !timeline.may_start(100));
        assert_eq!(timeline.due(99), TimelineStep::Wait);
        assert_eq!(timeline.next_wake(), Some(100));
        assert_eq!(timeline.due(100), TimelineStep::Term { by_deadline: true });
        assert_eq!(timeline.due(199), TimelineStep::Wait);
        assert_eq!(timeline.next_wake(), Some(200));
        assert_eq!(timeline.due(200), TimelineStep::Kill);
        assert_eq!(timeline.due(300), TimelineStep::Wait);
        assert_eq!(timeline.next_wake(), None);
    }

    #[test]
    fn renewed_deadlines_move_it_on_and_older_ones_do_not_move_it_back() {
        let mut timeline = armed();
        timeline.update(update(150, 250, None));
        timeline.update(update(90, 190, None));
        assert_eq!(timeline.due(149), TimelineStep::Wait);
        assert_eq!(timeline.due(150), TimelineStep::Term { by_deadline: true });
        timeline.update(update(1_000, 2_000, None));
        assert_eq!(timeline.due(250), TimelineStep::Kill, "an end that has begun is not put off");
    }

    #[test]
    fn a_soft_end_has_its_grace_but_never_past_the_hard_deadline() {
        let mut timeline = armed();
        timeline.update(update(100, 200, Some(EndNow::Soft { kill_boot_ms: 60 })));
        assert!(!timeline.may_start(10));
        assert_eq!(timeline.due(10), TimelineStep::Term { by_deadline: false });
        assert_eq!(timeline.due(59), TimelineStep::Wait);
        assert_eq!(timeline.due(60), TimelineStep::Kill);
        let mut timeline = armed();
        timeline.update(update(100, 200, Some(EndNow::Soft { kill_boot_ms: 900 })));
        timeline.due(10);
        assert_eq!(timeline.due(199), TimelineStep::Wait);
        assert_eq!(timeline.due(200), TimelineStep::Kill);
    }

    #[test]
    fn a_key_that_is_renewed_during_a_soft_end_lets_it_have_its_grace() {
        let mut timeline = armed();
        let end = Some(EndNow::Soft { kill_boot_ms: 400 });
        timeline.update(update(100, 200, end));
        assert_eq!(timeline.due(90), TimelineStep::Term { by_deadline: false });
        timeline.update(update(400, 500, end));
        assert_eq!((timeline.due(399), timeline.next_wake()), (TimelineStep::Wait, Some(400)));
        assert_eq!(timeline.due(400), TimelineStep::Kill);
        timeline.update(update(600, 700, end));
        assert_eq!(timeline.hard_at(), 500, "a kill is not put off");
    }

    #[test]
    fn a_hard_end_kills_at_once_also_after_a_soft_one() {
        let mut timeline = armed();
        timeline.update(update(100, 200, Some(EndNow::Soft { kill_boot_ms: 60 })));
        timeline.due(10);
        timeline.update(update(100, 200, Some(EndNow::Hard)));
        assert_eq!(timeline.due(11), TimelineStep::Kill);
        assert_eq!(timeline.due(12), TimelineStep::Wait);
        timeline.update(update(100, 200, Some(EndNow::Hard)));
        assert_eq!(timeline.due(13), TimelineStep::Kill, "it is asked for again");
    }

    #[test]
    fn after_a_long_suspension_it_kills_without_asking() {
        assert_eq!(armed().due(5_000), TimelineStep::Kill);
    }
}
