//! Bodies of `/ctrl/cluster` and its subpaths.

use crate::schemas;
use holdfast_types::FieldError;
use holdfast_types::builders;
use holdfast_types::lease::LeaseConfig;
use holdfast_types::lineage::StatePosition;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The measured round trip from the responding controller to a member.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RoundTrip {
    /// Member id.
    pub member: u64,
    /// The round-trip time in milliseconds; 0 for the responding controller.
    pub ms: f64,
}

/// Why a controller has no usable leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NoLeaderReason {
    /// `no_majority` (too few voters respond to it), `slow_majority` (enough respond, but too slowly) or `electing`.
    pub cause: String,
    /// Human-readable detail: which members respond, and how fast.
    pub detail: String,
}

/// GET `/ctrl/cluster`: the cluster, and how the responding controller reaches its members.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ClusterInfo {
    /// A random id generated when the cluster is formed; absent until then.
    pub cluster_id: Option<String>,
    /// Member id of the leader.
    pub leader: Option<u64>,
    /// Raft term.
    pub term: u64,
    /// Cluster time in milliseconds.
    pub cluster_time: u64,
    /// The cluster's members.
    pub members: Vec<MemberInfo>,
    /// State checksum at a fixed log index.
    pub checksum: Checksum,
    /// Whether the replicas' state checksums agree.
    #[serde(default)]
    pub checksum_agreement: ChecksumAgreement,
    /// Lease durations; absent before the cluster is formed.
    pub lease: Option<LeaseConfig>,
    /// The version of the log and record formats that every member understands; 0 if it is not reported.
    #[serde(default)]
    pub format_level: u32,
    /// Member id of the responding controller; absent from controllers that do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answered_by: Option<u64>,
    /// The round trip to each member that responds to this controller, itself included, if measured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub round_trips: Vec<RoundTrip>,
    /// Why this controller has no usable leader. Without a leader, only `consistency=local` is served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_leader: Option<NoLeaderReason>,
    /// The maximum TTL of a key, in milliseconds; absent before the cluster is formed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
    /// The state from which this cluster was restored; absent if it was not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<StatePosition>,
    /// The id of a cluster restored to replace this one. While it is set, no key is granted or renewed here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub superseded_by: Option<String>,
    /// Controllers of other clusters that this controller has seen in the last few seconds, after a restore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_clusters: Vec<OtherClusterInfo>,
    /// Whether the cluster is only a key store, without a domain, drones, templates, saved files or proxies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub key_store_only: bool,
    /// A warning if the responding controller's disk is stuck, full or nearly full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_warning: Option<String>,
}

/// A controller of another cluster, which a restore has left running beside this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct OtherClusterInfo {
    /// The id of the other cluster.
    pub cluster_id: String,
    /// The other controller's address: its peer address if `is_successor` is true, and otherwise its API URL.
    pub address: String,
    /// Whether the other cluster was restored to replace this one. If false, this is the restored one.
    pub is_successor: bool,
}

/// A member of the Raft cluster.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct MemberInfo {
    /// Member id.
    pub id: u64,
    /// The member's advertised URL, if known to this controller.
    pub url: Option<String>,
    /// The member's peer address.
    pub peer_addr: String,
    /// The identity of the member's disk, to which its member id is tied, in hexadecimal.
    #[serde(default)]
    pub identity: String,
    /// Why the responding controller can't reach the member, and what to do; absent if it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The member's software version, if known to this controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The highest format level that the member supports, if known to this controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format_level_max: Option<u32>,
    /// `leader`, `follower`, `learner` or `unknown`.
    pub role: String,
    /// Whether the member has responded to the leader recently; reported only by the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<bool>,
    /// The member's last log index, if known to this controller.
    pub last_log: Option<u64>,
    /// The last log index that the member has applied; present only for the responding controller.
    pub applied: Option<u64>,
    /// The number of log entries by which the member trails the leader, if known to this controller.
    pub lag: Option<u64>,
}

/// GET `/ctrl/cluster/leaders`: the leader changes and the pauses of writes that the responding controller has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderChanges {
    /// Length of the observation period in milliseconds: the time since the controller started.
    pub observed_ms: u64,
    /// The leader changes, newest first. Old changes are omitted.
    pub changes: Vec<LeaderChange>,
    /// The periods in which no write succeeded, newest first. For the time before this controller started,
    /// only the latest outages that left the cluster without a majority for over ten seconds are listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pauses: Vec<WritePause>,
}

/// Three seconds or more in which no write succeeded, whatever the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WritePause {
    /// When writes resumed, in milliseconds since 1970.
    pub ended_at: u64,
    /// The length of the pause in milliseconds, to within a few seconds.
    pub length_ms: u64,
}

/// A member that became leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LeaderChange {
    /// Member id.
    pub leader: u64,
    /// The new leader's term.
    pub term: u64,
    /// How long ago the responding controller learned of the change, in milliseconds.
    pub age_ms: u64,
    /// How long the responding controller had known of no leader before this change, in milliseconds.
    pub without_leader_ms: u64,
}

