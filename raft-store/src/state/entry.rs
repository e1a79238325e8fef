//! Applies one Raft log entry to the state. Shared with the simulation in `tests/simulation`.

use crate::raft::types::{Applied, LogEntry, Response};
use crate::system::files::io_error;
use holdfast_state::entry::Wakeup;
use holdfast_state::log::{apply_blank, apply_encoded, apply_membership};
use holdfast_tables::{Position, Txn};
use openraft::entry::EntryPayload;
use std::io;

/// Applies `entry` in `txn`. Returns the response for its proposer, and the wakeups for waiters.
pub fn apply_entry(txn: &mut Txn, entry: &LogEntry) -> io::Result<(Response, Vec<Wakeup>)> {
    let at = Position { term: entry.log_id.leader_id.term, index: entry.log_id.index };
    match &entry.payload {
        EntryPayload::Normal(proposed) => {
            let stamp = proposed.stamp.ok_or_else(|| io_error("an entry in the log has no stamp"))?;
            let applied = apply_encoded(txn, at, stamp, &proposed.bytes).map_err(io_error)?;
            let answer = Applied {
                outcome: applied.outcome,
                replayed: applied.replayed,
                cluster_time_ms: applied.cluster_time_ms,
                tally: applied.tally,
            };
            Ok((Response(Some(answer)), applied.wakeups))
        }
        EntryPayload::Membership(membership) => {
            let voters =
                membership.get_joint_config().iter().map(|set| set.iter().copied().collect()).collect();
            apply_membership(txn, at, membership.nodes().map(|(id, _)| *id), voters).map_err(io_error)?;
            Ok((Response(None), Vec::new()))
        }
        EntryPayload::Blank => {
            apply_blank(txn, at).map_err(io_error)?;
            Ok((Response(None), Vec::new()))
        }
    }
}
