//! Explains how a lock's past holders ended, and whether an outage of the cluster was the cause.

use crate::reporting::write_pauses;
use holdfast_api::LeaseConfig;
use holdfast_api::http::LeaderChanges;
use holdfast_api::lock::EndedHolder;
use holdfast_api::time::{ClusterTime, WallTime};
use holdfast_keys::{KeyChange, KeyEventRecord, KeyHolder, LockEnd};
use holdfast_raft_store::PAUSE_MS_MIN;
use holdfast_tables::WallClockRecord;
use holdfast_types::FencingToken;
use std::ops::Range;

/// Tolerance for the imprecision of clock offsets and pauses, and for the interval between expiry sweeps.
const SLACK_MS: u64 = 1_000;

/// One past holder of a lock. Times are cluster times.
pub struct EndedLock<'a> {
    holder: &'a str,
    token: FencingToken,
    pub ttl_ms: u64,
    held: Range<u64>,
    end: LockEnd,
}

/// Returns the lock holders that ended in `events`, which are one key's events, newest first.
pub fn ended_locks(events: &[KeyEventRecord]) -> impl Iterator<Item = EndedLock<'_>> {
    events.iter().filter_map(|event| {
        let (holder, ttl_ms, acquired_at_ms, end) = match &event.change {
            KeyChange::LockEnded { holder, ttl_ms, acquired_at_ms, end } => {
                (holder, *ttl_ms, *acquired_at_ms, *end)
            }
            // Below format level 7, these events record the end of locks as well as of backends. So count one
            // only if the key was acquired as a lock.
            KeyChange::Released | KeyChange::Expired => {
                let first = events.iter().rfind(|other| other.token == event.token)?;
                let KeyChange::Acquired { holder: KeyHolder::Program { name, expiry_ms }, .. } =
                    &first.change
                else {
                    return None;
                };
                let end =
                    if event.change == KeyChange::Expired { LockEnd::Expired } else { LockEnd::Released };
                (name, *expiry_ms, first.time_ms, end)
            }
            KeyChange::Acquired { .. } | KeyChange::FilesResumed { .. } => return None,
        };
        Some(EndedLock { holder, token: event.token, ttl_ms, held: acquired_at_ms..event.time_ms, end })
    })
}

impl EndedLock<'_> {
    /// Describes this holder's end for the API. `lease` has the deadlines for its ttl.
    pub fn shown(&self, outages: &Outages, lease: &LeaseConfig) -> EndedHolder {
        // The longest outage that a holder survives if it renews on time.
        let survived_ms = lease.soft_terminate_ms.saturating_sub(lease.renew_ms);
        let (outage_ms, is_complete) = outages.outages_before_end(self);
        let is_blamed = outage_ms > 0 && outage_ms + SLACK_MS >= survived_ms;
        let (end, words) = match self.end {
            LockEnd::Released => ("released", "released"),
            LockEnd::GivenBack => ("given_back", "given back after a missed deadline"),
            LockEnd::Expired => ("expired", "expired"),
            LockEnd::Stopped { has_expired: false } => ("stopped", "stopped on request"),
            LockEnd::Stopped { has_expired: true } => ("stopped", "stopped on request, and then expired"),
        };
        let seconds = outage_ms.div_ceil(1000);
        let check = "so check the holder's machine and network";
        let cause = match self.end {
            _ if is_blamed => format!(", during or just after an outage of the cluster ({seconds} s)"),
            LockEnd::Released | LockEnd::Stopped { .. } => String::new(),
            _ if !is_complete => "; this controller's list of outages does not go back that far".to_owned(),
            _ if survived_ms < PAUSE_MS_MIN => {
                "; no outage is listed, but this ttl does not outlast a pause that is too brief to be listed"
                    .to_owned()
            }
            _ if outage_ms == 0 => format!("; the cluster was serving, {check}"),
            _ => format!("; the cluster paused for only {seconds} s, {check}"),
        };
        EndedHolder {
            holder: self.holder.to_owned(),
            token: self.token.0,
            acquired_at: self.held.start,
            ended_at: self.held.end,
            end: end.to_owned(),
            outage_ms: (is_blamed || is_complete).then_some(outage_ms),
            description: format!("{words}{cause}"),
        }
    }
}

/// The times at which the cluster did not serve, in milliseconds since 1970.
pub struct Outages {
    spans: Vec<Range<u64>>,
    /// Outages before this time may be missing from `spans`.
    complete_since_ms: u64,
    clock: WallClockRecord,
}

impl Outages {
    /// Collects the outages from `list`, which was read at `now`.
    pub fn new(list: &LeaderChanges, clock: WallClockRecord, now: WallTime) -> Self {
        let ago = |age_ms: u64| now.wall_ms().saturating_sub(age_ms);
        let pauses = list.pauses.iter().map(|it| (it.ended_at, it.length_ms));
        // Include elections too short to be listed as outages, since they can still expire a short ttl.
        let elections = list.changes.iter().filter(|it| it.without_leader_ms < PAUSE_MS_MIN);
        let elections = elections.map(|it| (ago(it.age_ms), it.without_leader_ms));
        let spans = pauses.chain(elections).map(|(end, length)| end.saturating_sub(length)..end).collect();
        // The list of leader changes begins at this controller's start, or later if it was truncated.
        let started_ms = ago(list.changes.last().map_or(0, |oldest| oldest.age_ms));
        let dropped_ms = list.pauses.get(write_pauses::KEPT_MAX - 1).map_or(0, |oldest| oldest.ended_at);
        Self { spans, complete_since_ms: started_ms.max(dropped_ms), clock }
    }

