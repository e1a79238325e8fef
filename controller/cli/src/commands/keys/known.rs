use crate::commands::files::import::wait_for_abandoned_lock;
use crate::common::format::{clean, duration};
use crate::common::{Cell, CliError, KeyArgs, Out, confirm, progress};
use holdfast_api::files_backups::BackupStatus;
use holdfast_api::key_settings::KnownKey;
use holdfast_client::Client;
use indicatif::HumanBytes;
use serde_json::json;

pub(super) fn row(known: &KnownKey) -> Vec<Cell> {
    let state = match (&known.holder, known.suspended) {
        (_, true) => "suspended",
        (Some(_), false) => "held",
        (None, false) if known.failure.is_some() => "failing",
        (None, false) => "asleep",
    };
    vec![
        Cell::Maybe("NAMESPACE", known.namespace.clone()),
        Cell::Left("NAME", known.name.clone()),
        Cell::Left("STATE", state.to_owned()),
        Cell::Maybe("BACKEND", known.holder.clone().unwrap_or_default()),
        Cell::Maybe("KEPT WITH", known.kept.clone().unwrap_or_default()),
        Cell::Maybe("SIZE", known.bytes.map_or_default(|bytes| HumanBytes(bytes).to_string())),
        Cell::Maybe("ALARM", known.alarm.as_ref().map_or_default(|alarm| alarm.at.clone())),
        Cell::Maybe("HOSTS", known.hosts.join(", ")),
        Cell::Maybe("CAUSE", known.failure.clone().unwrap_or_default()),
    ]
}

pub(super) async fn delete(client: &Client, of: &KeyArgs, yes: bool, out: &Out) -> Result<(), CliError> {
    if !yes {
        let risk = format!(
            "This kills the backend of {of}, revokes its URLs, and deletes its files with all their saves, its alarm, its variables \
             and its host names. Only a backup can bring its files back."
        );
        confirm(&risk, "Delete the key?", "to delete it", out)?;
    }
    wait_for_abandoned_lock(client, of).await;
    let deleting = client.delete_key(&of.name, &of.namespace);
    let existed = progress::until(&format!("deleting {of}"), deleting).await?;
    let text = if existed {
        // The deletion has succeeded, so a failed listing must not fail the command.
        let backups = client.backups().await.unwrap_or_default();
        format!("{of} is deleted{}", backups.iter().map(retention).collect::<String>())
    } else {
        format!("nothing was stored of {of}; any URLs of it are revoked")
    };
    out.result(&json!({ "name": of.name, "namespace": of.namespace, "existed": existed }), &text)
}

fn retention(backup: &BackupStatus) -> String {
    let target = clean(&backup.target);
    match backup.keep_ms {
        Some(keep_ms) => format!(
            "\nthe backup {target} keeps its files for {} after the next run; `holdfast files restore --from` brings them back, and \
             `holdfast files erase` erases them now",
            duration(keep_ms)
        ),
        None if backup.has_succeeded => format!("\nthe backup {target} keeps its files until the next run"),
        None => {
            format!("\nthe backup {target} may keep its files; no successful run has reported for how long")
        }
    }
}
