//! The commands that form a cluster, and those about the clusters that restores have made from it.

use crate::entry::{encode_with_mask, extensible};
use bincode::{Decode, Encode};
use holdfast_tables::codec::FORMAT_LEVEL_FIRST;
use holdfast_tables::{Outage, RestoreOrigin};
use holdfast_types::LeaseConfig;

/// The proposer draws the random values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormCluster {
    pub cluster_id: String,
    /// Key that encrypts the connection tokens.
    pub token_secret: [u8; 32],
    pub lease: LeaseConfig,
    /// How long terminated backends are kept, in milliseconds of cluster time.
    pub terminated_keep_ms: u64,
    /// How many changes of holders are kept for those who watch keys.
    pub key_events_kept: u32,
    /// The highest that all founding members know.
    pub format_level: u32,
    /// SHA-256 of the secret of the first access token, hexadecimal. `None` if the operator gave none.
    pub admin_digest: Option<String>,
    /// The longest ttl of any key, if that is above the lease's expiry.
    pub max_ttl_ms: Option<u64>,
}

// The order is the format: append optional fields, and change nothing else.
// A new cluster applies this command at the first level, so a field of a later level would be refused.
extensible!(FormCluster {
    cluster_id, token_secret, lease, terminated_keep_ms, key_events_kept, format_level, admin_digest;
    max_ttl_ms: FORMAT_LEVEL_FIRST,
});

encode_with_mask!(FormCluster);

/// Changes the [`holdfast_tables::SuccessorsRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SuccessorCommand {
    /// This outage has ended.
    NoteOutage(Outage),
    /// A successor has responded to the leader at a member's address.
    Judge {
        successor: RestoreOrigin,
        /// The leader's wall clock.
        wall_ms: u64,
    },
    /// An operator lets a superseded cluster grant and renew keys again.
    Resume,
    /// The cluster that this one was to replace has judged the restore, and goes on.
    YieldTo { cluster_id: String },
}