    /// Returns the total length of the outages during the last ttl of `lock`, and whether all are known.
    fn outages_before_end(&self, lock: &EndedLock) -> (u64, bool) {
        let time_of_day = |ms| self.clock.time_at(ClusterTime::from_ms(ms)).map_or(ms, |time| time.wall_ms());
        let ended_ms = time_of_day(lock.held.end);
        let acquired_ms = time_of_day(lock.held.start);
        let from_ms = ended_ms.saturating_sub(lock.ttl_ms + 2 * SLACK_MS).max(acquired_ms + SLACK_MS);
        let near = self.spans.iter().filter(|it| it.end > from_ms && it.start < ended_ms + SLACK_MS);
        (near.map(|it| it.end - it.start).sum(), self.complete_since_ms <= from_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::http::{LeaderChange, WritePause};
    use holdfast_types::DroneId;

    const BLAMED: &str = "expired, during or just after an outage of the cluster (20 s)";
    const SERVING: &str = "expired; the cluster was serving, so check the holder's machine and network";

    /// At 1000 s, the list of a controller that has seen leaders at these seconds, each after an election of a second.
    /// Writes paused from 480 s to 500 s, and cluster time stood still for `stood_s` of that.
    fn outages(leaders_at_s: &[u64], stood_s: i64) -> Outages {
        let change = |at_s: &u64| LeaderChange {
            leader: 1,
            term: 1,
            age_ms: (1000 - at_s) * 1000,
            without_leader_ms: 1000,
        };
        let pauses = vec![WritePause { ended_at: 500_000, length_ms: 20_000 }];
        let list =
            LeaderChanges { observed_ms: 0, changes: leaders_at_s.iter().map(change).collect(), pauses };
        let offsets = vec![(ClusterTime::from_ms(0), 0), (ClusterTime::from_ms(480_001), stood_s * 1000)];
        Outages::new(&list, WallClockRecord { offsets }, WallTime::from_ms(1_000_000))
    }

    /// Describes the expiry of a lock that was held during these seconds of cluster time.
    fn expiry(held_s: Range<u64>, ttl_ms: u64, outages: &Outages) -> String {
        let held = held_s.start * 1000..held_s.end * 1000;
        let lock = EndedLock { holder: "h", token: FencingToken(1), ttl_ms, held, end: LockEnd::Expired };
        lock.shown(outages, &LeaseConfig::of_ttl(ttl_ms)).description
    }

    #[test]
    fn only_an_outage_in_the_last_ttl_of_a_holder_is_blamed() {
        for (held, stood_s, expected) in [
            (100..492, 0, BLAMED),
            (100..510, 0, BLAMED),
            (100..470, 0, SERVING),
            (100..520, 0, SERVING),
            (500..512, 0, SERVING),
            (100..491, 20, BLAMED),
            (100..500, 20, SERVING),
        ] {
            assert_eq!(expiry(held.clone(), 12_000, &outages(&[10], stood_s)), expected, "{held:?}");
        }
    }

    #[test]
    fn an_election_is_blamed_only_for_a_short_ttl() {
        let elected = outages(&[800, 10], 0);
        assert!(expiry(100..802, 12_000, &elected).contains("paused for only 1 s, so check the holder's"));
        assert!(expiry(100..802, 3_000, &elected).ends_with("an outage of the cluster (1 s)"));
        assert!(expiry(100..900, 3_000, &elected).ends_with("a pause that is too brief to be listed"));
    }

    #[test]
    fn a_controller_that_started_later_blames_no_holder() {
        let restarted = outages(&[900], 20);
        assert_eq!(expiry(100..485, 12_000, &restarted), BLAMED);
        assert!(expiry(100..400, 12_000, &restarted).ends_with("does not go back that far"));
    }

    #[test]
    fn an_end_without_a_holder_is_shown_only_after_the_acquisition_of_a_program() {
        let program = KeyHolder::Program { name: "cron".to_owned(), expiry_ms: 12_000 };
        let backend = KeyHolder::Backend { id: "ba-1".to_owned(), drone_id: DroneId(1) };
        let acquired = |holder| KeyChange::Acquired { tag: String::new(), holder };
        let changes = [
            (3, KeyChange::Released),
            (3, acquired(backend)),
            (2, KeyChange::Expired),
            (2, acquired(program)),
            (1, KeyChange::Released),
        ];
        let events = changes.map(|(token, change)| KeyEventRecord {
            at: (token, 0),
            time_ms: 0,
            namespace: String::new(),
            name: "k".to_owned(),
            token: FencingToken(token),
            change,
        });
        let found = ended_locks(&events).map(|lock| (lock.holder, lock.token, lock.end));
        assert_eq!(Vec::from_iter(found), [("cron", FencingToken(2), LockEnd::Expired)]);
    }
}
