//! `holdfast-drone --check-settings`: checks that a drone would start and keep its backends after a reload.
//!
//! The check runs beside the drone that is to be replaced, so it takes no lock, changes nothing in the data
//! directory, and sends no handshake to a controller.

use crate::config::{Config, RuntimeKind};
use crate::disk::data_dir::{STAGING_PREFIX, read_cluster_id};
use crate::disk::data_id::{self, Machine};
use crate::disk::small_files;
use crate::files::{FilesSettings, StoreVariables};
use crate::isolation::{check_isolation, network_config};
use crate::program::check::probe_isolation;
use crate::program::defaults;
use crate::program::last_settings::{LastSettings, command_line};
use crate::program::run::{
    EXIT_USAGE, MOUNT_BASE_WAIT, check_container_kills, drone_name, examine_mount_base, find_backend_user,
    isolation_refusal,
};
use crate::runtime::docker::{check_engine, check_engine_isolates};
use crate::runtime::mount_base;
use futures::future::join_all;
use holdfast_agent::{JOURNAL, JOURNAL_BYTES_MAX, Record};
use holdfast_api::offer::check_labels;
use holdfast_files::Members;
use holdfast_guard::probe;
use holdfast_link::discovery::try_as_drone;
use holdfast_logging::line;
use holdfast_settings::report;
use nix::unistd::{AccessFlags, access};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;

/// The first argument that selects the check. It is not in [`Config`], so no variable or file can set it.
pub const CHECK_SETTINGS_ARGUMENT: &str = "--check-settings";
const DRAIN_FIRST: &str = "undo the change, or drain the drone first";

/// Checks `flags`, the environment and the settings file, and prints each problem. Without `flags`, uses
/// those of the running drone (systemd's `MAINPID`), since a drop-in may override `ExecStart=`.
pub fn check_settings(flags: Vec<OsString>, store_variables: StoreVariables) -> ExitCode {
    let pid = std::env::var("MAINPID").ok().and_then(|pid| pid.parse::<i32>().ok());
    let running_args = if flags.is_empty() { pid.and_then(command_line) } else { None };
    let args = running_args.unwrap_or_else(|| [vec![OsString::from("holdfast-drone")], flags].concat());
    let config = match Config::read(args, |name| std::env::var_os(name)) {
        Ok(config) => config,
        Err(e) => return report(&e),
    };
    let problems = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let problems = runtime.block_on(problems(config, store_variables, pid));
            // Do not wait for threads that are stuck in a DNS lookup.
            runtime.shutdown_background();
            problems
        }
        Err(e) => vec![format!("cannot check the settings: {e}")],
    };
    if problems.is_empty() {
        line("holdfast-drone: the settings are usable");
        return ExitCode::SUCCESS;
    }
    for problem in problems {
        line(&format!("holdfast-drone: {problem}"));
    }
    ExitCode::from(EXIT_USAGE)
}

async fn problems(mut config: Config, store_variables: StoreVariables, pid: Option<i32>) -> Vec<String> {
    let data_dir = config.data_dir.canonicalize().unwrap_or_else(|_| config.data_dir.clone());
    let last = LastSettings::find(&data_dir, pid);
    let mut problems =
        Vec::from_iter(defaults::apply(&mut config, last.as_ref()).into_iter().map(str::to_owned));
    let config = &config;
    let backends = journals(&data_dir);
    let data_id = data_id::boot_id().and_then(|boot_id| data_id::kept(&data_dir, &Machine::read(&boot_id)));
    let data_id = data_id.unwrap_or_else(|e| {
        problems.push(format!("--data-dir {}: {e}", data_dir.display()));
        None
    });
    let name = drone_name(config.name.as_deref(), data_id.as_deref().unwrap_or_default());
    // A drone that joins another cluster kills its backends. So if it has any, the controllers must belong to
    // the cluster whose id is stored in the data directory.
    let cluster_id = if backends.is_empty() { None } else { read_cluster_id(&data_dir).ok().flatten() };
    let checks = [
        check_data_dir(&data_dir, last.as_ref()),
        check_runtime(config, &data_dir).await,
        check_isolate_backends(config, data_id.as_deref().unwrap_or_default()).await,
        find_backend_user(config).map(drop),
        FilesSettings::read(config, &Members::new(&config.controllers), store_variables, &data_dir).map(drop),
        check_mount_base(config, &data_dir, last.as_ref()),
        check_metrics(config, last.as_ref()),
        // A controller would reject a handshake with invalid labels.
        check_labels("labels", &config.labels.iter().cloned().collect()).map_err(|e| e.to_string()),
        check_controllers(config, &name, cluster_id.as_deref()).await,
    ];
    problems.extend(checks.into_iter().filter_map(Result::err));
    if TcpListener::bind((config.ip, 0)).is_err() {
        line(&format!(
            "warning: --ip {} is not an address of this machine, which is right only behind NAT",
            config.ip
        ));
    }
    if !backends.is_empty() {
        match (data_id, last) {
            (None, _) => problems.push(
                "the data directory has no valid data id, so the next drone would adopt no backend: drain the drone first"
                    .to_owned(),
            ),
            (Some(data_id), Some(last)) => {
                problems.extend(harmful_changes(&last, &LastSettings::of(config), &data_id, &backends));
            }
            (Some(_), None) => {
                line("warning: the running drone's settings are unknown, so a changed name, cluster or runtime is not noticed");
            }
        }
    }
    problems
}

