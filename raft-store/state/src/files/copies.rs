//! Tracks the built-in store's voters, replicas and required saves ([`holdfast_types::files::Voters`]).

use super::copy_reads::CopyReads;
use super::records::{ReplicasRecord, RequiredSave};
use crate::entry::Context;
use holdfast_tables::codec::encode;
use holdfast_tables::old_levels::FORMAT_LEVEL_COPIES;
use holdfast_tables::{StateError, Table, Txn, View, row_keys};
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, FilesChange, FilesRecord, ReplicaId, Save};

pub(crate) fn set_voters(
    txn: &mut Txn,
    index: u64,
    sets: Vec<Vec<u64>>,
    members: &[u64],
) -> Result<(), StateError> {
    let mut record = View(&*txn).copies()?;
    record.voters.directories.retain(|member, _| members.contains(member));
    if record.voters.sets != sets {
        record.voters.sets = sets;
        record.voters.index = index;
        record.accepted_loss = None;
    }
    txn.put(Table::Meta, row_keys::COPIES.to_vec(), encode(&record));
    Ok(())
}

pub(super) fn put_replicas(cx: &mut Context, record: &ReplicasRecord) {
    cx.txn.put(Table::Meta, row_keys::COPIES.to_vec(), encode(record));
}

pub(super) fn is_built_in(cx: &Context, url: &str) -> bool {
    url == CLUSTER_STORE && cx.format_level >= FORMAT_LEVEL_COPIES
}

/// Returns true if `replicas`, which have `save`, are a majority of the voters, or if there is no save.
pub(super) fn is_confirmed(
    cx: &Context,
    save: Option<Save>,
    replicas: &[ReplicaId],
) -> Result<bool, StateError> {
    Ok(save.is_none() || cx.view().copies()?.voters.are_enough(replicas))
}

/// Sets the save that every replica must hold for a key, and queues the key for the replicas to fetch.
pub(super) fn require_save(
    cx: &mut Context,
    key: &KeyConfig,
    required: RequiredSave,
) -> Result<(), StateError> {
    let row = row_keys::key(key.as_name());
    let index = cx.at.index;
    if let Some(earlier) = cx.view().required_save(key)? {
        cx.txn.delete(Table::RequiredSaveLog, row_keys::timed(earlier.index, &row));
    }
    cx.txn.put(Table::RequiredSaveLog, row_keys::timed(index, &row), Vec::new());
    cx.txn.put(Table::RequiredSaves, row, encode(&RequiredSave { index, ..required }));
    put_replicas(cx, &ReplicasRecord { last_save_index: index, ..cx.view().copies()? });
    Ok(())
}

/// Updates the save that the built-in store's replicas must hold, given `record`, the result of `change`.
/// Returns false, and writes nothing, if the change must be rejected.
pub(super) fn require_head(
    cx: &mut Context,
    key: &KeyConfig,
    change: &FilesChange,
    record: &mut FilesRecord,
    replicas: &[ReplicaId],
) -> Result<bool, StateError> {
    // In the built-in store, drones collect no garbage: each controller cleans its own replica.
    record.collection = None;
    let before = cx.view().required_save(key)?.unwrap_or_default();
    let required_id = before.save.map(|save| save.id);
    let mut required = RequiredSave { has_moved: false, ..before };
    if record.head_id() > required_id && change.new_head() == record.head {
        if !is_confirmed(cx, record.head, replicas)? {
            return Ok(false);
        }
        required.save = record.head;
    }
    let opens = matches!(change, FilesChange::Open { .. } | FilesChange::Reopen { .. });
    // Reject an open at an outdated save, which occurs if too few reachable replicas had the newest one.
    if opens && record.is_open && record.head_id() < required_id {
        return Ok(false);
    }
    match change {
        FilesChange::Open { token, .. } if required.may_have_lost && record.generation.token == *token => {
            record.note_lost_saves(record.head, cx.now_ms);
            required.may_have_lost = false;
        }
        FilesChange::Replace { .. } => required.may_have_lost = false,
        _ => {}
    }
    if required != before {
        require_save(cx, key, required)?;
    }
    Ok(true)
}
