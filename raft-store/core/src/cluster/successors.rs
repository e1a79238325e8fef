//! Stops and resumes a cluster that a restore has superseded ([`crate::tables::SuccessorsRecord`]).

use super::commands::SuccessorCommand;
use crate::entry::{Applier, Outcome};
use crate::tables::{ReadState, StateError, Table, row_keys};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Answers whether the record has changed.
    pub(crate) fn successor(&mut self, command: &SuccessorCommand) -> Result<Outcome, StateError> {
        let before = self.view().successors()?;
        let mut record = before.clone();
        match command {
            SuccessorCommand::NoteOutage(outage) => record.note(*outage),
            SuccessorCommand::Judge { successor, wall_ms } => record.judge(successor, self.now_ms, *wall_ms),
            SuccessorCommand::Resume => record.superseded_by = None,
        }
        let changed = record != before;
        if changed {
            self.txn.put(Table::Meta, row_keys::SUCCESSORS.to_vec(), self.encode(&record));
            self.superseded_by = record.superseded_by;
        }
        Ok(Outcome::Updated(changed))
    }
}
