//! What the visitors of one controller's proxies do not get. It stays in memory, and the other members fetch
//! it as JSON for their verdicts.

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
    /// The size of each template, while any key cannot start.
    pub templates: BTreeMap<String, TemplateSize>,
    /// Paths on which both visitors' requests and the proxy's own test fail.
    pub blocked: Vec<BlockedPath>,
    #[serde(default)]
    pub proxies: Vec<ProxyTls>,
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
    /// Its program became ready, so a visitor may have crashed it or be overloading it.
    NotServing,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TemplateSize {
    /// Keys that have a host name, or a backend on record.
    pub known: usize,
    /// Keys whose backend is ready.
    pub ready: usize,
}
