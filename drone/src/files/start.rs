//! Makes a key's copy current and opens its record, before the backend's program starts.

use super::copies::{CopyNote, DATA};
use super::failure::{Failure, Result, repeat};
use super::health::Tenant;
use super::keeper::{FilesKeeper, Logged};
use super::running::Saver;
use super::slot::{KeySlot, Turn};
use crate::runtime::{BackendSpec, FilesDir};
use holdfast_api::alarms::rfc3339;
use holdfast_api::files_record::{Fate, FilesChange, Generation, Note, Save, SaveKind, TroubleKind, Verdict};
use holdfast_files::{FilesError, LiveFiles, Progress};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

/// A start waits for others for so many ttls of its key, of which the claim to a failing home takes one.
const PATIENCE_TTLS: u32 = 3;
/// It waits at least so long, because a claim takes a minute, and drones have the cluster's ttl to list their copies after a take-over.
const PATIENCE_MIN: Duration = Duration::from_secs(90);
const NEWER_FILES: Failure = Failure::NotYet("another drone may still have newer files; try again");

impl FilesKeeper {
    /// Returns the directory for the backend and its saver, which both keep the key's turn.
    pub(super) async fn prepare(
        self: &Arc<Self>,
        slot: &Arc<KeySlot>,
        spec: &BackendSpec,
        ttl: Duration,
    ) -> Result<(FilesDir, Option<Saver>)> {
        let patience = PATIENCE_MIN.max(ttl.saturating_mul(PATIENCE_TTLS));
        self.loaded.cancelled().await;
        let turn = slot.turn().await;
        turn.on_disk(KeySlot::refresh).await?;
        repeat(patience, || async {
            let is_occupied = self.is_occupied(slot).await?;
            if is_occupied {
                Err(Failure::NotYet("the key's previous backend has not ended"))
            } else {
                Ok(())
            }
        })
        .await?;
        {
            let mut state = slot.state.lock();
            // This backend holds the key, so the previous one's lease is over.
            state.is_vacant = true;
            (state.uploaded, state.exceeded, state.settled) = (None, None, None);
        }
        let Logged { record, .. } = repeat(patience, || self.open(&turn, spec)).await?;
        let (generation, parent) = (record.generation, record.head_id());
        turn.check_stray_writers().await?;
        let has_stray_writer = slot.state.lock().has_stray_writer == Some(true);
        // Only a commit clears the record's trouble.
        let is_saved = !record.is_damaged
            && record.trouble.is_none()
            && !has_stray_writer
            && slot.note().is_some_and(|it| !it.is_open() && it.facts.base == parent);
        if !is_saved {
            slot.note_unsaved_start().await;
        }
        self.note(&turn, parent, Some(generation), Some(spec)).await?;
        slot.state.lock().has_stray_writer = None;
        if record.needs_marker {
            let marker = self.new_save(slot, generation, SaveKind::Resume, parent);
            let save = self.health.request(self.store_of(&slot.key).copy(parent, marker)).await?;
            repeat(patience, || {
                self.apply(&slot.key, generation.epoch, FilesChange::Commit { parent, save })
            })
            .await?;
            self.note(&turn, Some(save.id), Some(generation), None).await?;
        }
        let is_turned_back =
            record.head.is_some_and(|head| matches!(head.kind, SaveKind::Resume | SaveKind::Restore));
        let as_of = (record.needs_marker || is_turned_back)
            .then(|| whole_second(record.head.map_or(0, |head| head.as_of_ms)));
        if let Some(as_of) = as_of.as_ref().filter(|_| record.needs_marker) {
            warn!(
                backend = spec.id,
                key = slot.key.name,
                "the key's home was lost: going on from its files of {as_of}"
            );
        }
        let saved =
            turn.on_disk(move |slot| Ok(is_saved.then(|| LiveFiles::saved(&slot.dir.join(DATA))))).await?;
        Ok((
            FilesDir { path: slot.dir.join(DATA), as_of, _turn: turn.guard.clone() },
            Saver::new(self, turn, saved, has_stray_writer),
        ))
    }