/// POST `/ctrl/cluster/init`, to a controller that is waiting to form or join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct InitCluster {
    /// Peer addresses of the members, `HOST:PORT`; their ids will be 1..n in this order.
    #[schema(value_type = Vec<schemas::PeerAddress>, min_items = 1)]
    pub members: Vec<String>,
    /// Lease durations; the defaults if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    /// The maximum TTL of a key, in milliseconds: at least the default TTL (`lease.expiry_ms`), which applies
    /// if absent, and at most one day. It can be raised later. After a restore no key can be acquired for
    /// this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
}

impl InitCluster {
    /// Creates a request to form a cluster of the controllers at the peer addresses `members`.
    pub fn new(members: Vec<String>) -> Self {
        Self { members, lease: None, max_ttl_ms: None }
    }

    builders! {
        with_lease(lease: LeaseConfig) = Some(lease);
        with_max_ttl_ms(max_ttl_ms: u64) = Some(max_ttl_ms);
    }
}

/// The cluster formed by an init request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InitResult {
    /// The cluster's id.
    pub cluster_id: String,
    /// The cluster's members.
    pub members: Vec<NewMember>,
}

/// A member of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewMember {
    /// Member id.
    pub id: u64,
    /// The address at which peers reach the member.
    pub peer_addr: String,
}

/// POST `/ctrl/cluster/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetMember {
    /// The id of the member whose address changes. If the id is absent or was never used, the controller that
    /// waits at `peer_addr` is added as a new member, under this id or else the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// The address at which peers reach the member, `HOST:PORT`.
    #[schema(value_type = schemas::PeerAddress)]
    pub peer_addr: String,
}

/// The result of a membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberChangeResult {
    /// Member id.
    pub id: u64,
    /// `learner`, `voter` or `removed`.
    pub role: String,
    /// Whether anything changed.
    pub updated: bool,
}

/// POST `/ctrl/cluster/format-level`: raises the version of the cluster's log and record formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FormatLevel {
    /// The new format level.
    pub level: u32,
}

/// POST `/ctrl/cluster/max-ttl`: raises the longest ttl of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MaxTtl {
    /// The new longest ttl in milliseconds: at least the current value, and at most 24 hours.
    #[schema(maximum = 86_400_000)]
    pub max_ttl_ms: u64,
}

/// POST `/ctrl/cluster/transfer-leader`. The body may be absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransferLeader {
    /// Member id of the new leader. If absent, the most suitable member becomes leader.
    #[serde(default)]
    pub to: Option<u64>,
}

/// A checksum of the replicated state, comparable between replicas at the same log index. An operator sends
/// one to POST `/ctrl/cluster/checksum` to say which state is correct when replicas disagree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Checksum {
    /// The log index at which the checksum was taken.
    pub index: u64,
    /// The checksum as sixteen hexadecimal digits, since JSON numbers are exact only up to 2^53.
    #[schema(pattern = "^0*[0-9A-Fa-f]{1,16}$")]
    pub value: String,
}

impl Checksum {
    /// Creates a checksum from the number `value`, taken at log index `index`.
    pub fn new(index: u64, value: u64) -> Self {
        Self { index, value: format!("{value:016x}") }
    }

    /// Parses the checksum as a number.
    pub fn number(&self) -> Result<u64, FieldError> {
        let digits = !self.value.is_empty() && self.value.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = if digits { u64::from_str_radix(&self.value, 16).ok() } else { None };
        number.ok_or_else(|| {
            FieldError::new(
                "value",
                "must be a checksum, at most 16 hexadecimal digits, as cluster status shows it",
            )
        })
    }
}

/// How the replicas' checksums compare, as the responding replica sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChecksumAgreement {
    /// `waiting` (too few checksums are known), `agrees` (a majority has this replica's checksum),
    /// `undecided` (the checksums differ, and too few are known), `split` (they differ and no majority
    /// agrees: no key is acquired until an operator decides) or `minority` (this replica's state is wrong).
    pub state: String,
    /// The log index at which the replicas' state checksums were compared; 0 while `state` is `waiting`.
    pub index: u64,
    /// Each member's state checksum at `index`, if they differ and no majority agrees.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<MemberChecksum>,
    /// Other members whose checksum differs from that of the majority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub differing: Vec<u64>,
}

/// The checksum of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberChecksum {
    /// Member id.
    pub member: u64,
    /// The member's checksum, sixteen hexadecimal digits.
    pub value: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_is_hexadecimal_text() {
        assert_eq!(Checksum::new(8, 255), Checksum { index: 8, value: "00000000000000ff".to_owned() });
        let number = |text: &str| Checksum { index: 8, value: text.to_owned() }.number().ok();
        assert_eq!(number("00000000000000ff"), Some(255));
        assert_eq!((number("FF"), number("ffffffffffffffff")), (Some(255), Some(u64::MAX)));
        for bad in ["", "+1", "0xff", "g", "10000000000000000", " 1"] {
            assert_eq!(number(bad), None, "{bad:?}");
        }
    }
}