/// Reads the journals of backends whose end no controller has acknowledged. An undecodable one is `None`.
fn journals(data_dir: &Path) -> Vec<Option<Record>> {
    let entries = std::fs::read_dir(data_dir.join("backends")).into_iter().flatten().flatten();
    entries
        .filter(|entry| !entry.file_name().to_string_lossy().starts_with(STAGING_PREFIX))
        .filter_map(|entry| small_files::read(&entry.path().join(JOURNAL), JOURNAL_BYTES_MAX).ok())
        .filter_map(|journal| journal.bytes().map(|bytes| Record::decode(bytes).ok()))
        .collect()
}

/// Describes the changed settings that would keep the next drone from renewing or supervising `backends`.
fn harmful_changes(
    last: &LastSettings,
    next: &LastSettings,
    data_id: &str,
    backends: &[Option<Record>],
) -> Vec<String> {
    let values = |settings: &LastSettings| {
        let has_files = backends.iter().flatten().any(|record| record.options.files.is_some());
        [
            ("name", drone_name(settings.name.as_deref(), data_id)),
            ("cluster", settings.cluster.clone()),
            ("runtime", if settings.runs_containers { "docker" } else { "process" }.to_owned()),
            ("files-store", if has_files { settings.files_store.clone() } else { None }.unwrap_or_default()),
        ]
    };
    let changed = values(last).into_iter().zip(values(next)).filter(|(before, after)| before != after);
    // Omit the new value, since an unvalidated store URL may contain a password.
    changed
        .map(|((flag, was), _)| {
            format!("--{flag} was {was:?}, and the running backends depend on it: {DRAIN_FIRST}")
        })
        .collect()
}

fn check_data_dir(data_dir: &Path, last: Option<&LastSettings>) -> Result<(), String> {
    let was = last.and_then(|last| last.data_dir.canonicalize().ok());
    if let Some(was) = was.filter(|was| was != data_dir && !journals(was).is_empty()) {
        return Err(format!("--data-dir was {was:?}, and the running backends depend on it: {DRAIN_FIRST}"));
    }
    // Accept an existing data directory even if it is read-only. A new one needs a writable parent.
    if data_dir.join("backends").is_dir() {
        return Ok(());
    }
    let existing = data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    access(existing, AccessFlags::W_OK | AccessFlags::X_OK)
        .map_err(|e| format!("--data-dir {}: {e}", data_dir.display()))
}

async fn check_runtime(config: &Config, data_dir: &Path) -> Result<(), String> {
    if config.runtime == RuntimeKind::Docker {
        check_container_kills(config)?;
        return check_engine(&config.docker_socket).await;
    }
    if config.shared_user {
        return Ok(());
    }
    let backends = data_dir.join("backends");
    let probed = if backends.is_dir() { probe(data_dir, &backends) } else { probe_isolation() };
    probed.map_err(|e| isolation_refusal(&e))
}

async fn check_isolate_backends(config: &Config, data_id: &str) -> Result<(), String> {
    if !config.isolates_backends() {
        return Ok(());
    }
    check_isolation(&network_config(config, data_id)).map_err(|refusal| refusal.to_string())?;
    match config.runtime {
        RuntimeKind::Docker => check_engine_isolates(&config.docker_socket).await,
        RuntimeKind::Process => Ok(()),
    }
}

