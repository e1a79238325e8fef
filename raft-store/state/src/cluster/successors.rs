//! Stops and resumes a cluster that a restore has superseded ([`holdfast_tables::SuccessorsRecord`]).

use super::commands::SuccessorCommand;
use crate::entry::{Changed, Context};
use holdfast_tables::{StateError, Table, row_keys};

pub(crate) fn apply_successor(cx: &mut Context, command: &SuccessorCommand) -> Result<Changed, StateError> {
    let before = cx.view().successors()?;
    let mut record = before.clone();
    match command {
        SuccessorCommand::NoteOutage(outage) => record.note(*outage),
        SuccessorCommand::Judge { successor, wall_ms } => record.judge(successor, cx.now_ms, *wall_ms),
        SuccessorCommand::Resume => record.superseded_by = None,
        SuccessorCommand::YieldTo { cluster_id } => record.yield_to(cluster_id),
    }
    let changed = record != before;
    if changed {
        cx.put(Table::Meta, row_keys::SUCCESSORS, &record);
        cx.superseded_by = record.superseded_by;
    }
    Ok(Changed(changed))
}
