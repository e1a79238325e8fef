//! The executable of a backend: a process, or a container in Plane's format.

use crate::field_schemas as schemas;
use crate::limits::{CPU_PERCENT, EXEC_STRING_BYTES_MAX, MEMORY_LIMIT_BYTES, PROCESSES_MAX, USER_BYTES_MAX};
use crate::message::without_string;
use holdfast_types::FieldError;
use holdfast_types::names::check_text;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

const FIELD: &str = "spawn_config.executable";
const COMMAND: &str = "spawn_config.executable.command";
const ENV: &str = "spawn_config.executable.env";
const LIMITS: &str = "spawn_config.executable.resource_limits";

/// The program that a backend runs: a process if there is a `command`, and otherwise a container.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
#[serde(untagged)]
pub enum Executable {
    /// A command on the drone's machine.
    Process(ProcessExecutable),
    /// A container.
    Docker(DockerExecutable),
}

/// A backend that runs as a plain process on the drone's machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ProcessExecutable {
    /// Program and arguments; at least the program.
    #[schema(value_type = Vec<schemas::Argument>, min_items = 1)]
    pub command: Vec<String>,
    /// Added to the environment; variables set by Holdfast take precedence.
    #[serde(default)]
    #[schema(value_type = schemas::Environment)]
    pub env: BTreeMap<String, String>,
    /// The working directory. Defaults to the first of these that the backend has: the key's files, `mount`,
    /// the template's code, the backend's own directory.
    #[serde(default)]
    #[schema(value_type = Option<schemas::Argument>)]
    pub cwd: Option<String>,
    /// `USER` or `USER:GROUP` to run as, by name or numeric id on the drone's machine. Defaults to the
    /// drone's own user. A drone with `--backend-user` defaults to that user instead, and rejects any other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::User>)]
    pub user: Option<String>,
    /// Resource limits for all of the backend's processes combined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_limits: Option<ProcessLimits>,
    /// A directory to start in: a path under the drone's `--mount-base`, or `true` for one named after the
    /// key. `HOLDFAST_MOUNT_DIR` contains the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::Mount>)]
    pub mount: Option<Value>,
}

/// Limits of a process backend. A drone that cannot enforce them does not start it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProcessLimits {
    /// Limit on memory plus swap. If it is exceeded, the kernel kills the largest process.
    #[schema(value_type = Option<schemas::MemoryBytes>)]
    pub memory_limit_bytes: Option<u64>,
    /// Percent of one CPU; 200 means two CPUs.
    #[schema(value_type = Option<schemas::CpuPercent>)]
    pub cpu_percent: Option<u64>,
    /// Maximum number of processes and threads.
    #[schema(value_type = Option<schemas::ProcessCount>)]
    pub processes_max: Option<u64>,
}

/// A backend that runs as a container, in the format of Plane's `DockerExecutorConfig`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DockerExecutable {
    /// Image reference.
    #[schema(min_length = 1)]
    pub image: String,
    /// `IfNotPresent` (default), `Always` or `Never`.
    #[serde(default)]
    #[schema(value_type = Option<schemas::PullPolicy>)]
    pub pull_policy: Option<String>,
    /// Credentials for the image registry: `{username, password}`.
    #[serde(default)]
    #[schema(value_type = Option<schemas::RegistryCredentials>)]
    pub credentials: Option<Value>,
    /// Added to the environment; variables set by Holdfast take precedence.
    #[serde(default)]
    #[schema(value_type = schemas::ContainerEnvironment)]
    pub env: BTreeMap<String, String>,
    /// CPU, memory and disk limits.
    #[serde(default)]
    #[schema(value_type = Option<schemas::ContainerLimits>)]
    pub resource_limits: Value,
    /// A directory to mount: a path under the drone's `--mount-base`, or `true` for one named after the key.
    #[serde(default)]
    #[schema(value_type = Option<schemas::Mount>)]
    pub mount: Option<Value>,
    /// Docker network.
    #[serde(default)]
    pub network_name: Option<String>,
    /// Whether the engine's init runs as process 1, to reap orphans and forward signals. By default it does
    /// only if the image's command is `sleep` or `tail -f /dev/null`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    /// Unsupported for containers. A drone with `--backend-user` refuses a stored template that sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore, value_type = Object)]
    pub user: Option<Value>,
}

