//! The commands that form a cluster, and that record its successors: clusters restored from its backups.

use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::{Outage, RestoreOrigin};
use holdfast_types::LeaseConfig;

/// The settings of a new cluster. The proposer generates the random values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormCluster {
    pub cluster_id: String,
    /// The secret key that encrypts connection tokens.
    pub token_secret: [u8; 32],
    pub lease: LeaseConfig,
    /// How long terminated backends are kept, in milliseconds of cluster time.
    pub terminated_keep_ms: u64,
    /// How many key events (changes of holder) are retained for watchers.
    pub key_events_kept: u32,
    /// The highest format level that all founding members support.
    pub format_level: u32,
    /// The SHA-256 of the first access token's secret, in hexadecimal. `None` if the operator gave none.
    pub admin_digest: Option<String>,
    /// The longest ttl that a key may request, if it is above the default ttl.
    pub max_ttl_ms: Option<u64>,
}

// The field order is the stored format. Only append optional fields, and give them `FORMAT_LEVEL_FIRST`: a
// new cluster applies this command at that level, and would refuse a field of a later one.
extensible!(FormCluster {
    cluster_id, token_secret, lease, terminated_keep_ms, key_events_kept, format_level, admin_digest;
    max_ttl_ms: FORMAT_LEVEL_FIRST,
});

encode_with_mask!(FormCluster);

/// A change to the record of the clusters that were restored from this cluster's backups.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SuccessorCommand {
    /// Records an outage of this cluster that has ended.
    NoteOutage(Outage),
    /// Decides whether a restored cluster, which responded at a member's address, supersedes this one.
    Judge {
        successor: RestoreOrigin,
        /// The leader's wall clock.
        wall_ms: u64,
    },
    /// An operator lets a superseded cluster grant and renew keys again.
    Resume,
    /// Stops this restored cluster in favour of its original, `cluster_id`, which decided to keep running.
    YieldTo { cluster_id: String },
}
