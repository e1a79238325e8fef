//! The options of a start: how a drone watches and terminates a backend.

use crate::builders;
use crate::files::{Code, FilesConfig};
use crate::limits::{
    GRACE_SECONDS_MAX, LIVE_EVERY_SECONDS_MAX, LIVE_FAILURES_MAX, READY_PATH_BYTES_MAX,
    READY_TIMEOUT_SECONDS_MAX,
};
use crate::names::check_text;
use crate::network::Egress;
use crate::schemas;
use crate::{FieldError, LeaseConfig, StartCause};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

/// The name of the JSON field that carries [`RunOptions`] inside the `executable` of a spawn message.
const KEY: &str = "run_options";
const GRACE_SECONDS_DEFAULT: u32 = 30;
/// The default of [`RunOptions::drain_seconds`] for a template's backend.
const DRAIN_SECONDS_DEFAULT: u32 = 10;
const READY_TIMEOUT_SECONDS_DEFAULT: u32 = 300;
const LIVE_EVERY_SECONDS_DEFAULT: u32 = 10;
const LIVE_FAILURES_DEFAULT: u32 = 3;

/// A `spawn_config`'s options for the drone, plus the values that the controller adds to the spawn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    /// The time between SIGTERM and SIGKILL in a requested termination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_seconds: Option<u32>,
    /// The longest wait for open requests to finish before SIGTERM is sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// A backend that is not ready within this time after its start is terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_timeout_seconds: Option<u32>,
    /// The readiness check. By default, any HTTP response to `HEAD /` counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<ReadyCheck>,
    /// The id of the connect request that started the backend, as given by the client. Used in logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// A ready backend that fails this check is terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
    /// The key's own lease durations. If absent, the defaults from the controller's handshake apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    /// Set if the key has files. Only drones with a store get such a backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesConfig>,
    /// The requests that the backend may make on its socket.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Permission>,
    /// Why the backend was started from its template. Absent for a backend without a template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_by: Option<StartCause>,
    /// The backend's `HOLDFAST_PROXY_SECRET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_secret: Option<String>,
    /// The backend has no idle limit, so the drone need not poll its connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_idle_limit: bool,
    /// The key's variables. They are sent in the executable's `env`, so the drone does not store them.
    #[serde(skip)]
    pub key_env: BTreeMap<String, String>,
    /// The backend's allowed destinations. If set, only drones that isolate their backends get the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Egress>,
    /// Makes HTTP probes look like visitors' requests. Statuses 400, 421 and 500+ then mean not ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub probe_as_visitor: bool,
    /// The origins (`SCHEME://HOST`) at which visitors reach the backend, for use in its probes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub visitor_origins: Vec<String>,
    /// If set, the drone archives the backend's output, labelled with this cluster and template.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Box<Provenance>>,
    /// The template's code. If set, only drones whose condition has `mounts_code` get the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Box<Code>>,
}

/// The cluster and template that started a backend. The drone archives them with the backend's output. Once
/// the backend's record is deleted, they and the backend's key decide who may read that output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Provenance {
    /// The id of the cluster that started the backend.
    pub cluster_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
}

/// A request that a backend may make on its socket only if allowed, since it overrides the operator's limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Permission {
    /// `PUT /awake`: suspend the idle limit for a while.
    Awake,
    /// `PUT /alarm`, and `holdfast keys wake`: start the key at a given time. Only for templates.
    Alarm,
}

/// The readiness check of a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReadyCheck {
    /// Ready once a `GET` of this path returns a status from 200 to 399.
    #[schema(value_type = schemas::ReadyPath)]
    Http(String),
    /// Ready once the backend accepts TCP connections.
    Tcp,
    /// Ready as soon as the backend has started.
    None,
}

/// A liveness check. The drone probes a ready backend, and terminates it after consecutive failures.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[non_exhaustive]
pub struct LiveCheck {
    /// A probe succeeds if `GET` of this path returns a status below 500.
    #[schema(value_type = schemas::LivePath)]
    pub http: String,
    /// Time between two probes, which is also the timeout of each; by default 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::LiveSeconds>)]
    pub every_seconds: Option<u32>,
    /// The backend is terminated after this many failed probes in a row; by default 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::LiveFailures>)]
    pub failures: Option<u32>,
}

