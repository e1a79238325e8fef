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
    /// The timeline of keys that have none of their own. It never changes.
    pub lease: LeaseConfig,
    /// How long terminated backends are kept.
    pub terminated_keep_ms: u64,
    /// How many changes of holders `key_events` keeps; at least 1.
    pub key_events_kept: u32,
    /// See [`Self::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl ClusterRecord {
    /// The longest ttl of any key. It can be raised, so an earlier backup may have a lower one.
    pub fn ceiling_ms(&self) -> u64 {
        self.max_ttl_ms.unwrap_or(self.lease.expiry_ms)
    }

    /// The ttl of its own that a key gets if it asks for this one; `None` if it gets the cluster's timeline.
    pub fn own_ttl_ms(&self, asked_ms: Option<u64>) -> Option<u64> {
        asked_ms.map(|ms| ms.min(self.ceiling_ms())).filter(|ms| *ms != self.lease.expiry_ms)
    }

    /// The timeline of a lock that asks for this ttl, at a format level.
    pub fn lock_lease(&self, asked_ms: Option<u64>, level: u32) -> Result<LeaseConfig, FieldError> {
        if level < FORMAT_LEVEL_OWN_LEASES {
            return self.lease.with_expiry(asked_ms.unwrap_or(u64::MAX));
        }
        let lease = self.lease.or_ttl(self.own_ttl_ms(asked_ms));
        lease.check().map(|()| lease)
    }
}

/// `meta/progress`: changes with every entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProgressRecord {
    /// Never falls.
    pub cluster_time_ms: u64,
    /// Running checksum of every write so far.
    pub checksum: u64,
    /// Published checksums with their log indexes, oldest first; at most [`crate::CHECKSUMS_KEPT`].
    pub published: Vec<(u64, u64)>,
    /// How many keys are held.
    pub keys_held: u64,
    /// How many idempotency records there are.
    pub idempotency_records: u64,
    /// How many supplied backend ids and subdomains are remembered as used.
    pub supplied_ids: u64,
    /// Drones are numbered from 1.
    pub last_drone_id: i32,
    /// How many changes of holders there were: the number of the next one in `key_events`.
    pub key_events: u64,
}

/// `meta/checksums`: what is known of replicas whose checksums differ (invariant 6). Absent until they do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumsRecord {
    /// While it is set, no key is acquired.
    pub split: Option<ChecksumSplit>,
    /// The operator's last decision.
    pub accepted: Option<AcceptedChecksum>,
}

impl ChecksumsRecord {
    /// Whether the checksum published at that index is still needed.
    pub fn names(&self, index: u64) -> bool {
        self.split.as_ref().is_some_and(|split| split.index == index)
            || self.accepted.is_some_and(|accepted| accepted.index == index)
    }
}

/// The checksums of the voters differ at a log index, and no majority has the same.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumSplit {
    pub index: u64,
    /// Member ids with their checksums, ordered by id; at most [`crate::CHECKSUM_SPLIT_VALUES_MAX`].
    pub values: Vec<(u64, u64)>,
}

/// The checksum that an operator declared to be right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AcceptedChecksum {
    pub index: u64,
    pub value: u64,
    pub at_ms: u64,
}

/// `meta/restored`: written by a restore from a backup, before the first entry of the new cluster. Forming that cluster takes
/// the lease durations from here.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RestoredRecord {
    /// The cluster of the backup.
    pub from_cluster_id: String,
    /// Log index of the backup.
    pub from_index: u64,
    /// Log index of the restored state. Every entry of the new cluster has a larger one.
    pub index: u64,
    pub lease: LeaseConfig,
    /// How long terminated backends are kept.
    pub terminated_keep_ms: u64,
    /// How many changes of holders are kept.
    pub key_events_kept: u32,
    /// For how long no key is acquired after the cluster was formed. At least the ceiling of the old cluster, in which each of
    /// its backends has ended.
    pub quarantine_ms: u64,
    /// When that is over. Set when the cluster is formed.
    pub acquisitions_from_ms: Option<u64>,
    /// See [`ClusterRecord::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl RestoredRecord {
    /// Where this cluster's history leaves its parent's.
    pub fn fork(&self) -> StatePosition {
        StatePosition { cluster_id: self.from_cluster_id.clone(), index: self.from_index }
    }

    /// What the cluster says of its origin at cluster time `now_ms`. `None` until it is formed.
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
