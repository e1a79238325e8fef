//! Keys and backends as version 0.3 lists them.

use crate::listing::BackendQuery;
use holdfast_api::http::BackendMetrics;
use holdfast_api::templates::KeptBackend;
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind, TerminationReason};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extended<Released, More> {
    #[serde(flatten)]
    pub base: Released,
    #[serde(flatten)]
    pub more: More,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeyInfo {
    pub name: String,
    pub namespace: String,
    pub tag: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backend: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub drone: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    pub token: u64,
    pub allow_renew: bool,
    pub acquired_at: u64,
    pub expires_at: u64,
    pub expires_in_ms: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct KeyPage {
    pub keys: Vec<KeyInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendInfo {
    pub id: String,
    pub key: KeyConfig,
    pub cluster: String,
    pub drone: String,
    pub status: BackendStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
    pub fencing_token: u64,
    pub created_at: u64,
    pub status_at: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub termination_reason: Option<TerminationReason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub termination_kind: Option<TerminationKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<BackendMetrics>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendPage {
    pub backends: Vec<BackendInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// The earlier form of [`BackendQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendFilter {
    pub prefix: Option<String>,
    pub page_rows: Option<usize>,
}

impl From<BackendFilter> for BackendQuery {
    fn from(BackendFilter { prefix, page_rows }: BackendFilter) -> Self {
        Self { prefix, page_rows, ..Self::default() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeptKeyInfo {
    #[serde(flatten)]
    pub key: KeyConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    pub suspended: bool,
    pub held: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<KeptBackend>,
    pub quick_ends: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backend: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starts_in_ms: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct KeptKeyPage {
    pub keys: Vec<KeptKeyInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
