//! Compares the copy of a key without a backend with its record, and saves it if it is the key's files.

use super::backlog::Backlog;
use super::copies::DATA;
use super::failure::{Failure, Result};
use super::health::Tenant;
use super::keeper::{FilesKeeper, Logged};
use super::slot::{KeySlot, Turn, Uploaded};
use holdfast_api::backoff::Backoff;
use holdfast_api::files_record::{Fate, FilesChange, Generation, SaveId, SaveKind, TroubleKind};
use holdfast_api::files_socket::FilesQuery;
use holdfast_files::{FilesError, NewSave, Progress};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tracing::{debug, info, warn};

/// Pauses between uploads that fail. They never stop, because the copy may be the only one.
const UPLOAD_PAUSES: Backoff = Backoff::from_ms(500, 10_000);
/// Time between two reads of a record that is still to be closed. A home must soon notice another drone's claim.
const POLL: Duration = Duration::from_secs(1);
/// If no controller replies within this, the copy is uploaded without one.
const READ_MAX: Duration = Duration::from_secs(2);
/// How long a save relies on an earlier check of the store's owner.
pub(super) const OWNER_AGE_MAX: Duration = Duration::from_secs(30);

impl FilesKeeper {
    /// Starts the key's closer, unless it runs or the key has a backend. Returns whether it runs now.
    pub(super) fn close(self: &Arc<Self>, slot: &Arc<KeySlot>) -> bool {
        let mut state = slot.state.lock();
        if self.is_watched(&state) {
            return false;
        }
        if state.closer.as_ref().is_none_or(|closer| closer.is_finished()) {
            let closer = self.tasks.spawn(Arc::clone(self).keep_closing(Arc::clone(slot)));
            state.closer = Some(closer.abort_handle());
        }
        true
    }

    /// Makes attempts until nothing is open. A start aborts it.
    async fn keep_closing(self: Arc<Self>, slot: Arc<KeySlot>) {
        self.loaded.cancelled().await;
        let (namespace, key) = (slot.key.namespace.as_str(), slot.key.name.as_str());
        let (mut pauses, mut failed_until) = (UPLOAD_PAUSES, None);
        loop {
            let askers = std::mem::take(&mut slot.state.lock().askers);
            let is_due = !askers.is_empty() || failed_until.is_none_or(|until| Instant::now() >= until);
            let turn = slot.turn().await;
            if !askers.is_empty() {
                let mut state = slot.state.lock();
                (state.exceeded, state.settled) = (None, None);
            }
            let result = self.try_closing(&turn, is_due).await;
            drop(turn);
            for asker in askers {
                let _ = asker.send(result.as_ref().map(|()| Vec::new()).map_err(Failure::for_controller));
            }
            match &result {
                Ok(()) if failed_until.is_some() => {
                    info!(namespace, key, "its files no longer wait to be saved")
                }
                Ok(()) => {}
                Err(failure) if failure.is_trouble() || matches!(failure, Failure::Refused(_)) => {
                    if failed_until.replace(Instant::now() + pauses.next_pause()).is_none() {
                        warn!(
                            namespace,
                            key, "cannot save or check its files, and will try again: {failure}"
                        );
                    }
                }
                Err(failure) => debug!(namespace, key, "its files have to wait: {failure}"),
            }
            {
                let mut state = slot.state.lock();
                state.compared_at = Some(Instant::now());
                if state.askers.is_empty() && (!state.is_open() || self.is_watched(&state)) {
                    state.closer.take_if(|closer| closer.id() == tokio::task::id());
                    return;
                }
            }
            let pause = if result.is_ok() { POLL / 10 } else { POLL };
            let _ = timeout(pause, slot.asked.notified()).await;
        }
    }

