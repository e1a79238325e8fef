//! `holdfast files verify`: reads a whole backup, or asks each controller to read its whole replica.

use super::copying::each_key;
use super::source::{SourceKey, counted};
use crate::common::format::{clean, count};
use crate::common::stores::open_external;
use crate::common::{CliError, Out, failed, progress};
use holdfast_api::files_copies::CopyStatus;
use holdfast_client::Client;
use holdfast_files::{Backup, Store};
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(500);
/// Number of polls for which a replica may be incomplete or silent, since a healthy one can lag by a save.
const FAULTY_POLLS_MAX: usize = 20;

pub(super) async fn backup(url: &str, out: &Out) -> Result<(), CliError> {
    let store = open_external(url)?.with_retry_budget();
    let url = store.url();
    let backup = Backup::open(&store).await?;
    let found = progress::until("listing the backup", backup.keys()).await?;
    let problems = progress::until("reading the controllers' backups", backup.verify_rest(&found)).await?;
    let problems: String = problems.iter().map(|problem| format!("{}\n", clean(problem))).collect();
    let keys: Vec<SourceKey> = found.iter().map(SourceKey::without_record).collect();
    let is_whole = async |key: &SourceKey| Ok(verify_key(&backup, &store, key).await.is_ok());
    let (read, _) = each_key("reading", &keys, is_whole).await;

    // Recheck the failed keys, since a concurrent backup may have collected or repaired their saves.
    let suspects: Vec<SourceKey> =
        read.into_iter().filter(|(_, is_whole)| !is_whole).map(|(key, _)| key.clone()).collect();
    let backup = Backup::open(&store).await?;
    let (_, failures) = each_key("reading again", &suspects, |key| verify_key(&backup, &store, key)).await;
    let advice =
        format!("{problems}`holdfast files backup {url} --read-all` repairs what the cluster still has.");
    failures.check("the backup cannot restore all saves of", &advice)?;
    if !problems.is_empty() {
        return Err(CliError::Failed(advice));
    }
    if keys.is_empty() && backup.generations().is_empty() && store.controller_backups().await?.is_empty() {
        return Err(failed!("{url} is empty; run `holdfast files backup {url}`"));
    }
    let bytes = store.stats().downloaded_bytes;
    let text = format!("{url} is whole: read {} of {}", HumanBytes(bytes), counted(&keys));
    out.result(&json!({ "target": url, "keys": keys.len(), "read_bytes": bytes }), &text)
}

async fn verify_key(backup: &Backup, store: &Store, key: &SourceKey) -> Result<(), CliError> {
    let damage = backup.verify_key(&key.files_in(store)).await?;
    let Some((id, why)) = damage.last_key_value() else { return Ok(()) };
    Err(failed!("{}, up to {id}: {}", count(damage.len() as u64, "save"), clean(why)))
}

pub(super) async fn copies(client: &Client, out: &Out) -> Result<(), CliError> {
    let before = client.files_status().await?;
    if !before.in_use {
        return Err(failed!("the built-in store is not in use; to verify a backup, give its URL"));
    }
    let mut status = client.verify_files().await?;
    let spinner = progress::spinner("the controllers are reading their copies");
    let mut faulty_polls = 0;
    // Collect the replicas seen complete in any poll: under steady writes, no single poll may show them all.
    let mut whole = BTreeSet::new();
    loop {
        let done = status.controllers.iter().filter(|copy| !copy.verifying && fault(copy).is_none());
        whole.extend(done.map(|copy| copy.member));
        let pending: Vec<_> =
            status.controllers.iter().filter(|copy| !whole.contains(&copy.member)).collect();
        if pending.is_empty() {
            break;
        }
        let is_reading = pending.iter().any(|copy| copy.verifying && copy.problem.is_none());
        faulty_polls = if is_reading { 0 } else { faulty_polls + 1 };
        if faulty_polls > FAULTY_POLLS_MAX {
            let line =
                |copy: &CopyStatus| Some(format!("\n- member {}: {}", copy.member, clean(&fault(copy)?)));
            let faults: String = pending.into_iter().filter_map(line).collect();
            return Err(failed!(
                "not all copies are whole:{faults}\nSee `holdfast files status`. `holdfast files restore KEY --from URL` brings a \
                 key back from a backup."
            ));
        }
        tokio::time::sleep(POLL).await;
        status = client.files_status().await?;
    }
    drop(spinner);
    let repairs = |copies: &[CopyStatus]| copies.iter().map(|copy| copy.repaired_objects).sum::<u64>();
    let repaired = repairs(&status.controllers).saturating_sub(repairs(&before.controllers));
    let controllers = count(whole.len() as u64, "controller");
    let text = format!("the files on {controllers} are whole; repaired {}", count(repaired, "object"));
    out.result(&status, &text)
}

fn fault(copy: &CopyStatus) -> Option<String> {
    if copy.lost_keys > 0 {
        let keys = count(copy.lost_keys, "key");
        Some(format!("no controller has the last save of {keys}: {}", copy.lost.join(", ")))
    } else if copy.damaged_objects > 0 {
        Some(format!("it cannot repair {}", count(copy.damaged_objects, "damaged object")))
    } else if copy.problem.is_some() {
        copy.problem.clone()
    } else {
        (!copy.complete).then(|| format!("it lacks saves of {}", count(copy.lacking_keys, "key")))
    }
}
