//! `holdfast files backup`: copies each key's last save and its checkpoints to another store.
//!
//! The target is a valid store, so `files export` can read it. The source's owner records (cluster id, epoch)
//! are copied too. Saves sort by epoch, and a cluster that later becomes the target's owner needs those
//! records to pick an epoch above that of every copied save.

use super::args::BackupArgs;
use super::backup_target::{check_claims, refuse_store_in_use, refuse_vanished_backup, while_locked};
use super::copying::{Failures, copy_claims, each_key};
use super::source::{self, SourceKey, SourceStore, verified};
use super::store::{self, Access};
use crate::commands::snapshot;
use crate::common::format::{clean, count, duration};
use crate::common::stores::open_external;
use crate::common::{CliError, Out, failed, progress};
use holdfast_api::backend::message;
use holdfast_api::files::{FilesInfo, Save};
use holdfast_api::files_backups::{self, BackupEvent};
use holdfast_api::files_record::is_temporary;
use holdfast_api::time::WallTime;
use holdfast_client::Client;
use holdfast_files::{BackupReport, BackupRun, BackupSettings, Store};
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::{BTreeMap, HashMap};

/// A backup is dated by the leader's clock if the local clock differs from it by more than this.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

struct BackupSummary {
    keep_ms: u64,
    json: serde_json::Value,
    text: String,
}

pub(super) async fn run(
    client: &Client,
    access: Access<'_>,
    args: BackupArgs,
    out: &Out,
) -> Result<(), CliError> {
    let target = open_external(&args.url);
    // If an S3 target cannot be opened, as with bad AWS_* variables, record a failed backup in the cluster.
    if let Err(error) = &target
        && args.url.starts_with("s3://")
    {
        report_run(client, &args.url, Some(Err(error)), out).await;
    }
    let target = target?;
    report_run(client, target.url(), None, out).await;
    let work = Box::pin(back_up(client, access, &target, &args, out));
    let ended = while_locked(client, &target, work, out).await;
    report_run(client, target.url(), Some(ended.as_ref()), out).await;
    ended.and_then(|summary| out.result(&summary.json, &summary.text))
}

/// Tells the cluster that a run has begun, or how it has `ended`. If that fails, the backup shows as overdue.
async fn report_run(client: &Client, url: &str, ended: Option<Result<&BackupSummary, &CliError>>, out: &Out) {
    // Do not report a URL with a query or user info: it is invalid, and may contain a password.
    if url.contains('?') || (url.contains('@') && !url.starts_with("file:///")) {
        return;
    }
    let mut report = files_backups::BackupReport::new(url, BackupEvent::Started);
    match ended {
        None => {}
        Some(Ok(summary)) => {
            report.event = BackupEvent::Succeeded;
            report.keep_ms = Some(summary.keep_ms).filter(|ms| *ms > 0);
        }
        Some(Err(error)) => {
            report.event = BackupEvent::Failed;
            report.failure = Some(message(&error.to_string()));
        }
    }
    if let Err(error) = client.report_backup(&report).await
        && report.event == BackupEvent::Succeeded
    {
        out.note(&clean(&format!("warning: the cluster's status does not show this backup: {error}")));
    }
}

