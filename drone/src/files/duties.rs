//! Background maintenance of files. Each duty has a task, so that one that hangs delays no other.

use super::closer::close;
use super::code::keep_evicting_code;
use super::deletions::drop_deleted;
use super::health::StoreClaim;
use super::keeper::FilesKeeper;
use super::room::monitor_disk_space;
use super::settings::FilesSettings;
use super::slot::{KeySlot, blocking};
use super::working_copies::{OtherStore, WorkingCopies};
use crate::disk::data_dir::DataDir;
use holdfast_agent::Boot;
use holdfast_agent::files::{Failure, Result, Tenant, WorkingCopy};
use holdfast_api::DroneCondition;
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::files_record::FilesChange;
use holdfast_api::files_socket::{FilesQuery, KEYS_PER_REPLY_MAX, KeyFiles};
use holdfast_api::time::WallTime;
use holdfast_files::FilesError;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Backoff between checks of an unusable store.
const HEAL_PAUSES: Backoff = Backoff::from_ms(250, 3_000);
const DELETIONS_INTERVAL: Duration = Duration::from_secs(3_600);
const COLLECT_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the garbage collection of one key. The next run continues the work.
const COLLECT_MAX: Duration = Duration::from_secs(600);
/// How long the garbage collection of a key is postponed if its saves cannot be read.
const POSTPONED_MS: u64 = 24 * 3_600_000;
/// Delay before a disk sync, so that a restart or small final save can finish before the disk gets busy.
const SYNC_DELAY: Duration = Duration::from_millis(500);

/// Starts the background tasks for keys' files, and adds the file store to the `condition` that the drone
/// reports. Returns at once, so that it never delays the adoption of running backends.
pub fn start_keeper(
    settings: FilesSettings,
    data_dir: &DataDir,
    boot: Boot,
    condition: watch::Sender<DroneCondition>,
) -> Arc<FilesKeeper> {
    let keeper = Arc::new(FilesKeeper::new(settings, data_dir, boot, condition));
    tokio::spawn(keep_store_checked(Arc::clone(&keeper)));
    tokio::spawn(keep_collecting(Arc::clone(&keeper)));
    let this = Arc::clone(&keeper);
    tokio::spawn(async move {
        let loader = Arc::clone(&this);
        let loaded = blocking(move || load(&loader)).await;
        this.loaded.cancel();
        if let Err(e) = &loaded {
            warn!("cannot read all copies in {}: {e}", this.copies.root.display());
        }
        tokio::spawn(keep_syncing(Arc::clone(&this)));
        tokio::spawn(keep_tidying(Arc::clone(&this)));
        tokio::spawn(keep_evicting_code(Arc::clone(&this)));
        tokio::spawn(monitor_disk_space(Arc::clone(&this)));
        tokio::spawn(keep_following_deletions(Arc::clone(&this)));
        keep_records_closed(this, loaded.is_ok()).await;
    });
    keeper
}

/// Registers the working copies on disk. An unreadable copy is retried when its key is used.
fn load(keeper: &FilesKeeper) -> std::io::Result<()> {
    let mut result = Ok(());
    for dir in keeper.copies.list()? {
        match keeper.copies.examine(&dir, OtherStore::Keep) {
            Ok(Some((key, note))) => {
                if note.is_open() {
                    keeper.left_open.lock().insert(note.backend.clone(), key.clone());
                }
                keeper.slot(&key).working_copy.lock().install(note, Instant::now());
            }
            Ok(None) => {}
            Err(e) => result = Err(e),
        }
    }
    result
}

/// Repeatedly starts the final saves of keys that have no backend. `knows_all_notes` is false if some working
/// copy's metadata was unreadable. That copy may be newer than the store, so the drone then never tells the
/// controllers that it has reported all its unsaved keys.
async fn keep_records_closed(keeper: Arc<FilesKeeper>, knows_all_notes: bool) {
    let mut sessions = keeper.link.session.subscribe();
    loop {
        sessions.mark_unchanged();
        for slot in keeper.slots_where(WorkingCopy::is_open) {
            close(&keeper, &slot);
        }
        let is_busy = ask_unsaved(&keeper, knows_all_notes).await.unwrap_or_else(|failure| {
            debug!("cannot ask for unsaved files: {failure}");
            matches!(failure, Failure::NoReply(_))
        });
        // Drop the in-memory entry of each key that has no files on this disk and that no task refers to.
        keeper.slots.lock().retain(|_, slot| {
            Arc::strong_count(slot) > 1 || !slot.working_copy.lock().may_be_forgotten(Instant::now())
        });
        let _ = timeout(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }, sessions.changed()).await;
    }
}

