//! Checks that a newly opened directory still has the saves that its marker file claims. During the check the
//! replica serves requests, but does not count as complete.
//!
//! Every object must be checked, since any may have been lost while the controller was stopped. Handing a job
//! to a disk thread costs more than checking a small key, so each job takes many keys.

use crate::completer::Completer;
use crate::error::{ReplicaError, Result};
use crate::own::ReplicaDirectory;
use crate::raft::{SCAN_ROWS, folder_of};
use crate::wire::SizeClass::Small;
use futures::{StreamExt, TryStreamExt};
use holdfast_files::{FilesError, ObjectName};
use holdfast_state::files::{CopyReads, RequiredSave};
use holdfast_types::KeyConfig;
use holdfast_types::files::SaveId;
use std::sync::Arc;
use std::time::Duration;

/// The batch size for checking objects, so that a large folder is not mistaken for a hung disk.
const OBJECTS_AT_ONCE: usize = 512;
const KEYS_PER_JOB: usize = 32;
const JOBS_AT_ONCE: usize = 4;
/// The length of a manifest's prefix that usually contains its summary.
const PREFIX_BYTES: u64 = 16 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Remeasures the replica's size. If a save was lost, resets the progress so that every key is rechecked.
pub(crate) async fn inspect(completer: &Completer) {
    let own = &completer.own;
    until_done(own, async || {
        let paths = own.on_disk(Small, |_, disk| disk.key_folders()).await?;
        let jobs = futures::stream::iter(paths.chunks(KEYS_PER_JOB)).map(|paths| measure(own, paths));
        jobs.buffer_unordered(JOBS_AT_ONCE).try_collect::<()>().await
    })
    .await;
    let (has_changed, complete) = {
        let state = own.state.lock();
        (state.contents.bytes() != state.marker.bytes, state.marker.complete)
    };
    // A changed size may mean lost saves, or only a stale marker after a crash. Check the saves to tell.
    if has_changed
        && complete > 0
        && !until_done(own, async || has_saves_up_to(completer, complete).await).await
    {
        tracing::warn!(
            "{}",
            own.named("it lacks saves that it had, so all of it is checked and fetched again")
        );
        own.state.lock().marker.start_over();
    }
    let state = &mut *own.state.lock();
    state.marker.bytes = state.contents.bytes();
}

async fn until_done<T>(own: &ReplicaDirectory, attempt: impl AsyncFn() -> Result<T>) -> T {
    loop {
        let result = attempt().await;
        let failure = result.as_ref().err().filter(|error| !matches!(error, ReplicaError::Busy(_)));
        own.state.lock().stuck_because = failure.map(|error| format!("it cannot check its files: {error}"));
        match result {
            Ok(done) => return done,
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Remeasures and reindexes the key folders in `paths`. A folder must not be measured twice at once.
pub(crate) async fn measure(own: &Arc<ReplicaDirectory>, paths: &[String]) -> Result<()> {
    paths.iter().for_each(|path| own.state.lock().contents.begin_measuring(path));
    let folders = paths.to_vec();
    let listed: Vec<Vec<ObjectName>> =
        own.on_disk(Small, move |_, disk| folders.iter().map(|it| disk.objects(it)).collect()).await?;
    let objects: Vec<(usize, ObjectName)> = (listed.into_iter().enumerate())
        .flat_map(|(folder, objects)| objects.into_iter().map(move |object| (folder, object)))
        .collect();
    let mut listings = vec![Vec::new(); paths.len()];
    for batch in objects.chunks(OBJECTS_AT_ONCE) {
        let files: Vec<String> =
            batch.iter().map(|(folder, object)| format!("{}/{object}", paths[*folder])).collect();
        let found: Vec<_> =
            own.on_disk(Small, move |_, disk| files.iter().map(|it| disk.fingerprint(it)).collect()).await?;
        let contents = &mut own.state.lock().contents;
        for (&(folder, object), content) in batch.iter().zip(found) {
            let Some(content) = content else { continue };
            contents.add_to_index(&paths[folder], object, content);
            listings[folder].push((object, content.size));
        }
    }
    let contents = &mut own.state.lock().contents;
    paths.iter().zip(listings).for_each(|(path, listing)| contents.end_measuring(path, &listing));
    Ok(())
}

async fn has_saves_up_to(completer: &Completer, complete: u64) -> Result<bool> {
    // Catch up with the Raft log first: an older state could require saves that were rightly deleted since.
    completer.raft.catch_up().await.map_err(ReplicaError::Busy)?;
    let mut after = None;
    loop {
        let mut keys = completer.raft.view().required_saves(after.as_ref(), SCAN_ROWS)?;
        let Some((last, _)) = keys.last() else { return Ok(true) };
        after = Some(last.clone());
        keys.retain(|(_, required)| required.index <= complete);
        let checks = futures::stream::iter(keys.chunks(KEYS_PER_JOB)).map(|keys| has_saves(completer, keys));
        if !checks.buffered(JOBS_AT_ONCE).try_all(std::future::ready).await? {
            return Ok(false);
        }
        tokio::task::yield_now().await;
    }
}

async fn has_saves(completer: &Completer, keys: &[(KeyConfig, RequiredSave)]) -> Result<bool> {
    let mut heads = Vec::new();
    for (key, required) in keys {
        let Some(head) = required.save else { continue };
        heads.push((key, head.id));
        for save in completer.raft.protected_saves(key)? {
            // A checkpoint or rollback save may be lost on every replica, so its absence does not fail this
            // check. Only move `marker.complete` back, so that catching up searches for the save again.
            if completer.find_complete(key, save).await?.is_none() {
                let marker = &mut completer.own.state.lock().marker;
                marker.complete = marker.complete.min(required.index.saturating_sub(1));
            }
        }
    }
    are_whole(completer, &heads).await
}

/// Returns true if the replica has every object of `saves`, judged by size.
async fn are_whole(completer: &Completer, saves: &[(&KeyConfig, SaveId)]) -> Result<bool> {
    let own = &completer.own;
    let manifests: Vec<String> = (saves.iter())
        .map(|&(key, save)| format!("{}/{}", folder_of(key).path(), ObjectName { save, part: 0 }))
        .collect();
    let prefixes = own.on_disk(Small, move |_, disk| {
        manifests.iter().map(|path| disk.read_unverified(path, 0..PREFIX_BYTES)).collect()
    });
    let prefixes: Vec<_> = prefixes.await?;
    let mut needed = Vec::new();
    for (&(key, save), prefix) in saves.iter().zip(prefixes) {
        let Some(prefix) = prefix else { return Ok(false) };
        match completer.key_store(key).objects_of(save, &prefix.into()).await {
            Err(FilesError::Damaged(_)) => return Ok(false),
            objects => needed.push((folder_of(key), objects?)),
        }
    }
    own.on_disk(Small, move |own, _| {
        needed.iter().try_fold(true, |all, (folder, objects)| Ok(all && own.has_objects(folder, objects)?))
    })
    .await
}
