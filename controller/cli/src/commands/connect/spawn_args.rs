use super::env_file;
use crate::common::{CliError, usage};
use clap::{ArgGroup, Args, value_parser};
use holdfast_api::FieldError;
use holdfast_api::files::{FilesConfig, OnLoss, SaveMode};
use holdfast_api::files_record::{EVERY_SECONDS_MAX, LIMIT_MAX};
use holdfast_api::http::{LiveCheck, Permission, ReadyCheck, SpawnConfig};
use holdfast_api::lease::{BACKEND_TTL_MS_MIN, parse_duration_ms};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::names::{check_cluster, check_name, check_subdomain};
use holdfast_api::written::read_text;
use holdfast_settings::{checked, duration_ms, size_bytes};
use serde_json::{Map, Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};

/// The image or command that a new backend runs.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("executable").args(["image", "command"]))]
pub(crate) struct SpawnArgs {
    /// Container image to start
    #[arg(long)]
    image: Option<String>,
    /// Command to start; it must listen on $PORT
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
    #[command(flatten)]
    how: How,
}

/// Flags that affect only a newly started backend.
#[derive(Debug, Args)]
#[group(requires = "executable")]
#[command(next_help_heading = "New backend")]
struct How {
    /// Id of the new backend; it must never have been used before
    #[arg(long, value_parser = checked("id", check_name))]
    id: Option<String>,
    /// Cluster to start the backend in; if omitted, the controllers' default cluster
    #[arg(long, value_name = "HOST:PORT", value_parser = checked("cluster", check_cluster))]
    cluster: Option<String>,
    /// Start the backend only on a drone with this label; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    label: Vec<(String, String)>,
    /// Environment variable of the backend; may be repeated, and overrides --env-file
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    env: Vec<(String, String)>,
    /// A .env file for the backend's environment; $NAME in it is not expanded. May be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Give the backend a directory that outlives it: one for its key, or with =PATH that path below the
    /// drone's --mount-base, shared by all keys that name it. Even "true" is taken as a path
    #[arg(long, value_name = "PATH", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    mount: Option<String>,
    /// Give the key a directory, $HOLDFAST_FILES_DIR, that is saved as it changes and follows the key to other drones.
    /// It is also a command's HOME, unless --env sets that
    #[arg(long, conflicts_with = "mount")]
    files: bool,
    /// Which output waits until --files are saved. always (the default): every byte sent to a client,
    /// including reads, streams and WebSockets. response: responses to methods other than GET, HEAD and
    /// OPTIONS. interval: none
    #[arg(long, value_name = "response|interval|always", value_parser = save_mode, requires = "files")]
    save: Option<SaveMode>,
    /// Save changes to --files every this many seconds, with any --save; by default 10
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..=i64::from(EVERY_SECONDS_MAX)), requires = "files")]
    every_seconds: Option<u32>,
    /// If the machine with unsaved --files is lost: resume from the last save, or wait for the machine; by
    /// default resume
    #[arg(long, value_name = "resume|wait", value_parser = on_loss, requires = "files")]
    on_loss: Option<OnLoss>,
    /// Do not save paths in --files that match this pattern, as in .gitignore; may be repeated
    #[arg(long, value_name = "PATTERN", requires = "files")]
    exclude: Vec<String>,
    /// Kill the backend if its --files grow beyond this many bytes, counting excluded files
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..=LIMIT_MAX), requires = "files")]
    max_bytes: Option<u64>,
    /// Kill the backend if its --files grow beyond this many files, directories and links
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u64).range(1..=LIMIT_MAX), requires = "files")]
    max_files: Option<u64>,
    /// Terminate the backend after this long without a connection
    #[arg(long = "max-idle", value_name = "DURATION", value_parser = seconds("max-idle"))]
    max_idle_seconds: Option<i32>,
    /// Let the backend suspend --max-idle through its socket, $HOLDFAST_SOCKET. Only a template can allow alarms
    #[arg(long, value_name = "awake", value_parser = permission)]
    allow: Option<Permission>,
    /// Terminate the backend this long after it starts
    #[arg(long = "lifetime", value_name = "DURATION", value_parser = seconds("lifetime"))]
    lifetime_seconds: Option<i32>,
    /// Time between SIGTERM and SIGKILL when the backend is terminated; by default 30s
    #[arg(long = "grace", value_name = "DURATION", value_parser = seconds("grace"))]
    grace_seconds: Option<i32>,
    /// How long the key stays held if its machine dies: at least 6s; by default 60s, unless the cluster's
    /// --lease sets another expiry. The backend survives a cluster outage of half as long
    #[arg(long = "ttl", value_name = "DURATION", value_parser = duration_ms("ttl", BACKEND_TTL_MS_MIN..=u64::MAX))]
    ttl_ms: Option<u64>,
    /// When the backend counts as ready: once GET of /PATH succeeds, once it accepts connections (tcp), or at
    /// once (none); by default on any HTTP response
    #[arg(long, value_name = "/PATH|tcp|none", value_parser = ready_check)]
    ready: Option<ReadyCheck>,
    /// Terminate the backend if it is not ready after this long; by default 5m
    #[arg(long = "ready-timeout", value_name = "DURATION", value_parser = seconds("ready-timeout"))]
    ready_timeout_seconds: Option<i32>,
    /// Terminate the backend when GET of this path keeps failing
    #[arg(long, value_name = "/PATH")]
    live: Option<String>,
    /// Time between two probes of --live; by default 10s
    #[arg(long = "live-every", value_name = "DURATION", value_parser = seconds("live-every"), requires = "live")]
    live_every_seconds: Option<i32>,
    /// Consecutive failures of --live that terminate the backend; by default 3
    #[arg(long, value_name = "NUMBER", requires = "live")]
    live_failures: Option<u32>,
    /// Send HTTP health checks with the host name and headers of a visitor's request; without --ready, the
    /// backend is ready once GET / returns a status below 500 other than 400 and 421
    #[arg(long)]
    probe_as_visitor: bool,
    /// Use one token for all connections, valid until the backend terminates; it has no user and cannot be revoked
    #[arg(long)]
    static_token: bool,
    /// Serve the backend on this subdomain of the cluster
    #[arg(long, value_parser = checked("subdomain", check_subdomain))]
    subdomain: Option<String>,
    /// Memory limit, in bytes or as in 500MB or 2GiB
    #[arg(long, value_name = "SIZE", value_parser = size_bytes("memory", u64::MAX))]
    memory: Option<u64>,
    /// CPU limit, in percent of one CPU
    #[arg(long, value_name = "NUMBER")]
    cpu_percent: Option<u64>,
    /// For a command: its working directory
    #[arg(long, value_name = "DIR", conflicts_with = "image")]
    cwd: Option<String>,
    /// For a command: the user of the drone's machine to run it as
    #[arg(long, value_name = "USER[:GROUP]", conflicts_with = "image")]
    run_as: Option<String>,
    /// For a command: limit of processes and threads
    #[arg(long, value_name = "NUMBER", conflicts_with = "image")]
    max_processes: Option<u64>,
    /// For an image: when to pull it; by default IfNotPresent
    #[arg(long, value_parser = ["IfNotPresent", "Always", "Never"], value_name = "POLICY", conflicts_with = "command")]
    pull: Option<String>,
    /// For an image: file with one line, USER:PASSWORD, for its registry
    #[arg(long, value_name = "FILE", conflicts_with = "command")]
    registry_auth_file: Option<PathBuf>,
    /// For an image: the container's network
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    network: Option<String>,
    /// For an image: disk limit, in bytes or as in 500MB or 2GiB
    #[arg(long, value_name = "SIZE", value_parser = size_bytes("disk", u64::MAX), conflicts_with = "command")]
    disk: Option<u64>,
    /// For an image: limit of CPU time in total
    #[arg(long = "cpu-time", value_name = "DURATION", value_parser = seconds("cpu-time"), conflicts_with = "command")]
    cpu_time_seconds: Option<i32>,
    /// For an image: period over which --cpu-percent is enforced
    #[arg(long = "cpu-period", value_name = "DURATION", value_parser = duration_ms("cpu-period", 1..=1_000), conflicts_with = "command")]
    cpu_period_ms: Option<u64>,
}