/// Asks the controller for unsaved keys and starts their final saves. Returns true to be called again soon.
async fn ask_unsaved(keeper: &Arc<FilesKeeper>, knows_all_notes: bool) -> Result<bool> {
    let log = keeper.link.ask(FilesQuery::Unsaved {}).await?;
    if !log.is_owner {
        return Ok(true);
    }
    let mut is_busy = log.is_awaited && knows_all_notes;
    for KeyFiles { key, record, .. } in &log.keys {
        let slot = keeper.slot(key);
        if slot.working_copy.lock().handle_listed(log.epoch, record) {
            is_busy |= close(keeper, &slot);
        }
    }
    let cached = keeper.slots_where(|copy| copy.is_closed() && copy.is_due_for_comparison(Instant::now()));
    for slot in cached.iter().take(KEYS_PER_REPLY_MAX) {
        close(keeper, slot);
    }
    if log.is_awaited
        && knows_all_notes
        && keeper.slots_where(|copy| copy.delays_take_over(log.epoch)).is_empty()
    {
        keeper.link.ask(FilesQuery::Listed { epoch: log.epoch }).await?;
    }
    Ok(is_busy)
}

/// In each new session, checks that this cluster owns the store. Retries with backoff if the store fails.
async fn keep_store_checked(keeper: Arc<FilesKeeper>) {
    let mut sessions = keeper.link.session.subscribe();
    let mut problems = keeper.health.problem.subscribe();
    let mut pauses = HEAL_PAUSES;
    loop {
        sessions.mark_unchanged();
        match check_store(&keeper).await {
            Ok(()) => {
                pauses.reset();
                tokio::select! {
                    _ = sessions.changed() => continue,
                    _ = problems.wait_for(Option::is_some) => {}
                }
            }
            Err(failure) => debug!("cannot check the store for files: {failure}"),
        }
        let _ = timeout(pauses.next_pause(), sessions.changed()).await;
    }
}

async fn check_store(keeper: &FilesKeeper) -> Result<()> {
    let mut log = keeper.link.ask(FilesQuery::Unsaved {}).await?;
    if !log.is_owner {
        keeper.health.acquire(&keeper.link, &log, StoreClaim::IfNeverOwned).await?;
        log = keeper.link.ask(FilesQuery::Unsaved {}).await?;
    }
    keeper.health.heal(&Tenant::of(&log)).await?;
    keeper.health.check_owner(&Tenant::of(&log), Duration::MAX).await
}

/// Periodically deletes discarded working copies. Also reports to the controller how many unusable copies are
/// kept for the operator, and whether inotify watches are running short.
async fn keep_tidying(keeper: Arc<FilesKeeper>) {
    let mut was_failing = false;
    loop {
        let this = Arc::clone(&keeper);
        let tidied = blocking(move || {
            let count = u32::try_from(this.copies.count_set_aside()?).unwrap_or(u32::MAX);
            this.health.announce(|files| {
                files.set_aside = count;
                files.lacks_watches = this.inotify.is_short();
            });
            this.copies.purge()
        });
        let result = tidied.await;
        if !was_failing && let Err(e) = &result {
            warn!("cannot tidy {}, and will try again: {e}", keeper.copies.root.display());
        }
        was_failing = result.is_err();
        let _ = timeout(IDLE_INTERVAL, keeper.copies.changed.notified()).await;
    }
}

