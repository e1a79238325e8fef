//! How a leader finds expired keys without a log entry for keys that are renewed in time.
//!
//! A renewal leaves a key's entry in the expiry index behind, so the index names every key sooner or later. A sweep frees such a
//! key or files it under its present expiry, which costs every replica more than a renewal. So the leader sweeps only keys whose
//! expiry is *near*, and skips the others. To notice when those are no longer renewed, it reads all keys now and then.
//!
//! ```text
//!   index entry is due ──▶ expiry near? ──yes──▶ sweep ──▶ freed, or filed under its expiry
//!                            ▲     │ no
//!                            │     ▼
//!                    next pass over all keys
//! ```
//!
//! A skipped key is read again before it can expire, unless passes or commits take seconds. Then it is freed late, which delays
//! those who wait for it. Safety does not depend on any of this: `apply` checks each key again.

use crate::codec::decode;
use crate::command::{Command, Sweep, SweepKey};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::SWEEP_KEYS_MAX;
use crate::records::KeyRecord;
use crate::view::View;

/// Keys that one step of a pass reads.
const PASS_ROWS_MAX: usize = 4096;

/// How far a leader has looked. Only that leader knows it.
#[derive(Debug, Clone, Default)]
pub struct Sweeper {
    /// The term for which the other fields hold.
    term: Option<u64>,
    /// The first entry of the index that was neither swept nor left to the passes.
    index_from: Vec<u8>,
    /// The next row of `keys`, during a pass.
    pass_from: Option<Vec<u8>>,
    /// Cluster time at which the next pass begins.
    next_pass_at_ms: u64,
}

/// The result of [`Sweeper::step`].
#[derive(Debug)]
pub struct SweepStep {
    /// What to propose.
    pub command: Option<Command>,
    /// The sweeper for the next step, once the command is applied. If that is not known, repeat the step with the old one.
    pub next: Sweeper,
    /// Whether another step should follow without a pause.
    pub has_more: bool,
}

impl Sweeper {
    /// Reads a bounded number of rows, and says which keys and old records to sweep at the cluster time `now_ms`.
    pub fn step<R: ReadState>(
        &self,
        view: &View<R>,
        term: u64,
        now_ms: u64,
    ) -> Result<SweepStep, StateError> {
        let mut next = self.clone();
        let Some(cluster) = view.cluster()? else {
            return Ok(SweepStep { command: None, next, has_more: false });
        };
        // Entries that are applied from now on file keys here or later.
        let present = keys::after_time(view.progress()?.cluster_time_ms.min(now_ms));
        if next.term != Some(term) {
            // Most earlier entries were skipped by other leaders. A pass reads their keys faster than a lookup for each.
            next =
                Self { term: Some(term), index_from: present.clone(), pass_from: None, next_pass_at_ms: 0 };
        }
        // A key that is renewed in time always has six such parts left. One is for late renewals, and one for slow passes.
        let part_ms = cluster.lease.expiry_ms.saturating_sub(cluster.lease.renew_ms) / 6;
        let near_ms = now_ms.saturating_add(5 * part_ms);
        if next.pass_from.is_none() && now_ms >= next.next_pass_at_ms {
            next.pass_from = Some(Vec::new());
            next.next_pass_at_ms = now_ms.saturating_add(4 * part_ms);
        }

        // Half of a sweep, so that a busy index does not stop the pass.
        let due = view.expired_candidates(&next.index_from, now_ms, SWEEP_KEYS_MAX / 2)?;
        let index_has_more = due.len() == SWEEP_KEYS_MAX / 2;
        let mut found = Vec::new();
        for entry in due {
            let pair = keys::pair(&entry.namespace, &entry.name);
            next.index_from = keys::after(keys::timed(entry.indexed_at_ms, &pair));
            if view.key(&entry.namespace, &entry.name)?.is_none_or(|key| key.expires_at_ms <= near_ms) {
                found.push(entry);
            }
        }
        if !index_has_more {
            // Forward over the tombstones of keys that were released early, or back for entries that are still in flight.
            next.index_from = present;
        }
        if let Some(from) = &next.pass_from {
            let needs_sweep = |key: &KeyRecord| key.indexed_at_ms <= now_ms && key.expires_at_ms <= near_ms;
            next.pass_from = continue_pass(view, from, needs_sweep, &mut found)?;
        }

        let records = view.has_old_records(now_ms)?;
        let has_more = index_has_more || next.pass_from.is_some() || records;
        let command =
            (!found.is_empty() || records).then_some(Command::Sweep(Sweep { keys: found, records }));
        Ok(SweepStep { command, next, has_more })
    }
}

/// Adds the next keys that need a sweep to `found`, while one has room for them. Returns where to continue, unless at the end.
fn continue_pass<R: ReadState>(
    view: &View<R>,
    from: &[u8],
    needs_sweep: impl Fn(&KeyRecord) -> bool,
    found: &mut Vec<SweepKey>,
) -> Result<Option<Vec<u8>>, StateError> {
    let rows = view.0.scan(Table::Keys, from, None, PASS_ROWS_MAX + 1)?;
    for (count, (pair, record)) in rows.into_iter().enumerate() {
        if count == PASS_ROWS_MAX || found.len() == SWEEP_KEYS_MAX {
            return Ok(Some(pair));
        }
        let key: KeyRecord = decode(&record)?;
        if needs_sweep(&key) {
            let (namespace, name) =
                keys::split_pair(&pair).ok_or_else(|| damaged("a key's name is not UTF-8"))?;
            let (namespace, name) = (namespace.to_owned(), name.to_owned());
            found.push(SweepKey { indexed_at_ms: key.indexed_at_ms, namespace, name, token: key.token });
        }
    }
    Ok(None)
}
