//! The observations of a drill. This module does no IO and reads no clock.
//!
//! Observations arrive in order and are checked immediately, so memory use does not grow with the length of a
//! drill. All times are milliseconds since the drill began.

use super::held_keys::{HeldKeys, KeyTenure};
use holdfast_api::http::ClusterInfo;
use holdfast_api::reach::Reach;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Minimum length of a write pause that is shown in the timeline.
const NOTABLE_PAUSE_MS: u64 = 250;
/// Limit on timeline events. Observations beyond it still count for the verdict.
const TIMELINE_EVENTS_MAX: usize = 1_000;
const SHOWN_VIOLATIONS_MAX: u64 = 5;

#[derive(Debug, Clone, Serialize)]
pub(super) struct TimelineEvent {
    pub(super) at_ms: u64,
    pub(super) message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    /// The drill has lost one of its own locks.
    Lapse,
    /// A key outside the drill's namespace has expired.
    ForeignExpiry,
    StaleToken,
    Overlap,
    Handover,
}

#[derive(Debug)]
pub(super) struct Occurrences {
    pub(super) count: u64,
    pub(super) first: String,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Counts {
    pub(super) writes: u64,
    pub(super) acquisitions: u64,
    /// Acquisitions that were refused because the key was held.
    pub(super) refusals: u64,
    pub(super) renewals: u64,
    pub(super) leader_changes: u64,
    pub(super) member_outages: u64,
    /// Keys that expired because their backends ran on a controller's machine that was down.
    pub(super) keys_of_lost_machines: u64,
}

#[derive(Debug, Default)]
struct KeyHistory {
    highest_token: u64,
    /// The hard deadline of each holder that may still be using the key, by fencing token.
    holders: BTreeMap<u64, u64>,
    refusals: u64,
}

#[derive(Debug, Default)]
pub(super) struct Evidence {
    pub(super) timeline: Vec<TimelineEvent>,
    pub(super) counts: Counts,
    pub(super) violations: BTreeMap<Violation, Occurrences>,
    /// Acquisitions whose token could be compared with an earlier one.
    pub(super) compared_tokens: u64,
    pub(super) longest_pause_ms: u64,
    pub(super) held_keys: HeldKeys,
    /// Whether the drill ended during a write pause, whose full length is therefore unknown.
    pub(super) ended_in_pause: bool,
    /// Which controllers the drones and proxies can reach; `None` if the check failed.
    pub(super) reach: Option<Reach>,
    /// The highest fencing token seen by the watch on all keys.
    pub(super) watched_token: u64,
    /// Whether the key watch delivered every event up to the end of the drill.
    pub(super) is_watch_complete: bool,
    pub(super) cut_short: Option<String>,
    keys: BTreeMap<String, KeyHistory>,
    last_write_ms: u64,
    term: Option<u64>,
    silent_members: BTreeSet<u64>,
}

impl Evidence {
    pub(super) fn note(&mut self, at_ms: u64, mut message: String) {
        let is_repeated = self.timeline.last().is_some_and(|last| last.message == message);
        if is_repeated || self.timeline.len() >= TIMELINE_EVENTS_MAX {
            return;
        }
        if self.timeline.len() + 1 == TIMELINE_EVENTS_MAX {
            message = "further events are not shown".to_owned();
        }
        self.timeline.push(TimelineEvent { at_ms, message });
    }

    pub(super) fn violated(&mut self, at_ms: u64, kind: Violation, message: String) {
        let seen = self.violations.entry(kind).or_insert(Occurrences { count: 0, first: message.clone() });
        seen.count += 1;
        if seen.count <= SHOWN_VIOLATIONS_MAX {
            self.note(at_ms, message);
        }
    }

    /// Records the expiry of another program's key. It is a violation unless the key's machine was down.
    pub(super) fn expired(&mut self, at_ms: u64, key: &str, lost_machine: Option<String>) {
        let Some(machine) = lost_machine else {
            return self.violated(at_ms, Violation::ForeignExpiry, format!("key {key} expired"));
        };
        self.counts.keys_of_lost_machines += 1;
        if self.counts.keys_of_lost_machines <= SHOWN_VIOLATIONS_MAX {
            self.note(at_ms, format!("key {key} is free: it ran on machine {machine}, which is down"));
        }
    }

    pub(super) fn freed(&mut self, at_ms: u64, tenure: &KeyTenure) {
        self.held_keys.freed(self.last_write_ms, at_ms, tenure);
    }

