//! The keys that a replica must still catch up on, and the log index up to which it is complete. No IO.
//!
//! A key's *required save* is the one that every replica must have. These are scanned in log order, and a key
//! that is saved again moves to the end. A partial scan can miss it, so only a full scan advances the index.

use crate::error::ReplicaError;
use crate::raft::key_text;
use crate::wire::Progress;
use holdfast_types::KeyConfig;
use holdfast_types::backoff::Backoff;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const RETRY_PAUSES: Backoff = Backoff::from_ms(250, 5_000);
/// The retry interval for a lost save, which may return with a controller or be put back by an operator.
const LOST_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The minimum average interval between retries of all keys together, for when many fail, as on a full disk.
const RETRY_SPACING: Duration = Duration::from_millis(2);
const LOST_NAMED_MAX: usize = 5;
/// The consecutive failures of a key after which the replica counts as stuck. They take about four seconds.
const STUCK_FAILURES: u32 = 5;

struct BacklogEntry {
    /// The replica has all of the key's required saves up to this log index.
    floor: u64,
    /// The log index of the latest known change to the key's required save (the save that replicas must
    /// hold). The key leaves the backlog once a fetch as of this index or later succeeds.
    index: u64,
    bytes: u64,
    failures: u32,
    is_lost: bool,
    /// When to try the key next. `None` while it is being fetched.
    due: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Backlog {
    /// The last log index that a scan of the required saves has read.
    pub scanned: u64,
    /// This replica's applied log index at the start of the last complete scan of the required saves.
    reached: u64,
    keys: BTreeMap<KeyConfig, BacklogEntry>,
    queue: BTreeSet<(Instant, KeyConfig)>,
    /// The last key that reached [`STUCK_FAILURES`], with its error.
    stuck: Option<(KeyConfig, ReplicaError)>,
}

impl Backlog {
    pub fn new(complete: u64) -> Self {
        Self { scanned: complete, reached: complete, ..Self::default() }
    }

    /// Queues a key whose required save changed at log index `index`.
    pub fn add(&mut self, key: KeyConfig, index: u64, bytes: u64, now: Instant) {
        let floor = self.reached.min(index.saturating_sub(1));
        let new = BacklogEntry { floor, index, bytes, failures: 0, is_lost: false, due: Some(now) };
        let lacking = self.keys.entry(key.clone()).or_insert(new);
        if index > lacking.index && std::mem::take(&mut lacking.is_lost) {
            // A newer save supersedes the one that no member has, so `floor` may now move past that one.
            lacking.floor = floor;
        }
        lacking.index = lacking.index.max(index);
        lacking.bytes = bytes;
        if let Some(due) = lacking
            .due
            .as_mut()
            .filter(|due| lacking.failures == 0 || **due > now + RETRY_PAUSES.pause(u32::MAX))
        {
            self.queue.remove(&(*due, key.clone()));
            *due = now.min(*due);
            self.queue.insert((*due, key));
        }
    }

    pub fn reach_end(&mut self, applied: u64) {
        self.reached = self.reached.max(applied);
        self.scanned = self.scanned.max(applied);
    }

    pub fn next(&mut self, now: Instant) -> Option<KeyConfig> {
        self.queue.first().filter(|(due, _)| *due <= now)?;
        let (_, key) = self.queue.pop_first()?;
        self.keys.get_mut(&key)?.due = None;
        Some(key)
    }

    /// Records the result of fetching the key's required save as of `index`, and schedules any retry.
    pub fn finish(&mut self, key: KeyConfig, index: u64, outcome: &Result<(), ReplicaError>, now: Instant) {
        let spread = RETRY_SPACING * self.keys.len() as u32;
        let Some(lacking) = self.keys.get_mut(&key) else { return };
        let is_latest = index >= lacking.index;
        lacking.is_lost = is_latest && matches!(outcome, Err(ReplicaError::Missing(_)));
        match outcome {
            Ok(()) | Err(ReplicaError::Missing(_)) => drop(self.stuck.take_if(|(stuck, _)| *stuck == key)),
            Err(ReplicaError::Busy(_)) => {}
            Err(error) if lacking.failures >= STUCK_FAILURES - 1 => {
                self.stuck = Some((key.clone(), error.clone()))
            }
            Err(_) => {}
        }
        let pause = match outcome {
            Ok(()) if is_latest => {
                self.keys.remove(&key);
                return;
            }
            Ok(()) => {
                lacking.floor = lacking.floor.max(index);
                lacking.failures = 0;
                Duration::ZERO
            }
            Err(_) => {
                lacking.failures = lacking.failures.saturating_add(1);
                spread.max(if lacking.is_lost {
                    LOST_RETRY_PAUSE
                } else {
                    RETRY_PAUSES.pause(lacking.failures - 1)
                })
            }
        };
        lacking.due = Some(now + pause);
        self.queue.insert((now + pause, key));
    }

