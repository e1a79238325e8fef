//! `holdfast files backup`: keeps each key's last save in another store.
//!
//! The target is a valid store with the source's claims, so `files export` reads it, and a take-over gets a later epoch than any of
//! its saves has.

use super::args::BackupArgs;
use super::copying::{copy_claims, each_key};
use super::source::{self, SourceKey, SourceStore};
use super::store::{self, Access};
use crate::commands::run::holder;
use crate::commands::snapshot;
use crate::common::format::{clean, count};
use crate::common::stores::{open_external, refuse_copy};
use crate::common::{CliError, Out, interrupt, progress};
use holdfast_api::ApiErrorKind;
use holdfast_api::files::SaveKind;
use holdfast_api::lock::AcquireLock;
use holdfast_client::{Client, ClientError, Lease};
use holdfast_files::Store;
use indicatif::HumanBytes;
use nix::unistd::getpid;
use serde_json::json;

/// The namespace of the lock, whose name ends with the target's URL.
const LOCK_NAMESPACE: &str = "holdfast";

pub(super) async fn run(
    client: &Client,
    access: Access<'_>,
    args: BackupArgs,
    out: &Out,
) -> Result<(), CliError> {
    let target = open_external(&args.url)?;
    refuse_copy(&target)?;
    let url = target.url();
    let named = store::normal_url(args.files_store.as_deref())?;
    let stores = client.files_stores().await?;
    if stores.iter().any(|store| store.url == url && (store.keys > 0 || store.drones > 0)) {
        return Err(CliError::Failed(format!(
            "this cluster keeps files in {url}; a backup needs a store of its own"
        )));
    }
    let source = SourceStore::open(client, access, source::choose(&stores, named.as_deref(), url)?).await?;

    // A backup deletes what its saves do not need, and so could delete what another one has just found present.
    let interrupted = interrupt::catch()?;
    let lease = match Lease::acquire(client, &lock_of(url)).await {
        Err(ClientError::Refused(refusal, _)) if refusal.kind == ApiErrorKind::KeyHeld => {
            let text = format!(
                "another backup to {url} is running, so nothing was done: {}",
                clean(&refusal.message)
            );
            return out.result(&json!({ "target": url, "skipped": true }), &text);
        }
        lease => lease?,
    };
    let done = tokio::select! {
        biased;
        _ = lease.lost() => Err(CliError::Failed(
            "the backup is incomplete, because its lock could not be renewed; see `holdfast cluster status`".to_owned(),
        )),
        () = interrupted => Err(CliError::Failed("interrupted: the next backup copies the rest".to_owned())),
        done = back_up(client, &source, &target, args.with_controllers, out) => done,
    };
    if lease.release().await.is_err() {
        out.note("the backup's lock stays held until its lease expires");
    }
    done
}

fn lock_of(url: &str) -> AcquireLock {
    let name = format!("files-backup:{url}");
    AcquireLock {
        name,
        namespace: LOCK_NAMESPACE.to_owned(),
        holder: holder(getpid()),
        ..AcquireLock::default()
    }
}

async fn back_up(
    client: &Client,
    source: &SourceStore<'_>,
    target: &Store,
    with_controllers: bool,
    out: &Out,
) -> Result<(), CliError> {
    let from = source.store.url();
    let url = target.url();
    let claims = source.store.claims().await?;
    if let Some((cluster_id, epoch)) = target.claims().await?.iter().find(|claim| !claims.contains(claim)) {
        return Err(CliError::Failed(format!(
            "{url} is not a backup of {from}: the cluster {} has claimed it in epoch {epoch}. Name an unused prefix or directory",
            clean(cluster_id)
        )));
    }
    copy_claims(&claims, target).await?;

    // Taken before the keys are listed and stored after they are copied, so that it names no later save than the target has.
    let controllers = if with_controllers { Some(snapshot::save_temporary(client).await?) } else { None };
    let records = source.records().await?;
    let keys = source.keys(&records).await?;
    let (copied, failures) = each_key(&keys, |key| copy_key(source, key, target)).await;
    // Also if some keys have failed: one damaged key must not stop the backups of the controllers.
    if let Some((file, summary)) = controllers {
        let stored = target.put_controller_backup(summary.made_at, file.as_file());
        progress::until("storing the controllers' backup", stored).await?;
    }
    failures.check("cannot back up", &format!("The other keys are backed up to {url}."))?;

    let changed: Vec<u64> = copied.iter().filter_map(|(_, bytes)| *bytes).collect();
    let bytes: u64 = changed.iter().sum();
    let also = if with_controllers { " and the controllers" } else { "" };
    let text = format!(
        "backed up {}{also} to {url}; copied {} of {}",
        count(keys.len() as u64, "key"),
        HumanBytes(bytes),
        count(changed.len() as u64, "changed key")
    );
    let result = json!({
        "source": from, "target": url, "skipped": false, "keys": keys.len(), "copied_keys": changed.len(),
        "copied_bytes": bytes, "with_controllers": with_controllers,
    });
    out.result(&result, &text)
}

/// Returns the number of bytes that were copied, or `None` if the target was up to date.
async fn copy_key(
    source: &SourceStore<'_>,
    key: &SourceKey,
    target: &Store,
) -> Result<Option<u64>, CliError> {
    let Some(save) = source.last_save(key).await? else { return Ok(None) };
    let files = key.files_in(target);
    let is_current = match save.kind {
        // If a backup was interrupted before it collected, no later save would make up for that.
        SaveKind::Delete => files.save_ids().await? == [save.id],
        _ => files.has_manifest(save.id).await?,
    };
    if is_current {
        return Ok(None);
    }
    let completed = source.copy(key, save, target).await?;
    files.collect_own(completed.save.id, &[], u64::MAX, 0).await?;
    Ok(Some(completed.copied_bytes))
}
