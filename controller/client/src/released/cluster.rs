//! The bodies of `/ctrl/cluster` and of its init in version 0.3.

use holdfast_api::LeaseConfig;
use holdfast_api::http::{Checksum, ChecksumAgreement, MemberInfo, NoLeaderReason, RoundTrip};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ClusterInfo {
    pub cluster_id: Option<String>,
    pub leader: Option<u64>,
    pub term: u64,
    pub cluster_time: u64,
    pub members: Vec<MemberInfo>,
    pub checksum: Checksum,
    #[serde(default)]
    pub checksum_agreement: ChecksumAgreement,
    pub lease: Option<LeaseConfig>,
    #[serde(default)]
    pub format_level: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterView {
    #[serde(flatten)]
    pub info: ClusterInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered_by: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub round_trips: Vec<RoundTrip>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_leader: Option<NoLeaderReason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
}

impl From<ClusterInfo> for ClusterView {
    fn from(info: ClusterInfo) -> Self {
        Self { info, answered_by: None, round_trips: Vec::new(), no_leader: None, max_ttl_ms: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InitCluster {
    pub members: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct InitOptions {
    #[serde(flatten)]
    pub cluster: InitCluster,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
}

impl InitOptions {
    pub fn new(cluster: InitCluster, max_ttl_ms: Option<u64>) -> Self {
        Self { cluster, max_ttl_ms }
    }
}
