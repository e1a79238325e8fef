//! Follows the log of the saves that every replica must have, and fetches each into this replica.

use crate::backlog::Backlog;
use crate::collector::Collector;
use crate::completer::Completer;
use crate::error::{ReplicaError, Result};
use crate::raft::{RaftNode, SCAN_ROWS};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_state::files::{CopyReads, RequiredSave};
use holdfast_types::KeyConfig;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, MissedTickBehavior};

/// The interval between scans of the log. All of a key's saves within one interval cost one check.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const KEYS_AT_ONCE: usize = 4;
/// Limits the backlog, and so the memory of a replica that is far behind.
const LACKING_KEYS_MAX: u64 = 200_000;

/// Fetches missing saves while the replica's directory is open. `to_verify` delivers keys to check again.
pub(crate) async fn follow(
    completer: &Completer,
    collector: &Collector,
    to_verify: &mut UnboundedReceiver<KeyConfig>,
) {
    let own = &completer.own;
    let raft = &*completer.raft;
    let mut backlog = Backlog::new(own.state.lock().marker.complete);
    let mut running = FuturesUnordered::new();
    let mut scans = tokio::time::interval(SCAN_INTERVAL);
    scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        while running.len() < KEYS_AT_ONCE
            && let Some(key) = backlog.next(Instant::now())
        {
            running.push(catch_up(completer, collector, key));
        }
        tokio::select! {
            biased;
            _ = scans.tick() => {
                let room = LACKING_KEYS_MAX.saturating_sub(own.state.lock().progress.lacking_keys);
                if let Err(error) = scan(raft, &mut backlog, room).await {
                    tracing::error!(%error, "failed to read this replica's required saves");
                }
                let (progress, resume) = backlog.progress();
                let mut state = own.state.lock();
                state.progress = progress;
                state.stuck_because = backlog.problem();
                state.marker.complete = resume;
                // Reset the timer, or after a long scan the next tick would starve the fetches.
                scans.reset();
            }
            Some((key, index, outcome)) = running.next() => backlog.finish(key, index, &outcome, Instant::now()),
            Some(key) = to_verify.recv() => {
                if let Ok(Some(required)) = raft.view().required_save(&key) {
                    backlog.add(key, required.index, required.save.map_or(0, |save| save.bytes), Instant::now());
                }
            }
        }
    }
}

/// Adds up to about `room` new entries of the log of required saves to `backlog`.
async fn scan(raft: &(dyn RaftNode + 'static), backlog: &mut Backlog, room: u64) -> Result<()> {
    let applied = raft.applied();
    for _ in 0..room.div_ceil(SCAN_ROWS as u64) {
        let rows = raft.view().saved_after(backlog.scanned, SCAN_ROWS)?;
        let is_last = rows.len() < SCAN_ROWS;
        for (index, key) in rows {
            let save = raft.view().required_save(&key)?.and_then(|required| required.save);
            backlog.add(key, index, save.map_or(0, |save| save.bytes), Instant::now());
            backlog.scanned = index;
        }
        if is_last {
            backlog.reach_end(applied);
            break;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Fetches a key's required save. Returns the key, that save's log index, and the result.
async fn catch_up(
    completer: &Completer,
    collector: &Collector,
    key: KeyConfig,
) -> (KeyConfig, u64, Result<()>) {
    let raft = &completer.raft;
    let read =
        || Ok((raft.view().required_save(&key)?.unwrap_or_default(), raft.view().copies()?.voters.index));
    let before: (RequiredSave, u64) = match read() {
        Ok(before) => before,
        Err(error) => return (key, 0, Err(error)),
    };
    let required = &before.0;
    let mut outcome = match required.save {
        Some(save) => completer.catch_up(&key, save).await,
        None => Ok(None),
    };
    // Report a missing save as lost only if the Raft state is unchanged. Otherwise the save may have been
    // garbage-collected, or a replica's directory replaced.
    if matches!(outcome, Err(ReplicaError::Missing(_)))
        && (raft.catch_up().await.is_err() || read().as_ref() != Ok(&before))
    {
        outcome = Err(ReplicaError::Busy("the log has moved on".into()));
    }
    match &outcome {
        Ok(deletion) => {
            collector.note_save(&key, &RequiredSave { save: deletion.or(required.save), ..*required })
        }
        Err(ReplicaError::Missing(why)) => {
            tracing::error!(key.namespace, key = key.name, "no controller has all of its last save: {why}");
        }
        Err(error) => {
            tracing::debug!(key.namespace, key = key.name, %error, "failed to fetch a required save")
        }
    }
    (key, required.index, outcome.map(drop))
}
