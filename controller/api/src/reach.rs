//! GET `/ctrl/cluster/reach`: which controllers the drones and proxies know, and can connect to.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// The results of a fresh connectivity probe from every connected drone and proxy to the controllers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Reach {
    /// The result for each drone and proxy, sorted by kind, cluster and name.
    pub programs: Vec<ProgramReach>,
    /// Members that did not respond. Their drones and proxies are not listed.
    pub unasked: Vec<u64>,
}

/// The controllers that one drone or proxy reaches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ProgramReach {
    /// Whether the program is a drone or a proxy.
    pub kind: ProgramKind,
    /// The cluster that the program serves.
    pub cluster: String,
    /// The program's name.
    pub name: String,
    /// The member id of the controller that the program is connected to.
    pub controller: u64,
    /// The conclusion from `probes`.
    pub verdict: ReachVerdict,
    /// The voters that the program could not reach; empty if unknown.
    pub missing: Vec<u64>,
    /// The reason for any verdict but `all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// One result for each controller URL that the program knows.
    pub probes: Vec<UrlProbe>,
}

/// A program that keeps a session with a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProgramKind {
    /// A drone.
    Drone,
    /// A proxy.
    Proxy,
}

impl fmt::Display for ProgramKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Drone => "drone",
            Self::Proxy => "proxy",
        })
    }
}

/// Whether a drone or a proxy reaches every voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReachVerdict {
    /// The program reaches every voter, directly or through a load balancer.
    All,
    /// The program does not know some voter, or cannot connect to it.
    Partial,
    /// The program depends on a non-member address, such as a load balancer, and saw only some voters there.
    Indirect,
    /// The drone or proxy did not reply, or its version does not support probes.
    Unknown,
}

/// The result of new connections from a drone or a proxy to one URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct UrlProbe {
    /// The URL, without an access token.
    pub url: String,
    /// The members that identified themselves at this URL.
    pub members: Vec<u64>,
    /// Why no controller responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl UrlProbe {
    /// Creates a result from `found`: the members that responded, or the error.
    pub fn new(url: String, found: Result<Vec<u64>, String>) -> Self {
        Self { url, problem: found.clone().err(), members: found.unwrap_or_default() }
    }
}