impl LiveCheck {
    /// Creates a check of the path `http`, with the default interval and number of failures.
    pub fn new(http: impl Into<String>) -> Self {
        Self { http: http.into(), ..Self::default() }
    }

    builders! {
        with_every_seconds(every_seconds: u32) = Some(every_seconds);
        with_failures(failures: u32) = Some(failures);
    }

    pub fn check(&self) -> Result<(), FieldError> {
        for (field, value, max) in [
            ("spawn_config.live.every_seconds", self.every_seconds, LIVE_EVERY_SECONDS_MAX),
            ("spawn_config.live.failures", self.failures, LIVE_FAILURES_MAX),
        ] {
            if let Some(value) = value.filter(|value| !(1..=max).contains(value)) {
                return Err(FieldError::new(field, format!("must be 1..={max}, got {value}")));
            }
        }
        check_path("spawn_config.live.http", &self.http)
    }

    /// Returns the time between two probes, which is also the timeout of each.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.every_seconds.unwrap_or(LIVE_EVERY_SECONDS_DEFAULT).into())
    }

    pub fn failures_max(&self) -> u32 {
        self.failures.unwrap_or(LIVE_FAILURES_DEFAULT)
    }
}

/// Checks a path that the drone puts into a request line.
fn check_path(field: &'static str, path: &str) -> Result<(), FieldError> {
    check_text(field, path, READY_PATH_BYTES_MAX)?;
    if !path.starts_with('/') || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(FieldError::new(
            field,
            "must begin with '/' and contain only printable ASCII without spaces",
        ));
    }
    Ok(())
}

impl RunOptions {
    pub fn check(&self) -> Result<(), FieldError> {
        for (field, seconds, max) in [
            ("spawn_config.grace_seconds", self.grace_seconds, GRACE_SECONDS_MAX),
            ("spawn_config.drain_seconds", self.drain_seconds, GRACE_SECONDS_MAX),
            ("spawn_config.ready_timeout_seconds", self.ready_timeout_seconds, READY_TIMEOUT_SECONDS_MAX),
        ] {
            if let Some(seconds) = seconds.filter(|seconds| *seconds > max) {
                return Err(FieldError::new(field, format!("must be at most {max}, got {seconds}")));
            }
        }
        if let Some(ReadyCheck::Http(path)) = &self.ready {
            check_path("spawn_config.ready.http", path)?;
        }
        self.files.as_ref().map_or(Ok(()), FilesConfig::check)?;
        self.live.as_ref().map_or(Ok(()), LiveCheck::check)
    }

    /// Extracts the options from an executable. Fails if the drone does not support them.
    pub fn of(executable: &Value) -> Result<Self, FieldError> {
        let Some(options) = executable.get(KEY) else { return Ok(Self::default()) };
        let options = Self::deserialize(options).map_err(|e| {
            FieldError::new("spawn_config", format!("has options that this drone does not know: {e}"))
        })?;
        options.live.as_ref().map_or(Ok(()), LiveCheck::check)?;
        Ok(options)
    }

    /// Extracts the request id from an executable, without parsing the other options.
    pub fn request_id_of(executable: &Value) -> Option<&str> {
        executable.get(KEY)?.get("request_id")?.as_str()
    }

    /// Extracts the `lease` from an executable, even if the other options cannot be parsed.
    pub fn lease_of(executable: &Value) -> Option<LeaseConfig> {
        LeaseConfig::deserialize(executable.get(KEY)?.get("lease")?).ok()
    }

    /// Embeds these options in `executable`, for sending to a drone.
    pub fn with(&self, mut executable: Value) -> Value {
        if let Some(fields) = executable.as_object_mut() {
            fields.remove(KEY);
            if !self.key_env.is_empty() {
                let mut env = fields.get("env").and_then(Value::as_object).cloned().unwrap_or_default();
                env.extend(self.key_env.iter().map(|(name, value)| (name.clone(), value.as_str().into())));
                fields.insert("env".to_owned(), env.into());
            }
            if *self != Self::default()
                && let Ok(options) = serde_json::to_value(self)
            {
                fields.insert(KEY.to_owned(), options);
            }
        }
        executable
    }

