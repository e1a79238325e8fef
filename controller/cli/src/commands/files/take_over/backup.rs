//! Before a take-over, copies the saves that the built-in store lacks from a backup into that store.

use super::{branch, is_complete};
use crate::commands::files::copying::{copy_claims, each_key};
use crate::commands::files::source::{SourceKey, verified};
use crate::common::format::{clean, count, key, time};
use crate::common::stores::or_damage;
use crate::common::{Cell, CliError, Out, every, progress, table};
use backon::Retryable;
use holdfast_api::code::is_code_key;
use holdfast_api::files::{FilesInfo, Save, SaveId, SaveKind};
use holdfast_api::lineage::{FilesSources, StoreClaim};
use holdfast_client::Client;
use holdfast_files::{Backup, Store};
use std::collections::HashMap;
use std::time::Duration;

/// How long to retry a request to the built-in store, since a controller may still be opening its directory.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
const OPENING_POLL: Duration = Duration::from_millis(500);

/// A key whose newest save is in the backup, and is damaged there.
pub(crate) struct DamagedKey {
    pub(crate) text: String,
    pub(crate) has_earlier_save: bool,
}

/// The warnings from [`fill`] that the operator must see before this cluster becomes the store's owner.
#[derive(Default)]
pub(crate) struct FillReport {
    pub(crate) damaged: Vec<DamagedKey>,
    /// A printable table of the keys whose saves in the built-in store may come from a diverged cluster.
    pub(crate) mixed: Option<String>,
}

/// Copies from `backup` to the built-in store, which this cluster must not own yet: each key's last save, the
/// checkpoints in `records`, and the list of past owners. `branch::choose` picks which owners' saves count.
pub(crate) async fn fill(
    client: &Client,
    records: &[FilesInfo],
    backup: &Store,
    built_in: &Store,
    yes: bool,
    out: &Out,
) -> Result<FillReport, CliError> {
    let url = backup.url();
    let claims = backup.claims().await?;
    let index = Backup::open(backup).await?;
    let cluster = client.get_cluster().await?;
    let mut copies = (|| built_in.claims()).retry(every(OPENING_POLL, OPENING_TIMEOUT)).await?;
    // Ignore this cluster's own owner record in the store, which an interrupted run may have written.
    copies.retain(|(id, _)| Some(id) != cluster.cluster_id.as_ref());
    let restored_from = cluster.restored_from.as_ref();
    let sources = FilesSources { copies: &copies, backup: &claims, restored_from, states: &[] };
    let states = branch::states(sources, backup, out).await?;
    let sources = FilesSources { states: &states, ..sources };
    let taken = branch::choose(sources, records, &index, yes, out)?;
    let found = progress::until("listing the backup", index.keys()).await?;
    let records: HashMap<_, _> = records.iter().map(|it| ((&*it.namespace, &*it.name), it)).collect();
    let keys = Vec::from_iter(found.iter().map(|files| {
        let named = records.get(&files.names()).into_iter().flat_map(|it| it.checkpoints.values());
        SourceKey { named: named.map(|save| save.id).collect(), ..SourceKey::without_record(files) }
    }));
    // Copy only the owner records of the clusters whose saves were chosen (`taken`). If another cluster's
    // record were in the built-in store, a rerun would mistake that cluster for an ancestor of this one.
    (|| copy_claims(taken, built_in)).retry(every(OPENING_POLL, OPENING_TIMEOUT)).await?;
    let from = BackupBranch { store: backup, index: &index, sources, taken };
    let (filled, failures) = each_key("copying", &keys, |key| copy_key(key, &from, built_in)).await;
    failures.check("cannot copy", "The store is not taken over. Run this command again.")?;
    let copied = filled.iter().filter(|(_, it)| it.copied.is_some()).count();
    out.note(&format!("copied {} from {url}", count(copied as u64, "key")));
    let mixed = if sources.may_mix(taken) { mixed_text(&filled) } else { None };
    let damaged = filled.into_iter().filter_map(|(of, FilledKey { copied, damage, .. })| {
        let (id, why) = damage?;
        let key = key(&of.namespace, &of.name);
        let instead = copied.map_or_default(|id| format!(", so the earlier save {id} is copied"));
        let text = format!("{key}: the backup's save {id} is incomplete{instead}: {}", clean(&why));
        Some(DamagedKey { text, has_earlier_save: copied.is_some() })
    });
    Ok(FillReport { damaged: damaged.collect(), mixed })
}

