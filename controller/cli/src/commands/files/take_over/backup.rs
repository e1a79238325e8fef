//! Copies from a backup of the files what the built-in store lacks. The take-over then finds it by listing.

use super::is_complete;
use crate::commands::files::copying::{copy_claims, each_key};
use crate::commands::files::source::{SourceKey, verified};
use crate::common::format::{clean, count, key};
use crate::common::{CliError, Out, progress};
use holdfast_api::code::is_code_key;
use holdfast_api::files::{FilesInfo, Save, SaveId, SaveKind};
use holdfast_files::{Backup, FilesError, Store};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a controller that has just started may take to open its directory.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
const OPENING_POLL: Duration = Duration::from_millis(500);

/// A key whose newest save is in the backup, and is damaged there.
pub(crate) struct DamagedKey {
    /// For people.
    pub(crate) text: String,
    pub(crate) has_earlier_save: bool,
}

/// Copies the claims, each key's last save, and the saves that have names in `records`. The cluster must not
/// own the store yet.
pub(crate) async fn fill(
    records: &[FilesInfo],
    backup: &Store,
    built_in: &Store,
    out: &Out,
) -> Result<Vec<DamagedKey>, CliError> {
    let url = backup.url();
    let claims = backup.claims().await?;
    let index = Backup::open(backup).await?;
    let found = progress::until("listing the backup", index.keys()).await?;
    let records: HashMap<_, _> = records.iter().map(|it| ((&*it.namespace, &*it.name), it)).collect();
    let keys = Vec::from_iter(found.iter().map(|files| {
        let named = records.get(&files.names()).into_iter().flat_map(|it| it.checkpoints.values());
        SourceKey { named: named.map(|save| save.id).collect(), ..SourceKey::without_record(files) }
    }));
    let until = Instant::now() + OPENING_TIMEOUT;
    while let Err(error) = copy_claims(&claims, built_in).await {
        if Instant::now() >= until {
            return Err(error);
        }
        sleep(OPENING_POLL).await;
    }
    let (filled, failures) = each_key(&keys, |key| copy_key(key, &index, backup, built_in)).await;
    failures.check("cannot copy", "The store is not taken over. Run this command again.")?;
    let copied = filled.iter().filter(|(_, it)| it.copied.is_some()).count();
    out.note(&format!("copied {} from {url}", count(copied as u64, "key")));
    let damaged = filled.into_iter().filter_map(|(of, FilledKey { copied, damage })| {
        let (id, why) = damage?;
        let key = key(&of.namespace, &of.name);
        let instead = copied.map(|id| format!(", so the earlier save {id} is copied")).unwrap_or_default();
        let text = format!("{key}: the backup's save {id} is incomplete{instead}: {}", clean(&why));
        Some(DamagedKey { text, has_earlier_save: copied.is_some() })
    });
    Ok(damaged.collect())
}

struct FilledKey {
    copied: Option<SaveId>,
    /// The newest save that was needed and could not be copied, with the cause.
    damage: Option<(SaveId, String)>,
}

async fn copy_key(
    of: &SourceKey,
    index: &Backup,
    backup: &Store,
    built_in: &Store,
) -> Result<FilledKey, CliError> {
    let target = of.files_in(built_in);
    let own = match target.largest_id().await? {
        Some(id) if is_complete(&target, id).await? => Some(id),
        _ => None,
    };
    let kept = index.saves(&of.files_in(backup)).await?;
    let mut filled =
        FilledKey { copied: None, damage: kept.unreadable.clone().filter(|it| Some(it.0) > own) };
    let mut is_deleted = false;
    for save in kept.newest_first().into_iter().filter(|save| Some(save.id) > own) {
        match target.complete(save.id, None, verified(backup)).await {
            Ok(_) => filled.copied = Some(save.id),
            Err(FilesError::Damaged(why)) => _ = filled.damage.get_or_insert((save.id, why)),
            Err(error) => return Err(error.into()),
        }
        // A deletion must not be undone, even if it is damaged.
        is_deleted = save.kind == SaveKind::Delete;
        if is_deleted || filled.copied.is_some() {
            break;
        }
    }
    if of.named.is_empty() {
        return Ok(filled);
    }
    is_deleted |= matches!(target.largest().await, Ok(Some(Save { kind: SaveKind::Delete, .. })));
    // A restore brings back a deleted template, whose versions then need their code again.
    if is_deleted && !is_code_key(&of.namespace, &of.name) {
        return Ok(filled);
    }
    for &id in &of.named {
        match target.complete(id, None, verified(backup)).await {
            // The name of a save that no source has is removed after the take-over.
            Ok(_) | Err(FilesError::Damaged(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(filled)
}
