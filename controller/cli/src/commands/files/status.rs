//! `holdfast files status`: shows the built-in store's replicas and the backups.

use crate::common::format::{clean, count, duration, yes_no};
use crate::common::{Cell, CliError, Out, table};
use holdfast_api::files::FilesStoreInfo;
use holdfast_api::files_backups::{BackupEvent, BackupReport, BackupStatus};
use holdfast_api::files_copies::{CopyStatus, FilesStatus};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_client::Client;
use indicatif::HumanBytes;
use serde_json::json;

const NOT_IN_USE: &str = "\
the built-in store is not in use; it needs a --files-dir on the controllers and --files-store cluster:// on the drones";
const NOT_OWNED: &str = "the copies have files, but this cluster does not own them; after a restore, run `holdfast files take-over`";
const FORGOTTEN: &str = "\
the cluster has forgotten the backups to that URL, and has deleted nothing there. If the next run finds no \
backup, it begins afresh, even on a bare mount point, so mount the storage first";

pub(super) async fn run(client: &Client, forget_backup: Option<&str>, out: &Out) -> Result<(), CliError> {
    if let Some(url) = forget_backup {
        let was_recorded = client.report_backup(&BackupReport::new(url, BackupEvent::Forgotten)).await?;
        out.note(if was_recorded { FORGOTTEN } else { "no backup to that URL is on record" });
    }
    let status = client.files_status().await?;
    let backups = client.backups().await?;
    let stores = if status.in_use { Vec::new() } else { client.files_stores().await? };
    let mut text = shown(&status, &stores);
    if !backups.is_empty() {
        text = format!("{}\n\n{}", text.trim_end(), table(backups.iter().map(backup_row)));
    }
    let mut result = json!(status);
    result["backups"] = json!(backups);
    out.result(&result, &text)
}

fn backup_row(backup: &BackupStatus) -> Vec<Cell> {
    let last =
        if backup.has_succeeded { format!("{} ago", duration(backup.age_ms)) } else { "never".to_owned() };
    let result = match &backup.failure {
        Some(why) => format!("failed: {why}"),
        None if backup.overdue => "overdue".to_owned(),
        None if backup.has_succeeded => "ok".to_owned(),
        None => "-".to_owned(),
    };
    vec![
        Cell::Left("BACKUP", backup.target.clone()),
        Cell::Left("LAST GOOD", last),
        Cell::Maybe("KEEPS", backup.keep_ms.map_or_default(duration)),
        Cell::Left("RESULT", result),
    ]
}

pub(super) fn shown(status: &FilesStatus, stores: &[FilesStoreInfo]) -> String {
    if let Some(url) = moved_to(stores) {
        return format!("the built-in store is not in use; its keys have moved to {}", clean(url));
    }
    if !status.in_use && status.controllers.iter().all(|copy| copy.bytes == 0) {
        return NOT_IN_USE.to_owned();
    }
    let lost: String = status.controllers.iter().filter_map(lost).collect();
    format!("{}{lost}\n\n{}", summary(status), table(status.controllers.iter().map(row)))
}

/// Returns the URL of the store to which all keys have moved from the built-in store, if they have. Returns
/// `None` while a drone still waits for the built-in store to be taken over after a restore.
fn moved_to(stores: &[FilesStoreInfo]) -> Option<&str> {
    let left = stores
        .iter()
        .find(|it| it.url == CLUSTER_STORE && it.keys == 0 && (it.epoch.is_some() || it.drones == 0))?;
    let last = stores.iter().max_by_key(|it| it.epoch)?;
    (last.epoch > left.epoch).then_some(&last.url)
}

fn summary(status: &FilesStatus) -> String {
    if !status.in_use {
        return NOT_OWNED.to_owned();
    }
    let voters = status.controllers.iter().filter(|copy| copy.voter).count() as u64;
    let is_any_lost = status.controllers.iter().any(|copy| copy.lost_keys > 0);
    let each = if is_any_lost { "each save that is not lost" } else { "each save" };
    let has = match status.copies {
        0 => return "no copy is both complete and working".to_owned(),
        1 => format!("{each} has 1 copy"),
        copies => format!("{each} has {copies} copies"),
    };
    if status.copies < voters { format!("{has}, and should have {voters}") } else { has }
}

fn lost(copy: &CopyStatus) -> Option<String> {
    (copy.lost_keys > 0).then(|| {
        let more = if copy.lost_keys > copy.lost.len() as u64 { ", ..." } else { "" };
        let keys = count(copy.lost_keys, "key");
        let names = clean(&copy.lost.join(", "));
        format!("\n- member {} finds the last save of {keys} on no controller: {names}{more}", copy.member)
    })
}

fn row(copy: &CopyStatus) -> Vec<Cell> {
    let lacks = match copy.lacking_keys {
        0 if copy.complete => "nothing".to_owned(),
        0 => "-".to_owned(),
        keys => format!("{}, up to {}", count(keys, "key"), HumanBytes(copy.lacking_bytes)),
    };
    let damaged =
        if copy.damaged_objects > 0 { count(copy.damaged_objects, "object") } else { String::new() };
    // An unresponsive controller reports zero sizes, so show them as unknown.
    let is_unknown = copy.problem.is_some() && copy.bytes == 0 && copy.room_bytes == 0;
    let size = |bytes| if is_unknown { "-".to_owned() } else { HumanBytes(bytes).to_string() };
    vec![
        Cell::Right("ID", copy.member.to_string()),
        Cell::Left("VOTER", yes_no(copy.voter)),
        Cell::Right("SIZE", size(copy.bytes)),
        Cell::Right("ROOM", size(copy.room_bytes)),
        Cell::Left("LACKS", lacks),
        Cell::Maybe("DAMAGED", damaged),
        Cell::Maybe("PROBLEM", copy.problem.clone().unwrap_or_default()),
        Cell::Maybe("NOTE", copy.note.clone().unwrap_or_default()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_counts_the_copies_and_the_table_says_what_each_lacks() {
        let whole = CopyStatus { member: 1, voter: true, complete: true, ..CopyStatus::default() };
        let mut status = FilesStatus { in_use: false, copies: 1, controllers: vec![whole.clone()] };
        assert_eq!(shown(&status, &[]), NOT_IN_USE);
        status.controllers[0].bytes = 1;
        assert!(shown(&status, &[]).starts_with(NOT_OWNED));
        status.in_use = true;
        assert!(shown(&status, &[]).starts_with("each save has 1 copy\n\nID  VOTER"));

        let lost = vec!["n/k".to_owned()];
        let behind = CopyStatus {
            member: 2,
            complete: false,
            lacking_keys: 2,
            lacking_bytes: 2048,
            lost_keys: 1,
            lost,
            ..whole
        };
        status.controllers.push(behind);
        let text = shown(&status, &[]);
        assert!(
            text.starts_with("each save that is not lost has 1 copy, and should have 2\n- member 2 finds"),
            "{text}"
        );
        assert!(
            text.contains("on no controller: n/k\n") && text.contains("2 keys, up to 2.00 KiB"),
            "{text}"
        );
    }
}
