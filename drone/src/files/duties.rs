//! What the drone does for files without being asked. Each duty has a task, so that one that hangs delays no other.

use super::copies::wall_ms;
use super::failure::{Failure, Result};
use super::health::Tenant;
use super::keeper::FilesKeeper;
use super::settings::FilesSettings;
use super::slot::{SlotState, blocking};
use crate::data_dir::DataDir;
use holdfast_agent::Boot;
use holdfast_api::DroneCondition;
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::files_record::FilesChange;
use holdfast_api::files_socket::{FilesQuery, KEYS_PER_REPLY_MAX, KeyFiles};
use holdfast_files::FilesError;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// Time between two rounds of a duty while there is more to do.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Pauses between checks of a store that cannot be used.
const HEAL_PAUSES: Backoff = Backoff::from_ms(250, 3_000);
/// How often a closed copy is compared with its record.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3_600);
const COLLECT_INTERVAL: Duration = Duration::from_secs(60);
/// Longest collection of one key. The next one continues it.
const COLLECT_MAX: Duration = Duration::from_secs(600);
/// How long the collection of a key is postponed if its saves cannot be read.
const POSTPONED_MS: u64 = 24 * 3_600_000;

fn is_due_for_comparison(state: &SlotState) -> bool {
    state.compared_at.is_none_or(|at| at.elapsed() >= COMPARE_INTERVAL)
}

impl FilesKeeper {
    /// Announces the store in `condition`, and starts the duties. It waits for nothing, since backends may have to be adopted.
    pub fn start(
        settings: FilesSettings,
        data_dir: &DataDir,
        boot: Boot,
        condition: watch::Sender<DroneCondition>,
    ) -> Arc<Self> {
        let keeper = Arc::new(Self::new(settings, data_dir, boot, condition));
        tokio::spawn(Arc::clone(&keeper).keep_store_checked());
        tokio::spawn(Arc::clone(&keeper).keep_collecting());
        let this = Arc::clone(&keeper);
        tokio::spawn(async move {
            let loader = Arc::clone(&this);
            let loaded = blocking(move || loader.load()).await;
            this.loaded.cancel();
            if let Err(e) = &loaded {
                warn!("cannot read all copies in {}: {e}", this.copies.root.display());
            }
            tokio::spawn(Arc::clone(&this).keep_syncing());
            tokio::spawn(Arc::clone(&this).keep_tidying());
            this.keep_records_closed(loaded.is_ok()).await;
        });
        keeper
    }

    /// Gives each copy of earlier drones a slot. One that fails is read again when its key is used.
    fn load(&self) -> std::io::Result<()> {
        let mut result = Ok(());
        for dir in self.copies.list()? {
            match self.copies.examine(&dir, false) {
                Ok(Some((key, mut note))) => {
                    if note.is_open() {
                        self.left_open.lock().insert(note.backend.clone(), key.clone());
                    } else {
                        note.await_sync(&self.boot.id);
                    }
                    self.slot(&key).state.lock().note = Some(note);
                }
                Ok(None) => {}
                Err(e) => result = Err(e),
            }
        }
        result
    }

