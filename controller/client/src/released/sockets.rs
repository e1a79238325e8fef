//! Messages on the sockets of drones and proxies in version 0.3.

use holdfast_api::drone::{
    ActionMessage, AskAgain, BackendActivity, BackendEvent, BackendsPage, Heartbeat, LogLines,
    RenewKeyRequest, RenewKeyResponse, RenewKeysRequest, RenewKeysResponse, VersionInfo,
};
use holdfast_api::proxy::{CertManagerRequest, CertManagerResponse, RouteInfoRequest};
use holdfast_api::{LeaseConfig, Offer};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::net::SocketAddr;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DroneHandshake {
    pub version: VersionInfo,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_id: Option<String>,
    #[serde(flatten)]
    pub offer: Offer,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ControllerHandshake {
    pub version: VersionInfo,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageFromDrone {
    Heartbeat(Heartbeat),
    RenewKey(RenewKeyRequest),
    RenewKeys(RenewKeysRequest),
    BackendEvent(BackendEvent),
    AckAction { action_id: String },
    BackendMetrics(Value),
    Draining {},
    BackendActivity(BackendActivity),
    Backends(BackendsPage),
    Logs(LogLines),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToDrone {
    Action(ActionMessage),
    AckEvent {
        event_id: i64,
    },
    RenewKeyResponse(RenewKeyResponse),
    RenewKeysResponse(RenewKeysResponse),
    AckDraining {},
    AckActivity {
        activity_id: i64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        again: Vec<AskAgain>,
    },
    AckBackends {},
    ReadLogs(ReadLogs),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLogs {
    pub id: u64,
    pub backend: String,
    pub tail: usize,
    pub follow: bool,
}

impl ReadLogs {
    pub fn end(id: u64) -> Self {
        Self { id, backend: String::new(), tail: 0, follow: false }
    }

    pub fn is_end(&self) -> bool {
        self.tail == 0 && !self.follow
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyHandshake {
    pub version: VersionInfo,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFromProxy {
    RouteInfoRequest(RouteInfoRequest),
    KeepAlive(String),
    CertManagerRequest(CertManagerRequest),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToProxy {
    RouteInfoResponse(RouteInfoResponse),
    CertManagerResponse(CertManagerResponse),
    BackendRemoved { backend: String },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteInfoResponse {
    pub token: String,
    pub route_info: Option<RouteInfo>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteInfo {
    pub backend_id: String,
    pub address: SocketAddr,
    pub secret_token: String,
    pub cluster: String,
    pub user: Option<String>,
    pub user_data: Option<Value>,
    pub subdomain: Option<String>,
}