impl SpawnArgs {
    /// Builds the spawn config. Returns `None` if neither an image nor a command was given.
    pub(crate) fn config(&self, pool: &str) -> Result<Option<SpawnConfig>, CliError> {
        let how = &self.how;
        let mut executable = match &self.image {
            Some(image) => json!({
                "image": image,
                "pull_policy": how.pull,
                "network_name": how.network,
                "credentials": how.registry_auth_file.as_deref().map(credentials).transpose()?,
                "resource_limits": given(json!({
                    "memory_limit_bytes": how.memory,
                    "cpu_period_percent": how.cpu_percent,
                    "cpu_period": how.cpu_period_ms.map(|ms| ms * 1_000),
                    "cpu_time_limit": how.cpu_time_seconds,
                    "disk_limit_bytes": how.disk,
                })),
            }),
            None if self.command.is_empty() => return Ok(None),
            None => json!({
                "command": self.command,
                "cwd": how.cwd,
                "user": how.run_as,
                "resource_limits": given(json!({
                    "memory_limit_bytes": how.memory,
                    "cpu_percent": how.cpu_percent,
                    "processes_max": how.max_processes,
                })),
            }),
        };
        executable["env"] = how.environment()?.into();
        executable["mount"] =
            how.mount.as_ref().map(|path| if path.is_empty() { json!(true) } else { json!(path) }).into();
        let mut config = SpawnConfig::new(given(executable))
            .with_pool(pool)
            .with_static_token(how.static_token)
            .with_allow(how.allow)
            .with_labels(how.label.iter().cloned().collect());
        config.id.clone_from(&how.id);
        config.cluster.clone_from(&how.cluster);
        config.subdomain.clone_from(&how.subdomain);
        config.ready.clone_from(&how.ready);
        config.lifetime_limit_seconds = how.lifetime_seconds;
        config.max_idle_seconds = how.max_idle_seconds;
        config.grace_seconds = how.grace_seconds.map(i32::unsigned_abs);
        config.ready_timeout_seconds = how.ready_timeout_seconds.map(i32::unsigned_abs);
        config.ttl_ms = how.ttl_ms;
        config.probe_as_visitor = how.probe_as_visitor.then_some(true);
        config.files = how.files.then(|| how.files_config());
        config.live = how.live.as_deref().map(|path| {
            let mut live = LiveCheck::new(path);
            live.every_seconds = how.live_every_seconds.map(i32::unsigned_abs);
            live.failures = how.live_failures;
            live
        });
        Ok(Some(config))
    }
}

