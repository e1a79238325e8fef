//! Applies a drone's or an operator's change to the record of a key's files.

use super::copies::{is_built_in, require_head};
use super::history::update_checkpoints;
use super::last_saves::keep_undo_point;
use super::limits::{FILES_CLAIM_MS_MIN, FILES_KEYS_MAX};
use super::reads::FileReads;
use super::records::{FilesStoreRecord, RESERVED_BY};
use super::undo::{UndoReads, lasting_undo_point};
use super::versions::update_versions;
use super::writes::{bytes, put_files, put_store};
use crate::backends::{BackendReads, DroneReads};
use crate::entry::{CommandResult, Context, FilesVerdict, Wakeup, full, wake};
use holdfast_keys::{KeyChange, KeyHolder, record_event};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_PAGED_SAVES;
use holdfast_types::files::{
    ChangeContext, FilesChange, FilesRecord, Holding, Home, ReplicaId, SaveFormat, Verdict,
};
use holdfast_types::{DroneId, FencingToken, KeyConfig};

/// A callback that runs after a key's files record changes, to settle an alarm that waits for a save.
pub(crate) type OnChange = fn(&mut Context, &KeyConfig) -> Result<(), StateError>;

pub(super) fn change_files(
    cx: &mut Context,
    (url, mut store): (&str, FilesStoreRecord),
    key: &KeyConfig,
    drone: Option<&(DroneId, String)>,
    change: &FilesChange,
    replicas: &[ReplicaId],
    on_change: OnChange,
) -> CommandResult<FilesVerdict> {
    let stored = cx.view().files(key)?;
    // A key whose files were deleted may begin again in another store.
    let before = match stored.clone() {
        Some(record) if record.store == url => record,
        Some(record) if !record.is_deleted() => {
            return Ok(FilesVerdict(Verdict::Fenced, Box::new(record)));
        }
        _ => FilesRecord { store: url.to_owned(), ..FilesRecord::default() },
    };
    // `Reopen` lets a drone upload its local files without starting a backend. Refuse it while a failed
    // start's writes await rollback, since they could then no longer be rolled back.
    if matches!(change, FilesChange::Reopen { .. }) && lasting_undo_point(cx, key)?.is_some() {
        return Ok(FilesVerdict(Verdict::Changed, Box::new(before)));
    }
    let now = change_context(cx, &store, key, drone, &before)?;
    let mut record = before.clone();
    let verdict = record.change(change, &now);
    if record == before {
        return Ok(FilesVerdict(verdict, Box::new(record)));
    }
    keep_undo_point(cx, key, &before, &mut record)?;
    update_checkpoints(cx, key, change, &before, &mut record)?;
    let unchanged = store.clone();
    if before.generation.epoch == 0 {
        if store.keys >= FILES_KEYS_MAX {
            return Err(full(format!("the number of keys in a store ({FILES_KEYS_MAX})")));
        }
        store.keys += 1;
    }
    if is_built_in(cx, url) && !require_head(cx, key, change, &mut record, replicas)? {
        return Ok(FilesVerdict(Verdict::Wait, Box::new(before)));
    }
    store.bytes = store.bytes.saturating_sub(bytes(&before)).saturating_add(bytes(&record));
    if matches!(change, FilesChange::Reopen { .. }) && !store.is_settled(cx.now_ms) {
        // After a restore from a backup, starts wait for drones to report their unsaved files. Extend that
        // wait, since this drone is still reporting some.
        store.awaited_until_ms = cx.now_ms.saturating_add(cx.cluster()?.ceiling_ms());
    }
    if record.loss != before.loss
        && let Some(loss) = record.loss.as_ref()
    {
        store.losses += 1;
        let event = KeyChange::FilesResumed { drone: loss.drone.clone(), from: loss.resumed_from };
        record_event(cx, key.as_name(), FencingToken(record.generation.token), event)?;
    }
    if store != unchanged {
        put_store(cx, url, &store);
    }
    update_versions(cx, key, change, &before, &mut record)?;
    put_files(cx, key, stored.as_ref(), &record);
    on_change(cx, key)?;
    if !now.is_held {
        // Wake the starts that are waiting for the files.
        wake(cx, Wakeup::KeyFreed { namespace: key.namespace.clone(), name: key.name.clone() });
    }
    Ok(FilesVerdict(verdict, Box::new(record)))
}

fn change_context(
    cx: &Context,
    store: &FilesStoreRecord,
    key: &KeyConfig,
    drone: Option<&(DroneId, String)>,
    record: &FilesRecord,
) -> Result<ChangeContext, StateError> {
    let view = cx.view();
    let now_ms = cx.now_ms;
    let lease = cx.cluster()?.lease;
    let caller = match drone {
        Some((id, data_id)) => view.drone(*id)?.filter(|it| it.data_id.as_ref() == Some(data_id)),
        None => None,
    };
    let caller_format = match &caller {
        Some(caller) => caller.scheduling().condition.files_format(),
        None if drone.is_none() && cx.format_level >= FORMAT_LEVEL_PAGED_SAVES => SaveFormat::V2,
        None => SaveFormat::V1,
    };
    let caller = caller.zip(drone).map(|(it, (_, data_id))| Home {
        cluster: it.cluster,
        drone: it.name,
        data_id: data_id.clone(),
        since_ms: now_ms,
    });
    let held = view.held_key(key, now_ms)?;
    let mut ttl_ms = lease.expiry_ms;
    let holding = match held.as_ref().map(|held| (held.token.0, &held.holder)) {
        Some((token, KeyHolder::Backend { id, .. })) => {
            let backend = view.known_backend(id)?;
            let is_callers =
                caller.as_ref().is_some_and(|it| backend.drone.data_id.as_ref() == Some(&it.data_id));
            // Recheck the drone's save format, which may have changed since the backend was placed.
            let files = backend.start.and_then(|start| start.files);
            let files = files.filter(|files| is_callers && files.needed_format() <= caller_format);
            let on_loss = files.map(|files| files.on_loss);
            ttl_ms = lease.or_ttl(backend.ttl_ms).expiry_ms;
            on_loss.map(|_| Holding { token, on_loss, claim_ms: ttl_ms.max(FILES_CLAIM_MS_MIN) })
        }
        Some((token, KeyHolder::Program { name, .. })) if name == RESERVED_BY => {
            Some(Holding { token, on_loss: None, claim_ms: 0 })
        }
        Some(_) => None,
        None => view.restoring_token(key, now_ms)?.map(|token| Holding { token, on_loss: None, claim_ms: 0 }),
    };
    Ok(ChangeContext {
        now_ms,
        index: cx.at.index,
        epoch: store.epoch,
        handover: store.handover(now_ms, cx.format_level, holding.map(|it| it.token)),
        caller,
        caller_format,
        is_held: held.is_some(),
        holding,
        home: view.home_state(record, ttl_ms, now_ms)?,
    })
}
