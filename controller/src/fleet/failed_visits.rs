//! One controller's findings about requests that its proxies fail to deliver, and about the leader's clock.
//! They stay in memory, and the other members fetch them as JSON for their health checks.

use holdfast_api::certificates_socket::CertificateReport;
use holdfast_api::delivery::BlockedPath;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The relayed message to which a member responds with its [`FailedVisits`].
pub const REQUEST: &[u8] = br#""FailedVisits""#;

pub type SharedFailedVisits = Arc<Mutex<FailedVisits>>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FailedVisits {
    pub keys: Vec<FailingKey>,
    /// Visit counts by template name, which is empty for keys without a template.
    pub templates: BTreeMap<String, TemplateVisits>,
    /// Proxy-to-drone network paths on which both visitors' requests and the proxy's own test fail.
    pub blocked: Vec<BlockedPath>,
    #[serde(default)]
    pub proxies: Vec<ProxyTls>,
    #[serde(default)]
    pub leader_clock: Option<LeaderClockRate>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProxyTls {
    pub cluster: String,
    pub name: String,
    /// Whether the proxy receives the cluster's certificates. Plane's proxies and plain HTTP ones do not.
    pub is_fed: bool,
    /// Whether the proxy's acknowledgement of a certificate update is overdue.
    pub is_behind: bool,
    pub report: Option<CertificateReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FailingKey {
    pub namespace: String,
    pub name: String,
    pub fault: KeyFault,
    pub template: Option<String>,
    /// Human-readable cause, which names the drone if there is one.
    pub cause: String,
}

/// The stage at which a key fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyFault {
    /// No drone can take the key.
    Unplaced,
    /// The drone cannot run the key's program, for example because it is missing.
    NotRun,
    /// The key's program starts, but never becomes ready.
    NotReady,
    /// The program became ready, but then crashed, hung or became unreachable.
    NotServing,
}

/// Counts of a template's recently visited keys. Fields keep their JSON names from release 0.7.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct TemplateVisits {
    #[serde(rename = "known")]
    pub visited: usize,
    /// The visited keys for which no proxy of this controller reports a failure.
    #[serde(rename = "ready")]
    pub served: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaderClockRate {
    pub follower: u64,
    pub leader: u64,
    /// How much faster the leader's clock runs than the follower's, in millionths.
    pub ppm: i64,
}