impl How {
    fn files_config(&self) -> FilesConfig {
        let mut config = FilesConfig::default().with_exclude(&self.exclude);
        config.save = self.save.unwrap_or(config.save);
        config.every_seconds = self.every_seconds.unwrap_or(config.every_seconds);
        config.on_loss = self.on_loss.unwrap_or(config.on_loss);
        config.max_bytes = self.max_bytes;
        config.max_files = self.max_files;
        config
    }

    fn environment(&self) -> Result<Map<String, Value>, CliError> {
        let mut variables = Vec::new();
        for path in &self.env_file {
            variables.extend(read_env_file(path, |_| true)?);
        }
        variables.extend(self.env.iter().cloned());
        Ok(variables.into_iter().map(|(name, value)| (name, value.into())).collect())
    }
}

/// Removes the null fields of `object`. Returns null if no field remains.
fn given(mut object: Value) -> Value {
    let Value::Object(fields) = &mut object else { return object };
    fields.retain(|_, value| !value.is_null());
    if fields.is_empty() { Value::Null } else { object }
}

pub(crate) fn read_env_file(
    path: &Path,
    is_name: fn(&str) -> bool,
) -> Result<Vec<(String, String)>, CliError> {
    from_file("--env-file", path, |text| env_file::parse(text, is_name))
}

fn credentials(path: &Path) -> Result<Value, CliError> {
    from_file("--registry-auth-file", path, |text| {
        match text.trim_end_matches(['\r', '\n']).split_once(':') {
            Some((username, password)) if !password.contains('\n') => {
                Ok(json!({"username": username, "password": password}))
            }
            _ => Err("must hold one line, USER:PASSWORD".to_owned()),
        }
    })
}

pub(crate) fn from_file<T>(
    flag: &str,
    path: &Path,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, CliError> {
    let text = File::open(path).and_then(|file| read_text(file, BODY_BYTES_MAX as u64));
    text.map_err(|error| error.to_string())
        .and_then(|text| parse(&text))
        .map_err(|problem| usage!("{flag} {}: {problem}", path.display()))
}

fn ready_check(text: &str) -> Result<ReadyCheck, String> {
    match text {
        "tcp" => Ok(ReadyCheck::Tcp),
        "none" => Ok(ReadyCheck::None),
        path if path.starts_with('/') => Ok(ReadyCheck::Http(path.to_owned())),
        _ => Err("must be a path that begins with '/', tcp or none".to_owned()),
    }
}

fn save_mode(text: &str) -> Result<SaveMode, String> {
    serde_json::from_value(text.into()).map_err(|_| "must be response, interval or always".to_owned())
}

fn on_loss(text: &str) -> Result<OnLoss, String> {
    serde_json::from_value(text.into()).map_err(|_| "must be resume or wait".to_owned())
}

fn permission(text: &str) -> Result<Permission, &'static str> {
    (text == "awake").then_some(Permission::Awake).ok_or("must be awake; only a template can allow alarm")
}

pub(crate) fn name_and_value(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("must be NAME=VALUE".to_owned()),
    }
}

/// Returns a parser for durations that must be whole seconds, as the API requires.
pub(crate) fn seconds(flag: &'static str) -> impl Fn(&str) -> Result<i32, FieldError> + Clone {
    move |text| {
        let ms = parse_duration_ms(flag, text)?;
        let seconds = if ms.is_multiple_of(1_000) { i32::try_from(ms / 1_000).ok() } else { None };
        seconds.ok_or_else(|| {
            FieldError::new(flag, format!("must be whole seconds, at most {} s, got {text}", i32::MAX))
        })
    }
}
