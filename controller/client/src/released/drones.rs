//! Drones as version 0.3 lists them.

use holdfast_api::Offer;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DroneInfo {
    pub id: i32,
    pub name: String,
    pub cluster: String,
    pub pool: String,
    #[serde(default)]
    pub incarnation: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    pub ready: bool,
    pub draining: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain_deadline: Option<u64>,
    pub backend_count: u64,
    #[serde(flatten)]
    pub offer: Offer,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_heartbeat_age_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_error_ppm: Option<i32>,
    pub version: String,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DronePage {
    pub drones: Vec<DroneInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
