//! Frees expired keys and deletes old records, in bounded batches.

use super::command::{Command, Sweep};
use crate::access::{sweep_access_tokens, sweep_key_revocations};
use crate::backends::{BackendReads, backfill, forget_supplied_ids};
use crate::drones::{DRONE_KEEP_MS, sweep_drones, sweep_terminated};
use crate::entry::{Context, SWEEP_RECORDS_MAX, sweep_idempotency};
use easy_ext::ext;
use holdfast_keys::{KeyReads, SWEEP_KEYS_MAX, sweep};
use holdfast_tables::{ReadState, StateError, Table, View};

#[ext(SweepReads)]
pub impl<R: ReadState> View<R> {
    fn due_sweep(&self, now_ms: u64) -> Result<Option<Command>, StateError> {
        let keys = self.expired_candidates(now_ms, SWEEP_KEYS_MAX)?;
        let records = self.has_old_records(now_ms)?;
        let is_due = !keys.is_empty()
            || records
            || self.is_due(Table::PageExpiry, now_ms)?
            || self.is_due(Table::RoundExpiry, now_ms)?;
        Ok(is_due.then_some(Command::Sweep(Sweep { keys, records })))
    }

    /// Returns true if a sweep at `now_ms` would find records to delete, or old backends to index.
    fn has_old_records(&self, now_ms: u64) -> Result<bool, StateError> {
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

pub(super) fn apply_sweep(cx: &mut Context, due: &Sweep) -> Result<(), StateError> {
    sweep(cx, &due.keys)?;
    if due.records {
        sweep_terminated(cx)?;
        sweep_idempotency(cx)?;
        forget_supplied_ids(cx, cx.now_ms, SWEEP_RECORDS_MAX)?;
        sweep_drones(cx)?;
        sweep_access_tokens(cx)?;
        sweep_key_revocations(cx)?;
        if let Some(id) = cx.view().backfilled_to()? {
            backfill(cx, Some(&id))?;
        }
    }
    Ok(())
}
