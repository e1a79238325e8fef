//! Bodies of POST `/ctrl/connect`.

use crate::executable::Executable;
use crate::files::{FilesConfig, FilesSetting};
use crate::limits::{USER_BYTES_MAX, WAIT_MS_DEFAULT, WAIT_MS_MAX};
use crate::schemas;
use holdfast_types::builders;
use holdfast_types::lease::BACKEND_TTL_MS_MIN;
use holdfast_types::names::{check_cluster, check_name, check_pool, check_subdomain, check_text};
use holdfast_types::network::Egress;
use holdfast_types::offer::check_labels;
use holdfast_types::run_options::{LiveCheck, Permission, ReadyCheck, RunOptions};
use holdfast_types::{BackendStatus, FieldError, KeyConfig, Labels};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use utoipa::ToSchema;

/// The valid range of `token_ttl_ms`: a second to a year.
pub const TOKEN_TTL_MS: RangeInclusive<u64> = 1_000..=366 * 24 * 60 * 60 * 1_000;
/// The valid range of `key_url_ttl_ms`: a second to 30 days.
pub const KEY_URL_TTL_MS: RangeInclusive<u64> = 1_000..=30 * 24 * 60 * 60 * 1_000;

/// POST `/ctrl/connect`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ConnectRequest {
    /// The key; a random one if absent.
    #[serde(default)]
    pub key: Option<KeyConfig>,
    /// The backend to start if the key is free.
    #[serde(default)]
    pub spawn_config: Option<SpawnConfig>,
    /// The user named in the connection token. Rejected if the backend has a static token.
    #[serde(default)]
    #[schema(value_type = Option<schemas::User>)]
    pub user: Option<String>,
    /// User data that the proxy passes to the backend. Rejected if the backend has a static token.
    #[serde(default)]
    #[schema(value_type = schemas::UserData)]
    pub auth: Map<String, Value>,
    /// Holdfast only: how long to wait for a key whose backend is terminating, or for drones that are still
    /// connecting, in milliseconds. By default 40 s, which outlasts the default grace period; capped at two
    /// minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::WaitMs>)]
    pub wait_ms: Option<u64>,
    /// Holdfast only: how long the connection token is valid, in milliseconds; by default an hour. Rejected
    /// if the backend has a static token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1000, maximum = 31_622_400_000_u64)]
    pub token_ttl_ms: Option<u64>,
    /// Holdfast only: the template to start if the key is free, in place of `spawn_config`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::TemplateName>)]
    pub template: Option<String>,
    /// Holdfast only: requests a `key_url` that is valid for this many milliseconds. Needs a `template` with
    /// a `key_domain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1000, maximum = 2_592_000_000_u64)]
    pub key_url_ttl_ms: Option<u64>,
}

impl ConnectRequest {
    /// Creates a connect request for the key `name` in the default namespace. [`Self::default`] asks for a
    /// random key.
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

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        if let Some(key) = &self.key {
            key.check()?;
        }
        if let Some(user) = &self.user {
            check_text("user", user, USER_BYTES_MAX)?;
        }
        self.spawn_config.as_ref().map_or(Ok(()), SpawnConfig::check)?;
        if let Some(ttl_ms) = self.token_ttl_ms.filter(|ttl_ms| !TOKEN_TTL_MS.contains(ttl_ms)) {
            let problem = format!("must be {TOKEN_TTL_MS:?} (a second to a year), got {ttl_ms}");
            return Err(FieldError::new("token_ttl_ms", problem));
        }
        if let Some(ttl_ms) = self.key_url_ttl_ms.filter(|ttl_ms| !KEY_URL_TTL_MS.contains(ttl_ms)) {
            let problem = format!("must be {KEY_URL_TTL_MS:?} (a second to 30 days), got {ttl_ms}");
            return Err(FieldError::new("key_url_ttl_ms", problem));
        }
        match &self.template {
            Some(template) => check_name("template", template),
            None if self.key_url_ttl_ms.is_some() => {
                Err(FieldError::new("key_url_ttl_ms", "needs a template, from which the URL starts the key"))
            }
            None => Ok(()),
        }
    }

    /// Returns the requested or default wait in milliseconds, capped at [`WAIT_MS_MAX`].
    pub fn capped_wait_ms(&self) -> u64 {
        self.wait_ms.unwrap_or(WAIT_MS_DEFAULT).min(WAIT_MS_MAX)
    }
}