    /// `is_due` is false during the pause after a failed upload.
    async fn try_closing(&self, turn: &Turn, is_due: bool) -> Result<()> {
        let slot = &turn.slot;
        turn.on_disk(KeySlot::refresh).await?;
        if slot.state.lock().is_vacant {
            // The machine may be shutting down while no controller replies.
            self.request_sync(turn);
        }
        let logged = self.read_or_upload(turn, is_due).await?;
        if !logged.log.is_owner {
            return Err(Failure::NotYet(
                "this cluster does not own the store; see `holdfast files take-over`",
            ));
        }
        let Logged { record, held_by, .. } = &logged;
        let is_held = record.is_open_at(&self.boot.data_id) && *held_by == Some(record.generation.token);
        let is_vacant = slot.state.lock().is_vacant;
        if !is_vacant && (is_held || self.is_occupied(slot).await?) {
            return Err(Failure::NotYet("the key's backend may still be running"));
        }
        let is_note_open = slot.note().is_some_and(|note| note.is_open());
        let compared = Box::new((logged.log.epoch, record.clone()));
        if is_note_open || !slot.state.lock().is_settled(compared.0, &compared.1) {
            slot.state.lock().is_vacant = true;
            self.request_sync(turn);
            self.settle(turn, logged, is_due).await?;
        }
        let mut state = slot.state.lock();
        (state.may_be_open, state.uploaded, state.exceeded) = (false, None, None);
        state.settled = Some(compared);
        state.backlog = Backlog::default();
        Ok(())
    }

    /// Reads the record. The controllers may be gone permanently, so without a reply the files go to the store all the same.
    async fn read_or_upload(&self, turn: &Turn, is_due: bool) -> Result<Logged> {
        let read = FilesQuery::Read { key: turn.slot.key.clone() };
        let is_waiting = {
            let state = turn.slot.state.lock();
            is_due && state.is_vacant && state.uploaded.is_none()
        };
        let facts = turn.slot.note().map(|note| note.facts);
        let facts =
            facts.filter(|it| is_waiting && it.boot_id == self.boot.id && it.data_id == self.boot.data_id);
        let Some((generation, base)) = facts.and_then(|it| Some((it.opened?, it.base))) else {
            return self.logged(self.link.ask(read).await?);
        };
        let reply = self.link.ask_within(READ_MAX, read).await;
        if let Err(Failure::NoReply(_)) = reply {
            // The note's base may be so far behind the head that its objects are being deleted.
            let last = turn.slot.state.lock().last_committed;
            self.upload(turn, None, generation, base.max(last), last >= base).await?;
        }
        self.logged(reply?)
    }

    /// Does what the copy's fate asks for.
    async fn settle(&self, turn: &Turn, mut logged: Logged, is_due: bool) -> Result<()> {
        let key = &turn.slot.key;
        let head = self.head(key, &logged).await;
        turn.slot.state.lock().awaits_operator = head.as_ref().is_err_and(Failure::is_damage);
        let head = head?;
        let base = head.map(|head| head.id);
        let mut reopens = !logged.is_current();
        if let Err(failure) = self.check_after_reboot(turn, &logged, head).await {
            if failure.is_trouble() && logged.is_current() && logged.record.is_open_at(&self.boot.data_id) {
                // The next attempt reports it if this one cannot.
                let _ = self.report(key, &logged, TroubleKind::Failing, failure.to_string()).await;
            }
            return Err(failure);
        }
        if self.fate(&turn.slot, &logged, head) != Some(Fate::Home) {
            if self.health.is_disowned() {
                self.health.usable()?;
            }
            let fate = self.judge(turn, &logged, head).await?;
            // A record from a backup may be open here although the store shows that the key has gone on.
            let record = &logged.record;
            let outdating = head.filter(|head| !logged.is_current() && head.outdates(record.generation));
            if let Some(save) = outdating.filter(|_| record.is_open_at(&self.boot.data_id)) {
                self.apply(key, logged.log.epoch, FilesChange::Commit { parent: record.head_id(), save })
                    .await?;
            }
            if fate.is_none() {
                return Ok(());
            }
            if turn.slot.note().is_some_and(|note| note.is_open()) {
                self.note(turn, base, None, None).await?;
            }
            // The equal copy of the last home heals a damaged head, unless another drone may still bring newer files.
            let was_home = logged.record.home.as_ref().is_some_and(|home| home.data_id == self.boot.data_id);
            if !logged.record.is_damaged || logged.record.is_open || !logged.is_current() || !was_home {
                return Ok(());
            }
            if logged.held_by.is_some() {
                return Err(Failure::NotYet("the damaged save is replaced once the key is free"));
            }
            reopens = true;
        }
        self.report_reboot(turn, &logged).await?;
        if reopens {
            turn.slot.state.lock().may_be_open = true;
            logged = self.apply(key, logged.log.epoch, FilesChange::Reopen { head }).await?;
            if !logged.record.is_open_at(&self.boot.data_id) || logged.record.head != head {
                return Err(Failure::Changed);
            }
        }
        // The reply to an earlier `Reopen` may have been lost.
        let opened = turn.slot.note().and_then(|note| note.facts.opened);
        if reopens || opened.is_some_and(|opened| opened.epoch != logged.log.epoch) {
            self.note(turn, base, Some(logged.record.generation), None).await?;
        }
        let save = match self.save(turn, &logged, is_due).await {
            Err(failure) if failure.is_trouble() => {
                let is_disk = matches!(failure, Failure::Disk(_) | Failure::Files(FilesError::Disk(_)));
                turn.slot.state.lock().has_disk_failed = is_disk;
                let kind = match failure {
                    Failure::Files(FilesError::TooLarge(_)) => TroubleKind::TooLarge,
                    // A store that is nearly full still takes another drone's probe.
                    _ if !is_disk && self.health.probe().await.is_ok() => TroubleKind::Pending,
                    _ => TroubleKind::Failing,
                };
                // The next attempt reports it if this one cannot.
                let _ = self.report(key, &logged, kind, failure.to_string()).await;
                return Err(failure);
            }
            saved => saved?,
        };
        Ok(self.note(turn, Some(save), None, None).await?)
    }

