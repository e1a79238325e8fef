//! Moves a key's files to another store, and adopts the saves that a restored cluster finds in a store.

use super::copies::{is_built_in, is_confirmed, require_save};
use super::copy_reads::CopyReads;
use super::reads::FileReads;
use super::records::{FilesStoreRecord, RequiredSave};
use super::undo::lasting_undo_point;
use super::writes::{bytes, put_files, put_store};
use crate::backends::BackendReads;
use crate::entry::{Accepted, Context, FilesVerdict};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_UNSAVED_MOVES;
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, FilesRecord, ReplicaId, Save, Verdict};

/// Moves a key's record to the store `url`. In a restored cluster, the record may be missing or stale.
pub(super) fn move_files(
    cx: &mut Context,
    key: &KeyConfig,
    from: &str,
    head: Option<Save>,
    (url, mut store): (&str, FilesStoreRecord),
    replicas: &[ReplicaId],
) -> Result<FilesVerdict, StateError> {
    let stored = cx.view().files(key)?;
    let before =
        stored.clone().unwrap_or_else(|| FilesRecord { store: from.to_owned(), ..FilesRecord::default() });
    let respond = |verdict, record| Ok(FilesVerdict(verdict, Box::new(record)));
    if before.store == url {
        return respond(Verdict::Done, before);
    }
    let mut source = match cx.view().owned_files_store(from)? {
        Some(source) if source.epoch < store.epoch && before.store == from => source,
        _ => return respond(Verdict::Fenced, before),
    };
    let is_held = cx.view().held_key(key, cx.now_ms)?.is_some();
    let may_stay_open = cx.format_level >= FORMAT_LEVEL_UNSAVED_MOVES && before.is_current(source.epoch);
    // Do not move the files before a failed start's writes are rolled back: a move would void the rollback.
    let awaits_undo = lasting_undo_point(cx, key)?.is_some();
    if (before.is_open && !may_stay_open) || is_held || awaits_undo || !source.awaited.is_empty() {
        return respond(Verdict::Unavailable, before);
    }
    let required = match cx.view().required_save(key)? {
        Some(required) if is_built_in(cx, from) => required,
        _ => RequiredSave::default(),
    };
    let head_id = head.map(|head| head.id);
    if before.head_by(source.epoch, head) != head || head_id < required.save.map(|save| save.id) {
        return respond(Verdict::Changed, before);
    }
    if is_built_in(cx, url) && !is_confirmed(cx, head, replicas)? {
        return respond(Verdict::Wait, before);
    }
    let mut record = before.clone();
    record.move_to(url, source.epoch, store.epoch, cx.now_ms);
    if required.may_have_lost {
        record.note_lost_saves(head, cx.now_ms);
    }
    if is_built_in(cx, url) {
        record.collection = None;
        require_save(cx, key, RequiredSave { save: head, ..RequiredSave::default() })?;
    } else if is_built_in(cx, from) {
        require_save(cx, key, RequiredSave { has_moved: true, ..RequiredSave::default() })?;
    }
    let keys = u64::from(before.generation.epoch > 0);
    source.keys = source.keys.saturating_sub(keys);
    source.bytes = source.bytes.saturating_sub(bytes(&before));
    store.keys += keys;
    store.bytes = store.bytes.saturating_add(bytes(&record));
    if source.given_up_by.as_ref() == Some(&source.cluster_id) && !before.is_current(source.epoch) {
        store.given_up_by.clone_from(&source.given_up_by);
    }
    put_store(cx, from, &source);
    put_store(cx, url, &store);
    put_files(cx, key, stored.as_ref(), &record);
    respond(Verdict::Done, record)
}

pub(super) fn adopt(
    cx: &mut Context,
    key: &KeyConfig,
    save: Option<Save>,
    may_have_lost: bool,
    replicas: &[ReplicaId],
) -> Result<Accepted, StateError> {
    if cx.view().owned_files_store(CLUSTER_STORE)?.is_some() || !is_confirmed(cx, save, replicas)? {
        return Ok(Accepted(false));
    }
    let stored = cx.view().files(key)?;
    if stored.as_ref().is_some_and(|record| record.store != CLUSTER_STORE) {
        // The key's record names another store, but do not mark its saves in the built-in store for deletion.
        // The record comes from a backup, and the key may have moved back since.
        return Ok(Accepted(true));
    }
    let earlier = cx.view().required_save(key)?.unwrap_or_default();
    let save = [save, earlier.save].into_iter().flatten().max_by_key(|save| save.id);
    if let Some(stored) = stored.filter(|record| record.head_id() > save.map(|save| save.id)) {
        if !may_have_lost {
            return Ok(Accepted(false));
        }
        let record = FilesRecord { head: save, is_damaged: false, ..stored.clone() };
        if let Some(mut store) = cx.view().files_store(CLUSTER_STORE)? {
            store.bytes = store.bytes.saturating_sub(bytes(&stored)).saturating_add(bytes(&record));
            put_store(cx, CLUSTER_STORE, &store);
        }
        put_files(cx, key, Some(&stored), &record);
    }
    let may_have_lost = may_have_lost || earlier.may_have_lost;
    require_save(cx, key, RequiredSave { save, may_have_lost, ..RequiredSave::default() })?;
    Ok(Accepted(true))
}
