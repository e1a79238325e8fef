use super::changes::{OnChange, change_files};
use super::checkpoints::apply_checkpoint;
use super::code::apply_code;
use super::commands::{FilesAction, FilesCommand, ReplicasCommand};
use super::copies::{is_built_in, put_replicas};
use super::copy_reads::CopyReads;
use super::limits::ACCEPTED_LOSS_MS;
use super::moves::{adopt, move_files};
use super::reads::FileReads;
use super::reserve::reserve_key;
use super::stores::{note_if_late, own_store, repeat_take_over};
use super::writes::put_store;
use crate::entry::{Accepted, Changed, CommandResult, Context, FilesVerdict, Outcome, Stale};
use holdfast_types::files::{ReplicaId, Verdict};

pub(crate) fn apply_replicas(
    cx: &mut Context,
    command: &ReplicasCommand,
    on_change: OnChange,
) -> CommandResult<Outcome> {
    let mut record = cx.view().copies()?;
    match command {
        // `Confirmed` wraps a command with the replicas that hold its save. Reject a wrapped `Reserve`: it
        // only locks a key and has no save, and the wrapper would bypass its proposer's checks.
        ReplicasCommand::Confirmed { command, .. }
            if matches!(command.action, FilesAction::Reserve { .. }) =>
        {
            return Ok(Accepted(false).into());
        }
        ReplicasCommand::Confirmed { copies: replicas, command } => {
            return apply_files(cx, command, replicas, on_change);
        }
        ReplicasCommand::AcceptLoss { member } => {
            record.accepted_loss = Some((*member, cx.now_ms.saturating_add(ACCEPTED_LOSS_MS)));
        }
        ReplicasCommand::Directory { member, directory, voters } => {
            let known = &mut record.voters;
            if known.directories.get(member) == directory.as_ref()
                || !cx.view().member_ids()?.members().contains(member)
            {
                return Ok(Changed(false).into());
            }
            known.directories.remove(member);
            known.directories.extend(directory.map(|directory| (*member, directory)));
            if known.sets.is_empty() {
                known.sets.clone_from(voters);
            }
            known.index = cx.at.index;
        }
    }
    put_replicas(cx, &record);
    Ok(Changed(true).into())
}

/// Applies a files command. `replicas` are the file replicas known to hold the save that the command names.
pub(crate) fn apply_files(
    cx: &mut Context,
    FilesCommand { store: url, epoch, action }: &FilesCommand,
    replicas: &[ReplicaId],
    on_change: OnChange,
) -> CommandResult<Outcome> {
    let store = cx.view().owned_files_store(url)?.filter(|store| store.epoch == *epoch);
    Ok(match (action, store) {
        (FilesAction::Own { awaited }, None) => own_store(cx, url, *epoch, awaited)?.into(),
        (FilesAction::Own { awaited }, Some(store)) => repeat_take_over(cx, url, store, awaited)?.into(),
        (FilesAction::Reserve { key }, _) => reserve_key(cx, url, key)?.into(),
        (FilesAction::Listed { .. }, None) => Accepted(false).into(),
        (FilesAction::Listed { data_id }, Some(mut store)) => {
            if store.awaited.contains(data_id) {
                note_if_late(cx, &mut store);
            }
            store.awaited.retain(|awaited| awaited != data_id);
            put_store(cx, url, &store);
            Accepted(true).into()
        }
        (FilesAction::Change { key, .. } | FilesAction::Checkpoint { key, .. }, None) => {
            FilesVerdict(Verdict::Changed, Box::new(cx.view().files(key)?.unwrap_or_default())).into()
        }
        (FilesAction::Change { key, drone, change }, Some(store)) => {
            change_files(cx, (url, store), key, drone.as_ref(), change, replicas, on_change)?.into()
        }
        (FilesAction::Checkpoint { key, action }, Some(store)) => {
            apply_checkpoint(cx, url, store, key, action, replicas, on_change)?.into()
        }
        (FilesAction::Code { template, action }, Some(store)) => {
            apply_code(cx, url, store, template, action, replicas, on_change)?.into()
        }
        (FilesAction::Code { .. }, None) => FilesVerdict(Verdict::Changed, Box::default()).into(),
        (FilesAction::Move { key, from, head }, Some(store)) => {
            move_files(cx, key, from, *head, (url, store), replicas)?.into()
        }
        (FilesAction::Move { .. }, None) => Stale.into(),
        (FilesAction::Adopt { key, save, may_have_lost }, _) if is_built_in(cx, url) => {
            adopt(cx, key, *save, *may_have_lost, replicas)?.into()
        }
        (FilesAction::Adopt { .. }, _) => Accepted(false).into(),
    })
}