    /// Returns true if the drill's own locks or handovers failed, in which case the drill must stop.
    pub(super) fn has_own_violation(&self) -> bool {
        self.violations.keys().any(|kind| *kind != Violation::ForeignExpiry)
    }

    /// Records a successful write, that is, a response that required a Raft log entry.
    pub(super) fn wrote(&mut self, at_ms: u64) {
        self.counts.writes += 1;
        self.end_pause(at_ms);
    }

    /// Ends the measurement. A pause in writes counts even if no write follows it.
    pub(super) fn finish(&mut self, at_ms: u64, cut_short: Option<String>) {
        // Only an aborted drill can end while writes are stalled: a completed one waits until they resume.
        self.ended_in_pause =
            cut_short.is_some() && at_ms.saturating_sub(self.last_write_ms) >= NOTABLE_PAUSE_MS;
        self.cut_short = cut_short;
        self.end_pause(at_ms);
    }

    fn end_pause(&mut self, at_ms: u64) {
        let pause_ms = at_ms.saturating_sub(self.last_write_ms);
        self.held_keys.paused(self.last_write_ms, at_ms);
        self.last_write_ms = at_ms;
        self.longest_pause_ms = self.longest_pause_ms.max(pause_ms);
        if pause_ms >= NOTABLE_PAUSE_MS {
            self.note(at_ms, format!("no write succeeded in the last {pause_ms}ms"));
        }
    }

    pub(super) fn acquired(&mut self, at_ms: u64, key: &str, token: u64, hard_at_ms: u64) {
        self.wrote(at_ms);
        // Ignore a grant received after its hard deadline: another contender may rightly hold the key now.
        if at_ms >= hard_at_ms {
            return;
        }
        self.counts.acquisitions += 1;
        let history = self.keys.entry(key.to_owned()).or_default();
        history.holders.retain(|_, until_ms| *until_ms > at_ms);
        let rival = history.holders.keys().next().copied();
        let earlier = history.highest_token;
        history.holders.insert(token, hard_at_ms);
        history.highest_token = earlier.max(token);
        self.compared_tokens += u64::from(earlier > 0);
        if let Some(rival) = rival {
            let message = format!("lock {key} was granted with token {token} while token {rival} held it");
            self.violated(at_ms, Violation::Overlap, message);
        }
        if token <= earlier {
            let message = format!("lock {key} was granted with token {token} after token {earlier}");
            self.violated(at_ms, Violation::StaleToken, message);
        }
    }

    /// Records a refused acquisition. It counts as a write, because a refusal also goes through the log.
    pub(super) fn refused(&mut self, at_ms: u64, key: &str) {
        self.wrote(at_ms);
        self.counts.refusals += 1;
        self.keys.entry(key.to_owned()).or_default().refusals += 1;
    }

    pub(super) fn renewed(&mut self, at_ms: u64) {
        self.wrote(at_ms);
        self.counts.renewals += 1;
    }

    /// Records until when the holder of `token` may use `key`: its hard deadline, or the time of its release.
    pub(super) fn holds_until(&mut self, key: &str, token: u64, until_ms: u64) {
        self.keys.entry(key.to_owned()).or_default().holders.insert(token, until_ms);
    }

    pub(super) fn refusals_of(&self, key: &str) -> u64 {
        self.keys.get(key).map_or(0, |history| history.refusals)
    }

    pub(super) fn highest_token(&self) -> u64 {
        self.keys.values().map(|history| history.highest_token).max().unwrap_or(0)
    }

    /// Records leader changes and member outages. The first view is the baseline, and is not counted.
    pub(super) fn saw_cluster(&mut self, at_ms: u64, view: &ClusterInfo) {
        let Some(leader) = view.leader else { return };
        if Some(view.term) < self.term {
            return;
        }
        let has_baseline = self.term.is_some();
        if self.term.replace(view.term) != Some(view.term) {
            self.counts.leader_changes += u64::from(has_baseline);
            self.note(at_ms, format!("member {leader} leads in term {}", view.term));
        }
        for id in view.members.iter().map(|member| member.id) {
            if responds(view, id) {
                if self.silent_members.remove(&id) {
                    self.note(at_ms, format!("member {id} responds again"));
                }
            } else if self.silent_members.insert(id) {
                self.counts.member_outages += u64::from(has_baseline);
                self.note(at_ms, format!("member {id} does not respond"));
            }
        }
    }
}

/// Returns true if `view` has a round-trip time for member `id`, or if no round trips were measured at all.
pub(super) fn responds(view: &ClusterInfo, id: u64) -> bool {
    view.round_trips.is_empty() || view.round_trips.iter().any(|trip| trip.member == id)
}
