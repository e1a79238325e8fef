//! Performs the IO that the agent's state machines request for one key's working copy of its files.

use super::exclusions;
use super::health::OWNER_AGE_MAX;
use super::keeper::FilesKeeper;
use super::overdue::reporting_overdue;
use super::slot::{KeyPermit, KeySlot, LiveUpload, blocking};
use super::working_copies::{DATA, noted_at};
use holdfast_agent::files::{
    Backlog, Failure, FilesEffect, FilesEvent, NextEffects, NoteUpdate, Result, SavePlan, Tenant,
    WorkingCopy, WorkingCopyMeta,
};
use holdfast_api::files_record::{FilesChange, Save, SaveId, SaveKind, Usage};
use holdfast_api::files_socket::{FilesFailure, FilesQuery};
use holdfast_files::{BULK_BYTES, FilesError, NewSave, Progress, Share, Shares};
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::time::sleep;
use tracing::{info, warn};

/// Timeout for reading a key's Raft state before a final save that can be uploaded without the answer.
const BRIEF_READ_MAX: Duration = Duration::from_secs(2);

/// Carries out effects on one key's working copy, holding the key's permit while it exists.
#[derive(Clone)]
pub(super) struct KeyWorker {
    pub(super) keeper: Arc<FilesKeeper>,
    pub(super) permit: KeyPermit,
}

impl KeyWorker {
    pub(super) async fn new(keeper: &Arc<FilesKeeper>, slot: &Arc<KeySlot>) -> Self {
        Self { keeper: Arc::clone(keeper), permit: slot.acquire().await }
    }

    /// Drives the state machine `step` to completion, carrying out its effects. Cancel-safe.
    pub(super) async fn run<T>(
        &self,
        mut step: impl FnMut(&mut WorkingCopy, Result<FilesEvent>, Instant) -> NextEffects<T>,
    ) -> Result<T> {
        let mut outcome = Ok(FilesEvent::Done);
        loop {
            let effects = match step(&mut self.permit.slot.working_copy.lock(), outcome, Instant::now())? {
                Continue(effects) => effects,
                Break(result) => return Ok(result),
            };
            outcome = Ok(FilesEvent::Done);
            for effect in effects {
                if outcome.is_ok() {
                    outcome = self.carry_out(effect).await;
                }
            }
        }
    }

    pub(super) async fn carry_out(&self, effect: FilesEffect) -> Result<FilesEvent> {
        use FilesEffect::*;
        let Self { keeper, permit } = self;
        let health = &keeper.health;
        let slot = &permit.slot;
        let key = &slot.key;
        match effect {
            Pause(pause) => sleep(pause).await,
            Read => return Ok(keeper.read(key).await?.into()),
            ReadBriefly => {
                let reply =
                    keeper.link.ask_within(BRIEF_READ_MAX, FilesQuery::Read { key: key.clone() }).await?;
                return Ok(keeper.logged(reply)?.into());
            }
            ReadOwned => return Ok(keeper.read_owned(key).await?.into()),
            Propose(epoch, change) => return Ok(keeper.propose(key, epoch, change).await?.into()),
            Apply(epoch, change) => return Ok(keeper.apply(key, epoch, change).await?.into()),
            Commit(epoch, change) => {
                let logged = keeper.apply(key, epoch, change).await.map_err(|failure| match failure {
                    // The built-in store has lost the save since its upload.
                    Failure::Refused(FilesFailure::NotFound(why)) => FilesError::Damaged(why).into(),
                    other => other,
                })?;
                keeper.counters.saves.inc();
                return Ok(logged.into());
            }
            Refresh => {
                self.follow_move().await?;
                permit.on_disk(KeySlot::refresh).await?;
            }
            WriteNote(update) => self.write_note(update).await?,
            RequestSync => keeper.needs_sync.notify_one(),
            FindBackend(backend) => return Ok(FilesEvent::Answer(self.find_backend(backend).await?)),
            CheckStrayWriters => self.check_stray_writers().await?,
            CountSetback => {
                if slot.upload.lock().await.as_ref().is_none_or(LiveUpload::is_finished) {
                    slot.working_copy.lock().backlog.setbacks += 1;
                }
            }
            GiveUp { is_unsaved } => {
                *slot.upload.lock().await = None;
                slot.working_copy.lock().backlog = Backlog::default();
                permit
                    .on_disk(move |slot| if is_unsaved { slot.set_aside() } else { slot.discard() })
                    .await?;
            }
            FindLargest(tenant) => {
                let store = keeper.store_of(key);
                let owned = health.check_owner(&tenant, Duration::ZERO);
                let ((), largest) = tokio::try_join!(owned, health.request(store.largest()))?;
                return Ok(FilesEvent::Save(largest));
            }
            Compare(save) => return Ok(FilesEvent::Answer(self.equals(save).await?)),
            CheckRollback { head, is_note_behind } => {
                return Ok(FilesEvent::Answer(self.is_rolled_back(head, is_note_behind).await?));
            }
            Download(tenant, head, note) => self.fetch(&tenant, head, &note).await?,
            Probe => health.probe().await?,
            Heal(tenant) => health.heal(&tenant).await?,
            FailIfDisowned if health.is_disowned() => health.usable()?,
            FailIfDisowned => {}
            UploadMarker(generation, parent) => {
                let marker = keeper.new_save(slot, generation, SaveKind::Resume, parent);
                let save = health.request(keeper.store_of(key).copy(parent, marker)).await?;
                return Ok(FilesEvent::Save(Some(save)));
            }
            UploadFinal(plan) => {
                let uploaded = reporting_overdue(keeper, slot, self.upload_final(plan)).await;
                keeper.counters.save_failures.inc_by(uploaded.is_err().into());
                return Ok(FilesEvent::Save(uploaded?));
            }
        }
        Ok(FilesEvent::Done)
    }

