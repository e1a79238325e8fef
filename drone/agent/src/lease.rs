//! The lease keeper decides when to renew a key and when to terminate its backend. It does no IO: the caller
//! supplies the drone time in milliseconds and the randomness, and carries out the [`Duty`]s.
//!
//! ```text
//!                  acquired
//!                     │            renewed (later deadlines)
//!                     ▼           ┌────────┐
//!   renew_at ──▶  [ held ]────────┘        │ refused: renewal_prevented
//!    RenewNow, again until answered        ▼
//!                     │               [ winding down ]
//!                     └─────┬──────────────┘
//!        soft_terminate_at  ▼
//!                       [ soft ]  SoftTerminate(keyexpired)
//!        hard_terminate_at  │        refused: not_holder, unknown
//!                           ▼                  │
//!                       [ hard ]  HardTerminate(keyexpired) ◀──┘
//! ```
//!
//! When one key is due, all keys with the same ttl are renewed together in a *round*. They then share their
//! deadlines, and cost the controllers one message and a few rows instead of one of each per key.
//!
//! Invariants:
//!
//! 1. Deadlines never decrease.
//! 2. The first check at or after the latest `hard_terminate_at` always kills a backend that has not ended.
//! 3. No renewal is requested or accepted from `soft_terminate_at` on, or after a kill has begun. A key is
//!    still renewed during a requested soft termination.
//! 4. A renewal counts only if this keeper requested it: its deadlines follow a `local_time` that was sent.

use crate::tables::{Schedule, Table};
use holdfast_api::drone::RenewRefusal;
use holdfast_api::lease::EXPIRY_MS_MAX;
use holdfast_api::{Deadlines, LeaseConfig, TerminationKind, TerminationReason};
use std::collections::{BTreeMap, BTreeSet};

/// The number of retry intervals that fit between a lease's `renew_at` and its soft deadline.
pub const RENEW_RETRY_PARTS: i64 = 5;
pub const RENEW_RETRY_MS_MIN: i64 = 50;
pub const RENEW_RETRY_MS_MAX: i64 = 2_000;
/// Renewals that are due within this time are batched with one that is due now.
pub const RENEW_COALESCE_MS: i64 = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Duty {
    /// Ask the controllers to renew, with the time given to [`LeaseKeeper::due`] as `local_time`.
    RenewNow { backend: String, token: u64 },
    /// Terminate the backend gracefully. It is killed at the hard deadline.
    SoftTerminate { backend: String, reason: TerminationReason },
    /// Kill the backend at once: its hard deadline has passed, or it has lost its key.
    HardTerminate { backend: String, reason: TerminationReason },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The new deadlines are in effect.
    Extended,
    /// The response is stale or a duplicate, and is ignored.
    NotLater,
    /// The backend is unknown here, is ending, or is past `soft_terminate_at`, so the renewal is ignored.
    TooLate,
    /// The deadlines are out of order, or do not derive from a request of this drone.
    Malformed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Held,
    /// The key is still renewed, but its backend is terminating, so nothing is due at `soft_terminate_at`.
    Ending,
    WindingDown,
    Soft,
    Hard,
}

impl Phase {
    fn is_renewed(self) -> bool {
        matches!(self, Self::Held | Self::Ending)
    }
}

#[derive(Debug)]
struct Lease {
    token: u64,
    /// The key's own ttl, or `None` for the cluster's default.
    own_ttl_ms: Option<u64>,
    deadlines: Deadlines,
    phase: Phase,
    /// When to request the next renewal.
    ask_at: i64,
    /// The `local_time` of the first and the last renewal request since the deadlines last changed.
    asked: Option<(i64, i64)>,
    /// The value of `asked` when the last renewal was applied. Used to recognise duplicate responses.
    answered: Option<(i64, i64)>,
}

impl Lease {
    fn next_wake(&self) -> Option<i64> {
        match self.phase {
            Phase::Held | Phase::Ending => Some(self.ask_at.min(self.deadlines.soft_terminate_at)),
            // An operator has blocked this key's renewal, but the backend may run until its soft deadline.
            Phase::WindingDown => Some(self.deadlines.soft_terminate_at),
            Phase::Soft => Some(self.deadlines.hard_terminate_at),
            Phase::Hard => None,
        }
    }

    fn is_asked_early(&self) -> bool {
        self.asked.is_some_and(|(_, last)| last.saturating_add(RENEW_COALESCE_MS) < self.deadlines.renew_at)
    }

    fn retry_ms(&self) -> i64 {
        let room_ms = self.deadlines.soft_terminate_at.saturating_sub(self.deadlines.renew_at);
        (room_ms / RENEW_RETRY_PARTS).clamp(RENEW_RETRY_MS_MIN, RENEW_RETRY_MS_MAX)
    }
}

#[derive(Debug, Default)]
pub struct LeaseKeeper {
    leases: Table<String, Lease>,
    /// When each lease next needs action.
    wakes: Schedule<String>,
    /// The groups of keys that are renewed together, by [`Lease::own_ttl_ms`]. Empty groups are removed.
    rounds: BTreeMap<Option<u64>, Round>,
}

