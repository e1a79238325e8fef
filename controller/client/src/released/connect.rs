//! The bodies of a connect in version 0.3.

use super::executable::RunOptions;
use super::{convert, unchecked};
use holdfast_api::http::{self as today, LiveCheck, ReadyCheck};
use holdfast_api::limits::{WAIT_MS_DEFAULT, WAIT_MS_MAX};
use holdfast_api::{BackendStatus, FieldError, KeyConfig, Labels, schemas};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::net::SocketAddr;
use utoipa::ToSchema;

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct ConnectRequest {
    pub key: Option<KeyConfig>,
    pub spawn_config: Option<SpawnConfig>,
    pub user: Option<String>,
    #[serde(default)]
    #[schema(value_type = schemas::UserData)]
    pub auth: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

impl ConnectRequest {
    pub fn check(&self) -> Result<(), FieldError> {
        convert::<today::ConnectRequest>(self).map_err(unchecked)?.check()
    }

    pub fn capped_wait_ms(&self) -> u64 {
        self.wait_ms.unwrap_or(WAIT_MS_DEFAULT).min(WAIT_MS_MAX)
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct SpawnConfig {
    pub id: Option<String>,
    pub cluster: Option<String>,
    #[serde(default)]
    pub pool: String,
    pub executable: Value,
    pub lifetime_limit_seconds: Option<i32>,
    pub max_idle_seconds: Option<i32>,
    #[serde(default)]
    pub use_static_token: bool,
    pub subdomain: Option<String>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = schemas::Labels)]
    pub labels: Labels,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_timeout_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<ReadyCheck>,
}

impl SpawnConfig {
    pub fn run_options(&self) -> RunOptions {
        let Self { grace_seconds, ready_timeout_seconds, .. } = *self;
        RunOptions { grace_seconds, ready_timeout_seconds, ready: self.ready.clone(), request_id: None }
    }

    pub fn check(&self) -> Result<(), FieldError> {
        convert::<today::SpawnConfig>(self).map_err(unchecked)?.check()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectOptions {
    pub spawn_config: Option<SpawnOptions>,
    pub token_ttl_ms: Option<u64>,
    pub template: Option<String>,
    pub key_url_ttl_ms: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SpawnOptions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
}

impl ConnectOptions {
    #[must_use]
    pub fn with_ttl_ms(mut self, ttl_ms: Option<u64>) -> Self {
        self.spawn_config.get_or_insert_default().ttl_ms = ttl_ms;
        self
    }

    #[must_use]
    pub fn with_live(mut self, live: Option<LiveCheck>) -> Self {
        self.spawn_config.get_or_insert_default().live = live;
        self
    }

    #[must_use]
    pub fn with_token_ttl_ms(mut self, token_ttl_ms: Option<u64>) -> Self {
        self.token_ttl_ms = token_ttl_ms;
        self
    }

    #[must_use]
    pub fn with_template(mut self, template: Option<String>) -> Self {
        self.template = template;
        self
    }

    #[must_use]
    pub fn with_key_url_ttl_ms(mut self, key_url_ttl_ms: Option<u64>) -> Self {
        self.key_url_ttl_ms = key_url_ttl_ms;
        self
    }

    pub fn ttl_ms(&self) -> Option<u64> {
        self.spawn_config.as_ref()?.ttl_ms
    }

    pub fn live(&self) -> Option<&LiveCheck> {
        self.spawn_config.as_ref()?.live.as_ref()
    }

    pub fn field_added_to(&self, request: &ConnectRequest) -> Option<&'static str> {
        self.added_to(request).ok()?.field_unknown_to_0_2()
    }

    pub fn check(&self) -> Result<(), FieldError> {
        let spawn_config = SpawnConfig { executable: json!({"image": "any"}), ..SpawnConfig::default() };
        let valid = ConnectRequest { spawn_config: Some(spawn_config), ..ConnectRequest::default() };
        self.added_to(&valid).map_err(unchecked)?.check()
    }

    pub fn body(&self, request: &ConnectRequest) -> Result<Value, serde_json::Error> {
        serde_json::to_value(self.added_to(request)?)
    }

    /// Without a `spawn_config` in the request, options of it are left out.
    pub(super) fn added_to(
        &self,
        request: &ConnectRequest,
    ) -> Result<today::ConnectRequest, serde_json::Error> {
        let mut whole: today::ConnectRequest = convert(request)?;
        if let Some(spawn_config) = &mut whole.spawn_config {
            (spawn_config.ttl_ms, spawn_config.live) = (self.ttl_ms(), self.live().cloned());
        }
        (whole.token_ttl_ms, whole.key_url_ttl_ms) = (self.token_ttl_ms, self.key_url_ttl_ms);
        whole.template.clone_from(&self.template);
        Ok(whole)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ConnectResponse {
    pub backend_id: String,
    pub spawned: bool,
    pub status: BackendStatus,
    pub token: String,
    pub url: String,
    pub subdomain: Option<String>,
    pub secret_token: Option<String>,
    pub status_url: String,
    pub drone: Option<String>,
    #[serde(default)]
    pub key: KeyConfig,
    #[serde(default)]
    pub fencing_token: u64,
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Connected {
    #[serde(flatten)]
    pub backend: ConnectResponse,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_url_expires_at: Option<u64>,
}

impl From<ConnectResponse> for Connected {
    fn from(backend: ConnectResponse) -> Self {
        Self {
            backend,
            ttl_ms: None,
            token_expires_at_ms: None,
            template: None,
            key_url: None,
            key_url_expires_at: None,
        }
    }
}
