//! The renewal schedule of a set of locks that share requests (a round): decides which request is due, and
//! applies the responses. It uses no IO or clock. All times are in milliseconds of `CLOCK_BOOTTIME`.

use crate::lease_state::{Deadlines, LeaseId, LeaseSender, LeaseState, Lost};
use crate::policy::renewal_pause_ms;
use holdfast_api::lock::NamedLock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

/// How long the locks are renewed one by one after a request to renew them together was refused.
const FALLBACK_MS: u64 = 60_000;
/// The longest that a newly added lock's due renewal is put off, so that it can share a request with others.
const JOIN_DELAY_MS_MAX: u64 = 1_000;

/// Which locks one request renews: all of the schedule's, or a single one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Renewal {
    Round,
    Single(LeaseId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockOutcome {
    Renewed(Deadlines),
    /// An operator has blocked renewal, or the response omits the lock. The old deadlines still apply.
    Unconfirmed,
    Stopped,
    NotHolder,
}

#[derive(Debug)]
struct ScheduledLock {
    name: String,
    sender: LeaseSender,
    deadlines: Deadlines,
    due_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct RenewalSchedule {
    /// The time from a lock's renewal time to its soft deadline. Locks share a schedule only if it is equal.
    window_ms: u64,
    locks: BTreeMap<LeaseId, ScheduledLock>,
    /// The locks by due time, except any whose single renewal is in flight.
    by_due: BTreeSet<(u64, LeaseId)>,
    by_soft_deadline: BTreeSet<(u64, LeaseId)>,
    is_round_in_flight: bool,
    singly_until_ms: u64,
}

impl RenewalSchedule {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    pub(super) fn add(&mut self, id: LeaseId, name: String, sender: LeaseSender, now_ms: u64) {
        let LeaseState::Held(deadlines) = *sender.state.borrow() else { return };
        let mut due_ms = deadlines.renew_at_ms;
        // Briefly delay a new lock's renewal if it is already due, as after a slow acquisition. Otherwise
        // each such acquisition would trigger a renewal of all locks.
        if !self.locks.is_empty() {
            let left_ms = deadlines.soft_at_ms.saturating_sub(now_ms);
            due_ms = due_ms.max(now_ms + (left_ms / 8).min(JOIN_DELAY_MS_MAX));
        }
        self.insert(id, ScheduledLock { name, sender, deadlines, due_ms });
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        self.take(id);
    }

    fn insert(&mut self, id: LeaseId, lock: ScheduledLock) {
        self.by_due.insert((lock.due_ms, id));
        self.by_soft_deadline.insert((lock.deadlines.soft_at_ms, id));
        self.locks.insert(id, lock);
    }

    fn take(&mut self, id: LeaseId) -> Option<ScheduledLock> {
        let lock = self.locks.remove(&id)?;
        self.by_due.remove(&(lock.due_ms, id));
        self.by_soft_deadline.remove(&(lock.deadlines.soft_at_ms, id));
        Some(lock)
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        while let Some(&(soft_at_ms, id)) = self.by_soft_deadline.first()
            && soft_at_ms <= now_ms
            && let Some(lock) = self.take(id)
        {
            lock.sender.state.send_replace(LeaseState::Lost(Lost::Deadline, lock.deadlines));
        }
    }

    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.by_soft_deadline.first().map(|(soft_at_ms, _)| *soft_at_ms)
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        if self.is_round_in_flight { None } else { self.by_due.first().map(|(due_ms, _)| *due_ms) }
    }

    /// Starts a renewal if one is due. Also returns the time after which it may ignore the concurrency limit.
    pub(super) fn begin(&mut self, now_ms: u64) -> Option<(Renewal, u64)> {
        let due_ms = self.next_due_ms().filter(|due_ms| *due_ms <= now_ms)?;
        self.is_round_in_flight = self.locks.len() > 1 && now_ms >= self.singly_until_ms;
        let renewal = if self.is_round_in_flight {
            Renewal::Round
        } else {
            Renewal::Single(self.by_due.pop_first()?.1)
        };
        Some((renewal, due_ms.saturating_add(self.window_ms / 3)))
    }

    pub(super) fn end(&mut self, renewal: Renewal) {
        self.is_round_in_flight &= renewal != Renewal::Round;
    }

    /// Records that renewing all locks at once was refused. They remain due, and are renewed one by one.
    pub(super) fn fall_back(&mut self, now_ms: u64) {
        self.singly_until_ms = now_ms + FALLBACK_MS;
    }

    /// Returns the locks to include in the next attempt at `renewal`, sorted by token.
    pub(super) fn named(&self, renewal: Renewal) -> (Vec<LeaseId>, Vec<NamedLock>) {
        let locks = match renewal {
            Renewal::Round => self.locks.range(..),
            Renewal::Single(id) => self.locks.range(id..=id),
        };
        locks.map(|(id, lock)| (*id, NamedLock { name: lock.name.clone(), token: id.token })).unzip()
    }

    /// Returns the time left for `renewal`, or `None` if its locks are gone. For several locks the latest
    /// soft deadline counts, so that one unrenewable lock does not cut the others' attempts short.
    pub(super) fn left_ms(&self, renewal: Renewal, now_ms: u64) -> Option<u64> {
        let soft_at_ms = match renewal {
            Renewal::Round => self.by_soft_deadline.last()?.0,
            Renewal::Single(id) => self.locks.get(&id)?.deadlines.soft_at_ms,
        };
        Some(soft_at_ms.saturating_sub(now_ms).min(self.window_ms))
    }

    pub(super) fn settle(&mut self, id: LeaseId, outcome: LockOutcome, now_ms: impl Fn() -> u64) {
        let Some(mut lock) = self.take(id) else { return };
        let old = lock.deadlines;
        // Read the clock under the state's lock, so that no renewal revives a lease already seen as lost.
        lock.sender.state.send_if_modified(|state| {
            let now_ms = now_ms();
            let before = *state;
            *state = match outcome {
                _ if now_ms >= old.soft_at_ms => LeaseState::Lost(Lost::Deadline, old),
                LockOutcome::NotHolder => LeaseState::Lost(Lost::NotHolder, old),
                LockOutcome::Stopped => {
                    lock.sender.was_stopped.store(true, Ordering::Relaxed);
                    let hard_at_ms = now_ms + old.hard_at_ms.saturating_sub(old.soft_at_ms);
                    LeaseState::Lost(Lost::Deadline, Deadlines { soft_at_ms: now_ms, hard_at_ms, ..old })
                }
                LockOutcome::Unconfirmed => before,
                LockOutcome::Renewed(new) => LeaseState::Held(Deadlines {
                    renew_at_ms: new.renew_at_ms.max(old.renew_at_ms),
                    soft_at_ms: new.soft_at_ms.max(old.soft_at_ms),
                    hard_at_ms: new.hard_at_ms.max(old.hard_at_ms),
                }),
            };
            *state != before
        });
        let LeaseState::Held(deadlines) = *lock.sender.state.borrow() else { return };
        lock.deadlines = deadlines;
        lock.due_ms = if outcome == LockOutcome::Unconfirmed {
            // Retry an unconfirmed renewal: if an operator has blocked it, they may allow it again. Pause
            // longer if the schedule has other locks, since each retry renews those too.
            let pause_ms = renewal_pause_ms(old.soft_at_ms.saturating_sub(now_ms()));
            now_ms() + if self.locks.is_empty() { pause_ms } else { pause_ms.max(self.window_ms / 6) }
        } else {
            deadlines.renew_at_ms
        };
        self.insert(id, lock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::watch;

    fn id(token: u64) -> LeaseId {
        LeaseId { token, serial: 0 }
    }

    fn sent_at(ms: u64) -> Deadlines {
        Deadlines { renew_at_ms: ms + 10_000, soft_at_ms: ms + 40_000, hard_at_ms: ms + 50_000 }
    }

    /// Adds a lock that was requested at time 0.
    fn add(schedule: &mut RenewalSchedule, token: u64, now_ms: u64) -> watch::Receiver<LeaseState> {
        let sender = LeaseSender::new(sent_at(0));
        let state = sender.state.subscribe();
        schedule.add(id(token), token.to_string(), sender, now_ms);
        state
    }

    /// Two locks whose round was sent at 10 s.
    fn two_in_flight() -> (RenewalSchedule, [watch::Receiver<LeaseState>; 2]) {
        let mut schedule = RenewalSchedule::new(30_000);
        let states = [0, 1].map(|token| add(&mut schedule, token, 0));
        let begun = [9_999, 10_000, 10_001].map(|ms| schedule.begin(ms));
        assert_eq!(begun, [None, Some((Renewal::Round, 20_000)), None]);
        (schedule, states)
    }

    #[test]
    fn neither_a_prevented_nor_a_new_lock_repeats_the_round_at_once() {
        let (mut schedule, states) = two_in_flight();
        schedule.settle(id(0), LockOutcome::Renewed(sent_at(10_000)), || 10_000);
        schedule.settle(id(1), LockOutcome::Unconfirmed, || 10_000);
        schedule.end(Renewal::Round);
        assert_eq!(schedule.next_due_ms(), Some(15_000));
        add(&mut schedule, 2, 10_000);
        assert_eq!(schedule.next_due_ms(), Some(11_000));

        assert_eq!(schedule.left_ms(Renewal::Round, 39_999), Some(10_001));
        schedule.expire(40_000);
        assert_eq!(*states[1].borrow(), LeaseState::Lost(Lost::Deadline, sent_at(0)));
        assert_eq!(schedule.named(Renewal::Round).0, [id(0)]);
    }

    #[test]
    fn a_late_response_shortens_nothing_and_revives_nothing() {
        let (mut schedule, states) = two_in_flight();
        schedule.settle(id(0), LockOutcome::Renewed(sent_at(20_000)), || 20_000);
        for token in [0, 1] {
            schedule.settle(id(token), LockOutcome::Renewed(sent_at(10_000)), || 40_000);
        }
        assert_eq!(*states[0].borrow(), LeaseState::Held(sent_at(20_000)));
        assert_eq!(*states[1].borrow(), LeaseState::Lost(Lost::Deadline, sent_at(0)));
    }

    #[test]
    fn a_stop_begins_the_grace_period_now_and_a_late_refusal_changes_no_cause() {
        let (mut schedule, states) = two_in_flight();
        schedule.settle(id(0), LockOutcome::Stopped, || 11_000);
        schedule.settle(id(1), LockOutcome::NotHolder, || 40_000);
        let ending = Deadlines { soft_at_ms: 11_000, hard_at_ms: 21_000, ..sent_at(0) };
        assert_eq!(*states[0].borrow(), LeaseState::Lost(Lost::Deadline, ending));
        assert_eq!(*states[1].borrow(), LeaseState::Lost(Lost::Deadline, sent_at(0)));
        assert_eq!(schedule.named(Renewal::Round).0, []);
    }

    #[test]
    fn a_refused_round_is_renewed_singly_at_once_and_tried_again_after_a_minute() {
        let (mut schedule, _) = two_in_flight();
        schedule.fall_back(10_000);
        schedule.end(Renewal::Round);
        for now_ms in (10_000..70_000).step_by(10_000) {
            let begun = [(); 3].map(|()| schedule.begin(now_ms).map(|(renewal, _)| renewal));
            assert_eq!(begun, [Some(Renewal::Single(id(0))), Some(Renewal::Single(id(1))), None]);
            for token in [0, 1] {
                schedule.settle(id(token), LockOutcome::Renewed(sent_at(now_ms)), || now_ms);
            }
        }
        assert_eq!(schedule.begin(70_000), Some((Renewal::Round, 80_000)));
    }
}
