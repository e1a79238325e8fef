//! Lets an operator choose the correct checksum when replicas' checksums differ and none has a majority.
//!
//! ```text
//!   the leader has the accepted checksum? ─no─▶ hand over to a voter that has it, which is asked then
//!        │ yes
//!   voters with another one leave the membership, in one change
//!        │
//!   the decision is committed: acquisitions begin again
//! ```
//!
//! *Voters that differ are removed before they stop.* No value has a majority, so the remaining voters are
//! not a quorum of the current membership, and could commit nothing alone. The diverged voters' *logs* are
//! correct, so they can still acknowledge the change that removes them.
//!
//! Every step is idempotent, so the request is safe to retry.

use super::compare::{State, read_state};
use crate::api::MemberError;
use crate::membership::changes::{majority_remains, write};
use crate::membership::hand_over::hand_over;
use crate::replica::Replica;
use crate::transport::wire::ProposeRefusal;
use holdfast_state::cluster::checksums::{Verdict, show_value, show_values};
use holdfast_state::entry::{Changed, Refusal};
use holdfast_state::log::Command;
use openraft::ChangeMembers;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);
const COMMIT_DEADLINE: Duration = Duration::from_secs(5);

/// Accepts `value` as the checksum at `index`, if this replica leads. Returns whether anything changed.
pub async fn accept_if_leader(replica: &Replica, index: u64, value: u64) -> Result<bool, MemberError> {
    if let Some(why) = replica.stopped() {
        return Err(MemberError::Stopped(why));
    }
    let Ok(_alone) = replica.changing.try_lock() else {
        return Err(MemberError::Busy("the membership is being changed".into()));
    };
    let metrics = replica.metrics();
    if !replica.leads(&metrics) || !replica.formed.load(Ordering::Acquire) {
        return Err(MemberError::NotLeader);
    }
    let me = replica.id();
    let effective = metrics.membership_config.clone();
    if metrics.committed_membership_config.log_id() != effective.log_id()
        || effective.membership().get_joint_config().len() > 1
    {
        return Err(MemberError::Busy("the last membership change has not finished yet".into()));
    }
    let unreadable = |error: String| MemberError::Stopped(format!("reading the state failed: {error}"));
    // Read on a blocking thread, because peers' requests are handled on the raft thread.
    let state = replica.storage.state.clone();
    let state = tokio::task::spawn_blocking(move || read_state(&state)).await;
    let state = state.map_err(|error| unreadable(error.to_string()))?;
    let state = state.map_err(|error| unreadable(error.to_string()))?;
    let Some(split) = &state.record.split else {
        return match state.record.accepted {
            Some(accepted) if (accepted.index, accepted.value) == (index, value) => Ok(false),
            _ => Err(MemberError::Unsafe(nothing_to_decide(replica, &state))),
        };
    };
    if split.index != index {
        return Err(MemberError::invalid(
            "index",
            format!(
                "is {index}, but the disputed checksum is at index {}, where {}",
                split.index,
                show_values(&split.values)
            ),
        ));
    }
    // Merge the checksums recorded in the state with those that peers have reported since.
    let mut values = split.values.clone();
    for (member, seen) in state.values_at(me, &replica.checksums.seen(), index) {
        if let Err(at) = values.binary_search_by_key(&member, |(known, _)| *known) {
            values.insert(at, (member, seen));
        }
    }
    if !values.iter().any(|(_, seen)| *seen == value) {
        return Err(MemberError::invalid(
            "value",
            format!(
                "is {}, which no member has at index {index}: {}",
                show_value(value),
                show_values(&values)
            ),
        ));
    }
    let voters: BTreeSet<u64> = effective.membership().voter_ids().collect();
    let having = |wanted: bool| {
        let these = values.iter().filter(move |(_, seen)| (*seen == value) == wanted);
        these.map(|(member, _)| *member).filter(|member| voters.contains(member)).collect::<BTreeSet<u64>>()
    };
    let (right, wrong) = (having(true), having(false));
    if !right.contains(&me) {
        for member in &right {
            if hand_over(replica, Some(*member), HAND_OVER_DEADLINE).await {
                return Err(MemberError::NotLeader);
            }
        }
        return Err(MemberError::Unsafe(format!(
            "no voter that has {} at index {index} could take over the leadership from member {me} (voters that have it: \
             {right:?})",
            show_value(value)
        )));
    }
    if let Some(first) = wrong.first() {
        let remaining: BTreeSet<u64> = voters.difference(&wrong).copied().collect();
        majority_remains(replica, *first, &remaining).await?;
        write(replica, ChangeMembers::RemoveVoters(wrong.clone()), *effective.log_id()).await?;
    }
    if !split.values.iter().any(|(_, seen)| *seen == value) {
        // `AcceptChecksum` accepts only a value that the state lists as a member's checksum, so add it first.
        decide(replica, Command::ChecksumSplit { index, values: values.clone() }).await?;
    }
    let changed = decide(replica, Command::AcceptChecksum { index, value }).await?;
    tracing::warn!(
        target: "holdfast::audit",
        index,
        value = %show_value(value),
        values = %show_values(&values),
        removed = ?wrong,
        "an operator decided which checksum is right"
    );
    Ok(changed)
}

fn nothing_to_decide(replica: &Replica, state: &State) -> String {
    let seen = replica.checksums.seen();
    match state.compare(replica.id(), &seen).verdict {
        Verdict::Undecided { index, values, missing } => format!(
            "at index {index} {}, and members {missing:?} have not responded yet: waiting for them until it is certain \
             that no majority agrees",
            show_values(&values)
        ),
        Verdict::Split { index, .. } => {
            format!("the difference at index {index} is not recorded yet: try again in a moment")
        }
        _ => "the replicas' checksums do not differ: there is nothing to decide".to_owned(),
    }
}

/// Proposes an operator's command on this leader, and returns whether it changed anything.
pub async fn decide(replica: &Replica, command: Command) -> Result<bool, MemberError> {
    match replica.write_entry(command, None, COMMIT_DEADLINE).await {
        Ok(answer) => match answer.outcome.reply::<Result<Changed, Refusal>>() {
            Ok(Ok(Changed(changed))) => Ok(changed),
            Ok(Err(refusal)) => Err(MemberError::Unsafe(refusal.to_string())),
            Err(unexpected) => Err(MemberError::OutcomeUnknown(unexpected.to_string())),
        },
        Err(ProposeRefusal::NotLeader) => Err(MemberError::NotLeader),
        Err(ProposeRefusal::Overloaded) => Err(MemberError::Busy("too many proposals are in flight".into())),
        Err(ProposeRefusal::Unknown(why)) => Err(MemberError::OutcomeUnknown(why)),
    }
}
