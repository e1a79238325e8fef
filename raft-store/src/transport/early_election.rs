//! An election that does not wait for the time-out, because the leader's process is known to have ended.
//!
//! When a process ends, its kernel closes its connections and refuses new ones. A follower that sees both is a *witness*
//! ([`super::leader_link`]), for that term and until the leader connects again.
//!
//! ```text
//!   last connection from the leader closed ─▶ ours to it closed, a new one refused ─▶ ask all voters: witness too?
//!                                                                                      │ a quorum is, none has a better claim
//!                                                     stand, as after a hand-over ◀────┘
//! ```
//!
//! The question takes the place of openraft's pre-vote, which always honours the leader's lease. It changes no term, so a
//! minority that a firewall keeps from the leader disturbs no one. If a firewall rejects a majority, the leader could commit
//! nothing anyway, and is replaced once.
//!
//! Safety does not rest on the evidence: Raft allows an election at any moment, and reads never rely on the lease. If anything
//! here fails, the election time-out still applies.

use super::leader_link::{LeaderLink, Leadership};
use super::wire::Witness;
use crate::raft::encoding::{WireLogId, WireVote};
use crate::raft::types::{LeaderId, Vote};
use futures::future::join_all;
use openraft::async_runtime::instant::Instant as _;
use openraft::raft::TransferLeaderRequest;
use openraft::storage::RaftStateMachine;
use openraft::type_config::TypeConfigExt;
use openraft::{Raft, RaftTypeConfig};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Pause after the first attempt; it doubles. The kernel closes the sockets of a process one by one, and other followers may
/// notice later.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The longest pause is the election time-out divided by this. For as long a witness waits for all others to become one.
const PAUSES_PER_TIMEOUT: u32 = 20;
/// The wait for an answer is the election time-out divided by this: at least two round trips, if the time-out is well chosen.
const ANSWERS_PER_TIMEOUT: u32 = 4;

/// What an early election needs of a replica, or of a controller of the simulation.
pub trait Follower: Sync {
    type Config: RaftTypeConfig<NodeId = u64, LeaderId = LeaderId, Vote = Vote>;
    type Machine: RaftStateMachine<Self::Config>;

    fn raft(&self) -> &Raft<Self::Config, Self::Machine>;

    fn link(&self) -> &LeaderLink;

    /// Whether this member would be a good leader.
    fn may_lead(&self) -> bool;

    /// Whether this member's connection to `member` is closed, and the host of `member` refuses a new one.
    fn is_refused_by(&self, member: u64, within: Duration) -> impl Future<Output = bool> + Send;

    /// Asks `member` for its [`witness`].
    fn ask_witness(
        &self,
        member: u64,
        leader: Leadership,
        within: Duration,
    ) -> impl Future<Output = Option<Witness>> + Send;
}

/// The sets of voters of which each must have a majority: two while the membership is joint.
type Voters = Vec<BTreeSet<u64>>;

/// The witness that is to stand for election: the one with the newest log among those that may lead, and of those the lowest id.
/// Members that know the same witnesses choose the same one. None if the witnesses alone would not elect it.
fn candidate(witnesses: &BTreeMap<u64, Witness>, voters: &Voters) -> Option<u64> {
    let log = |witness: &Witness| witness.last_log_id.map(|id| (id.term, id.index));
    let is_voter = |id: &u64| voters.iter().any(|set| set.contains(id));
    let fit = witnesses.iter().filter(|(id, witness)| witness.may_lead && is_voter(id));
    let (id, best) = fit.max_by_key(|(id, witness)| (log(witness), Reverse(**id)))?;
    let would_vote = |id: &&u64| witnesses.get(id).is_some_and(|witness| log(witness) <= log(best));
    voters.iter().all(|set| set.iter().filter(would_vote).count() > set.len() / 2).then_some(*id)
}

fn vote_of(leader: Leadership) -> Vote {
    WireVote { term: leader.term, node: leader.id, committed: true }.into()
}

/// This member's last entry and its voters, if it still follows that leader.
async fn following(follower: &impl Follower, leader: Leadership) -> Option<(Option<WireLogId>, Voters)> {
    let read = follower.raft().with_raft_state(move |state| {
        let voters = state.membership_state.effective().membership().get_joint_config().clone();
        (*state.vote_ref() == vote_of(leader)).then(|| (state.log_ids.last().map(|id| (*id).into()), voters))
    });
    read.await.ok().flatten()
}

/// What this member answers to the question whether that leader is gone; none without evidence of its own.
pub async fn witness(follower: &impl Follower, leader: Leadership) -> Option<Witness> {
    let (last_log_id, _) = following(follower, leader).await?;
    follower.link().is_gone(leader).then(|| Witness { last_log_id, may_lead: follower.may_lead() })
}