impl Executable {
    /// Parses and validates a process or a container.
    pub fn parse(value: &Value) -> Result<Self, FieldError> {
        let Some(object) = value.as_object() else {
            return Err(FieldError::new(
                FIELD,
                "must be an object with a command (process) or an image (container)",
            ));
        };
        object.get("env").map_or(Ok(()), check_env_types)?;
        if object.contains_key("command") {
            check_limits(&value["resource_limits"])?;
            if !matches!(value["mount"], Value::Null | Value::Bool(_) | Value::String(_)) {
                return Err(FieldError::new(
                    "spawn_config.executable.mount",
                    "must be true, false or a path",
                ));
            }
            let process: ProcessExecutable = serde_json::from_value(value.clone())
                .map_err(|e| FieldError::new(FIELD, format!("is not a process: {}", without_string(&e))))?;
            process.check()?;
            Ok(Self::Process(process))
        } else if object.contains_key("image") {
            let docker: DockerExecutable = serde_json::from_value(value.clone())
                .map_err(|e| FieldError::new(FIELD, format!("is not a container: {}", without_string(&e))))?;
            if docker.image.is_empty() {
                return Err(FieldError::new("spawn_config.executable.image", "must not be empty"));
            }
            check_variables(&docker.env)?;
            Ok(Self::Docker(docker))
        } else {
            Err(FieldError::new(FIELD, "must have a command (process) or an image (container)"))
        }
    }
}

impl ProcessExecutable {
    fn check(&self) -> Result<(), FieldError> {
        match self.command.first() {
            None => return Err(FieldError::new(COMMAND, "must contain at least a program")),
            Some(program) if program.is_empty() => {
                return Err(FieldError::new(
                    COMMAND,
                    "must begin with the name of a program, which is empty",
                ));
            }
            Some(_) => {}
        }
        let strings = self.command.iter().chain(self.env.keys()).chain(self.env.values()).chain(&self.cwd);
        if strings.into_iter().any(|s| s.contains('\0')) {
            return Err(FieldError::new(FIELD, "has a NUL byte in a string, which no program can receive"));
        }
        if let Some(user) = &self.user {
            const USER: &str = "spawn_config.executable.user";
            if user.is_empty() {
                return Err(FieldError::new(USER, "must not be empty"));
            }
            check_text(USER, user, USER_BYTES_MAX)?;
        }
        if self.env.keys().any(|k| k.is_empty() || k.contains('=')) {
            return Err(FieldError::new(ENV, "has a name that is empty or contains '='"));
        }
        if let Some((at, long)) =
            self.command.iter().enumerate().find(|(_, argument)| argument.len() > EXEC_STRING_BYTES_MAX)
        {
            let bytes = long.len();
            return Err(FieldError::new(
                COMMAND,
                format!(
                    "has {bytes} bytes at position {at}, and Linux allows {EXEC_STRING_BYTES_MAX} for one argument"
                ),
            ));
        }
        check_variables(&self.env)
    }
}

/// Validates the raw JSON of [`ProcessLimits`] before serde does, so that an error names the invalid limit.
fn check_limits(limits: &Value) -> Result<(), FieldError> {
    if !limits.is_object() && !limits.is_null() {
        return Err(FieldError::new(LIMITS, "must be an object"));
    }
    let given = limits.as_object().into_iter().flatten();
    for (name, given) in given.filter(|(_, given)| !given.is_null()) {
        let allowed = match name.as_str() {
            "memory_limit_bytes" => MEMORY_LIMIT_BYTES,
            "cpu_percent" => CPU_PERCENT,
            "processes_max" => PROCESSES_MAX,
            // Reject unknown limits, because the caller would rely on a limit that nothing enforces.
            _ => {
                let problem = format!(
                    "has {name:.64}, but a process takes only memory_limit_bytes, cpu_percent and processes_max"
                );
                return Err(FieldError::new(LIMITS, problem));
            }
        };
        if !given.as_u64().is_some_and(|limit| allowed.contains(&limit)) {
            let problem = format!("must have a {name} of {allowed:?}, got {:.64}", given.to_string());
            return Err(FieldError::new(LIMITS, problem));
        }
    }
    Ok(())
}

/// Returns a variable's name for an error message, dropping the value if it was written as `NAME=value`.
fn shown_name(name: &str) -> String {
    name.chars().take_while(|letter| *letter != '=').take(64).collect()
}

