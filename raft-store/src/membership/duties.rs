//! Automatic membership changes: the leader promotes learners and completes joint memberships.

use super::changes::{objection, write};
use crate::raft::role_changes::RoleChanges;
use crate::raft::types::{Member, Membership, TypeConfig};
use crate::replica::Replica;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, RaftMetrics, RaftTypeConfig};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The most entries by which a learner may lag and still be promoted.
const PROMOTE_LAG_MAX: u64 = 256;
/// How often the leader retries a deferred promotion.
const POLL_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq, Eq)]
pub enum DutyStep {
    /// Do nothing: no change is due, or the last membership change is not committed yet.
    Nothing,
    /// Complete a joint membership.
    Flatten,
    /// Promote a learner that has caught up.
    Promote(u64),
    /// Defer promoting `learner`: the `silent` voters are down, so a majority would need the learner's vote.
    Await { learner: u64, silent: Vec<u64> },
}

pub struct DutyInput<'a> {
    pub committed: bool,
    pub joint: bool,
    pub learners: &'a [u64],
    pub voters: &'a [u64],
    pub last_log: u64,
    pub matched: &'a dyn Fn(u64) -> Option<u64>,
    pub answers: &'a dyn Fn(u64) -> bool,
}

pub fn next_step(seen: &DutyInput<'_>) -> DutyStep {
    if !seen.committed {
        return DutyStep::Nothing;
    }
    if seen.joint {
        return DutyStep::Flatten;
    }
    let caught_up = |id: u64| {
        let lag = (seen.matched)(id).map(|at| seen.last_log.saturating_sub(at));
        lag.is_some_and(|lag| lag <= PROMOTE_LAG_MAX) && (seen.answers)(id)
    };
    let Some(learner) = seen.learners.iter().copied().find(|id| caught_up(*id)) else {
        return DutyStep::Nothing;
    };
    // Defer the promotion if a majority of the new voters would need the learner's vote. Otherwise the old
    // voters could not continue if the learner lost its disk at that moment.
    let voters_then = seen.voters.len() + 1;
    let wanted = seen.voters.len().min(voters_then / 2 + 1);
    let silent: Vec<u64> = seen.voters.iter().copied().filter(|voter| !(seen.answers)(*voter)).collect();
    if seen.voters.len() - silent.len() < wanted {
        return DutyStep::Await { learner, silent };
    }
    DutyStep::Promote(learner)
}

impl DutyStep {
    pub fn change(&self) -> Option<ChangeMembers<u64, Member>> {
        match self {
            Self::Nothing | Self::Await { .. } => None,
            Self::Flatten => Some(ChangeMembers::AddVoterIds(BTreeSet::new())),
            Self::Promote(id) => Some(ChangeMembers::AddVoterIds(BTreeSet::from([*id]))),
        }
    }
}

/// Returns the leader's next step from its `metrics`. `answers` tells if a member has responded recently.
pub fn next_of<C>(metrics: &RaftMetrics<C>, answers: &dyn Fn(u64) -> bool) -> DutyStep
where
    C: RaftTypeConfig<NodeId = u64, Node = Member, Membership = Membership>,
{
    let effective = &metrics.membership_config;
    let membership = effective.membership();
    let learners: Vec<u64> = membership.non_write_voter_ids().collect();
    let voters: Vec<u64> = membership.voter_ids().collect();
    let matched = |id: u64| {
        let at = metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref());
        at.map(|at| at.index)
    };
    next_step(&DutyInput {
        committed: metrics.committed_membership_config.log_id() == effective.log_id(),
        joint: membership.get_joint_config().len() > 1,
        learners: &learners,
        voters: &voters,
        last_log: metrics.last_log_index.unwrap_or(0),
        matched: &matched,
        answers,
    })
}

/// Keeps this member's cached membership current and performs the leader's duties, until the replica stops.
/// The two run concurrently, because a pending change may need the updated cache.
pub async fn run(replica: Arc<Replica>) {
    tokio::join!(keep_current(&replica), do_duties(&replica));
}

async fn keep_current(replica: &Replica) {
    let mut role = RoleChanges::of(&replica.raft);
    let mut applied = replica.endpoint.membership.applied_changes();
    loop {
        // Mark the change as seen before reading the value, so that no change is missed.
        applied.mark_unchanged();
        let metrics = replica.metrics();
        replica.endpoint.keep_current(&metrics.membership_config, replica.leads(&metrics));
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return },
            changed = applied.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(POLL_EVERY) => {}
            () = replica.life.cancel.cancelled() => return,
        }
    }
}

