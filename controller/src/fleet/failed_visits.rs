//! One controller's findings on its proxies' visitors and on the leader's clock. They stay in memory, and the other
//! members fetch them as JSON for their verdicts.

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
    /// By the name of the template, which is empty for keys without one.
    pub templates: BTreeMap<String, TemplateVisits>,
    /// Paths on which both visitors' requests and the proxy's own test fail.
    pub blocked: Vec<BlockedPath>,
    #[serde(default)]
    pub proxies: Vec<ProxyTls>,
    #[serde(default)]
    pub leader_clock: Option<LeaderClockRate>,
}

/// Which certificates the visitors of one proxy get.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProxyTls {
    pub cluster: String,
    pub name: String,
    /// Whether it takes the cluster's certificates. Plane's proxy does not, nor does one without TLS.
    pub is_fed: bool,
    /// Whether it has left an update of them unconfirmed for long.
    pub is_behind: bool,
    pub report: Option<CertificateReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FailingKey {
    pub namespace: String,
    pub name: String,
    pub fault: KeyFault,
    pub template: Option<String>,
    /// In human-readable form, with the drone if there is one.
    pub cause: String,
}

/// How far a key gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyFault {
    /// No drone gets it, which is not its program's fault.
    Unplaced,
    /// Its drone cannot run its program, for example because that is missing.
    NotRun,
    /// Its program does not become ready. No visitor has reached that backend.
    NotReady,
    /// Its program became ready, and then crashes, hangs or cannot be reached.
    NotServing,
}

/// How many keys of a template have recently had requests. The names in JSON are those that 0.7 requires.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct TemplateVisits {
    #[serde(rename = "known")]
    pub visited: usize,
    /// The visited keys for which no proxy of this controller reports a failure.
    #[serde(rename = "ready")]
    pub served: usize,
}

/// A follower's measurement of the leader's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LeaderClockRate {
    pub follower: u64,
    pub leader: u64,
    /// How much faster the leader's clock runs than the follower's, in millionths.
    pub ppm: i64,
}