/// How to start a backend.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SpawnConfig {
    /// A backend id of the caller's choice, never used before.
    #[serde(default)]
    #[schema(value_type = Option<schemas::BackendId>)]
    pub id: Option<String>,
    /// The cluster to start the backend in; the controller's default cluster if absent.
    #[serde(default)]
    #[schema(value_type = Option<schemas::ClusterName>)]
    pub cluster: Option<String>,
    /// The drone pool.
    #[serde(default)]
    #[schema(value_type = schemas::Pool)]
    pub pool: String,
    /// The process or container to run.
    #[schema(value_type = schemas::Executable)]
    pub executable: Value,
    /// The backend is terminated this long after it was scheduled, in seconds of cluster time; 0 means immediately.
    #[serde(default)]
    #[schema(minimum = 0)]
    pub lifetime_limit_seconds: Option<i32>,
    /// The backend is terminated after this long without a connection, in seconds; 0 means as soon as it has none.
    #[serde(default)]
    #[schema(minimum = 0)]
    pub max_idle_seconds: Option<i32>,
    /// Whether all connections share one token, which has no user and cannot be revoked. The backend gets it
    /// as `SESSION_BACKEND_STATIC_TOKEN`.
    #[serde(default)]
    pub use_static_token: bool,
    /// Subdomain of the URL.
    #[serde(default)]
    #[schema(value_type = Option<schemas::Subdomain>)]
    pub subdomain: Option<String>,
    /// Holdfast only: schedule only on drones with these labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = schemas::Labels)]
    pub labels: Labels,
    /// Holdfast only: seconds between SIGTERM and SIGKILL in a requested termination; by default 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::GraceSeconds>)]
    pub grace_seconds: Option<u32>,
    /// Holdfast only: how many seconds a requested termination waits for open connections before SIGTERM; by
    /// default 10 in a template, and otherwise 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::GraceSeconds>)]
    pub drain_seconds: Option<u32>,
    /// Holdfast only: a backend that is not ready within this many seconds after starting is terminated; by
    /// default 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::ReadySeconds>)]
    pub ready_timeout_seconds: Option<u32>,
    /// Holdfast only: the readiness check. By default any HTTP response to `HEAD /` counts as ready, unless
    /// `probe_as_visitor` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<ReadyCheck>,
    /// Holdfast only: the key's TTL, which is the longest time for which a dead machine blocks the key. If
    /// absent, the cluster's default TTL applies. A value above the cluster's maximum TTL is lowered to that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::BackendTtlMs>)]
    pub ttl_ms: Option<u64>,
    /// Holdfast only: a ready backend that fails this check is terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
    /// Holdfast only: whether HTTP probes look like a visitor's requests, with a host name of the key and the
    /// proxy's headers. Without `ready`, the backend is then ready once `GET /` returns a status below 500
    /// other than 400 and 421. By default true in a template, and otherwise false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_as_visitor: Option<bool>,
    /// Holdfast only: gives the key a directory that follows it from drone to drone. Cannot be combined with
    /// `executable.mount`.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "crate::files::read_config"
    )]
    #[schema(value_type = Option<FilesSetting>)]
    pub files: Option<FilesConfig>,
    /// Holdfast only: the operations that the backend may request on its socket. `alarm` needs a template.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Permission>,
    /// Holdfast only: the destinations that the backend may connect to; templates only. If set, the backend
    /// starts only on a drone with `--isolate-backends`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Egress>,
}

