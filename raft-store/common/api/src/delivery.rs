//! What proxies fail to deliver, and whether they can connect to the drones.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Most failures of one [`DeliveryStep`] in a proxy's report.
pub const FAILURES_PER_STEP_MAX: usize = 64;
/// What a proxy sends to a drone's test port, and gets back. It fills several packets, to find a wrong MTU.
pub const TEST_PORT_BYTES: usize = 16 * 1024;

/// What a proxy needs to deliver a request, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryStep {
    /// A ready backend for a key's host.
    Route,
    /// A connection to the backend.
    Connection,
    /// The head of a response, with any status.
    Response,
}

/// The failures at one step since the last success: of a host's routes, a backend's connections or a key's responses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    /// What the proxy did not get.
    pub step: DeliveryStep,
    /// The last backend's id or, for a route, the last [`crate::key_url::Question`], which may hold a token.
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
    /// How many pairs of a proxy and a drone work.
    pub working: u64,
    /// The pairs that do not work, at most 1,024 for the proxies of one controller.
    pub blocked: Vec<BlockedPath>,
    /// The drones, proxies and controllers that were left out, each with the reason.
    pub unchecked: Vec<String>,
}

/// A proxy that cannot reach the backends' ports of a drone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BlockedPath {
    /// The cluster of both.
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