    /// If the key's files have moved to this drone's store, reassigns an unsaved working copy that still
    /// names the former store. Otherwise the copy would count as unusable, and be left for the operator.
    async fn follow_move(&self) -> Result<()> {
        let Self { keeper, permit } = self;
        if permit.slot.working_copy.lock().note.is_some() {
            return Ok(());
        }
        let Some(opened) = permit.on_disk(|slot| slot.copies.opened_in_other_store(&slot.dir)).await? else {
            return Ok(());
        };
        let record = keeper.read(&permit.slot.key).await?.record;
        let has_moved = opened.epoch < record.generation.epoch && opened.token <= record.generation.token;
        if has_moved && record.is_open_at(&keeper.boot.data_id) {
            permit.on_disk(|slot| slot.copies.adopt(&slot.key)).await?;
        }
        Ok(())
    }

    async fn write_note(&self, update: NoteUpdate) -> io::Result<()> {
        let is_verified = update.is_verified;
        let change = move |note: &mut WorkingCopyMeta| {
            note.update(update);
            true
        };
        self.permit.on_disk(|slot| slot.change_note(change)).await?;
        if is_verified {
            let slot = &self.permit.slot;
            info!(
                slot.key.namespace,
                key = slot.key.name,
                "the working copy equals its last save after the reboot"
            );
        }
        Ok(())
    }

    async fn find_backend(&self, backend: String) -> io::Result<bool> {
        let dirs = self.keeper.backends.clone();
        let id = backend.clone();
        let has_guard = blocking(move || {
            Ok(dirs.is_guarded(&id) || dirs.earlier_guards.get().is_some_and(|all| all.guard(&id)))
        });
        Ok(has_guard.await? || self.keeper.watches.lock().contains_key(&backend))
    }

    async fn check_stray_writers(&self) -> io::Result<()> {
        if !self.permit.slot.working_copy.lock().needs_stray_writer_check() {
            return Ok(());
        }
        let check = |slot: &KeySlot| {
            let is_found = holdfast_files::has_writers(&slot.dir.join(DATA), &exclusions::read(slot)?);
            slot.working_copy.lock().note_stray_writer(is_found);
            Ok(())
        };
        self.permit.on_disk(check).await
    }

    async fn equals(&self, save: Option<SaveId>) -> Result<bool> {
        let dir = self.permit.slot.dir.join(DATA);
        let Some(save) = save else {
            return Ok(self.permit.on_disk(move |_| Ok(fs::read_dir(dir)?.next().is_none())).await?);
        };
        let store = self.keeper.store_of(&self.permit.slot.key);
        let progress = Progress::default();
        let exclude = self.permit.on_disk(exclusions::read).await?;
        self.keeper.health.transfer(&progress, store.equals(save, &dir, &exclude, &progress)).await
    }

    async fn is_rolled_back(&self, head: SaveId, is_note_behind: bool) -> Result<bool> {
        let Self { keeper, permit } = self;
        let is_backdated = |slot: &KeySlot| {
            Ok(holdfast_files::has_backdated_entry(
                &slot.dir.join(DATA),
                exclusions::read(slot)?,
                noted_at(&slot.dir)?,
            ))
        };
        if !is_note_behind && !permit.on_disk(is_backdated).await? {
            return Ok(false);
        }
        let store = keeper.store_of(&permit.slot.key);
        let dir = permit.slot.dir.join(DATA);
        let exclude = permit.on_disk(exclusions::read).await?;
        let progress = Progress::default();
        match keeper.health.transfer(&progress, store.is_newer_than(head, &dir, &exclude, &progress)).await {
            // If the last save is damaged, keep the working copy, which may be all that is left of the files.
            Err(failure) if failure.is_damage() => Ok(false),
            Ok(true) => {
                let key = &permit.slot.key;
                warn!(key.namespace, key = key.name, "its working copy was rolled back behind save {head}");
                Ok(true)
            }
            other => other,
        }
    }