fn mixed_text(filled: &[(&SourceKey, FilledKey)]) -> Option<String> {
    let mut keys = Vec::from_iter(
        filled
            .iter()
            .filter_map(|(of, it)| Some((key(&of.namespace, &of.name), it.only_in_copies?, it.copied))),
    );
    keys.sort_unstable();
    let rows = keys.iter().map(|(key, own, copied)| {
        let result = if copied.is_some() { "the backup's replaces it" } else { "it stays" };
        vec![
            Cell::Left("KEY", key.clone()),
            Cell::Left("SAVE", own.to_string()),
            Cell::Left("MADE", time(own.sequence)),
            Cell::Left("RESULT", result.to_owned()),
        ]
    });
    let heading = "The controllers' copies are of another cluster than the backup, which lacks these saves. \
                   Where one stays, `holdfast files restore KEY --from URL` gets the backup's:";
    (!keys.is_empty()).then(|| format!("{heading}\n{}", table(rows)))
}

/// A backup to copy from. Only saves made by the store owners in `taken` (cluster id, epoch) are copied.
struct BackupBranch<'a> {
    store: &'a Store,
    index: &'a Backup,
    sources: FilesSources<'a>,
    taken: &'a [StoreClaim],
}

struct FilledKey {
    copied: Option<SaveId>,
    /// The newest save that was needed and could not be copied, with the cause.
    damage: Option<(SaveId, String)>,
    /// The built-in store's newest save, if the backup lacks it.
    only_in_copies: Option<SaveId>,
}

async fn copy_key(of: &SourceKey, from: &BackupBranch<'_>, built_in: &Store) -> Result<FilledKey, CliError> {
    let &BackupBranch { store: backup, index, sources, taken } = from;
    let target = of.files_in(built_in);
    let own = match target.largest_id().await? {
        Some(id) if is_complete(&target, id).await? => Some(id),
        _ => None,
    };
    let kept = index.saves(&of.files_in(backup)).await?;
    let is_wanted = |id: SaveId, head: Option<SaveId>| Some(id) > own && sources.admits(taken, id, head);
    let mut filled = FilledKey {
        copied: None,
        damage: kept.unreadable.clone().filter(|it| is_wanted(it.0, None)),
        only_in_copies: own.filter(|id| kept.saves.iter().all(|it| it.save.id != *id)),
    };
    let mut is_deleted = false;
    for save in kept.newest_first().into_iter().filter(|save| is_wanted(save.id, kept.head_id())) {
        match or_damage(target.complete(save.id, None, verified(backup)).await)? {
            Ok(_) => filled.copied = Some(save.id),
            Err(why) => _ = filled.damage.get_or_insert((save.id, why)),
        }
        // Stop at a save that marks a deletion, even if damaged: an earlier save would bring the files back.
        is_deleted = save.kind == SaveKind::Delete;
        if is_deleted || filled.copied.is_some() {
            break;
        }
    }
    if of.named.is_empty() {
        return Ok(filled);
    }
    is_deleted |= matches!(target.largest().await, Ok(Some(Save { kind: SaveKind::Delete, .. })));
    // Skip a deleted key's checkpoints, unless it holds a template's code: a restore can revive the template.
    if is_deleted && !is_code_key(&of.namespace, &of.name) {
        return Ok(filled);
    }
    for &id in &of.named {
        // Skip a damaged save. If the built-in store lacks it too, `forget_lost` removes its checkpoint.
        let _ = or_damage(target.complete(id, None, verified(backup)).await)?;
    }
    Ok(filled)
}
