//! The records of the whole cluster, in the table `meta`. Times (`…_at_ms`) are cluster time.

use crate::appended_field;
use crate::codec::OneVersion;
use crate::old_levels::FORMAT_LEVEL_OWN_LEASES;
use crate::successors::RestoreOrigin;
use bincode::{Decode, Encode};
use holdfast_types::lineage::StatePosition;
use holdfast_types::{FieldError, LeaseConfig};

appended_field!(ClusterRecord, max_ttl_ms: Option<u64>);
appended_field!(RestoredRecord, max_ttl_ms: Option<u64>);
impl OneVersion for ProgressRecord {}
impl OneVersion for ChecksumsRecord {}
impl OneVersion for ChecksumSplit {}

/// `meta/cluster`: written when the cluster is formed, and when its longest ttl is raised.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ClusterRecord {
    pub cluster_id: String,
    /// Key that encrypts the connection tokens.
    pub token_secret: [u8; 32],
    /// The lease durations of keys without their own ttl. They never change.
    pub lease: LeaseConfig,
    pub terminated_keep_ms: u64,
    /// The capacity of the ring buffer `key_events`; at least 1.
    pub key_events_kept: u32,
    /// The ceiling on ttls, if one is set. Read it with [`Self::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl ClusterRecord {
    /// Returns the longest allowed ttl. It can be raised, so an earlier backup may have a lower one.
    pub fn ceiling_ms(&self) -> u64 {
        self.max_ttl_ms.unwrap_or(self.lease.expiry_ms)
    }

    /// Caps the requested ttl at the ceiling. Returns `None` if the key gets the cluster's default ttl.
    pub fn own_ttl_ms(&self, asked_ms: Option<u64>) -> Option<u64> {
        asked_ms.map(|ms| ms.min(self.ceiling_ms())).filter(|ms| *ms != self.lease.expiry_ms)
    }

    /// Returns the lease durations for a lock that requests ttl `asked_ms`, by the rules of format `level`.
    pub fn lock_lease(&self, asked_ms: Option<u64>, level: u32) -> Result<LeaseConfig, FieldError> {
        if level < FORMAT_LEVEL_OWN_LEASES {
            return self.lease.with_expiry(asked_ms.unwrap_or(u64::MAX));
        }
        let lease = self.lease.or_ttl(self.own_ttl_ms(asked_ms));
        lease.check().map(|()| lease)
    }
}

/// `meta/progress`: the cluster's time, checksum and counters, which every entry updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProgressRecord {
    /// The cluster time of the last entry. It never decreases.
    pub cluster_time_ms: u64,
    /// Running checksum of every write so far.
    pub checksum: u64,
    /// Published checksums with their log indexes, oldest first; at most [`crate::CHECKSUMS_KEPT`].
    pub published: Vec<(u64, u64)>,
    pub keys_held: u64,
    pub idempotency_records: u64,
    /// How many caller-supplied backend ids and subdomains are remembered as used.
    pub supplied_ids: u64,
    /// The id that the newest drone got when it first registered. Ids begin at 1.
    pub last_drone_id: i32,
    /// How many key events were ever recorded, which is also the number of the next one.
    pub key_events: u64,
}

/// `meta/checksums`: records that replicas' states have diverged. Absent until their checksums first differ.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumsRecord {
    /// The unresolved disagreement between the voters' checksums, if any. While set, no key is acquired.
    pub split: Option<ChecksumSplit>,
    /// The checksum that an operator last declared correct, to resolve a disagreement.
    pub accepted: Option<AcceptedChecksum>,
}

impl ChecksumsRecord {
    /// Returns whether `split` or `accepted` refers to this log index, whose checksum must then be kept.
    pub fn names(&self, index: u64) -> bool {
        self.split.as_ref().is_some_and(|split| split.index == index)
            || self.accepted.is_some_and(|accepted| accepted.index == index)
    }
}

/// A log index at which the voters' checksums differ and no value has a majority.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumSplit {
    pub index: u64,
    /// Member ids with their checksums, ordered by id; at most [`crate::CHECKSUM_SPLIT_VALUES_MAX`].
    pub values: Vec<(u64, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AcceptedChecksum {
    pub index: u64,
    pub value: u64,
    pub at_ms: u64,
}

/// `meta/restored`: written by a restore before the new cluster's first entry. The new cluster takes its
/// lease durations from this record.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RestoredRecord {
    /// The id of the cluster that the backup was made of.
    pub from_cluster_id: String,
    /// Log index of the backup.
    pub from_index: u64,
    /// Log index of the restored state. Every entry of the new cluster has a larger one.
    pub index: u64,
    pub lease: LeaseConfig,
    pub terminated_keep_ms: u64,
    pub key_events_kept: u32,
    /// How long acquisitions are refused after the cluster is formed. At least the old cluster's longest ttl,
    /// so that all of its backends have ended.
    pub quarantine_ms: u64,
    /// The cluster time from which keys can be acquired again. Set when the cluster is formed.
    pub acquisitions_from_ms: Option<u64>,
    /// The ceiling on ttls, as in [`ClusterRecord::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl RestoredRecord {
    /// Returns the position at which this cluster's history branches off from the original cluster's.
    pub fn fork(&self) -> StatePosition {
        StatePosition { cluster_id: self.from_cluster_id.clone(), index: self.from_index }
    }

    /// Describes this restore to other clusters, as of `now_ms`. Returns `None` until the cluster is formed.
    pub fn origin(&self, cluster_id: &str, now_ms: u64) -> Option<RestoreOrigin> {
        let quarantine_ms = self.quarantine_ms.max(self.lease.expiry_ms);
        let formed_at_ms = self.acquisitions_from_ms?.saturating_sub(quarantine_ms);
        Some(RestoreOrigin {
            cluster_id: cluster_id.to_owned(),
            from_cluster_id: self.from_cluster_id.clone(),
            index: self.index,
            ran_ms: now_ms.saturating_sub(formed_at_ms),
        })
    }
}
