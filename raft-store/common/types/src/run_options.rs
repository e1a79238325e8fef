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

/// The field of a spawn message's executable in which a drone gets these options.
const KEY: &str = "run_options";
/// [`RunOptions::grace_seconds`] if there are none.
const GRACE_SECONDS_DEFAULT: u32 = 30;
/// [`RunOptions::drain_seconds`] of a template's backend if there are none.
const DRAIN_SECONDS_DEFAULT: u32 = 10;
/// [`RunOptions::ready_timeout_seconds`] if there are none.
const READY_TIMEOUT_SECONDS_DEFAULT: u32 = 300;
/// The default of [`LiveCheck::every_seconds`].
const LIVE_EVERY_SECONDS_DEFAULT: u32 = 10;
/// The default of [`LiveCheck::failures`].
const LIVE_FAILURES_DEFAULT: u32 = 3;

/// What a `spawn_config` asks of the drone besides the executable, and what the controller adds when it sends
/// the spawn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    /// Time between SIGTERM and SIGKILL of an end that was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_seconds: Option<u32>,
    /// Longest wait for open requests before that SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// A backend that is not ready within this time after its start is ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_timeout_seconds: Option<u32>,
    /// When it is ready; if absent, when `HEAD /` gets any HTTP answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<ReadyCheck>,
    /// The id that the caller gave the connect, for logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// A ready backend that fails this check is terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<LiveCheck>,
    /// The key's own timeline. Without one, the key has that of the controller's handshake.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    /// Set if the key has files. Only drones with a store get such a backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesConfig>,
    /// What the backend may ask for on its socket.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<Permission>,
    /// Why a backend was started from its template. Absent for any other, which a connect has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_by: Option<StartCause>,
    /// The backend's `HOLDFAST_PROXY_SECRET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_secret: Option<String>,
    /// Controllers have no use for the backend's connections, so the drone need not poll them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_idle_limit: bool,
    /// The key's own variables. A drone gets them in the executable's `env`, so it passes them on
    /// without storing them.
    #[serde(skip)]
    pub key_env: BTreeMap<String, String>,
    /// Only drones that isolate their backends get a start that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress: Option<Egress>,
    /// Every HTTP probe looks like a visitor's request, and the default readiness check fails on 400, 421
    /// and any status from 500.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub probe_as_visitor: bool,
    /// Where visitors reach the backend, as `SCHEME://HOST`, for its probes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub visitor_origins: Vec<String>,
    /// With it, the drone archives the backend's output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Box<Provenance>>,
    /// The code of its template. Only drones whose condition has `mounts_code` get such a start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Box<Code>>,
}

/// What decides, besides its key, who may read a backend's output once the controllers have forgotten it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Provenance {
    /// The id of the cluster that has started it.
    pub cluster_id: String,
    /// The template that it was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
}

/// A request on a backend's socket that overrides the operator's limits, and therefore must be allowed.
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
    /// When `GET` of this path returns a status from 200 to 399.
    #[schema(value_type = schemas::ReadyPath)]
    Http(String),
    /// When it accepts connections.
    Tcp,
    /// As soon as it is started.
    None,
}

/// A liveness check: the drone probes a ready backend, and terminates it once it has failed enough probes in a row.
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
    /// A check of this path, with the default interval and number of failures.
    pub fn new(http: impl Into<String>) -> Self {
        Self { http: http.into(), ..Self::default() }
    }

    builders! {
        with_every_seconds(every_seconds: u32) = Some(every_seconds);
        with_failures(failures: u32) = Some(failures);
    }

    /// Checks every field.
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

    /// The time between two probes, and the timeout of each.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.every_seconds.unwrap_or(LIVE_EVERY_SECONDS_DEFAULT).into())
    }

    /// The number of consecutive failed probes that terminates the backend.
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
    /// Checks every field.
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

    /// The options that came with an executable. An error if a drone cannot carry them out.
    pub fn of(executable: &Value) -> Result<Self, FieldError> {
        let Some(options) = executable.get(KEY) else { return Ok(Self::default()) };
        let options = Self::deserialize(options).map_err(|e| {
            FieldError::new("spawn_config", format!("has options that this drone does not know: {e}"))
        })?;
        options.live.as_ref().map_or(Ok(()), LiveCheck::check)?;
        Ok(options)
    }

    /// The request id that came with an executable, without a look at the other options.
    pub fn request_id_of(executable: &Value) -> Option<&str> {
        executable.get(KEY)?.get("request_id")?.as_str()
    }

    /// The `lease` that came with an executable, even if the other options cannot be read.
    pub fn lease_of(executable: &Value) -> Option<LeaseConfig> {
        LeaseConfig::deserialize(executable.get(KEY)?.get("lease")?).ok()
    }

    /// The executable with these options, for a drone.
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

    /// Time between SIGTERM and SIGKILL, in milliseconds.
    pub fn grace_ms(&self) -> i64 {
        i64::from(self.grace_seconds.unwrap_or(GRACE_SECONDS_DEFAULT)) * 1000
    }

    /// Longest wait for open requests before SIGTERM, in milliseconds. By default only a template's backend
    /// gets one, since proxies hold the new requests of no other.
    pub fn drain_ms(&self) -> i64 {
        let default = if self.started_by.is_some() { DRAIN_SECONDS_DEFAULT } else { 0 };
        i64::from(self.drain_seconds.unwrap_or(default)) * 1000
    }

    /// How long the backend may take to get ready.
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