    pub fn grace_ms(&self) -> i64 {
        i64::from(self.grace_seconds.unwrap_or(GRACE_SECONDS_DEFAULT)) * 1000
    }

    /// Returns the longest wait for open requests before SIGTERM. The default is 0 for a backend without a
    /// template, since only for a template do proxies queue new requests for the key's next backend.
    pub fn drain_ms(&self) -> i64 {
        let default = if self.started_by.is_some() { DRAIN_SECONDS_DEFAULT } else { 0 };
        i64::from(self.drain_seconds.unwrap_or(default)) * 1000
    }

    pub fn ready_timeout(&self) -> Duration {
        Duration::from_secs(self.ready_timeout_seconds.unwrap_or(READY_TIMEOUT_SECONDS_DEFAULT).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn options_travel_in_the_executable_and_replace_what_was_there() {
        let options = RunOptions { ready: Some(ReadyCheck::Http("/up".into())), ..RunOptions::default() };
        let sent = options.with(json!({"image": "app", "run_options": 5}));
        assert_eq!(sent, json!({"image": "app", "run_options": {"ready": {"http": "/up"}}}));
        assert_eq!(RunOptions::of(&sent), Ok(options));
        assert_eq!(RunOptions::default().with(sent), json!({"image": "app"}));
        assert_eq!(RunOptions::of(&json!({"image": "app"})), Ok(RunOptions::default()));
    }

    #[test]
    fn the_variables_of_a_key_travel_in_env_and_override_those_of_the_template() {
        let options = RunOptions { key_env: [("A".into(), "key's".into())].into(), ..RunOptions::default() };
        let sent = options.with(json!({"env": {"A": "default", "B": "kept"}}));
        assert_eq!(sent, json!({"env": {"A": "key's", "B": "kept"}, "run_options": {}}));
    }

    #[test]
    fn each_wrong_option_is_named() {
        let field = |options: Value| {
            serde_json::from_value::<RunOptions>(options).unwrap().check().map_err(|error| error.field).err()
        };
        for good in
            [json!({}), json!({"grace_seconds": 0, "ready": "none"}), json!({"ready": {"http": "/a?b=c"}})]
        {
            assert_eq!(field(good), None);
        }
        assert_eq!(
            field(json!({"grace_seconds": GRACE_SECONDS_MAX + 1})),
            Some("spawn_config.grace_seconds")
        );
        for path in ["", "up", "/a b", "/\r\n", "/é"] {
            assert_eq!(field(json!({"ready": {"http": path}})), Some("spawn_config.ready.http"), "{path:?}");
        }
    }

    #[test]
    fn a_liveness_check_has_defaults_that_are_not_sent() {
        let options = RunOptions { live: Some(LiveCheck::new("/up")), ..RunOptions::default() };
        let sent = options.with(json!({"image": "app"}));
        assert_eq!(sent["run_options"], json!({"live": {"http": "/up"}}));
        let live = RunOptions::of(&sent).unwrap().live.unwrap();
        assert_eq!((live.interval(), live.failures_max()), (Duration::from_secs(10), 3));
    }

    #[test]
    fn each_wrong_field_of_a_liveness_check_is_named() {
        let field = |live: Value| RunOptions::of(&json!({KEY: {"live": live}})).err().map(|e| e.field);
        assert_eq!(field(json!({"http": "/a?b", "every_seconds": 1, "failures": LIVE_FAILURES_MAX})), None);
        for (live, expected) in [
            (json!({"tcp": true}), "spawn_config"),
            (json!({"http": "/a b"}), "spawn_config.live.http"),
            (json!({"http": "/", "every_seconds": 0}), "spawn_config.live.every_seconds"),
            (json!({"http": "/", "every_seconds": 3601}), "spawn_config.live.every_seconds"),
            (json!({"http": "/", "failures": 0}), "spawn_config.live.failures"),
        ] {
            assert_eq!(field(live), Some(expected));
        }
    }
}