    /// `knows_all_notes` is false if a copy could not be read, which may have newer files than the store.
    async fn keep_records_closed(self: Arc<Self>, knows_all_notes: bool) {
        let mut sessions = self.link.session.subscribe();
        loop {
            sessions.mark_unchanged();
            for slot in self.slots_where(SlotState::is_open) {
                self.close(&slot);
            }
            let is_busy = self.ask_unsaved(knows_all_notes).await.unwrap_or_else(|failure| {
                debug!("cannot ask for unsaved files: {failure}");
                matches!(failure, Failure::NoReply(_))
            });
            // The slots of keys without a copy go once nothing refers to them.
            self.slots.lock().retain(|_, slot| {
                let state = slot.state.lock();
                let is_remembered = state.settled.is_some() && !is_due_for_comparison(&state);
                Arc::strong_count(slot) > 1 || state.note.is_some() || state.is_open() || is_remembered
            });
            let _ = timeout(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }, sessions.changed()).await;
        }
    }

    /// Returns whether there may be more to do soon.
    async fn ask_unsaved(self: &Arc<Self>, knows_all_notes: bool) -> Result<bool> {
        let log = self.link.ask(FilesQuery::Unsaved {}).await?;
        if !log.is_owner {
            return Ok(true);
        }
        let mut is_busy = log.is_awaited && knows_all_notes;
        for KeyFiles { key, record, .. } in &log.keys {
            let slot = self.slot(key);
            if !slot.state.lock().is_settled(log.epoch, record) {
                slot.state.lock().may_be_open = true;
                is_busy |= self.close(&slot);
            }
        }
        let cached = self
            .slots_where(|state| state.note.is_some() && !state.is_open() && is_due_for_comparison(state));
        for slot in cached.iter().take(KEYS_PER_REPLY_MAX) {
            self.close(slot);
        }
        let is_of_other_epoch = |state: &SlotState| {
            // Without an open note, a start of the earlier epoch may be about to write one.
            let opened = state.note.as_ref().and_then(|note| note.facts.opened);
            !state.awaits_operator && opened.map_or(state.may_be_open, |it| it.epoch != log.epoch)
        };
        if log.is_awaited && knows_all_notes && self.slots_where(is_of_other_epoch).is_empty() {
            self.link.ask(FilesQuery::Listed { epoch: log.epoch }).await?;
        }
        Ok(is_busy)
    }

    /// Checks the store once for each epoch, and for as long as it cannot be used.
    async fn keep_store_checked(self: Arc<Self>) {
        let (mut sessions, mut problems) = (self.link.session.subscribe(), self.health.problem.subscribe());
        let mut pauses = HEAL_PAUSES;
        loop {
            sessions.mark_unchanged();
            match self.check_store().await {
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

    async fn check_store(&self) -> Result<()> {
        let mut log = self.link.ask(FilesQuery::Unsaved {}).await?;
        if !log.is_owner {
            self.health.acquire(&self.link, &log, false).await?;
            log = self.link.ask(FilesQuery::Unsaved {}).await?;
        }
        self.health.heal(Tenant::of(&log)).await?;
        self.health.check_owner(Tenant::of(&log), Duration::MAX).await
    }

    /// Counts what was set aside, deletes what was discarded, and evicts copies while the disk is short.
    async fn keep_tidying(self: Arc<Self>) {
        let mut was_failing = false;
        loop {
            let this = Arc::clone(&self);
            let tidied = blocking(move || {
                let count = u32::try_from(this.copies.count_set_aside()?).unwrap_or(u32::MAX);
                this.health.announce(|files| files.set_aside = count);
                this.copies.purge()
            });
            let result = tidied.await.and(self.make_room(0).await);
            if let Some(e) = result.as_ref().err().filter(|_| !was_failing) {
                warn!("cannot tidy {}, and will try again: {e}", self.copies.root.display());
            }
            was_failing = result.is_err();
            let _ = timeout(IDLE_INTERVAL, self.copies.changed.notified()).await;
        }
    }

    async fn keep_collecting(self: Arc<Self>) {
        loop {
            // The drones of a store would otherwise collect the same keys together.
            sleep(COLLECT_INTERVAL / 4 + jittered(COLLECT_INTERVAL, rand::random())).await;
            if let Err(failure) = self.collect().await {
                debug!("cannot delete old saves: {failure}");
            }
        }
    }

    /// Deletes the objects that no kept save needs, one key at a time.
    async fn collect(&self) -> Result<()> {
        let log = self.link.ask(FilesQuery::Collections {}).await?;
        for KeyFiles { key, record, .. } in log.keys.iter().filter(|_| log.is_owner) {
            let Some(anchor) = record.collection.map(|due| due.anchor) else { continue };
            let mut again_in_ms = None;
            if record.is_current(log.epoch) {
                self.health.usable()?;
                // One clock that is ahead must not expire saves.
                let (store, now_ms) = (self.store_of(key), wall_ms().min(log.wall_ms));
                let collection =
                    store.collect(anchor, &log.cluster_id, log.epoch, now_ms, self.settings.keep_ms);
                let Ok(result) = timeout(COLLECT_MAX, collection).await else { continue };
                again_in_ms = match self.health.request(std::future::ready(result)).await {
                    Err(failure)
                        if failure.is_damage()
                            || matches!(failure, Failure::Files(FilesError::Invalid(_))) =>
                    {
                        warn!(
                            namespace = key.namespace,
                            key = key.name,
                            "its old saves are kept for now: {failure}"
                        );
                        Some(POSTPONED_MS)
                    }
                    collected => collected?,
                };
            }
            self.apply(key, log.epoch, FilesChange::Collected { anchor, again_in_ms }).await?;
        }
        Ok(())
    }
}
