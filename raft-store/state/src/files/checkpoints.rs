//! Manages a key's checkpoints (retained saves of its files), copies files to another key (a fork), and
//! changes which template owns them. Also pauses a key, so that no backend starts while a save is restored:
//!
//! ```text
//!   pause ─▶ the backend ends ─▶ its final save ─▶ a drone restores under the pause's token, which ends the pause ─▶ next backend
//! ```
//!
//! A pause that is not renewed expires by cluster time, and the key then starts from its final save.

use super::changes::{OnChange, change_files};
use super::commands::CheckpointAction;
use super::copies::{is_built_in, require_save};
use super::copy_reads::CopyReads;
use super::history::is_reserved;
use super::last_saves::{exempt_saves, head_to_keep};
use super::limits::{ASKED_SAVES_MAX, RESTORE_PAUSE_MS};
use super::reads::FileReads;
use super::records::{FilesStoreRecord, RESERVED_BY};
use super::writes::put_files;
use crate::backends::BackendReads;
use crate::entry::{CommandResult, Context, FilesVerdict, Refusal, Wakeup, wake};
use crate::kept::{KeptReads, end_back_off};
use crate::templates::TemplateReads;
use holdfast_keys::acquisition_blocker;
use holdfast_tables::StateError;
use holdfast_types::KeyConfig;
use holdfast_types::files::{
    CHECKPOINTS_MAX, COLLECTION_DELAY_MS, Collection, FilesChange, FilesRecord, Pause, ReplicaId, Save,
    SaveFormat, SaveId, SaveKind, Verdict, is_unnamed,
};

fn refused(why: impl Into<String>) -> CommandResult<FilesVerdict> {
    Err(Refusal::Checkpoint(why.into()).into())
}

/// Retains the latest save for [`crate::files::ASKED_SAVE_KEPT_MS`] as an unnamed checkpoint. It is dated
/// `now_ms`, because the files have not changed since the save. If that makes too many unnamed checkpoints,
/// evicts the oldest. The saves in `spared` do not count towards that limit and are never evicted.
fn keep_head(record: &mut FilesRecord, epoch: u64, now_ms: u64, spared: &[SaveId]) {
    let Some(head) = head_to_keep(record, epoch) else { return };
    let saves = &mut record.checkpoints.saves;
    saves.insert(head.id.to_string(), Save { as_of_ms: head.as_of_ms.max(now_ms), ..head });
    let unnamed = saves.iter().filter(|(name, save)| is_unnamed(name, save)).map(|(_, save)| save.id);
    let unnamed = unnamed.filter(|id| !spared.contains(id));
    if unnamed.clone().count() > ASKED_SAVES_MAX
        && let Some(oldest) = unnamed.min()
    {
        saves.remove(&oldest.to_string());
    }
}

/// Makes the latest save a checkpoint called `name`, or returns why it cannot. `epoch` is the store's.
fn name_head(record: &mut FilesRecord, name: &str, epoch: u64) -> Result<(), String> {
    let head = record.head.filter(|head| head.kind != SaveKind::Delete).ok_or("the key has no save yet")?;
    let saves = &record.checkpoints.saves;
    match saves.get(name) {
        Some(named) if *named == head => return Ok(()),
        Some(named) => {
            return Err(format!("{name} already names save {}; run `holdfast files forget` first", named.id));
        }
        None if saves.iter().filter(|(name, save)| !is_unnamed(name, save)).count() >= CHECKPOINTS_MAX => {
            return Err(format!(
                "a key can have {CHECKPOINTS_MAX} named saves; run `holdfast files forget` first"
            ));
        }
        None => {}
    }
    let problem = if !record.is_current(epoch) {
        "the key has not run since its store was taken over, so its last save is not known; start it first"
    } else if record.is_damaged {
        "the key's last save is damaged; see `holdfast files show`"
    } else if record.is_open && record.format < SaveFormat::V2 {
        "the key was started by a drone older than version 0.5, or below format level 4; upgrade its drone, and restart it"
    } else {
        // Only save format 2 has named saves.
        record.format = record.format.max(SaveFormat::V2);
        record.checkpoints.saves.insert(name.to_owned(), head);
        return Ok(());
    };
    Err(problem.to_owned())
}