/// Holds an early election whenever the leader of member `me` is gone. Never returns.
pub async fn run(follower: &impl Follower, me: u64, election_timeout: Duration) {
    loop {
        let (leader, changed) = follower.link().disconnected();
        let work = async {
            if let Some(leader) = leader {
                replace(follower, me, leader, election_timeout).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            // What was found out before the leader connected again must not be used.
            biased;
            () = changed => {}
            () = work => {}
        }
    }
}

/// Tries until a member stands, or until the usual election is about due.
async fn replace<F: Follower>(follower: &F, me: u64, leader: Leadership, election_timeout: Duration) {
    let (link, within) = (follower.link(), election_timeout / ANSWERS_PER_TIMEOUT);
    let (began, pause_max) = (F::Config::now(), election_timeout / PAUSES_PER_TIMEOUT);
    let mut pause = PAUSE_MIN;
    while began.elapsed() < election_timeout * 3 / 2 {
        let Some((_, voters)) = following(follower, leader).await else { return };
        if !link.is_gone(leader) && follower.is_refused_by(leader.id, within).await {
            tracing::info!(leader = leader.id, "the leader has closed its connections and refuses new ones");
            link.refused(leader);
        }
        if link.is_gone(leader) {
            let others: BTreeSet<u64> = voters.iter().flatten().copied().collect();
            let others = others.into_iter().filter(|id| *id != me && *id != leader.id);
            let answers =
                others.map(|id| async move { Some((id, follower.ask_witness(id, leader, within).await?)) });
            let answers = join_all(answers).await;
            // A voter that is about to become a witness could stand too, and split the vote.
            let is_settled = answers.iter().all(Option::is_some) || began.elapsed() >= pause_max;
            let mut witnesses: BTreeMap<_, _> = answers.into_iter().flatten().collect();
            witnesses.extend(witness(follower, leader).await.map(|own| (me, own)));
            if is_settled && candidate(&witnesses, &voters) == Some(me) {
                let witnesses: Vec<u64> = witnesses.into_keys().collect();
                tracing::info!(
                    leader = leader.id,
                    term = leader.term,
                    ?witnesses,
                    "the leader is gone: standing at once"
                );
                // Voters disregard the lease for a hand-over. openraft ignores it if this member has voted meanwhile.
                let hand_over = TransferLeaderRequest::new(vote_of(leader), me, None);
                if let Ok(Ok(())) = follower.raft().handle_transfer_leader(hand_over).await {
                    return;
                }
            }
        }
        F::Config::sleep(pause).await;
        pause = (pause * 2).min(pause_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each witness is its id, term and index of its last entry, and whether it may lead.
    fn chosen(witnesses: &[(u64, (u64, u64), bool)], voters: &[&[u64]]) -> Option<u64> {
        let witnesses = witnesses.iter().map(|&(id, (term, index), may_lead)| {
            (id, Witness { last_log_id: Some(WireLogId { term, index }), may_lead })
        });
        candidate(&witnesses.collect(), &voters.iter().map(|set| set.iter().copied().collect()).collect())
    }

    #[test]
    fn the_newest_log_stands_and_among_equals_the_lowest_id() {
        assert_eq!(chosen(&[(2, (1, 9), true), (3, (1, 9), true)], &[&[1, 2, 3]]), Some(2));
        assert_eq!(chosen(&[(2, (1, 9), true), (3, (2, 8), true)], &[&[1, 2, 3]]), Some(3));
    }

    #[test]
    fn no_one_stands_without_a_majority_of_witnesses_in_each_set_of_voters() {
        let two = [(2, (1, 9), true), (3, (1, 9), true)];
        assert_eq!(chosen(&two[..1], &[&[1, 2, 3]]), None);
        assert_eq!(chosen(&two, &[&[1, 2, 3], &[1, 2, 3, 4]]), None);
        assert_eq!(chosen(&two, &[&[1, 2, 4]]), None, "a learner does not count");
    }

    #[test]
    fn a_member_that_must_not_lead_only_votes() {
        assert_eq!(chosen(&[(2, (1, 9), false), (3, (1, 9), true)], &[&[1, 2, 3]]), Some(3));
        assert_eq!(chosen(&[(2, (1, 9), false), (3, (1, 8), true)], &[&[1, 2, 3]]), None, "2 would refuse");
        assert_eq!(
            chosen(&[(1, (1, 9), true), (2, (1, 9), true), (3, (1, 9), true)], &[&[2, 3, 4]]),
            Some(2)
        );
    }
}