async fn do_duties(replica: &Replica) {
    let mut role = RoleChanges::of(&replica.raft);
    loop {
        if let Ok(_alone) = replica.changing.try_lock() {
            lead(replica).await;
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return },
            true = learner_catches_up(replica) => {}
            () = tokio::time::sleep(POLL_EVERY) => {}
            () = replica.life.cancel.cancelled() => return,
        }
    }
}

/// Waits until a learner is ready for promotion, and returns true. Returns false at once if there is no
/// learner, so that appends do not wake this task. Also returns false at once if a learner is ready already,
/// since the caller would otherwise retry a refused promotion in a busy loop.
async fn learner_catches_up(replica: &Replica) -> bool {
    let is_due = |now: &RaftMetrics<TypeConfig>| {
        matches!(next_of(now, &|id| replica.answers(now, id)), DutyStep::Promote(_))
    };
    let now = replica.metrics();
    let has_learner = now.membership_config.membership().non_write_voter_ids().next().is_some();
    has_learner
        && replica.leads(&now)
        && !is_due(&now)
        && replica.raft.metrics().wait_until(is_due).await.is_ok()
}

async fn lead(replica: &Replica) {
    let metrics = replica.metrics();
    if !replica.leads(&metrics) || !replica.formed.load(Ordering::Acquire) {
        replica.endpoint.membership.set_awaits(None);
        return;
    }
    // Collect the learners whose promotion must wait, and skip them, so that they do not block others.
    let mut waiting: Vec<(u64, String)> = Vec::new();
    let step = loop {
        let step =
            next_of(&metrics, &|id| replica.answers(&metrics, id) && waiting.iter().all(|it| it.0 != id));
        let DutyStep::Promote(learner) = step else { break step };
        let next = metrics.membership_config.voter_ids().chain([learner]).collect();
        match objection(replica, learner, &next).await {
            Some(why) => {
                waiting.push((learner, format!("has the log, but is not promoted to voter yet: {why}")))
            }
            None => break step,
        }
    };
    let membership = &replica.endpoint.membership;
    membership.set_awaits(match &step {
        DutyStep::Await { learner, silent } => Some((
            *learner,
            format!(
                "has caught up, but is not promoted to voter while voters {silent:?} do not respond: start or remove them"
            ),
        )),
        _ => waiting.into_iter().next(),
    });
    let Some(change) = step.change() else { return };
    if let Err(error) = write(replica, change, *metrics.membership_config.log_id()).await {
        tracing::debug!(%error, ?step, "an automatic membership change failed; the leader will retry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen<'a>(
        committed: bool,
        joint: bool,
        matched: &'a dyn Fn(u64) -> Option<u64>,
        answers: &'a dyn Fn(u64) -> bool,
    ) -> DutyInput<'a> {
        DutyInput {
            committed,
            joint,
            learners: &[4, 5],
            voters: &[1, 2, 3],
            last_log: 1_000,
            matched,
            answers,
        }
    }

    #[test]
    fn a_learner_that_has_caught_up_and_answers_is_promoted() {
        let all = |_| true;
        let near = |id| (id == 5).then_some(1_000 - PROMOTE_LAG_MAX);
        assert_eq!(next_step(&seen(true, false, &near, &all)), DutyStep::Promote(5));
        assert_eq!(next_step(&seen(false, false, &near, &all)), DutyStep::Nothing);
        assert_eq!(next_step(&seen(true, true, &near, &all)), DutyStep::Flatten);
        assert_eq!(next_step(&seen(false, true, &near, &all)), DutyStep::Nothing);
        assert_eq!(next_step(&seen(true, false, &near, &|_| false)), DutyStep::Nothing);
        let far = |_| Some(1_000 - PROMOTE_LAG_MAX - 1);
        assert_eq!(next_step(&seen(true, false, &far, &all)), DutyStep::Nothing);
        assert_eq!(
            next_step(&seen(true, false, &|_| None, &all)),
            DutyStep::Nothing,
            "nothing has arrived there"
        );
    }

    #[test]
    fn a_learner_is_not_promoted_while_its_vote_would_be_needed() {
        let near = |_| Some(1_000);
        let step = |voters: &[u64], silent: u64| {
            let answers = move |id| id != silent;
            next_step(&DutyInput { voters, ..seen(true, false, &near, &answers) })
        };
        assert_eq!(step(&[1, 2, 3], 0), DutyStep::Promote(4));
        let waits = step(&[1, 2, 3], 3);
        assert_eq!(waits, DutyStep::Await { learner: 4, silent: vec![3] }, "3 of 4 are needed, and 2 answer");
        assert_eq!(step(&[1, 2, 3, 6], 3), DutyStep::Promote(4), "3 of 5 are needed");
        assert_eq!(step(&[1], 0), DutyStep::Promote(4), "a lone voter has no choice");
        assert_eq!(step(&[1, 2], 2), DutyStep::Await { learner: 4, silent: vec![2] });
    }
}