    async fn fetch(&self, tenant: &Tenant, head: Option<Save>, note: &WorkingCopyMeta) -> Result<()> {
        let Self { keeper, permit } = self;
        let size = head.as_ref().map(Usage::of_save).unwrap_or_default();
        let _share = self.bulk_share(&keeper.bulk_downloads, size).await;
        let _promise = keeper.reserve_room(size).await?;
        let mut result = self.download(head, note.clone()).await;
        // If the disk filled up despite the reservation, evict caches for twice the size and retry once.
        if let Err(Failure::Disk(_) | Failure::Files(FilesError::Disk(_))) = result
            && keeper.make_room(size.plus(size)).await?
        {
            result = self.download(head, note.clone()).await;
        }
        if let (Err(failure), Some(head)) = (&result, head) {
            keeper.counters.download_failures.inc();
            if failure.is_damage() {
                // An unmounted store looks like a damaged save, so check the store before reporting damage.
                keeper.health.check_owner(tenant, Duration::ZERO).await?;
                // Ignore failure: the next start reports the damage again.
                let damaged = FilesChange::Damaged { head: head.id };
                let _ = keeper.propose(&permit.slot.key, tenant.epoch, damaged).await;
            }
        }
        result
    }

    /// Waits for one of the namespace's slots for large transfers, if `size` exceeds [`BULK_BYTES`].
    async fn bulk_share(&self, shares: &Shares, size: Usage) -> Option<Share> {
        if size.bytes > BULK_BYTES {
            Some(shares.acquire(&self.permit.slot.key.namespace, 1).await)
        } else {
            None
        }
    }

    async fn download(&self, head: Option<Save>, note: WorkingCopyMeta) -> Result<()> {
        let Self { keeper, permit } = self;
        let source = head.filter(|head| head.kind != SaveKind::Delete);
        let (incoming, note) =
            permit.on_disk(move |slot| Ok((slot.copies.begin(&slot.key, &note)?, note))).await?;
        if let Some(save) = source {
            let store = keeper.store_of(&permit.slot.key);
            let dir = incoming.dir.join(DATA);
            let progress = Progress::default();
            keeper.health.transfer(&progress, store.download(save.id, &dir, &progress)).await?;
            keeper.counters.downloads.inc();
        }
        let install = move |slot: &KeySlot| {
            match source {
                Some(_) => incoming.install(&slot.key)?,
                None => incoming.install_empty(&slot.key)?,
            }
            slot.working_copy.lock().install(note, Instant::now());
            *slot.downloaded.lock() = source;
            Ok(())
        };
        Ok(permit.on_disk(install).await?)
    }

    async fn upload_final(
        &self,
        SavePlan { tenant, generation, parent, reuses, format, may_skip }: SavePlan,
    ) -> Result<Option<Save>> {
        let Self { keeper, permit: KeyPermit { slot, .. } } = self;
        slot.join_earlier_upload().await;
        if may_skip && self.is_untouched().await? {
            return Ok(None);
        }
        // If the store has been failing, probe it first, so that no directory scan is wasted.
        keeper.health.heal(&tenant).await?;
        let dir = slot.dir.join(DATA);
        let known = slot.last_usage.lock().used.filter(|used| used.bytes > BULK_BYTES);
        let measure =
            move |slot: &KeySlot| known.map_or_else(|| holdfast_files::measure(&slot.dir.join(DATA)), Ok);
        let size = self.permit.on_disk(measure).await?;
        slot.last_usage.lock().used = Some(size);
        let _share = self.bulk_share(&keeper.bulk_saves, size).await;
        keeper.health.usable()?;
        keeper.health.check_owner(&tenant, OWNER_AGE_MAX).await?;
        self.check_stray_writers().await?;
        let new = NewSave { reuses, format, ..keeper.new_save(slot, generation, SaveKind::End, parent) };
        let store = keeper.store_of(&slot.key);
        let progress = Progress::default();
        let exclude = self.permit.on_disk(exclusions::read).await?;
        let live = slot.live.lock().take();
        let save = store.save_unless_equal(&dir, &exclude, live, new, may_skip, &progress);
        keeper.health.transfer(&progress, save).await
    }

    /// Returns true if inode metadata shows that the last backend changed no file. Does not use the store.
    async fn is_untouched(&self) -> io::Result<bool> {
        let check = |slot: &KeySlot| {
            let live = slot.live.lock().clone();
            let is_untouched = live.is_some_and(|live| live.is_untouched());
            if is_untouched {
                slot.forget_live();
            }
            Ok(is_untouched)
        };
        self.permit.on_disk(check).await
    }
}
