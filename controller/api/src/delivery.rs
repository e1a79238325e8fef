//! Reports of requests that proxies failed to deliver, and of connectivity from proxies to drones.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Maximum number of failures per [`DeliveryStep`] in a proxy's report.
pub const FAILURES_PER_STEP_MAX: usize = 64;
/// The bytes that a proxy sends to a drone's test port and reads back. Several packets reveal a wrong MTU.
pub const TEST_PORT_BYTES: usize = 16 * 1024;

/// The steps by which a proxy delivers a request, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryStep {
    /// Finding a ready backend for a key's host name.
    Route,
    /// Connecting to the backend.
    Connection,
    /// Receiving the response head, with any status.
    Response,
}

/// Consecutive failures at one delivery step. They are grouped by host for `Route`, by backend for
/// `Connection`, and by key for `Response`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    /// The step that failed.
    pub step: DeliveryStep,
    /// The id of the backend that last failed or, for the `Route` step, the text of the last failed
    /// [lookup](crate::key_url::Question), which may contain a secret token.
    pub target: String,
    /// The last cause, in human-readable form.
    pub cause: String,
    /// Whether the controllers could not give the key to any drone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unplaced: bool,
    /// Time since the first failed attempt began, in milliseconds.
    pub first_age_ms: u64,
    /// Time since the last failure, in milliseconds.
    pub last_age_ms: u64,
}

/// The result of a connection from each proxy to each drone of its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ProxyPaths {
    /// The number of proxy-drone pairs that can connect.
    pub working: u64,
    /// The pairs that cannot connect, at most 1,024 for the proxies of one controller.
    pub blocked: Vec<BlockedPath>,
    /// The drones, proxies and controllers that were not checked, each with the reason.
    pub unchecked: Vec<String>,
}

/// A proxy that cannot reach the backends' ports of a drone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BlockedPath {
    /// The cluster of the drone and the proxy.
    pub cluster: String,
    /// The drone's name.
    pub drone: String,
    /// The proxy's name.
    pub proxy: String,
    /// The address that was tried, and the error.
    pub problem: String,
}

impl fmt::Display for BlockedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proxy {} cannot reach drone {} ({})", self.proxy, self.drone, self.problem)
    }
}

/// The advice for a [`BlockedPath`].
pub const OPEN_BACKEND_PORTS: &str = "check the drone's --ip, and open its ports 20000-29999 to all proxies";