/// Discards the unusable working copies that were kept for the operator, once their key's files are deleted.
/// Checks periodically and in each new session, since the drone may have missed a deletion.
async fn keep_following_deletions(keeper: Arc<FilesKeeper>) {
    let mut sessions = keeper.link.session.subscribe();
    loop {
        sessions.mark_unchanged();
        let pause =
            if drop_deleted(&keeper, None).await.is_ok() { DELETIONS_INTERVAL } else { IDLE_INTERVAL };
        let _ = timeout(pause, sessions.changed()).await;
    }
}

async fn keep_collecting(keeper: Arc<FilesKeeper>) {
    loop {
        // Add jitter, so that drones that share a store do not garbage-collect the same keys at once.
        sleep(COLLECT_INTERVAL / 4 + jittered(COLLECT_INTERVAL, rand::random())).await;
        if let Err(failure) = collect(&keeper).await {
            debug!("cannot delete old saves: {failure}");
        }
    }
}

/// Garbage-collects the store, one key at a time: deletes the old objects that no retained save needs.
async fn collect(keeper: &FilesKeeper) -> Result<()> {
    let log = keeper.link.ask(FilesQuery::Collections {}).await?;
    let keys = if log.is_owner { &log.keys[..] } else { &[] };
    for KeyFiles { key, record, .. } in keys {
        let Some(anchor) = record.collection.map(|due| due.anchor) else { continue };
        let mut again_in_ms = None;
        if record.is_current(log.epoch) {
            keeper.health.usable()?;
            let store = keeper.store_of(key);
            // Use the earlier of drone and cluster time, so that one fast clock cannot expire saves.
            let now_ms = WallTime::now().wall_ms().min(log.wall_ms);
            let named = record.checkpoints.ids();
            let collection =
                store.collect(anchor, &named, &log.cluster_id, log.epoch, now_ms, keeper.settings.keep_ms);
            let Ok(result) = timeout(COLLECT_MAX, collection).await else { continue };
            if let Err(FilesError::Store(problem)) = &result {
                keeper.health.set_collection_problem(Some(problem));
                return Ok(());
            }
            again_in_ms = match keeper.health.request(std::future::ready(result)).await {
                Err(failure)
                    if failure.is_damage() || matches!(failure, Failure::Files(FilesError::Invalid(_))) =>
                {
                    warn!(
                        namespace = key.namespace,
                        key = key.name,
                        "garbage collection of the key's old saves postponed: {failure}"
                    );
                    Some(POSTPONED_MS)
                }
                collected => collected?,
            };
        }
        keeper.apply(key, log.epoch, FilesChange::Collected { anchor, again_in_ms }).await?;
    }
    keeper.health.set_collection_problem(None);
    Ok(())
}

/// Syncs the file system when working copies need it, and then marks them as durable in their metadata.
async fn keep_syncing(keeper: Arc<FilesKeeper>) {
    loop {
        let slots =
            keeper.slots_where(|copy| copy.note.as_ref().is_some_and(|it| it.unsynced_since.is_some()));
        if !keeper.needs_flush.swap(false, Relaxed) && slots.is_empty() {
            let _ = timeout(IDLE_INTERVAL, keeper.needs_sync.notified()).await;
            continue;
        }
        sleep(SYNC_DELAY).await;
        let copies = Arc::clone(&keeper.copies);
        match blocking(move || Ok(sync(&copies, &File::open(&copies.root)?, &slots))).await {
            Ok(Ok(())) => {}
            // Stop syncing: the kernel may have dropped the dirty pages, so a retry would falsely succeed.
            Ok(Err(e)) => {
                return warn!("cannot sync the keys' files, so they will not be trusted after a reboot: {e}");
            }
            Err(e) => {
                warn!("cannot sync the keys' files, and will try again: {e}");
                sleep(IDLE_INTERVAL).await;
            }
        }
    }
}

/// Syncs the file system and marks the working copies of `slots` as synced. Blocks.
fn sync(copies: &WorkingCopies, root: &File, slots: &[Arc<KeySlot>]) -> nix::Result<()> {
    let began = Instant::now();
    copies.sync_file_system(root).and_then(|()| *copies.syncs.lock())?;
    for slot in slots {
        // Ignore errors: the working copy then stays marked as unsynced, or is gone.
        let _ = slot.change_note(|note| note.cover_by_sync(began));
    }
    Ok(())
}