pub(super) fn apply_checkpoint(
    cx: &mut Context,
    url: &str,
    store: FilesStoreRecord,
    key: &KeyConfig,
    action: &CheckpointAction,
    replicas: &[ReplicaId],
    on_change: OnChange,
) -> CommandResult<FilesVerdict> {
    let stored = cx.view().files(key)?;
    let before = match (action, stored) {
        (CheckpointAction::Fork { parent, save, .. }, stored) => {
            if stored.is_some_and(|record| !record.is_deleted() && record.head != Some(*save)) {
                return refused("the target already has files");
            }
            let replace = FilesChange::Replace { parent: *parent, save: *save };
            match change_files(cx, (url, store.clone()), key, None, &replace, replicas, on_change)? {
                FilesVerdict(Verdict::Done, record) if record.generation == save.id.generation => *record,
                other => return Ok(other),
            }
        }
        (_, Some(record)) if record.store == url => record,
        _ => return refused("the key has no files in that store"),
    };
    let mut record = before.clone();
    let paused_by = record.checkpoints.paused_by(cx.now_ms);
    let until_ms = cx.now_ms.saturating_add(RESTORE_PAUSE_MS);
    match action {
        CheckpointAction::Name(name) => {
            name_head(&mut record, name, store.epoch).map_err(Refusal::Checkpoint)?
        }
        // Refuse these actions during a restore: they could let garbage collection delete a save it needs.
        CheckpointAction::Forget(_) | CheckpointAction::KeepHead | CheckpointAction::Pause
            if paused_by.is_some() || is_reserved(cx, key)? =>
        {
            return Err(Refusal::Held { holder: RESERVED_BY.to_owned() }.into());
        }
        CheckpointAction::KeepHead => {
            let wall_ms = cx.view().leader_wall_ms(cx.now_ms)?;
            keep_head(&mut record, store.epoch, wall_ms, &exempt_saves(cx, key)?);
        }
        CheckpointAction::Forget(name) => {
            if record.checkpoints.saves.remove(name).is_some() {
                schedule_collection(cx, &mut record);
            }
        }
        CheckpointAction::Pause => {
            if let Some(refusal) = acquisition_blocker(cx)? {
                return Err(refusal.into());
            }
            record.checkpoints.pause = Some(Pause { token: cx.at.index, until_ms });
        }
        CheckpointAction::RenewPause(token) if paused_by == Some(*token) => {
            record.checkpoints.pause = Some(Pause { token: *token, until_ms });
        }
        CheckpointAction::RenewPause(_) => return Err(Refusal::NotHolder.into()),
        CheckpointAction::EndPause(token) => {
            if record.checkpoints.pause.take_if(|pause| pause.token == *token).is_some() {
                wake(cx, Wakeup::KeyFreed { namespace: key.namespace.clone(), name: key.name.clone() });
            }
        }
        CheckpointAction::Fork { template, .. } => {
            record.format = record.format.max(SaveFormat::V2);
            record.checkpoints.template.clone_from(template);
        }
        CheckpointAction::GiveTo(template) => {
            let view = cx.view();
            if let Some(name) = template {
                view.usable_template(&key.namespace, name)?;
            }
            // Refuse while a starting backend has not opened the files yet: opening them makes its template
            // their owner, which would undo this change.
            if view.held_key(key, cx.now_ms)?.is_some_and(|held| held.token.0 != record.generation.token) {
                return refused("the key is starting or locked; try again, or stop it first");
            }
            record.checkpoints.template.clone_from(template);
            if let Some(keep) = view.key_rules(key.as_name())?.keep {
                end_back_off(cx, key, &keep.template)?;
            }
        }
    }
    if record.checkpoints.saves != before.checkpoints.saves {
        announce_checkpoints(cx, key, url)?;
    }
    if record != before {
        put_files(cx, key, Some(&before), &record);
    }
    Ok(FilesVerdict(Verdict::Done, Box::new(record)))
}

/// Schedules a drone to garbage-collect saves that are no longer checkpoints. Does nothing for the built-in
/// store, whose replicas collect their own.
pub(super) fn schedule_collection(cx: &Context, record: &mut FilesRecord) {
    if !is_built_in(cx, &record.store)
        && let Some(anchor) = record.head_id()
    {
        let at_ms = cx.now_ms.saturating_add(COLLECTION_DELAY_MS);
        record.collection.get_or_insert(Collection { at_ms, anchor });
    }
}

/// Tells the built-in store's replicas to fetch new checkpoints, and to garbage-collect removed ones.
pub(super) fn announce_checkpoints(cx: &mut Context, key: &KeyConfig, url: &str) -> Result<(), StateError> {
    if is_built_in(cx, url)
        && let Some(required) = cx.view().required_save(key)?
    {
        require_save(cx, key, required)?;
    }
    Ok(())
}