/// Checks the JSON of `env` before serde does, whose error would quote a value.
fn check_env_types(env: &Value) -> Result<(), FieldError> {
    let variables = env.as_object().ok_or_else(|| FieldError::new(ENV, "must be an object of strings"))?;
    variables.iter().find(|(_, value)| !value.is_string()).map_or(Ok(()), |(name, _)| {
        Err(FieldError::new(ENV, format!("must have a string as the value of {:?}", shown_name(name))))
    })
}

/// Rejects a variable that is too long for `execve`.
fn check_variables(env: &BTreeMap<String, String>) -> Result<(), FieldError> {
    // The extra byte is the `=` between name and value.
    let bytes = |(name, value): &(&String, &String)| name.len() + value.len() + 1;
    match env.iter().find(|variable| bytes(variable) > EXEC_STRING_BYTES_MAX) {
        None => Ok(()),
        Some(long) => {
            let name = shown_name(long.0);
            let bytes = bytes(&long);
            let problem = format!(
                "has {bytes} bytes in {name:?}, and Linux allows {EXEC_STRING_BYTES_MAX} for one variable"
            );
            Err(FieldError::new(ENV, problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_limit_that_no_process_can_have_is_named() {
        let parse = |limits: Value| Executable::parse(&json!({"command": ["a"], "resource_limits": limits}));
        for limits in [json!(null), json!({}), json!({"cpu_percent": 250, "cpu_period": null})] {
            parse(limits).unwrap();
        }
        assert_eq!(parse(json!([1, 1, 1])).unwrap_err().field, LIMITS);
        for (name, value) in [
            ("memory_limit_bytes", json!(512)),
            ("memory_limit_bytes", json!("1G")),
            ("cpu_percent", json!(0)),
            ("cpu_percent", json!(1.5)),
            ("processes_max", json!(-1)),
            ("processes_max", json!(u64::MAX)),
            ("cpu_period_percent", json!(50)),
            ("memory_limit", json!(1 << 30)),
        ] {
            let refused = parse(json!({name: value})).unwrap_err();
            assert!(refused.field == LIMITS && refused.to_string().contains(name), "{refused}");
        }
    }

    #[test]
    fn a_refusal_quotes_no_value_of_a_variable() {
        for (executable, named) in [
            (json!({"image": "i", "env": {"PIN": 7391}}), "\"PIN\""),
            (json!({"command": ["a"], "env": {"PIN=7391": null}}), "\"PIN\""),
            (json!({"image": "i", "env": "PIN=7391"}), "env must be an object"),
            (json!({"command": "PIN=7391 a \", expected 7391"}), "string, expected a sequence"),
        ] {
            let refused = Executable::parse(&executable).unwrap_err().to_string();
            assert!(refused.contains(named) && !refused.contains("7391"), "{refused}");
        }
    }

    #[test]
    fn the_mount_of_a_process_is_a_boolean_or_a_path() {
        let parse = |mount: Value| Executable::parse(&json!({"command": ["a"], "mount": mount}));
        let Ok(Executable::Process(process)) = parse(json!("a/b")) else { panic!("no process") };
        assert_eq!(process.mount, Some(json!("a/b")));
        assert_eq!(parse(json!(1)).unwrap_err().field, "spawn_config.executable.mount");
    }

    /// A string longer than Linux's `MAX_ARG_STRLEN` would make every `execve` fail.
    #[test]
    fn a_string_that_no_exec_takes_is_refused_by_its_field() {
        let fits = "x".repeat(EXEC_STRING_BYTES_MAX);
        let long = "x".repeat(EXEC_STRING_BYTES_MAX + 1);
        let field = |executable| Executable::parse(&executable).map_err(|error| error.field).err();
        assert_eq!(field(json!({"command": ["a", fits]})), None);
        assert_eq!(field(json!({"command": ["a", long]})), Some(COMMAND));
        for program in ["command", "image"] {
            let executable = |value: &str| {
                let program_value = if program == "command" { json!(["a"]) } else { json!("a") };
                json!({program: program_value, "env": {"A": value}})
            };
            assert_eq!(field(executable(&fits[2..])), None);
            assert_eq!(field(executable(&fits[1..])), Some(ENV));
        }
    }
}
