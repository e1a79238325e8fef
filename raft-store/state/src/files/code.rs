//! A template's code: the saves of a reserved key, which are pinned as checkpoints under their ids.
//!
//! ```text
//!   Begin ─▶ objects ─▶ Commit pins ─▶ versions, backends ─▶ Release unpins ─▶ no pin left: a drone deletes
//! ```
//!
//! Only a commit pins a save, a version can use only a pinned save, and a release keeps the saves that
//! versions or backends use. Nobody holds the reserved key. An upload or deletion instead stores its fencing
//! token in the record's `pause` field, so a new upload fences off any earlier upload or deletion.

use super::changes::{OnChange, change_files};
use super::checkpoints::{announce_checkpoints, schedule_collection};
use super::code_reads::CodeReads;
use super::commands::CodeAction;
use super::limits::{CODE_DELETION_MS, CODE_SAVES_MAX, CODE_UPLOAD_MS};
use super::reads::FileReads;
use super::records::FilesStoreRecord;
use super::writes::put_files;
use crate::backends::BackendRecord;
use crate::entry::{CommandResult, Context, FilesVerdict, Refusal, full};
use crate::templates::Template;
use holdfast_tables::{StateError, Table, count_down, row_keys};
use holdfast_types::files::{
    FilesChange, FilesRecord, Generation, Pause, ReplicaId, SaveFormat, Verdict, code_key,
};

pub(super) fn apply_code(
    cx: &mut Context,
    url: &str,
    store: FilesStoreRecord,
    template: &str,
    action: &CodeAction,
    replicas: &[ReplicaId],
    on_change: OnChange,
) -> CommandResult<FilesVerdict> {
    let key = code_key(template);
    let mut stored = cx.view().files(&key)?;
    let mut record = stored.clone().unwrap_or_default();
    if record.store != url {
        if *action != CodeAction::Begin || record.has_content() || !record.checkpoints.saves.is_empty() {
            return Ok(FilesVerdict(Verdict::Fenced, Box::new(record)));
        }
        record = FilesRecord { store: url.to_owned(), format: SaveFormat::V2, ..FilesRecord::default() };
    }
    match *action {
        CodeAction::Begin if record.checkpoints.saves.len() >= CODE_SAVES_MAX => {
            return Err(full(format!(
                "the number of versions of a template's code in use ({CODE_SAVES_MAX})"
            )));
        }
        CodeAction::Begin => record.checkpoints.pause = Some(pause_for(cx, cx.at.index, CODE_UPLOAD_MS)),
        // Ignore a retried commit. It must not pin the save again, since its deletion may have begun.
        CodeAction::Commit(save)
            if record.head == Some(save) || record.checkpoints.saves.values().any(|it| *it == save) => {}
        CodeAction::Commit(save) => {
            let replace = FilesChange::Replace { parent: record.head_id(), save };
            match change_files(cx, (url, store), &key, None, &replace, replicas, on_change)? {
                FilesVerdict(Verdict::Done, replaced) => record = *replaced,
                other => return Ok(other),
            }
            stored = Some(record.clone());
            record.checkpoints.saves.insert(save.id.to_string(), save);
            record.checkpoints.pause = Some(pause_for(cx, save.id.generation.token, CODE_UPLOAD_MS));
        }
        CodeAction::Release => release_code(cx, template, &mut record)?,
    }
    if record.generation == Generation::default() && record.checkpoints.pause.is_none() {
        // No upload was ever committed, so no index or count needs updating when the record is deleted.
        cx.txn.delete(Table::Files, row_keys::key(key.as_name()));
    } else if stored.as_ref() != Some(&record) {
        put_files(cx, &key, stored.as_ref(), &record);
    }
    Ok(FilesVerdict(Verdict::Done, Box::new(record)))
}

fn pause_for(cx: &Context, token: u64, for_ms: u64) -> Pause {
    Pause { token, until_ms: cx.now_ms.saturating_add(for_ms) }
}

fn release_code(cx: &mut Context, template: &str, record: &mut FilesRecord) -> Result<(), StateError> {
    let needed = cx.view().needed_code(template, record, cx.now_ms)?;
    if needed != record.checkpoints.saves {
        record.checkpoints.saves = needed;
        schedule_collection(cx, record);
        announce_checkpoints(cx, &code_key(template), &record.store)?;
    }
    if record.checkpoints.saves.is_empty() && record.checkpoints.paused_by(cx.now_ms).is_none() {
        let deletion = pause_for(cx, cx.at.index, CODE_DELETION_MS);
        record.checkpoints.pause = record.has_content().then_some(deletion);
    }
    Ok(())
}

pub(crate) fn check_code(cx: &Context, name: &str, template: &Template) -> CommandResult<()> {
    let Some(code) = template.launch.code() else { return Ok(()) };
    let is_pinned = cx.view().code(name, code.save.id)?.as_ref() == Some(code);
    if is_pinned { Ok(()) } else { Err(Refusal::NoSuchCode(code.save.id).into()) }
}

/// Cancels any upload of code for a template that is being deleted, so the code can be deleted without delay.
pub(crate) fn end_code_upload(cx: &mut Context, template: &str) -> Result<(), StateError> {
    let key = code_key(template);
    let Some(stored) = cx.view().files(&key)? else { return Ok(()) };
    let mut record = stored.clone();
    record.checkpoints.pause = stored.checkpoints.pause.map(|pause| pause_for(cx, pause.token, 0));
    put_files(cx, &key, Some(&stored), &record);
    Ok(())
}

/// Updates the count of backends that use `backend`'s code, after it was scheduled or has terminated.
pub(crate) fn count_code_backend(cx: &mut Context, backend: &BackendRecord) -> Result<(), StateError> {
    let Some((template, id)) = backend.template_name().zip(backend.code) else { return Ok(()) };
    let mut count = cx.view().code_backends(template, id)?;
    if backend.has_ended() {
        count_down(&mut count, "backends with one code")?;
    } else {
        count += 1;
    }
    cx.put_count(Table::CodeBackends, row_keys::pair(template, &id.to_string()), count);
    Ok(())
}