fn check_mount_base(config: &Config, data_dir: &Path, last: Option<&LastSettings>) -> Result<(), String> {
    examine_mount_base(&mut config.clone(), data_dir, MOUNT_BASE_WAIT)?;
    // Check only a changed `--mount-base`, so that typos are caught but a storage outage blocks no reload.
    let is_new = |base: &&Path| last.is_none_or(|last| last.mount_base.as_deref() != Some(*base));
    let Some(base) = config.mount_base.as_deref().filter(is_new) else { return Ok(()) };
    mount_base::examine(base, MOUNT_BASE_WAIT)
        .map(drop)
        .map_err(|e| format!("--mount-base {}: {e}", base.display()))
}

fn check_metrics(config: &Config, last: Option<&LastSettings>) -> Result<(), String> {
    let own = last.and_then(|last| last.metrics_listen);
    let Some(address) = config.metrics_listen.filter(|address| Some(*address) != own) else { return Ok(()) };
    let overlaps_own = own.is_some_and(|own| {
        own.port() == address.port() && (own.ip().is_unspecified() || address.ip().is_unspecified())
    });
    match TcpListener::bind(address) {
        Err(e) if !(e.kind() == ErrorKind::AddrInUse && overlaps_own) => {
            Err(format!("--metrics-listen {address}: {e}"))
        }
        _ => Ok(()),
    }
}

/// Checks that at least one `--controller` URL accepts the drone. An outage fails the check too: it looks the
/// same as wrong URLs, and a restarted drone would need those URLs to find the cluster's members again.
async fn check_controllers(config: &Config, name: &str, cluster_id: Option<&str>) -> Result<(), String> {
    let urls = config.access.authorise(config.controllers.clone()).map_err(|e| e.to_string())?;
    let tls = config.access.tls().map_err(|e| e.to_string())?;
    let responses = join_all(urls.iter().map(|url| try_as_drone(url, &tls, &config.cluster))).await;
    let mut failures = Vec::new();
    for (url, response) in urls.iter().map(|url| url.as_str()).zip(responses) {
        let accepted = match response {
            Ok(accepted) => accepted,
            Err(why) => {
                failures.push(format!("{url}: {why}"));
                continue;
            }
        };
        if let Some((theirs, ours)) = accepted.cluster_id.zip(cluster_id).filter(|(a, b)| a.as_str() != *b) {
            return Err(format!(
                "--controller {url} belongs to cluster {theirs}, and the running backends to cluster {ours}: {DRAIN_FIRST}"
            ));
        }
        if let Some(only) = accepted.only_name.filter(|only| only.as_str() != name) {
            failures.push(format!("{url}: the access token was issued for the drone {only}, not for {name}"));
        }
    }
    if failures.len() == urls.len() {
        return Err(format!("no controller accepts these settings: {}", failures.join("; ")));
    }
    for failure in failures {
        line(&format!("warning: --controller {failure}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA_ID: &str = "0123456789abcdef";

    fn settings(flags: &[&str]) -> LastSettings {
        let required = ["holdfast-drone", "--controller=http://h:1", "--cluster=c", "--data-dir=/d"];
        LastSettings::of(&Config::read(required.iter().chain(flags), |_| None).unwrap())
    }

    #[test]
    fn a_generated_name_may_be_written_down_but_not_replaced() {
        let changes = |flag| harmful_changes(&settings(&[]), &settings(&[flag]), DATA_ID, &[None]);
        assert!(changes("--name=dr-0123456789ab").is_empty());
        assert!(changes("--name=dr-a").concat().starts_with("--name was \"dr-0123456789ab\""));
    }

    #[test]
    fn the_store_may_change_unless_a_backend_has_files() {
        let record = |options: &str| {
            let json = format!(
                r#"{{"boot_id":"b","backend":"ba","key":{{"name":"k","namespace":"","tag":""}},"token":1,
                    "address":"127.0.0.1:1","soft_boot_ms":1,"hard_boot_ms":2,"options":{options}}}"#
            );
            [Some(serde_json::from_str::<Record>(&json).unwrap())]
        };
        let last = settings(&["--files-store=s3://bucket/a"]);
        let changes =
            |flags: &[&str], options| harmful_changes(&last, &settings(flags), DATA_ID, &record(options));
        assert!(changes(&[], "{}").is_empty());
        assert!(changes(&["--files-store=s3://bucket/a/"], r#"{"files":{}}"#).is_empty());
        assert!(changes(&[], r#"{"files":{}}"#).concat().starts_with("--files-store was"));
    }
}