/// The keys with the same ttl, which are renewed together.
#[derive(Debug, Default)]
struct Round {
    backends: BTreeSet<String>,
    /// The earliest start of the next renewal round. Without it, keys that become due one by one after a
    /// restart would each start a round.
    next_from: Option<i64>,
}

impl LeaseKeeper {
    /// Starts tracking a backend's lease, or returns false if it has one. `own` is set for a custom ttl.
    pub fn acquired(
        &mut self,
        backend: &str,
        token: u64,
        deadlines: Deadlines,
        own: Option<LeaseConfig>,
    ) -> bool {
        if self.leases.contains(backend) {
            return false;
        }
        let own_ttl_ms = own.map(|lease| lease.expiry_ms);
        self.rounds.entry(own_ttl_ms).or_default().backends.insert(backend.to_owned());
        let lease = Lease {
            token,
            own_ttl_ms,
            deadlines,
            phase: Phase::Held,
            ask_at: deadlines.renew_at,
            asked: None,
            answered: None,
        };
        self.leases.insert(backend.to_owned(), lease);
        self.index(backend);
        true
    }

    /// Applies a granted renewal, unless it is late, stale or malformed.
    pub fn renewed(&mut self, backend: &str, deadlines: Deadlines, now_ms: i64) -> Renewal {
        let Some(lease) = self.leases.get_mut(backend) else { return Renewal::TooLate };
        if !lease.phase.is_renewed() || now_ms >= lease.deadlines.soft_terminate_at {
            return Renewal::TooLate;
        }
        let Deadlines { renew_at, soft_terminate_at, hard_terminate_at } = deadlines;
        if !(renew_at < soft_terminate_at && soft_terminate_at < hard_terminate_at) {
            return Renewal::Malformed;
        }
        let held = lease.deadlines;
        if renew_at <= held.renew_at
            || soft_terminate_at <= held.soft_terminate_at
            || hard_terminate_at <= held.hard_terminate_at
        {
            return Renewal::NotLater;
        }
        let derived_from = |(first, last): (i64, i64)| {
            renew_at > first && hard_terminate_at <= last.saturating_add_unsigned(EXPIRY_MS_MAX)
        };
        if !lease.asked.is_some_and(derived_from) {
            // Distinguish a duplicate response to the last renewal from a response that matches no request.
            let repeated = lease.answered.is_some_and(derived_from);
            return if repeated { Renewal::NotLater } else { Renewal::Malformed };
        }
        lease.deadlines = deadlines;
        lease.ask_at = renew_at;
        lease.answered = lease.asked.take();
        self.index(backend);
        Renewal::Extended
    }

    /// Applies a refused renewal. Returns a duty to kill the backend if it has lost its key.
    pub fn refused(&mut self, backend: &str, refusal: RenewRefusal) -> Option<Duty> {
        let lease = self.leases.get_mut(backend)?;
        let duty = match refusal {
            // We asked early, to join a batch. Retry at `renew_at`: the operator may allow renewal by then.
            RenewRefusal::RenewalPrevented if lease.is_asked_early() => {
                lease.ask_at = lease.deadlines.renew_at;
                None
            }
            RenewRefusal::RenewalPrevented => {
                lease.phase = match lease.phase {
                    Phase::Held => Phase::WindingDown,
                    Phase::Ending => Phase::Soft,
                    other => other,
                };
                None
            }
            RenewRefusal::NotHolder | RenewRefusal::Unknown => {
                if lease.phase == Phase::Hard {
                    return None;
                }
                lease.phase = Phase::Hard;
                let reason = TerminationReason::KeyExpired;
                Some(Duty::HardTerminate { backend: backend.to_owned(), reason })
            }
        };
        self.index(backend);
        duty
    }

    /// Records that a backend is terminating for a reason other than its lease. A hard termination stops its
    /// renewals. Its deadlines still apply.
    pub fn ending(&mut self, backend: &str, kind: TerminationKind) {
        if let Some(lease) = self.leases.get_mut(backend) {
            lease.phase = match (lease.phase, kind) {
                (Phase::Held | Phase::Ending, TerminationKind::Soft) => Phase::Ending,
                // The backend is already terminating, so stop renewing and await only the hard deadline.
                (Phase::Held | Phase::Ending | Phase::WindingDown, _) => Phase::Soft,
                (other, _) => other,
            };
            self.index(backend);
        }
    }

    pub fn ended(&mut self, backend: &str) {
        if let Some(lease) = self.leases.remove(backend)
            && let Some(round) = self.rounds.get_mut(&lease.own_ttl_ms)
        {
            round.backends.remove(backend);
            if round.backends.is_empty() {
                self.rounds.remove(&lease.own_ttl_ms);
            }
        }
        self.index(backend);
    }