    /// Uploads the copy of a current record's home, unless that was done, and commits the save.
    async fn save(&self, turn: &Turn, logged: &Logged, is_due: bool) -> Result<SaveId> {
        let (key, record) = (&turn.slot.key, &logged.record);
        let (generation, parent) = (record.generation, record.head_id());
        let earlier = turn.slot.state.lock().uploaded.take_if(|it| {
            it.save.id.generation != generation || it.parent != parent || (it.reuses && record.is_damaged)
        });
        if turn.slot.state.lock().uploaded.is_none() {
            let is_claimed = record.trouble.as_ref().is_some_and(|trouble| trouble.claim.is_some());
            if !is_due && !is_claimed && earlier.is_none() {
                return Err(Failure::NotYet("the last upload has failed"));
            }
            if record.has_trouble(TroubleKind::Failing) && !turn.slot.state.lock().has_disk_failed {
                // The store is back for everyone at once, and the upload may take longer than a claim waits.
                self.health.heal(Tenant::of(&logged.log)).await?;
                let why = "the store has failed, and the save is being repeated".to_owned();
                self.report(key, logged, TroubleKind::Pending, why).await?;
            }
            let cluster_id = Some(logged.log.cluster_id.as_str());
            self.upload(turn, cluster_id, generation, parent, !record.is_damaged).await?;
        }
        let Uploaded { save, .. } = turn.slot.state.lock().uploaded.ok_or(Failure::Changed)?;
        self.apply(key, logged.log.epoch, FilesChange::Commit { parent, save }).await?;
        self.counters.saves.inc();
        Ok(save.id)
    }

    /// Leaves the save in the key's slot, where it waits to be committed.
    async fn upload(
        &self,
        turn: &Turn,
        cluster_id: Option<&str>,
        generation: Generation,
        parent: Option<SaveId>,
        reuses: bool,
    ) -> Result<()> {
        let slot = &turn.slot;
        if let Some(limit) = slot.state.lock().exceeded.clone() {
            return Err(FilesError::TooLarge(limit).into());
        }
        let upload = async {
            slot.join_earlier_upload().await;
            let tenant = Tenant { cluster_id, epoch: generation.epoch };
            // While the store fails, an attempt costs a probe instead of reading the whole directory.
            self.health.heal(tenant).await?;
            // It is never closed.
            let _permit = self.save_permits.acquire().await;
            self.health.usable()?;
            self.health.check_owner(tenant, OWNER_AGE_MAX).await?;
            turn.check_stray_writers().await?;
            let new = NewSave { reuses, ..self.new_save(slot, generation, SaveKind::End, parent) };
            let (store, dir, progress) = (self.store_of(&slot.key), slot.dir.join(DATA), Progress::default());
            self.health.transfer(&progress, store.save(&dir, new, &progress)).await
        };
        let save = self.reporting_overdue(slot, upload).await.inspect_err(|failure| {
            self.counters.save_failures.inc();
            if let Failure::Files(FilesError::TooLarge(limit)) = failure {
                slot.state.lock().exceeded = Some(limit.clone());
            }
        })?;
        let mut state = slot.state.lock();
        state.uploaded = Some(Uploaded { save, parent, reuses });
        state.backlog.note_upload(save.id, parent);
        Ok(())
    }
}
