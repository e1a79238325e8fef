//! A replica's cache of checksums, shared with the peer transport, which must not read the state.

use crate::api::{ChecksumState, ChecksumStatus, OpenError, storage};
use crate::cluster_view::checksum_notes::{self, Note};
use crate::identity::naming::insert_bounded;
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

#[derive(Debug, Default)]
pub struct Checksums {
    known: Mutex<KnownChecksums>,
    /// The newest index at which a majority agrees with this replica's checksum.
    pub agreed: watch::Sender<u64>,
    /// True once this replica has diverged and stopped permanently.
    pub stopped: AtomicBool,
    /// The last log index of a snapshot that is held back until a majority confirms its checksum, or 0.
    awaited: AtomicU64,
}

#[derive(Debug, Default)]
pub struct KnownChecksums {
    pub own: Published,
    pub others: BTreeMap<u64, Published>,
    pub status: ChecksumStatus,
    /// The log index, if any, at which the replicas' checksums differ and no value has a majority.
    pub split: Option<u64>,
    /// True if the differing checksums are recorded in the state, so that `apply` refuses acquisitions.
    pub recorded: bool,
    pub note: Option<Note>,
}

impl Checksums {
    /// Loads the marker files in `dir`. Fails if the replica was stopped permanently.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        let reading = || storage("reading what is known of checksums", dir);
        if let Some(why) = checksum_notes::stopped(dir).map_err(reading())? {
            return Err(storage("opening the data directory", dir)(why));
        }
        let note = checksum_notes::read_note(dir).map_err(reading())?;
        let Some(note) = note else { return Ok(Self::default()) };
        let index = note.index;
        let values = note.values.clone();
        let status = ChecksumStatus { state: ChecksumState::Split, index, values, differing: Vec::new() };
        let known = KnownChecksums { split: Some(index), status, note: Some(note), ..Default::default() };
        Ok(Self { known: Mutex::new(known), ..Self::default() })
    }

    pub fn seen(&self) -> MutexGuard<'_, KnownChecksums> {
        self.known.lock()
    }

    /// Records the checksums that member `from` has published, and returns this replica's.
    pub fn exchange(&self, from: u64, published: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        self.answered(from, published);
        self.seen().own.iter().map(|(index, value)| (*index, *value)).collect()
    }

    pub fn answered(&self, member: u64, published: Vec<(u64, u64)>) {
        let published = published.into_iter().take(CHECKSUMS_KEPT).collect();
        insert_bounded(&mut self.seen().others, member, published);
    }

    pub fn status(&self) -> ChecksumStatus {
        self.seen().status.clone()
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// Returns the refusal for acquisitions while checksums differ and the state has not recorded that yet.
    pub fn refusal(&self) -> Option<Refusal> {
        let seen = self.seen();
        if seen.recorded { None } else { seen.split.map(|index| Refusal::ChecksumsDiffer { index }) }
    }

    /// Fails if this replica must not send a snapshot that ends at log index `end`. While replicas' checksums
    /// differ, only a snapshot that a majority confirmed may be sent. Its receiver applies the later entries
    /// itself, and so computes an independent checksum.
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

    /// Returns whether the replicas' checksums are known to differ, with no value held by a majority.
    pub fn is_contested(&self) -> bool {
        self.seen().split.is_some()
    }

    /// Returns whether a snapshot is held back until a majority confirms a checksum after log index
    /// `published`. Checksums are taken at fixed indexes, so an idle leader should then append entries.
    pub fn awaits_checksum_after(&self, published: u64) -> bool {
        self.awaited.load(Ordering::Acquire) > published
    }

    /// Waits a while for a majority to confirm the snapshot at `index`. Fails if sending it is not allowed.
    pub async fn confirm(&self, index: u64) -> Result<(), String> {
        self.confirm_within(index, CONFIRM_WAIT).await
    }

    async fn confirm_within(&self, index: u64, timeout: Duration) -> Result<(), String> {
        let mut agreed = self.agreed.subscribe();
        // Wait for agreement at or after `index`. An earlier checksum misses the snapshot's last entries.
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
        assert!(!checksums.awaits_checksum_after(0), "no one waits any more");
        // A checksum of a majority that does not cover its end is not enough; one that does sends it at once.
        let forever = Duration::from_secs(3600);
        checksums.agreed.send_replace(32);
        let answers = async {
            assert!(checksums.awaits_checksum_after(32) && !checksums.awaits_checksum_after(40));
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
