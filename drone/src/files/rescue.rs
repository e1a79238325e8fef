//! Repairs the controllers' built-in file store before a cluster that was restored from a backup becomes its
//! owner: re-uploads each save that the store has lost, from a working copy that still equals it.
//!
//! The upload gets the id after the lost save's, under the same writer, so that it takes that save's place
//! when the cluster picks the latest save by id. Working copies with unsaved changes are saved later.

use super::exclusions;
use super::keeper::FilesKeeper;
use super::slot::KeySlot;
use super::working_copies::DATA;
use futures::{StreamExt, stream};
use holdfast_agent::files::{Failure, Result, WorkingCopy};
use holdfast_api::files_socket::RESCUE_IN_PROGRESS;
use holdfast_files::{KeyStore, NewSave, Progress, unless_damaged};
use holdfast_types::files::{Here, SaveId, SaveKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tracing::{info, warn};

/// How long one job waits for the uploads, which continue in the background.
const JOB_TIMEOUT: Duration = Duration::from_secs(3);
const KEYS_AT_ONCE: usize = 4;

pub(super) async fn rescue(keeper: &Arc<FilesKeeper>) -> Result<()> {
    let mut running = keeper.rescue.lock().await;
    let task = running.get_or_insert_with(|| tokio::spawn(rescue_all(Arc::clone(keeper))));
    let ended = timeout(JOB_TIMEOUT, task).await.map_err(|_| Failure::NotYet(RESCUE_IN_PROGRESS))?;
    *running = None;
    ended.map_err(|error| Failure::Other(error.to_string()))?
}

/// Uploads each fully saved working copy whose save the store has lost. One key's failure stops no others.
async fn rescue_all(keeper: Arc<FilesKeeper>) -> Result<()> {
    keeper.loaded.cancelled().await;
    let mut uploads = Vec::new();
    for slot in keeper.slots_where(WorkingCopy::is_closed) {
        let keeper = &keeper;
        uploads.push(async move {
            Box::pin(rescue_key(keeper, &slot)).await.inspect_err(|failure| {
                warn!(slot.key.namespace, key = slot.key.name, "cannot upload its copy: {failure}");
            })
        });
    }
    let results: Vec<_> = stream::iter(uploads).buffer_unordered(KEYS_AT_ONCE).collect().await;
    results.into_iter().collect()
}

async fn rescue_key(keeper: &FilesKeeper, slot: &Arc<KeySlot>) -> Result<()> {
    let permit = slot.acquire().await;
    permit.on_disk(KeySlot::refresh).await?;
    let here = Here { data_id: &keeper.boot.data_id, boot_id: &keeper.boot.id };
    let Some(base) = slot.note().and_then(|note| note.facts.equal_save(here)) else { return Ok(()) };
    let store = keeper.store_of(&slot.key);
    let parent = newest_complete(&store).await?;
    if parent >= Some(base) {
        return Ok(());
    }
    let logged = keeper.read(&slot.key).await?;
    if logged.log.is_owner || logged.is_foreign {
        return Ok(());
    }
    let id = slot.working_copy.lock().next_save_id(base.generation, Some(base), 0);
    // Label the save as an import. `SaveKind::End` would claim that the backend wrote nothing after it.
    let new = NewSave::new(id, SaveKind::Import, parent, base.sequence, keeper.settings.keep_ms);
    let new = NewSave { format: logged.record.format, ..new };
    let exclude = permit.on_disk(exclusions::read).await?;
    store.save(&slot.dir.join(DATA), &exclude, None, new, &Progress::default()).await?;
    info!(slot.key.namespace, key = slot.key.name, "uploaded its copy as {id}, since save {base} is lost");
    let rebase = move |slot: &KeySlot| {
        slot.change_note(|note| {
            note.facts.base = Some(id);
            true
        })
    };
    Ok(permit.on_disk(rebase).await?)
}

async fn newest_complete(store: &KeyStore) -> Result<Option<SaveId>> {
    for id in store.save_ids().await? {
        if let Some(save) = unless_damaged(store.read_save(id).await)?
            && !store.without_incomplete(&[save]).await?.is_empty()
        {
            return Ok(Some(id));
        }
    }
    Ok(None)
}