    /// Decides once. A copy that it has downloaded is equal to the head the next time, unless the head has moved.
    async fn open(&self, turn: &Turn, spec: &BackendSpec) -> Result<Logged> {
        let key = &turn.slot.key;
        let logged = self.read_owned(key).await?;
        let head = self.head(key, &logged).await?;
        self.check_after_reboot(turn, &logged, head).await?;
        let fate = self.judge(turn, &logged, head).await?;
        if !logged.is_current() && !logged.log.is_settled && fate != Some(Fate::Home) {
            return Err(NEWER_FILES);
        }
        if fate.is_none() {
            self.fetch(turn, &logged, head, &spec.id).await?;
        }
        let (continues, token) = (fate == Some(Fate::Home), spec.token);
        if continues {
            self.report_reboot(turn, &logged).await?;
        } else if logged.record.is_open {
            self.health.probe().await?;
        }
        turn.slot.state.lock().may_be_open = true;
        let epoch = logged.log.epoch;
        let (verdict, after) = self.change(key, epoch, FilesChange::Open { token, head, continues }).await?;
        match verdict {
            // An earlier attempt that arrives late is `Done` too, and may have named another head.
            Verdict::Done
                if (after.record.generation, after.record.head) == (Generation { epoch, token }, head) =>
            {
                Ok(after)
            }
            Verdict::Done | Verdict::Changed => Err(Failure::Changed),
            Verdict::Wait => Err(NEWER_FILES),
            Verdict::Fenced => Err(Failure::Other("this backend does not hold the key any more".to_owned())),
            Verdict::Unavailable if after.record.has_trouble(TroubleKind::Pending) => {
                Err(Failure::NotYet("another drone is still saving them; try again"))
            }
            Verdict::Unavailable if !after.is_current() => Err(Failure::Other(
                "they may be on a drone that has not reported since the take-over, and the key waits for it; \
                 see `holdfast cluster status`. If that names no drone, `holdfast files restore` goes on from the last save"
                    .to_owned(),
            )),
            Verdict::Unavailable => {
                let home = after.record.home.unwrap_or_default().drone;
                Err(Failure::Other(format!("drone {home} has not saved them; see `holdfast files show`")))
            }
        }
    }

    /// Gives the key a closed copy that equals `head`.
    async fn fetch(&self, turn: &Turn, logged: &Logged, head: Option<Save>, backend: &str) -> Result<()> {
        // It is never closed.
        let _permit = self.download_permits.acquire().await;
        let bytes = head.map_or(0, |head| head.bytes);
        self.make_room(bytes).await?;
        let mut result = self.download(turn, head, backend).await;
        // Other writers may have taken the room, and small files need more of it than their size.
        if let Err(Failure::Disk(_) | Failure::Files(FilesError::Disk(_))) = result
            && self
                .make_room(bytes.saturating_mul(2).saturating_add(head.map_or(0, |head| head.files << 12)))
                .await?
        {
            result = self.download(turn, head, backend).await;
        }
        if let (Err(failure), Some(head)) = (&result, head) {
            self.counters.download_failures.inc();
            if failure.is_damage() {
                // Storage that is not mounted lacks every object too.
                self.health.check_owner(Tenant::of(&logged.log), Duration::ZERO).await?;
                // The next start reports it if this one cannot.
                let _ = self
                    .change(&turn.slot.key, logged.log.epoch, FilesChange::Damaged { head: head.id })
                    .await;
            }
        }
        result
    }

    async fn download(&self, turn: &Turn, head: Option<Save>, backend: &str) -> Result<()> {
        let source = head.filter(|head| head.kind != SaveKind::Delete);
        let is_empty = source.is_none();
        let (data_id, boot_id) = (self.boot.data_id.clone(), self.boot.id.clone());
        let facts =
            Note { data_id, boot_id, base: head.map(|head| head.id), opened: None, is_synced: is_empty };
        let mut note = CopyNote::new(facts, backend);
        let (copies, first) = (Arc::clone(&self.copies), note.clone());
        let incoming = turn.on_disk(move |slot| copies.begin(&slot.key, &first)).await?;
        if let Some(save) = source {
            let (store, dir, progress) =
                (self.store_of(&turn.slot.key), incoming.dir.join(DATA), Progress::default());
            self.health.transfer(&progress, store.download(save.id, &dir, &progress)).await?;
            self.counters.downloads.inc();
        }
        let install = move |slot: &KeySlot| {
            incoming.install(&slot.key, is_empty)?;
            note.unsynced_since = (!is_empty).then(Instant::now);
            slot.state.lock().note = Some(note);
            Ok(())
        };
        Ok(turn.on_disk(install).await?)
    }
}

fn whole_second(unix_ms: u64) -> String {
    rfc3339(unix_ms - unix_ms % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_rounded_down_to_the_second() {
        assert_eq!(whole_second(0), "1970-01-01T00:00:00Z");
        assert_eq!(whole_second(1_709_210_096_999), "2024-02-29T12:34:56Z");
    }
}