    pub fn problem(&self) -> Option<String> {
        self.stuck.as_ref().map(|(_, error)| format!("it cannot fetch all saves: {error}"))
    }

    /// Returns the catch-up progress, and the log index at which to resume after a restart. A save that no
    /// member has does not hold back the progress, but the index stays before it, to search for it again.
    pub fn progress(&self) -> (Progress, u64) {
        let mut progress = Progress { complete: self.reached, ..Progress::default() };
        let mut resume = self.reached;
        for (key, lacking) in &self.keys {
            resume = resume.min(lacking.floor);
            if lacking.is_lost {
                progress.lost_keys += 1;
                progress.lost.extend((progress.lost.len() < LOST_NAMED_MAX).then(|| key_text(key)));
            } else {
                progress.complete = progress.complete.min(lacking.floor);
                progress.lacking_keys += 1;
                progress.lacking_bytes += lacking.bytes;
            }
        }
        (progress, resume)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> KeyConfig {
        KeyConfig { name: name.into(), ..KeyConfig::default() }
    }

    fn complete(backlog: &Backlog) -> u64 {
        backlog.progress().0.complete
    }

    #[test]
    fn a_key_that_keeps_failing_is_a_problem_until_it_succeeds() {
        let now = Instant::now();
        let mut backlog = Backlog::new(0);
        backlog.add(key("a"), 5, 1, now);
        backlog.add(key("b"), 6, 1, now);
        for _ in 0..STUCK_FAILURES {
            assert_eq!(backlog.problem(), None);
            backlog.finish(key("a"), 5, &Err(ReplicaError::Full("no room".into())), now);
        }
        backlog.finish(key("b"), 6, &Ok(()), now);
        assert!(backlog.problem().unwrap().ends_with("no room"));
        backlog.finish(key("a"), 5, &Ok(()), now);
        assert_eq!(backlog.problem(), None);
    }

    #[test]
    fn a_scan_that_has_not_reached_the_end_proves_nothing() {
        let now = Instant::now();
        let mut backlog = Backlog::new(0);
        backlog.add(key("a"), 5, 1, now);
        assert_eq!((backlog.next(now), backlog.next(now)), (Some(key("a")), None));
        backlog.finish(key("a"), 5, &Ok(()), now);
        assert_eq!(complete(&backlog), 0);
        backlog.add(key("b"), 9, 1, now);
        backlog.reach_end(10);
        assert_eq!(complete(&backlog), 0, "b may have had a save before 5");
    }

    #[test]
    fn a_key_that_is_always_saved_again_does_not_hold_the_index_back() {
        let now = Instant::now();
        let mut backlog = Backlog::new(0);
        backlog.add(key("a"), 1, 1, now);
        for index in 1..5 {
            assert_eq!(backlog.next(now), Some(key("a")));
            backlog.add(key("a"), index + 1, 1, now);
            backlog.reach_end(index + 1);
            assert_eq!(backlog.next(now), None, "it is being worked on");
            backlog.finish(key("a"), index, &Ok(()), now);
            assert_eq!(complete(&backlog), index);
        }
    }

    #[test]
    fn a_lost_save_is_reported_and_not_waited_for_unlike_one_that_cannot_be_reached() {
        let now = Instant::now();
        let mut backlog = Backlog::new(3);
        backlog.add(key("a"), 5, 1, now);
        backlog.reach_end(8);
        backlog.next(now);
        backlog.finish(key("a"), 5, &Err(ReplicaError::Failed("down".into())), now);
        assert_eq!((complete(&backlog), backlog.next(now)), (3, None));
        backlog.next(now + LOST_RETRY_PAUSE).unwrap();
        backlog.finish(key("a"), 5, &Err(ReplicaError::Missing("gone".into())), now);
        let (progress, resume) = backlog.progress();
        assert_eq!((progress.complete, progress.lost, resume), (8, vec!["a".to_owned()], 3));
        backlog.add(key("a"), 12, 1, now);
        backlog.reach_end(12);
        assert_eq!((complete(&backlog), backlog.next(now)), (8, Some(key("a"))));
    }
}
