//! Applies a log entry to the state.
//!
//! ```text
//!   apply ─▶ formed? ─▶ cluster time ─▶ idempotency ─▶ command ─▶ progress, checksum
//!                                           │
//!                          recorded answer ◀┘
//! ```
//!
//! Every command checks before it writes, so a refusal changes only cluster time and the checksum. A
//! [`StateError`] means a bug or a disk failure: two records contradict each other, a fencing token would not
//! grow, or the log raises the format level beyond this program's. The replica then stops.

use super::command::{Command, Proposal};
use super::dispatch::dispatch;
use super::idempotency::run_once;
use crate::entry::{Context, Outcome, PlatformState, Refusal, Wakeup};
use crate::files::set_voters;
use holdfast_keys::Tally;
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::encode_at;
use holdfast_tables::old_levels::FORMAT_LEVEL_COPIES;
use holdfast_tables::{Head, Position, StateError, Table, Txn, View, row_keys, seal};

/// The result of applying one entry, apart from its writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub outcome: Outcome,
    /// The outcome is replayed from an earlier entry with the same idempotency key or lock request id.
    pub replayed: bool,
    pub wakeups: Vec<Wakeup>,
    pub cluster_time_ms: u64,
    pub tally: Tally,
}

/// Applies the bytes of a proposal on top of `txn`. After an error the transaction must not be committed.
pub fn apply_encoded(
    txn: &mut Txn,
    at: Position,
    stamp: Stamp,
    proposal: &[u8],
) -> Result<Applied, StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    let known = Proposal::decode_at(proposal, head.format_level)?;
    apply_if_known(txn, at, stamp, head, known.as_ref())
}

pub fn apply(txn: &mut Txn, at: Position, stamp: Stamp, proposal: &Proposal) -> Result<Applied, StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    apply_if_known(txn, at, stamp, head, Some(proposal))
}

fn apply_if_known(
    txn: &mut Txn,
    at: Position,
    stamp: Stamp,
    mut head: Head,
    proposal: Option<&Proposal>,
) -> Result<Applied, StateError> {
    let allowed = proposal.filter(|proposal| proposal.command.level() <= head.format_level);
    // Cluster time starts when the cluster is formed, so earlier entries must not advance it.
    let forms = allowed.is_some_and(|proposal| matches!(proposal.command, Command::FormCluster(_)));
    let is_formed = head.cluster.is_some() || forms;
    if is_formed {
        head.progress.cluster_time_ms = head.progress.cluster_time_ms.max(stamp.cluster_time_ms);
    }
    let mut cx = Context::begin(txn, at, head, PlatformState::new(stamp));
    let cluster_time_ms = cx.now_ms;
    let outcome = match allowed {
        _ if !is_formed => Outcome::Refused(Refusal::NotFormed),
        None => Outcome::Refused(Refusal::LevelTooLow),
        Some(Proposal { command, idempotency: Some(idempotency) }) => {
            run_once(&mut cx, idempotency, command)?
        }
        Some(Proposal { command, idempotency: None }) => dispatch(&mut cx, command)?,
    };
    let replayed = cx.replayed;
    let (PlatformState { mut wakeups, .. }, notices, tally) = cx.finish();
    wakeups.extend(notices.into_iter().map(Wakeup::from));
    Ok(Applied { outcome, replayed, wakeups: Vec::from_iter(wakeups), cluster_time_ms, tally })
}

/// Applies a blank entry, which changes only the running checksum.
pub fn apply_blank(txn: &mut Txn, at: Position) -> Result<(), StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    seal(txn, at, head);
    Ok(())
}

/// Applies a membership entry, and marks `ids` as used forever. A joint membership has two `voters` sets.
pub fn apply_membership(
    txn: &mut Txn,
    at: Position,
    ids: impl IntoIterator<Item = u64>,
    voters: Vec<Vec<u64>>,
) -> Result<(), StateError> {
    txn.begin_entry();
    let before = View(&*txn).member_ids()?;
    let head = txn.take_head()?;
    let mut used = before.clone();
    used.set_members(ids);
    if used != before {
        txn.put(Table::Meta, row_keys::MEMBER_IDS.to_vec(), encode_at(&used, head.format_level));
    }
    if head.format_level >= FORMAT_LEVEL_COPIES {
        set_voters(txn, at.index, voters, used.members())?;
    }
    seal(txn, at, head);
    Ok(())
}
