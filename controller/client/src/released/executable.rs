//! Executables and their run options in version 0.3.

use super::{convert, unchecked};
use holdfast_api::http::{self as today, LiveCheck, ProcessLimits, ReadyCheck};
use holdfast_api::{FieldError, LeaseConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

#[derive(Debug, Clone, PartialEq)]
pub enum Executable {
    Process(ProcessExecutable),
    Docker(DockerExecutable),
}

impl Executable {
    pub fn parse(value: &Value) -> Result<Self, FieldError> {
        let parsed = match today::Executable::parse(value)? {
            today::Executable::Process(process) => convert(&process).map(Self::Process),
            today::Executable::Docker(container) => convert(&container).map(Self::Docker),
        };
        parsed.map_err(unchecked)
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProcessExecutable {
    pub command: Vec<String>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    pub cwd: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_limits: Option<ProcessLimits>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DockerExecutable {
    pub image: String,
    pub pull_policy: Option<String>,
    pub credentials: Option<Value>,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    #[serde(default)]
    pub resource_limits: Value,
    pub mount: Option<Value>,
    pub network_name: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOptions {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_timeout_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<ReadyCheck>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

impl RunOptions {
    fn today(&self) -> today::RunOptions {
        let Self { grace_seconds, ready_timeout_seconds, ready, request_id } = self.clone();
        today::RunOptions { grace_seconds, ready_timeout_seconds, ready, request_id, ..Default::default() }
    }

    pub fn check(&self) -> Result<(), FieldError> {
        self.today().check()
    }

    pub fn of(executable: &Value) -> Result<Self, FieldError> {
        executable.get("run_options").map_or_else(|| Ok(Self::default()), Self::deserialize).map_err(|e| {
            FieldError::new("spawn_config", format!("has options that this drone does not know: {e}"))
        })
    }

    pub fn request_id_of(executable: &Value) -> Option<&str> {
        today::RunOptions::request_id_of(executable)
    }

    pub fn lease_of(executable: &Value) -> Option<LeaseConfig> {
        today::RunOptions::lease_of(executable)
    }

    pub fn add_lease(executable: &mut Value, lease: LeaseConfig) {
        Self::add(executable, "lease", json!(lease));
    }

    pub fn live_of(executable: &Value) -> Result<Option<LiveCheck>, FieldError> {
        let Some(live) = executable.pointer("/run_options/live") else { return Ok(None) };
        let live = LiveCheck::deserialize(live).map_err(|e| {
            FieldError::new("spawn_config.live", format!("is not understood by this drone: {e}"))
        })?;
        live.check().map(|()| Some(live))
    }

    pub fn add_live(executable: &mut Value, live: &LiveCheck) {
        Self::add(executable, "live", json!(live));
    }

    fn add(executable: &mut Value, name: &str, value: Value) {
        if let Some(fields) = executable.as_object_mut()
            && let Value::Object(options) = fields.entry("run_options").or_insert_with(|| json!({}))
        {
            options.insert(name.to_owned(), value);
        }
    }

    pub fn with(&self, executable: Value) -> Value {
        self.today().with(executable)
    }

    pub fn grace_ms(&self) -> i64 {
        self.today().grace_ms()
    }

    pub fn ready_timeout(&self) -> Duration {
        self.today().ready_timeout()
    }
}
