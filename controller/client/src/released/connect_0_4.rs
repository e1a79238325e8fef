//! The bodies of a connect in version 0.4, whose `FilesConfig` is `Copy` and so cannot have patterns.

use super::{convert, unchecked};
use holdfast_api::files::{self, OnLoss, SaveMode};
use holdfast_api::http::{self as today, LiveCheck, Permission, ReadyCheck, RunOptions};
use holdfast_api::limits::{WAIT_MS_DEFAULT, WAIT_MS_MAX};
use holdfast_api::{BackendStatus, FieldError, KeyConfig, Labels, builders, schemas};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};
use std::net::SocketAddr;
use utoipa::ToSchema;

/// The earlier form of [`crate::types::connect::ConnectRequest`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectRequest {
    pub key: Option<KeyConfig>,
    pub spawn_config: Option<SpawnConfig>,
    pub user: Option<String>,
    #[serde(default)]
    #[schema(value_type = schemas::UserData)]
    pub auth: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_url_ttl_ms: Option<u64>,
}

impl ConnectRequest {
    pub fn new(name: impl Into<String>) -> Self {
        Self::default().with_key(KeyConfig { name: name.into(), ..KeyConfig::default() })
    }

    builders! {
        with_key(key: KeyConfig) = Some(key);
        with_spawn_config(spawn_config: SpawnConfig) = Some(spawn_config);
        with_user(user: impl Into<String>) = Some(user.into());
        with_auth(auth: Map<String, Value>) = auth;
        with_wait_ms(wait_ms: u64) = Some(wait_ms);
        with_token_ttl_ms(token_ttl_ms: u64) = Some(token_ttl_ms);
        with_template(template: impl Into<String>) = Some(template.into());
        with_key_url_ttl_ms(key_url_ttl_ms: u64) = Some(key_url_ttl_ms);
    }

    pub fn check(&self) -> Result<(), FieldError> {
        convert::<today::ConnectRequest>(self).map_err(unchecked)?.check()
    }

    pub fn capped_wait_ms(&self) -> u64 {
        self.wait_ms.unwrap_or(WAIT_MS_DEFAULT).min(WAIT_MS_MAX)
    }

    pub fn field_unknown_to_0_2(&self) -> Option<&'static str> {
        convert::<today::ConnectRequest>(self).ok()?.field_unknown_to_0_2()
    }
}

/// The earlier form of [`crate::types::connect::SpawnConfig`].
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "read_files")]
    pub files: Option<FilesConfig>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Permission>,
}

/// Refuses `exclude` and the limits, as version 0.4 does. Dropping them would save what the user wants left
/// out, or lift a limit.
fn read_files<'de, D: Deserializer<'de>>(from: D) -> Result<Option<FilesConfig>, D::Error> {
    match files::read_config(from)? {
        Some(config) if !config.exclude.is_empty() => {
            Err(D::Error::custom("files.exclude needs the types of holdfast_client::types::connect"))
        }
        Some(config) if config.max_bytes.or(config.max_files).is_some() => Err(D::Error::custom(
            "files.max_bytes and files.max_files need the types of holdfast_client::types::connect",
        )),
        config => Ok(config.map(FilesConfig::from_today)),
    }
}

impl SpawnConfig {
    pub fn new(executable: Value) -> Self {
        Self { executable, ..Self::default() }
    }

    builders! {
        with_id(id: impl Into<String>) = Some(id.into());
        with_cluster(cluster: impl Into<String>) = Some(cluster.into());
        with_pool(pool: impl Into<String>) = pool.into();
        with_lifetime_limit_seconds(lifetime_limit_seconds: i32) = Some(lifetime_limit_seconds);
        with_max_idle_seconds(max_idle_seconds: i32) = Some(max_idle_seconds);
        with_static_token(use_static_token: bool) = use_static_token;
        with_subdomain(subdomain: impl Into<String>) = Some(subdomain.into());
        with_labels(labels: Labels) = labels;
        with_grace_seconds(grace_seconds: u32) = Some(grace_seconds);
        with_ready_timeout_seconds(ready_timeout_seconds: u32) = Some(ready_timeout_seconds);
        with_ready(ready: ReadyCheck) = Some(ready);
        with_ttl_ms(ttl_ms: u64) = Some(ttl_ms);
        with_live(live: LiveCheck) = Some(live);
        with_files(files: FilesConfig) = Some(files);
        with_allow(allow: impl IntoIterator<Item = Permission>) = allow.into_iter().collect();
    }

    pub fn run_options(&self) -> RunOptions {
        convert::<today::SpawnConfig>(self).map(|config| config.run_options()).unwrap_or_default()
    }

    pub fn check(&self) -> Result<(), FieldError> {
        convert::<today::SpawnConfig>(self).map_err(unchecked)?.check()
    }
}

/// The earlier form of [`crate::types::connect::FilesConfig`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct FilesConfig {
    pub on_loss: OnLoss,
    pub save: SaveMode,
    pub every_seconds: u32,
}

impl Default for FilesConfig {
    fn default() -> Self {
        Self::from_today(files::FilesConfig::default())
    }
}

impl FilesConfig {
    fn from_today(config: files::FilesConfig) -> Self {
        Self { on_loss: config.on_loss, save: config.save, every_seconds: config.every_seconds }
    }

    builders! {
        with_on_loss(on_loss: OnLoss) = on_loss;
        with_save(save: SaveMode) = save;
        with_every_seconds(every_seconds: u32) = every_seconds;
    }

    pub fn check(&self) -> Result<(), FieldError> {
        convert::<files::FilesConfig>(self).map_err(unchecked)?.check()
    }
}

/// The earlier form of [`crate::types::connect::ConnectResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesConfig>,
}