async fn back_up(
    client: &Client,
    access: Access<'_>,
    target: &Store,
    args: &BackupArgs,
    out: &Out,
) -> Result<BackupSummary, CliError> {
    let named = store::normal_url(args.files_store.as_deref())?;
    let stores = client.files_stores().await?;
    refuse_store_in_use(target, &stores)?;
    let chosen = source::choose(&stores, named.as_deref(), target.url())?;
    let source = &SourceStore::on_record(client, access, chosen).await?;
    source.store.check_owner(&source.cluster_id, source.epoch).await?;
    refuse_vanished_backup(client, target).await?;
    let claims = source.store.claims().await?;
    check_claims(target, source, &claims).await?;
    copy_claims(&claims, target).await?;

    // Take the controllers' snapshot before listing the keys, and store it only after copying them. That way,
    // every save that the snapshot mentions is no newer than the key's save in the backup.
    let controllers =
        if args.with_controllers { Some(snapshot::save_temporary(client).await?) } else { None };
    let records = client.list_files_and_code().await?;
    let keys = source.keys(&records).await?;
    let settings = settings(client, source, args).await?;
    let run = BackupRun::begin(target, verified(&source.store), settings).await?;
    let changed = copy_keys(&run, source, &keys, &records, target).await;
    // Continue even if keys failed: the controllers' backup and garbage collection must still run.
    let mut stored = Ok(None);
    if let Some((file, summary)) = controllers {
        let put = target.put_controller_backup(summary.made_at, file.as_file());
        stored = progress::until("storing the controllers' backup", put).await.map(Some);
    }
    let keep_ms = run.keep_ms();
    let mut report =
        progress::until("checking the backup", run.finish(stored.clone().unwrap_or(None))).await?;
    report
        .problems
        .extend(stored.err().map(|error| format!("cannot store the controllers' backup: {error}")));
    report.notices.iter().for_each(|notice| out.note(&clean(notice)));
    check_report(&report, target)?;

    let url = target.url();
    let bytes: u64 = changed.iter().sum();
    let also = if args.with_controllers { " and the controllers" } else { "" };
    let mut text = format!(
        "backed up {}{also} to {url}; copied {} of {}",
        source::counted(&keys),
        HumanBytes(bytes),
        count(changed.len() as u64, "changed key")
    );
    if report.repaired_objects > 0 {
        text += &format!("; repaired {}", count(report.repaired_objects, "missing or damaged object"));
    }
    if keep_ms > 0 {
        text += &format!(
            "; it has {}, kept for {}",
            count(report.generations as u64, "generation"),
            duration(keep_ms)
        );
    }
    // `skipped` is always false. It is included because scripts written for version 0.7 read it.
    let json = json!({
        "source": source.store.url(), "target": url, "skipped": false, "keys": keys.len(),
        "copied_keys": changed.len(), "copied_bytes": bytes, "with_controllers": args.with_controllers,
        "repaired_objects": report.repaired_objects, "generations": report.generations, "keep_ms": keep_ms,
    });
    Ok(BackupSummary { keep_ms, json, text })
}

async fn settings(
    client: &Client,
    source: &SourceStore<'_>,
    args: &BackupArgs,
) -> Result<BackupSettings, CliError> {
    let cluster_ms = client.get_cluster().await?.cluster_time;
    let own_ms = WallTime::now().wall_ms();
    let leaders_ms = client.clock_offsets().await.map_or(own_ms, |offsets| offsets.time_of_day(cluster_ms));
    Ok(BackupSettings {
        keep_ms: args.keep_ms,
        reads_all: args.read_all,
        cluster_id: source.cluster_id.clone(),
        cluster_ms,
        epoch: source.epoch,
        wall_ms: if own_ms.abs_diff(leaders_ms) > CLOCK_SKEW_MS_MAX { leaders_ms } else { own_ms },
    })
}

/// Copies the keys, and returns the bytes copied for each changed key. Reports failed keys to `run`.
async fn copy_keys(
    run: &BackupRun<'_>,
    source: &SourceStore<'_>,
    keys: &[SourceKey],
    records: &[FilesInfo],
    target: &Store,
) -> Vec<u64> {
    let records: HashMap<_, _> = records.iter().map(|it| ((&it.namespace, &it.name), it)).collect();
    let copy = async |key: &SourceKey| {
        let Some(save) = source.last_save(key).await? else { return Ok(None) };
        let record = records.get(&(&key.namespace, &key.name));
        let checkpoints = record.map_or_default(|record| checkpoints_to_copy(record));
        let files = key.files_in(target);
        source.with_latest(key, save, |save| run.copy(&files, save, &checkpoints)).await
    };
    let copy = &copy;
    let (copied, _) = each_key("copying", keys, |key| async move {
        copy(key).await.inspect_err(|error| run.fail(&key.files_in(target), error.to_string()))
    })
    .await;
    copied.into_iter().filter_map(|(_, bytes)| bytes).collect()
}

fn checkpoints_to_copy(record: &FilesInfo) -> BTreeMap<String, Save> {
    let mut saves = record.checkpoints.clone();
    saves.retain(|name, save| !is_temporary(&record.namespace, name, save));
    saves
}

fn check_report(report: &BackupReport, target: &Store) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for ((namespace, name), why) in &report.failures {
        failures.add(namespace, name, &clean(why));
    }
    let url = target.url();
    let problems: String = report.problems.iter().map(|problem| format!("{}\n", clean(problem))).collect();
    failures.check("cannot back up", &format!("{problems}The other keys are backed up to {url}."))?;
    if problems.is_empty() {
        return Ok(());
    }
    Err(failed!("{problems}The keys are backed up to {url}."))
}