impl SpawnConfig {
    /// Creates a configuration for `executable`, such as `{"image": "editor"}` or `{"command": ["sh"]}`.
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
        with_drain_seconds(drain_seconds: u32) = Some(drain_seconds);
        with_ready_timeout_seconds(ready_timeout_seconds: u32) = Some(ready_timeout_seconds);
        with_ready(ready: ReadyCheck) = Some(ready);
        with_ttl_ms(ttl_ms: u64) = Some(ttl_ms);
        with_live(live: LiveCheck) = Some(live);
        with_probe_as_visitor(probe_as_visitor: bool) = Some(probe_as_visitor);
        with_files(files: FilesConfig) = Some(files);
        with_allow(allow: impl IntoIterator<Item = Permission>) = allow.into_iter().collect();
    }

    pub(crate) fn has_mount(&self) -> bool {
        !matches!(self.executable["mount"], Value::Null | Value::Bool(false))
    }

    /// Returns the options by which the drone monitors and terminates the backend.
    pub fn run_options(&self) -> RunOptions {
        RunOptions {
            grace_seconds: self.grace_seconds,
            drain_seconds: self.drain_seconds,
            ready_timeout_seconds: self.ready_timeout_seconds,
            ready: self.ready.clone(),
            live: self.live.clone(),
            probe_as_visitor: self.probe_as_visitor == Some(true),
            files: self.files.clone(),
            allow: self.allow.clone(),
            egress: self.egress.clone(),
            ..RunOptions::default()
        }
    }

    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        if let Some(id) = &self.id {
            check_name("spawn_config.id", id)?;
        }
        if let Some(cluster) = &self.cluster {
            check_cluster("spawn_config.cluster", cluster)?;
        }
        check_pool("spawn_config.pool", &self.pool)?;
        if let Some(subdomain) = &self.subdomain {
            check_subdomain("spawn_config.subdomain", subdomain)?;
        }
        for (field, seconds) in [
            ("spawn_config.lifetime_limit_seconds", self.lifetime_limit_seconds),
            ("spawn_config.max_idle_seconds", self.max_idle_seconds),
        ] {
            if let Some(seconds) = seconds.filter(|seconds| *seconds < 0) {
                return Err(FieldError::new(field, format!("must be at least 0, got {seconds}")));
            }
        }
        if let Some(ttl_ms) = self.ttl_ms.filter(|ttl_ms| *ttl_ms < BACKEND_TTL_MS_MIN) {
            let problem = format!("must be at least {BACKEND_TTL_MS_MIN}, got {ttl_ms}");
            return Err(FieldError::new("spawn_config.ttl_ms", problem));
        }
        check_labels("spawn_config.labels", &self.labels)?;
        self.run_options().check()?;
        if self.files.is_some() && self.has_mount() {
            return Err(FieldError::new(
                "spawn_config.files",
                "cannot be given together with executable.mount",
            ));
        }
        Executable::parse(&self.executable).map(|_| ())
    }
}

/// The backend of a key, and how to reach it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ConnectResponse {
    /// The backend.
    pub backend_id: String,
    /// Whether this request started the backend.
    pub spawned: bool,
    /// The backend's status at the time of the response.
    pub status: BackendStatus,
    /// Connection token.
    pub token: String,
    /// The URL at which a proxy serves the backend.
    pub url: String,
    /// The backend's subdomain.
    pub subdomain: Option<String>,
    /// Lets the backend check that a request came through a proxy.
    pub secret_token: Option<String>,
    /// `/pub/b/{backend}/status` on this controller.
    pub status_url: String,
    /// The drone that the backend runs on.
    pub drone: Option<String>,
    /// Holdfast only: the key, with a generated name if the request had none.
    #[serde(default)]
    #[schema(required = true)]
    pub key: KeyConfig,
    /// Holdfast only: the fencing token with which the backend acquired the key.
    #[serde(default)]
    #[schema(required = true)]
    pub fencing_token: u64,
    /// Holdfast only: the address of a ready backend.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
    /// Holdfast only: the key's TTL in milliseconds, as set by the connect request that started the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Holdfast only: when the connection token expires, in milliseconds of cluster time. Absent for a static
    /// token, which never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_expires_at_ms: Option<u64>,
    /// Holdfast only: echoes the `template` of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// Holdfast only: a URL that belongs to the key, and starts the template whenever the key is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_url: Option<String>,
    /// Holdfast only: when the key URL expires, in milliseconds of cluster time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_url_expires_at: Option<u64>,
    /// Holdfast only: set if the backend has the key's files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesConfig>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_wait_is_capped_and_not_refused() {
        for (wait_ms, capped_ms) in [
            (None, WAIT_MS_DEFAULT),
            (Some(0), 0),
            (Some(WAIT_MS_MAX), WAIT_MS_MAX),
            (Some(WAIT_MS_MAX + 1), WAIT_MS_MAX),
            (Some(u64::MAX), WAIT_MS_MAX),
        ] {
            let request = ConnectRequest { wait_ms, ..ConnectRequest::default() };
            request.check().unwrap();
            assert_eq!(request.capped_wait_ms(), capped_ms);
        }
    }
}