    /// Schedules all unanswered renewals to be requested again at once, for a new session.
    pub fn resend_renewals(&mut self, now_ms: i64) {
        let unanswered: Vec<String> = self
            .leases
            .iter_mut()
            .filter(|(_, lease)| lease.phase.is_renewed() && lease.asked.is_some())
            .map(|(backend, lease)| {
                lease.ask_at = now_ms;
                backend.clone()
            })
            .collect();
        for backend in unanswered {
            self.index(&backend);
        }
    }

    /// Returns the duties that are due. `jitter` supplies one factor, from 0.5 to 1, for the retry delay.
    pub fn due(&mut self, now_ms: i64, mut jitter: impl FnMut() -> f64) -> Vec<Duty> {
        let mut duties = Vec::new();
        if self.wakes.next().is_none_or(|at| at > now_ms) {
            return duties;
        }
        let horizon_ms = now_ms.saturating_add(RENEW_COALESCE_MS);
        let begun = self.begin_rounds(now_ms);
        let in_rounds = begun.iter().filter_map(|ttl| self.rounds.get(ttl)).flat_map(|round| &round.backends);
        let by_time = |backend: &String| Some((self.leases.get(backend)?.next_wake()?, backend.clone()));
        let candidates: BTreeSet<_> =
            self.wakes.until(horizon_ms).chain(in_rounds).filter_map(by_time).collect();
        let mut drawn = None;
        for (_, backend) in candidates {
            let Some(lease) = self.leases.get_mut(&backend) else { continue };
            let reason = TerminationReason::KeyExpired;
            if now_ms >= lease.deadlines.hard_terminate_at && lease.phase != Phase::Hard {
                lease.phase = Phase::Hard;
                duties.push(Duty::HardTerminate { backend: backend.clone(), reason });
            } else if now_ms >= lease.deadlines.soft_terminate_at
                && matches!(lease.phase, Phase::Held | Phase::Ending | Phase::WindingDown)
            {
                if lease.phase != Phase::Ending {
                    duties.push(Duty::SoftTerminate { backend: backend.clone(), reason });
                }
                lease.phase = Phase::Soft;
            } else if lease.phase.is_renewed()
                && (lease.ask_at <= horizon_ms
                    || (begun.contains(&lease.own_ttl_ms) && lease.asked.is_none()))
            {
                let factor = drawn.get_or_insert_with(&mut jitter).clamp(0.5, 1.0);
                // Retry only after the batching window, or another `due` call now would renew it again.
                let wait_ms = ((lease.retry_ms() as f64 * factor) as i64).max(RENEW_COALESCE_MS + 1);
                lease.ask_at = now_ms.saturating_add(wait_ms);
                lease.asked = Some((lease.asked.map_or(now_ms, |(first, _)| first), now_ms));
                duties.push(Duty::RenewNow { backend: backend.clone(), token: lease.token });
            }
            self.index(&backend);
        }
        duties
    }

    /// Starts a renewal round for each ttl with a newly due key and no recent round. Returns those ttls.
    fn begin_rounds(&mut self, now_ms: i64) -> BTreeSet<Option<u64>> {
        let mut begun = BTreeSet::new();
        let due = self.wakes.until(now_ms).filter_map(|backend| self.leases.get(backend));
        for lease in due.filter(|lease| lease.phase.is_renewed() && lease.asked.is_none()) {
            if let Some(round) = self.rounds.get_mut(&lease.own_ttl_ms)
                && round.next_from.is_none_or(|from| now_ms >= from)
            {
                round.next_from = Some(now_ms.saturating_add(lease.retry_ms()));
                begun.insert(lease.own_ttl_ms);
            }
        }
        begun
    }

    /// Returns the shortest time that any key has from `renew_at` to its soft deadline. `formed` is the
    /// cluster's default lease.
    pub fn room_ms(&self, formed: Option<LeaseConfig>) -> Option<u64> {
        // `rounds` is sorted by ttl with `None` (the default lease) first, so its first two give the minimum.
        let leases = self.rounds.keys().take(2).filter_map(|ttl| ttl.map(LeaseConfig::of_ttl).or(formed));
        leases.map(|lease| lease.soft_terminate_ms.saturating_sub(lease.renew_ms)).min()
    }

    /// Returns when [`LeaseKeeper::due`] next has a renewal or a termination to return.
    pub fn next_wake(&self) -> Option<i64> {
        self.wakes.next()
    }

    /// Returns the earliest soft deadline of any renewable lease. Scans all leases.
    pub fn first_soft_deadline(&self) -> Option<i64> {
        let renewed = self.leases.iter().filter(|(_, lease)| lease.phase.is_renewed());
        renewed.map(|(_, lease)| lease.deadlines.soft_terminate_at).min()
    }

    #[cfg(test)]
    pub fn deadlines(&self, backend: &str) -> Option<Deadlines> {
        self.leases.get(backend).map(|lease| lease.deadlines)
    }

    fn index(&mut self, backend: &str) {
        let at = self.leases.get(backend).and_then(Lease::next_wake);
        self.wakes.set(&backend.to_owned(), at);
    }
}

#[cfg(test)]
mod tests;
