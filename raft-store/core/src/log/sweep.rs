//! Frees expired keys and deletes old records, in bounded batches. Nothing depends on it but memory and those who wait: an
//! expired key can be acquired without a sweep.

use super::command::{Command, Sweep};
use crate::drones::DRONE_KEEP_MS;
use crate::entry::{Applier, Outcome, SWEEP_RECORDS_MAX};
use crate::keys::SWEEP_KEYS_MAX;
use crate::tables::{ReadState, StateError, Table, View};

impl<R: ReadState> View<R> {
    /// The sweep that a leader should propose at `now_ms`, if it would find anything.
    pub fn due_sweep(&self, now_ms: u64) -> Result<Option<Command>, StateError> {
        let keys = self.expired_candidates(now_ms, SWEEP_KEYS_MAX)?;
        let records = self.has_old_records(now_ms)?;
        let is_due = !keys.is_empty()
            || records
            || self.is_due(Table::PageExpiry, now_ms)?
            || self.is_due(Table::RoundExpiry, now_ms)?;
        Ok(is_due.then_some(Command::Sweep(Sweep { keys, records })))
    }

    /// Whether a sweep at `now_ms` would find records to delete or to index.
    pub fn has_old_records(&self, now_ms: u64) -> Result<bool, StateError> {
        let Some(cluster) = self.cluster()? else { return Ok(false) };
        for (table, keep_ms) in [
            (Table::Terminated, cluster.terminated_keep_ms),
            (Table::IdempotencyExpiry, 0),
            (Table::SuppliedEnds, 0),
            (Table::DronesHeard, DRONE_KEEP_MS),
            (Table::AccessTokenEnds, 0),
            (Table::KeyRevocationEnds, 0),
        ] {
            if let Some(until_ms) = now_ms.checked_sub(keep_ms)
                && self.is_due(table, until_ms)?
            {
                return Ok(true);
            }
        }
        Ok(self.backfilled_to()?.is_some())
    }
}

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(super) fn sweep(&mut self, sweep: &Sweep) -> Result<Outcome, StateError> {
        for seen in sweep.keys.iter().take(SWEEP_KEYS_MAX) {
            self.sweep_key(seen)?;
        }
        self.sweep_rounds()?;
        self.sweep_pages()?;
        if sweep.records {
            self.sweep_terminated()?;
            self.sweep_idempotency()?;
            self.forget_supplied_ids(self.now_ms, SWEEP_RECORDS_MAX)?;
            self.sweep_drones()?;
            self.sweep_access_tokens()?;
            self.sweep_key_revocations()?;
            if let Some(id) = self.view().backfilled_to()? {
                self.backfill(Some(&id))?;
            }
        }
        Ok(Outcome::Done)
    }
}
