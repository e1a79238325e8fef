//! What a replica knows of the checksums. Shared with the peer transport, which must not read the state.

use crate::api::{ChecksumState, ChecksumStatus, OpenError, storage};
use crate::cluster_view::checksum_notes::{self, Note};
use crate::identity::naming::PEERS_KNOWN_MAX;
use holdfast_state::cluster::checksums::Published;
use holdfast_state::entry::Refusal;
use holdfast_tables::CHECKSUMS_KEPT;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How long a snapshot waits for a majority to confirm the state that it holds.
const CONFIRM_WAIT: Duration = Duration::from_secs(5);

/// What this replica knows of the checksums.
#[derive(Debug, Default)]
pub struct Checksums {
    known: Mutex<KnownChecksums>,
    /// The newest index at which a majority has this replica's value.
    pub agreed: watch::Sender<u64>,
    /// This replica is in the minority.
    pub stopped: AtomicBool,
    /// A snapshot that ends there waits to be confirmed; 0 if none does.
    awaited: AtomicU64,
}

#[derive(Debug, Default)]
pub struct KnownChecksums {
    pub own: Published,
    pub others: BTreeMap<u64, Published>,
    pub status: ChecksumStatus,
    /// Values differ without a majority, as far as is known here: at this index.
    pub split: Option<u64>,
    /// The state has the record of a split, so that applying an acquisition refuses it.
    pub recorded: bool,
    pub note: Option<Note>,
}

