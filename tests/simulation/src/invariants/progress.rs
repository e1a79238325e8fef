//! Progress: a healthy majority serves, whatever the others suffer and however long that lasts.
//!
//! The *core* is a majority of the voters that runs, with working disks and a steady round trip among its members. While faults
//! last outside of it (`world::liveness`), writes through it are acknowledged, the leader changes at most twice, a leader that
//! is far slower than the core hands over, and no backend ends for want of renewals.
//!
//! A phase is judged at its end, so that the report can tell a long wait from one that never ends.

use crate::world::{MS, SECOND};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Longest wait for a write.
pub const WAIT_NS_MAX: u64 = 3 * SECOND;
/// Longest wait for the first write of a core that was itself faulty: its members may have to start and to install snapshots.
pub const CATCH_UP_NS_MAX: u64 = 10 * SECOND;
const LEADER_CHANGES_MAX: u64 = 2;
/// A leader is clearly slow if a commit takes it this long, and [`SLOW_FACTOR`] times as long as it would take the core.
const SLOW_NS_MIN: u64 = 100 * MS;
const SLOW_FACTOR: u64 = 8;
/// How long a clearly slow leader may lead.
pub const HAND_OVER_NS_MAX: u64 = 30 * SECOND;

/// The waits of a writer that keeps trying: each lasts from an attempt to the next acknowledgement of any attempt.
#[derive(Debug, Default)]
struct Waits {
    since_ns: Option<u64>,
    has_written: bool,
    longest_ns: u64,
    /// Beginning and length of the first wait that was too long.
    too_long: Option<(u64, u64)>,
}

impl Waits {
    fn end(&mut self, now_ns: u64, first_ns_max: u64) {
        let Some(since_ns) = self.since_ns.take() else { return };
        let waited_ns = now_ns - since_ns;
        self.longest_ns = self.longest_ns.max(waited_ns);
        if waited_ns > if self.has_written { WAIT_NS_MAX } else { first_ns_max } {
            self.too_long.get_or_insert((since_ns, waited_ns));
        }
    }

    fn problem(&self, through: &str) -> Option<String> {
        let (since_ms, waited_ms) = self.too_long.map(|(since, waited)| (since / MS, waited / MS))?;
        Some(format!("no write through {through} was acknowledged for {waited_ms} ms from {since_ms} ms on"))
    }
}

/// What was measured in one phase.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Measured {
    /// Longest wait for a write through any member of the core; `None` if writes had not resumed when the phase ended.
    pub wait_ms: Option<u64>,
    /// Longest wait of a writer that keeps to one member.
    pub member_wait_ms: u64,
    pub leader_changes: u64,
    pub slow_leader_stayed: bool,
    pub backends_ended: u64,
    pub holds: bool,
}

/// One phase of lasting faults.
#[derive(Debug, Default)]
pub struct Progress {
    began_ns: u64,
    /// The core was faulty until the phase began.
    catches_up: bool,
    core: Waits,
    /// By host.
    members: BTreeMap<usize, Waits>,
    leader: Option<u64>,
    leader_changes: u64,
    slow_since_ns: Option<u64>,
    slow_leader: Option<String>,
    ended_backends: Vec<String>,
}

impl Progress {
    pub fn new(now_ns: u64, leader: Option<u64>, catches_up: bool) -> Self {
        Self { began_ns: now_ns, catches_up, leader, ..Self::default() }
    }

    fn first_ns_max(&self) -> u64 {
        if self.catches_up { CATCH_UP_NS_MAX } else { WAIT_NS_MAX }
    }

    /// A write was sent to a member of the core.
    pub fn attempted(&mut self, host: usize, now_ns: u64) {
        self.core.since_ns.get_or_insert(now_ns);
        self.members.entry(host).or_default().since_ns.get_or_insert(now_ns);
    }

    pub fn acknowledged(&mut self, host: usize, now_ns: u64) {
        let first_ns_max = self.first_ns_max();
        for waits in [&mut self.core, self.members.entry(host).or_default()] {
            waits.end(now_ns, first_ns_max);
            waits.has_written = true;
        }
    }

    /// A member of the core has no usable link to a leader that has a quorum without it. Only the others must serve.
    pub fn excuse(&mut self, host: usize) {
        self.members.entry(host).or_default().since_ns = None;
    }

    /// When the oldest wait began that has not ended.
    pub fn waits_since_ns(&self) -> Option<u64> {
        self.members.values().chain([&self.core]).filter_map(|waits| waits.since_ns).min()
    }

    /// A member leads the newest term.
    pub fn leads(&mut self, member: u64) {
        if self.leader.replace(member) != Some(member) {
            self.leader_changes += u64::from(self.core.has_written || !self.catches_up);
            self.slow_since_ns = None;
        }
    }

    /// A commit takes the leader at least `leader_ns`, if it has a quorum, and would take the core at most `core_ns`.
    pub fn commits_take(&mut self, leader_ns: Option<u64>, core_ns: u64, now_ns: u64) {
        let Some(leader_ns) = leader_ns.filter(|ns| *ns >= SLOW_NS_MIN.max(SLOW_FACTOR * core_ns)) else {
            self.slow_since_ns = None;
            return;
        };
        let since_ns = *self.slow_since_ns.get_or_insert(now_ns);
        if now_ns - since_ns > HAND_OVER_NS_MAX && self.slow_leader.is_none() {
            self.slow_leader = Some(format!(
                "a leader whose commits take {} ms from {} ms on has not handed over to a core that needs {} ms",
                leader_ns / MS,
                since_ns / MS,
                core_ns / MS
            ));
        }
    }

    /// A backend that may be renewed has reached its soft deadline. Its drone has asked since `renewal_due_ns`.
    pub fn not_renewed(&mut self, backend: &str, renewal_due_ns: u64, now_ns: u64) {
        if !self.catches_up || renewal_due_ns >= self.began_ns + CATCH_UP_NS_MAX {
            self.ended_backends.push(format!("{backend} ended at {} ms for want of renewals", now_ns / MS));
        }
    }

    /// The phase is over.
    pub fn end(mut self, now_ns: u64) -> (Measured, Result<(), String>) {
        let first_ns_max = self.first_ns_max();
        let has_resumed = self.core.since_ns.is_none_or(|since_ns| now_ns - since_ns <= WAIT_NS_MAX);
        self.members.values_mut().chain([&mut self.core]).for_each(|waits| waits.end(now_ns, first_ns_max));
        let of_member =
            || self.members.iter().find_map(|(host, waits)| waits.problem(&format!("host {host}")));
        let changes = self.leader_changes;
        let problems = [
            self.core.problem("the core").or_else(of_member),
            (changes > LEADER_CHANGES_MAX).then(|| format!("the leader changed {changes} times")),
            self.slow_leader.clone(),
            self.ended_backends.first().cloned(),
        ];
        let problems: Vec<String> = problems.into_iter().flatten().collect();
        let measured = Measured {
            wait_ms: has_resumed.then_some(self.core.longest_ns / MS),
            member_wait_ms: self.members.values().map(|waits| waits.longest_ns / MS).max().unwrap_or(0),
            leader_changes: changes,
            slow_leader_stayed: self.slow_leader.is_some(),
            backends_ended: self.ended_backends.len() as u64,
            holds: problems.is_empty(),
        };
        (measured, if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) })
    }
}
