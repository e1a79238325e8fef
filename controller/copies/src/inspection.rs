//! Checks a newly opened directory against its marker. Meanwhile it serves requests, but is not complete.

use crate::completer::Completer;
use crate::error::{ReplicaError, Result};
use crate::own::ReplicaDirectory;
use crate::wire::SizeClass::Small;
use futures::{StreamExt, TryStreamExt};
use holdfast_state::files::{CopyReads, RequiredSave};
use holdfast_types::KeyConfig;
use holdfast_types::planted::{Bug, planted};
use std::sync::Arc;
use std::time::Duration;

/// Keeps each operation short, so that a large folder is not taken for a disk that hangs.
const OBJECTS_AT_ONCE: usize = 512;
const KEYS_AT_ONCE: usize = 4;
const SCAN_ROWS: usize = 256;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Corrects the marker's size, and rechecks every key if a save that the marker claims is missing.
pub(crate) async fn inspect(completer: &Completer) {
    let own = &completer.own;
    until_done(own, async || {
        for path in own.on_disk(Small, |_, disk| disk.key_folders()).await? {
            measure(own, &path).await?;
        }
        Ok(())
    })
    .await;
    let (has_changed, complete) = {
        let state = own.state.lock();
        (state.contents.bytes() != state.marker.bytes, state.marker.complete)
    };
    // A crash leaves a wrong size too, so that alone proves nothing.
    if has_changed
        && complete > 0
        && !planted(Bug::EmptyDiskIsComplete)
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

/// Brings what is known of a key's folder up to date. Only one is measured at a time.
pub(crate) async fn measure(own: &Arc<ReplicaDirectory>, path: &str) -> Result<()> {
    own.state.lock().contents.begin_measuring(path);
    let folder = path.to_owned();
    let objects = own.on_disk(Small, move |_, disk| disk.objects(&folder)).await?;
    let mut listing = Vec::new();
    for batch in objects.chunks(OBJECTS_AT_ONCE) {
        let paths: Vec<String> = batch.iter().map(|object| format!("{path}/{object}")).collect();
        let found: Vec<_> =
            own.on_disk(Small, move |_, disk| paths.iter().map(|it| disk.fingerprint(it)).collect()).await?;
        let contents = &mut own.state.lock().contents;
        for (object, content) in batch.iter().zip(found).filter_map(|(object, it)| Some((*object, it?))) {
            contents.add_to_index(path, object, content);
            listing.push((object, content.size));
        }
    }
    own.state.lock().contents.end_measuring(&listing);
    Ok(())
}

async fn has_saves_up_to(completer: &Completer, complete: u64) -> Result<bool> {
    // An older state could require saves that this replica has rightly collected.
    completer.raft.catch_up().await.map_err(ReplicaError::Busy)?;
    let mut after = None;
    loop {
        let mut keys = completer.raft.view().required_saves(after.as_ref(), SCAN_ROWS)?;
        let Some((last, _)) = keys.last() else { return Ok(true) };
        after = Some(last.clone());
        keys.retain(|(_, required)| required.index <= complete);
        let checks = futures::stream::iter(keys).map(|(key, required)| has_saves(completer, key, required));
        if !checks.buffered(KEYS_AT_ONCE).try_all(std::future::ready).await? {
            return Ok(false);
        }
        tokio::task::yield_now().await;
    }
}

async fn has_saves(completer: &Completer, key: KeyConfig, required: RequiredSave) -> Result<bool> {
    let Some(head) = required.save else { return Ok(true) };
    for save in completer.raft.protected_saves(&key)? {
        // No replica may have it, so its absence is no evidence against this one. The follower looks for it.
        if completer.find_whole(&key, save).await?.is_none() {
            let marker = &mut completer.own.state.lock().marker;
            marker.complete = marker.complete.min(required.index.saturating_sub(1));
        }
    }
    Ok(completer.find_whole(&key, head.id).await?.is_some())
}