impl Checksums {
    /// Reads what an earlier run left in the data directory. Fails if its replica was stopped permanently.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        let reading = || storage("reading what is known of checksums", dir);
        if let Some(why) = checksum_notes::stopped(dir).map_err(reading())? {
            return Err(storage("opening the data directory", dir)(why));
        }
        let note = checksum_notes::read_note(dir).map_err(reading())?;
        let this = Self::default();
        {
            let mut seen = this.seen();
            seen.split = note.as_ref().map(|note| note.index);
            if let Some(note) = &note {
                seen.status = ChecksumStatus {
                    state: ChecksumState::Split,
                    index: note.index,
                    values: note.values.clone(),
                    differing: Vec::new(),
                };
            }
            seen.note = note;
        }
        Ok(this)
    }

    /// Everything, locked.
    pub fn seen(&self) -> MutexGuard<'_, KnownChecksums> {
        self.known.lock()
    }

    /// A member says which checksums it has published; the answer is what this one has.
    pub fn exchange(&self, from: u64, published: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        self.answered(from, published);
        self.seen().own.iter().map(|(index, value)| (*index, *value)).collect()
    }

    /// A member has told which checksums it has published.
    pub fn answered(&self, member: u64, published: Vec<(u64, u64)>) {
        let mut seen = self.seen();
        if seen.others.len() < PEERS_KNOWN_MAX || seen.others.contains_key(&member) {
            seen.others.insert(member, published.into_iter().take(CHECKSUMS_KEPT).collect());
        }
    }

    /// How the replicas' checksums compare, as far as is known here.
    pub fn status(&self) -> ChecksumStatus {
        self.seen().status.clone()
    }

    /// This replica is in the minority and serves no more.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Why this replica acquires nothing, where no record in the state says so yet.
    pub fn refusal(&self) -> Option<Refusal> {
        let seen = self.seen();
        if seen.recorded { None } else { seen.split.map(|index| Refusal::ChecksumsDiffer { index }) }
    }

    /// An error while this replica must not send a snapshot that ends at `end`. What a majority has confirmed is right,
    /// whatever came after; and its receiver then replays the log by itself, so that it has a checksum of its own to add.
    pub fn check_sending(&self, end: u64) -> Result<(), String> {
        if self.is_stopped() {
            return Err(
                "this replica's state differs from the majority's, so it does not send snapshots".to_owned()
            );
        }
        match self.seen().split {
            Some(index) if *self.agreed.borrow() < end => Err(format!(
                "the replicas' checksums differ at index {index}: no snapshot is sent until it is known which are correct"
            )),
            _ => Ok(()),
        }
    }

    /// Whether values differ, as far as is known here, and none is that of a majority.
    pub fn is_contested(&self) -> bool {
        self.seen().split.is_some()
    }

    /// Whether the leader should write entries up to the next checksum although nothing else is written: a snapshot waits for
    /// one that covers it, and the newest one is that of `published`.
    pub fn is_awaited_beyond(&self, published: u64) -> bool {
        self.awaited.load(Ordering::Acquire) > published
    }

    /// Waits until a majority confirms the state of a snapshot that ends at `index`, or too few respond.
    pub async fn confirm(&self, index: u64) -> Result<(), String> {
        self.confirm_within(index, CONFIRM_WAIT).await
    }

    async fn confirm_within(&self, index: u64, timeout: Duration) -> Result<(), String> {
        let mut agreed = self.agreed.subscribe();
        // Only a checksum at or after the snapshot's end covers all of it.
        let confirmed = agreed.wait_for(|agreed| *agreed >= index);
        self.awaited.store(index, Ordering::Release);
        let confirmed = tokio::time::timeout(timeout, confirmed).await;
        self.awaited.store(0, Ordering::Release);
        if confirmed.is_err() {
            tracing::warn!(
                index,
                "no majority has confirmed this replica's checksum; its snapshot is sent all the same"
            );
        }
        self.check_sending(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    fn with(own: &[(u64, u64)]) -> Checksums {
        let checksums = Checksums::default();
        checksums.seen().own = own.iter().copied().collect();
        checksums
    }

    #[tokio::test]
    async fn a_snapshot_waits_for_a_majority_and_for_too_few_answers_not_forever() {
        let checksums = with(&[(16, 1), (32, 2)]);
        let timeout = Duration::from_millis(50);
        let began = Instant::now();
        assert_eq!(checksums.confirm_within(40, timeout).await, Ok(()));
        assert!(began.elapsed() >= timeout, "it was not waited for");
        assert!(!checksums.is_awaited_beyond(0), "no one waits any more");
        // A checksum of a majority that does not cover its end is not enough; one that does sends it at once.
        let forever = Duration::from_secs(3600);
        checksums.agreed.send_replace(32);
        let answers = async {
            assert!(checksums.is_awaited_beyond(32) && !checksums.is_awaited_beyond(40));
            checksums.agreed.send_replace(48)
        };
        let (sent, _) = tokio::join!(checksums.confirm_within(40, forever), answers);
        assert_eq!(sent, Ok(()));
    }

    #[tokio::test]
    async fn no_unconfirmed_snapshot_is_sent_while_values_differ() {
        let checksums = with(&[(16, 1)]);
        let soon = Duration::from_millis(10);
        checksums.agreed.send_replace(16);
        checksums.seen().split = Some(32);
        assert!(checksums.confirm_within(20, soon).await.unwrap_err().contains("index 32"));
        assert_eq!(checksums.confirm_within(15, soon).await, Ok(()), "a majority has confirmed it");
        checksums.seen().split = None;
        assert_eq!(checksums.confirm_within(20, soon).await, Ok(()));
        checksums.stopped.store(true, Ordering::Release);
        assert!(checksums.confirm_within(15, soon).await.unwrap_err().contains("majority"));
    }

    #[test]
    fn a_replica_that_was_stopped_for_good_is_not_opened() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Checksums::open(dir.path()).is_ok());
        checksum_notes::mark_stopped(dir.path(), "its checksum differs; remove this member").unwrap();
        let refused = Checksums::open(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("remove this member"), "{refused}");
    }

    #[test]
    fn what_was_learned_of_a_split_holds_over_a_restart_without_a_leader() {
        let dir = tempfile::tempdir().unwrap();
        let note = Note { index: 64, values: vec![(1, 7), (2, 8)] };
        checksum_notes::write_note(dir.path(), Some(&note)).unwrap();
        let checksums = Checksums::open(dir.path()).unwrap();
        assert_eq!(checksums.refusal(), Some(Refusal::ChecksumsDiffer { index: 64 }));
        assert_eq!(checksums.status().state, ChecksumState::Split);
        // With the record in the state, applying an acquisition refuses it, and finds what is held.
        checksums.seen().recorded = true;
        assert_eq!(checksums.refusal(), None);
    }

    #[test]
    fn an_exchange_tells_both_sides() {
        let checksums = with(&[(16, 1)]);
        assert_eq!(checksums.exchange(2, vec![(16, 9)]), [(16, 1)]);
        assert_eq!(checksums.seen().others[&2], Published::from([(16, 9)]));
    }
}
