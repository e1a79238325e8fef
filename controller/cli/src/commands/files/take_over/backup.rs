//! Copies from a backup of the files what the built-in store lacks. The take-over then finds it by listing.

use super::is_complete;
use crate::commands::files::copying::{copy_claims, each_key};
use crate::commands::files::source::{SourceKey, verified};
use crate::common::format::{clean, count, key};
use crate::common::{CliError, Out, progress};
use holdfast_api::files::{FilesInfo, SaveKind};
use holdfast_files::{FilesError, Store};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a controller that has just started may take to open its directory.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
const OPENING_POLL: Duration = Duration::from_millis(500);

/// Copies the claims, each key's last save, and the saves that have names in `records`. The cluster must not
/// own the store yet. `advice` ends the error if some keys cannot be copied.
pub(crate) async fn fill(
    records: &[FilesInfo],
    backup: &Store,
    built_in: &Store,
    advice: &str,
    out: &Out,
) -> Result<(), CliError> {
    let url = backup.url();
    let claims = backup.claims().await?;
    if claims.is_empty() {
        return Err(CliError::Failed(format!("{url} has no backup of files; check the URL")));
    }
    let found = progress::until("listing the backup", backup.other_keys(std::iter::empty())).await?;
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
    let (copied, failures) = each_key(&keys, |key| copy_key(key, backup, built_in, out)).await;
    failures.check(
        "cannot copy",
        &format!("The other keys are copied, and the store is not taken over. {advice}"),
    )?;
    let copied = copied.iter().filter(|(_, was_needed)| *was_needed).count();
    out.note(&format!("copied {} from {url}", count(copied as u64, "key")));
    Ok(())
}

/// Returns false if the store's own save is at least as new as the backup's.
async fn copy_key(of: &SourceKey, backup: &Store, built_in: &Store, out: &Out) -> Result<bool, CliError> {
    let target = of.files_in(built_in);
    let backed_up = of.files_in(backup).largest_id().await?;
    let is_needed = match target.largest_id().await? {
        Some(own) if Some(own) >= backed_up => !is_complete(&target, own).await?,
        _ => true,
    };
    if is_needed {
        copy_newest(of, backup, built_in, out).await?;
    }
    if target.largest().await.is_ok_and(|save| save.is_some_and(|it| it.kind == SaveKind::Delete)) {
        return Ok(is_needed);
    }
    for &id in &of.named {
        match target.complete(id, None, verified(backup)).await {
            // The name of a save that no source has is removed after the take-over.
            Ok(_) | Err(FilesError::Damaged(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(is_needed)
}

/// An interrupted backup can leave a manifest whose save is incomplete. The save before it is then still whole.
async fn copy_newest(of: &SourceKey, backup: &Store, built_in: &Store, out: &Out) -> Result<(), CliError> {
    let source = of.files_in(backup);
    let target = of.files_in(built_in);
    let mut damage = None;
    for id in source.save_ids().await? {
        let why = match target.complete(id, None, verified(backup)).await {
            Ok(_) => {
                if let Some(why) = &damage {
                    let key = key(&of.namespace, &of.name);
                    out.note(&format!(
                        "{key} gets the earlier save {id}, because a later one is incomplete: {why}"
                    ));
                }
                return Ok(());
            }
            Err(FilesError::Damaged(why)) => why,
            Err(error) => return Err(error.into()),
        };
        damage = Some(clean(&why));
        // An unreadable manifest may be that of a deletion, which must not be undone.
        if !source.read_save(id).await.is_ok_and(|save| save.kind != SaveKind::Delete) {
            break;
        }
    }
    damage.map_or(Ok(()), |why| Err(CliError::Failed(why)))
}
