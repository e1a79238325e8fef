//! Membership changes that an operator requests: add, move and remove.

use super::hand_over::hand_over;
use super::loopback::{MemberAddresses, check_reachable};
use super::reachability::{answer_as_follower, ask_followers, check_addr_reaches};
use crate::api::{MemberChange, MemberChanged, MemberError, MemberRole};
use crate::election::run::Elector;
use crate::identity::naming::{CHOSEN_IDS, MEMBERS_MAX};
use crate::raft::types::{JointChange, LogId, Member, TypeConfig};
use crate::replica::Replica;
use crate::transport::client::{Identified, ask, dial};
use crate::transport::hello::level_error;
use crate::transport::wire::{Mode, Opening};
use holdfast_state::files::CopyReads;
use holdfast_tables::{MEMBER_ID_RANGES_MAX, MemberIdsRecord, View};
use holdfast_types::address::check_host_port;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Membership, Precondition, RaftMetrics};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const STEP_DEADLINE: Duration = Duration::from_secs(5);
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);

/// How long removing a member waits until the remaining members have copies of all saved files.
const GUARD_TIMEOUT: Duration = Duration::from_millis(1_500);
const GUARD_POLL: Duration = Duration::from_millis(100);

/// Returns why promoting or removing `member` must wait, if it must ([`crate::Store::guard_voters`]).
pub async fn objection(replica: &Replica, member: u64, next: &BTreeSet<u64>) -> Option<String> {
    let guard = replica.voter_guard.get().cloned();
    let view = View(replica.storage.state.clone());
    let next: Vec<u64> = next.iter().copied().collect();
    let asked = tokio::task::spawn_blocking(move || match guard {
        Some(guard) => guard(member, &next),
        None if view.copies().is_ok_and(|replicas| replicas.last_save_index == 0) => None,
        None => Some("the leader is still starting".to_owned()),
    });
    asked.await.unwrap_or_else(|error| Some(error.to_string()))
}

/// Refuses a removal that would halt the cluster. `answering` is the subset of `remaining` that responds.
pub fn check_removal(
    id: u64,
    remaining: &BTreeSet<u64>,
    answering: &BTreeSet<u64>,
) -> Result<(), MemberError> {
    if remaining.is_empty() {
        return Err(MemberError::Unsafe(format!("member {id} is the last voter")));
    }
    if answering.len() <= remaining.len() / 2 {
        return Err(MemberError::Unsafe(format!(
            "of the voters that would remain ({remaining:?}) only {answering:?} respond, which is not a majority: the \
             cluster would stop"
        )));
    }
    Ok(())
}

/// Returns the voters of `effective`, except those whose promotion is not fully `committed`. If such a member
/// were shown as a voter, an operator might wipe an old voter's disk that a majority still depends on.
pub fn settled_voters(
    effective: &Membership<u64, Member>,
    committed: &Membership<u64, Member>,
) -> BTreeSet<u64> {
    let earlier = committed.get_joint_config().first();
    effective.voter_ids().filter(|id| earlier.is_none_or(|voters| voters.contains(id))).collect()
}

/// Makes the change if this replica leads. A follower only checks that it can reach the new address.
pub async fn change_if_leader(replica: &Replica, change: MemberChange) -> Result<MemberChanged, MemberError> {
    if let Some(why) = replica.removed() {
        return Err(MemberError::Stopped(why));
    }
    if !replica.leads(&replica.metrics()) {
        return Err(answer_as_follower(replica, change).await);
    }
    let Ok(_alone) = replica.changing.try_lock() else {
        return Err(MemberError::Busy("another membership change is in progress".into()));
    };
    let metrics = replica.metrics();
    if !replica.leads(&metrics) || !replica.formed.load(Ordering::Acquire) {
        return Err(MemberError::NotLeader);
    }
    let effective = metrics.membership_config.clone();
    if metrics.committed_membership_config.log_id() != effective.log_id() {
        return Err(MemberError::Busy("the last membership change is not committed yet".into()));
    }
    // Wait until the current membership is applied, so that its ids are recorded as used. To add a member,
    // wait for the whole log, since a recent entry may raise the format level that the member must support.
    let adds = match &change {
        MemberChange::Add { .. } => true,
        MemberChange::Move { id, .. } => effective.membership().get_node(id).is_none(),
        MemberChange::Remove { .. } => false,
    };
    let last = if adds { metrics.last_log_index } else { None };
    let index = last.or(effective.log_id().map(|at| at.index)).unwrap_or(0);
    let mut applied = replica.applied.clone();
    let caught_up = applied.wait_for(|to| to.index >= index);
    if !matches!(tokio::time::timeout(STEP_DEADLINE, caught_up).await, Ok(Ok(_))) {
        return Err(MemberError::Busy("the last membership change is not applied yet".into()));
    }
    let membership = effective.membership();
    let present = Present {
        replica,
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        voters: settled_voters(membership, membership),
        is_joint: membership.get_joint_config().len() > 1,
        used: replica.endpoint.membership.applied_changes().borrow().used.clone(),
        log_id: *effective.log_id(),
    };
    match change {
        MemberChange::Add { peer_addr } => present.add(None, peer_addr).await,
        MemberChange::Move { id, peer_addr } if adds && !present.used.contains(id) => {
            present.add(Some(id), peer_addr).await
        }
        MemberChange::Move { id, peer_addr } => present.move_to(id, peer_addr).await,
        MemberChange::Remove { id } => present.remove(id).await,
    }
}

struct Present<'a> {
    replica: &'a Replica,
    nodes: BTreeMap<u64, Member>,
    voters: BTreeSet<u64>,
    /// True while an earlier change is in joint consensus, between the old and the new voters.
    is_joint: bool,
    used: MemberIdsRecord,
    log_id: Option<LogId>,
}

impl Present<'_> {
    fn unchanged(&self, id: u64) -> MemberChanged {
        let role = if self.voters.contains(&id) { MemberRole::Voter } else { MemberRole::Learner };
        MemberChanged { id, role, changed: false }
    }

    async fn write(&self, change: ChangeMembers<u64, Member>) -> Result<(), MemberError> {
        write(self.replica, change, self.log_id).await
    }

    /// Adds the process waiting at `peer_addr` as a learner, under the id `chosen` or the next unused one.
    async fn add(&self, chosen: Option<u64>, peer_addr: String) -> Result<MemberChanged, MemberError> {
        check_addr(&peer_addr)?;
        let tls = self.replica.config.peer_tls.as_ref();
        let answer = ask(&peer_addr, tls, Opening::Identify).await;
        if let Some(id) = chosen {
            // Accept an id that the caller chose only if a new process, without an id, is at the address.
            let waits = answer.as_ref().is_ok_and(|answer| answer.naming.is_none());
            if !waits || !CHOSEN_IDS.contains(&id) || self.used.ranges().len() >= MEMBER_ID_RANGES_MAX {
                return Err(MemberError::NoSuchMember(id));
            }
        }
        let Identified { identity, naming, versions } =
            answer.map_err(|why| MemberError::invalid("peer_addr", format!("is not usable: {why}")))?;
        self.check_loopback(&peer_addr).await?;
        if let Some((id, _)) = self.nodes.iter().find(|(_, node)| node.identity == identity) {
            return Ok(self.unchanged(*id));
        }
        if let Some((id, _)) = self.nodes.iter().find(|(_, node)| node.peer_addr == peer_addr) {
            return Err(MemberError::LostDisk(*id));
        }
        if let Some(naming) = naming {
            return Err(MemberError::Named {
                peer_addr,
                member: naming.member_id,
                cluster_id: naming.cluster_id,
            });
        }
        let level = self.replica.endpoint.membership.format_level();
        if !versions.has_level(level) {
            return Err(MemberError::Unsafe(level_error(&peer_addr, &versions, level)));
        }
        if self.nodes.len() >= MEMBERS_MAX {
            let problem = format!("exceeds the limit of {MEMBERS_MAX} members");
            return Err(MemberError::invalid("peer_addr", problem));
        }
        let change = MemberChange::Add { peer_addr: peer_addr.clone() };
        if let Some(changed) =
            ask_followers(self.replica, self.nodes.keys().copied().collect(), change).await?
        {
            return Ok(changed);
        }
        let id = chosen.unwrap_or(self.used.largest().saturating_add(1));
        let node = BTreeMap::from([(id, Member { peer_addr, identity })]);
        self.write(ChangeMembers::AddNodes(node)).await?;
        Ok(MemberChanged { id, role: MemberRole::Learner, changed: true })
    }

    /// Fails if adding `peer_addr` would mix loopback and external addresses. A move is not checked, since a
    /// cluster leaves loopback one member at a time.
    async fn check_loopback(&self, peer_addr: &str) -> Result<(), MemberError> {
        let replica = self.replica;
        let peer_listen = replica.config.peer_listen;
        if peer_listen.ip().to_canonical().is_loopback()
            && let Some(own) = self.nodes.get(&replica.id())
        {
            // Connect to this member's own address only to cache its DNS result for the check below.
            let _ = check_addr_reaches(replica, replica.id(), own).await;
        }
        let members = self.nodes.iter().map(|(id, node)| MemberAddresses {
            peer_addr: &node.peer_addr,
            url: replica.endpoint.directory.url_of(*id),
            peer_listen: (*id == replica.id()).then_some(peer_listen),
        });
        let all =
            Vec::from_iter(members.chain([MemberAddresses { peer_addr, url: None, peer_listen: None }]));
        check_reachable(&all).map_err(|problem| MemberError::invalid("peer_addr", problem))
    }

    async fn move_to(&self, id: u64, peer_addr: String) -> Result<MemberChanged, MemberError> {
        check_addr(&peer_addr)?;
        let Some(known) = self.nodes.get(&id) else {
            return Err(match self.used.contains(id) {
                true => MemberError::IdUsed(id),
                false => MemberError::NoSuchMember(id),
            });
        };
        if known.peer_addr == peer_addr {
            return Ok(self.unchanged(id));
        }
        if let Some((other, _)) = self.nodes.iter().find(|(_, node)| node.peer_addr == peer_addr) {
            return Err(MemberError::invalid("peer_addr", format!("belongs to member {other}")));
        }
        // Keep the recorded disk identity, so that only this same member can answer at the new address.
        let node = Member { peer_addr, identity: known.identity };
        let reached = match id == self.replica.id() {
            // `dial` works only for other members, so just check that the address leads to this disk.
            true => check_addr_reaches(self.replica, id, &node).await.map_err(|error| error.to_string()),
            false => dial(&self.replica.endpoint, id, &node, Mode::Rpc).await.map(drop),
        };
        reached.map_err(|why| MemberError::invalid("peer_addr", format!("is not usable: {why}")))?;
        let others = self.nodes.keys().copied().filter(|other| *other != id).collect();
        let change = MemberChange::Move { id, peer_addr: node.peer_addr.clone() };
        if let Some(changed) = ask_followers(self.replica, others, change).await? {
            return Ok(changed);
        }
        self.write(ChangeMembers::SetNodes(BTreeMap::from([(id, node)]))).await?;
        Ok(MemberChanged { changed: true, ..self.unchanged(id) })
    }

    async fn remove(&self, id: u64) -> Result<MemberChanged, MemberError> {
        let removed = MemberChanged { id, role: MemberRole::Removed, changed: true };
        if !self.nodes.contains_key(&id) {
            return if self.used.contains(id) {
                Ok(MemberChanged { changed: false, ..removed })
            } else {
                Err(MemberError::NoSuchMember(id))
            };
        }
        if self.is_joint {
            return Err(MemberError::Busy("the last membership change has not finished yet".into()));
        }
        if !self.voters.contains(&id) {
            self.write(ChangeMembers::RemoveNodes(BTreeSet::from([id]))).await?;
            return Ok(removed);
        }
        let remaining: BTreeSet<u64> = self.voters.iter().copied().filter(|voter| *voter != id).collect();
        majority_remains(self.replica, id, &remaining).await?;
        let until = Instant::now() + GUARD_TIMEOUT;
        while let Some(why) = objection(self.replica, id, &remaining).await {
            if Instant::now() >= until {
                return Err(MemberError::Busy(format!("{why}. If they never will, use --accept-loss")));
            }
            tokio::time::sleep(GUARD_POLL).await;
            majority_remains(self.replica, id, &remaining).await?;
        }
        if id == self.replica.id() {
            // Hand over, and let the next leader do the removal, so that the cluster is never leaderless.
            if hand_over(self.replica, None, HAND_OVER_DEADLINE).await {
                return Err(MemberError::NotLeader);
            }
            return Err(MemberError::Busy("leadership could not be handed over in time".into()));
        }
        self.write(ChangeMembers::RemoveVoters(BTreeSet::from([id]))).await?;
        Ok(removed)
    }
}

/// Checks that a majority of `remaining` responds after this call began. A removal that relied on a voter
/// that has just died could be neither completed nor undone, and would block all commits.
pub async fn majority_remains(
    replica: &Replica,
    id: u64,
    remaining: &BTreeSet<u64>,
) -> Result<(), MemberError> {
    let mut watched = replica.raft.metrics();
    let asked = Instant::now();
    let until = asked + replica.election.timing.response();
    let links = replica.election.links();
    loop {
        let now = watched.borrow_and_update().clone();
        let purged = now.purged.map_or(0, |at| at.index);
        let follows = |voter: &u64| {
            let matched = now.replication.as_ref().and_then(|all| all.get(voter).copied().flatten());
            let matched = matched.map(|at| at.index);
            // Check that the voter stored what it received: with a hung disk it still answers heartbeats.
            let received = links.get(voter).and_then(|link| link.pulse.last_log);
            let has_stored =
                received.is_none_or(|end| end.term != now.current_term || matched >= Some(end.index));
            // Exclude a voter that needs a snapshot, if differing checksums prevent sending it one.
            let can_catch_up = !replica.checksums.is_contested() || matched >= Some(purged);
            *voter == replica.id() || (has_stored && can_catch_up)
        };
        let answers = |voter: &u64| replica.answers_within(&now, *voter, asked.elapsed()) && follows(voter);
        let answering = remaining.iter().copied().filter(answers).collect();
        let Err(refusal) = check_removal(id, remaining, &answering) else { return Ok(()) };
        if !matches!(tokio::time::timeout_at(until, watched.changed()).await, Ok(Ok(()))) {
            return Err(refusal);
        }
    }
}

fn check_addr(peer_addr: &str) -> Result<(), MemberError> {
    check_host_port("peer_addr", peer_addr).map_err(|error| MemberError::invalid(error.field, error.problem))
}

/// Proposes a change, and then the end of the joint membership if there is one. Removed voters do not become
/// learners. The caller must apply a timeout.
pub async fn change_jointly<E: Elector>(
    leader: &E,
    mut change: ChangeMembers<u64, Member>,
    mut on_top_of: Option<LogId>,
) -> Result<(), RaftError<E::Config, ClientWriteError<E::Config>>> {
    // openraft refuses a change until the leader has committed an entry of its own term.
    let is_settled = |now: &RaftMetrics<E::Config>| {
        let committed: Option<LogId> = now.local_committed;
        !now.state.is_leader() || committed.is_some_and(|at| at.leader_id.term == now.current_term)
    };
    let raft = leader.raft();
    let mut metrics = leader.raft().metrics();
    // Ignore the error: if openraft has stopped, the proposal below fails too.
    let _ = metrics.wait_until(is_settled).await;
    loop {
        let precondition = Precondition::LastMembershipLogId { last_membership_log_id: on_top_of };
        let written = raft.change_membership_if(JointChange(change), false, [precondition]).await?;
        if written.membership.as_ref().is_none_or(|made| made.get_joint_config().len() == 1) {
            return Ok(());
        }
        (change, on_top_of) = (ChangeMembers::AddVoterIds(BTreeSet::new()), Some(written.log_id));
    }
}

pub async fn write(
    replica: &Replica,
    change: ChangeMembers<u64, Member>,
    on_top_of: Option<LogId>,
) -> Result<(), MemberError> {
    tracing::info!(%change, "changing the membership");
    match tokio::time::timeout(STEP_DEADLINE, change_jointly(replica, change, on_top_of)).await {
        Ok(Ok(())) => Ok(()),
        Err(_) => Err(MemberError::OutcomeUnknown("it was not committed in time".into())),
        Ok(Err(RaftError::APIError(error))) => Err(member_error(error)),
        Ok(Err(RaftError::Fatal(fatal))) => Err(MemberError::Stopped(fatal.to_string())),
    }
}

fn member_error(error: ClientWriteError<TypeConfig>) -> MemberError {
    match error {
        // The joint configuration may be committed already, and the next leader then finishes the change.
        ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_) => {
            MemberError::OutcomeUnknown("the leader changed in the meantime".into())
        }
        ClientWriteError::PreconditionFailed(_)
        | ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ) => MemberError::Busy("another membership change came first".into()),
        ClientWriteError::ChangeMembershipError(error) => MemberError::Unsafe(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::naming::DiskIdentity;

    #[test]
    fn a_learner_is_no_voter_until_its_promotion_has_ended() {
        let of = |configs: &[&[u64]]| {
            let node = Member { peer_addr: "a:1".into(), identity: DiskIdentity::given(1) };
            let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, node.clone())));
            Membership::new(configs.iter().map(|ids| ids.iter().copied().collect()).collect(), nodes).unwrap()
        };
        let two = of(&[&[1, 2]]);
        let three = of(&[&[1, 2, 3]]);
        let joins = of(&[&[1, 2], &[1, 2, 3]]);
        let leaves = of(&[&[1, 2, 3], &[1, 2]]);
        for (effective, committed) in [(&joins, &two), (&joins, &joins), (&three, &joins)] {
            assert_eq!(settled_voters(effective, committed), [1, 2].into());
        }
        for (effective, committed) in [(&three, &three), (&leaves, &leaves), (&three, &Membership::default())]
        {
            assert_eq!(settled_voters(effective, committed), [1, 2, 3].into());
        }
    }

    #[test]
    fn a_change_during_which_the_leader_steps_down_has_an_unknown_outcome() {
        let error = member_error(openraft::errors::ForwardToLeader::empty().into());
        assert!(matches!(error, MemberError::OutcomeUnknown(_)), "{error}");
    }

    #[test]
    fn a_removal_that_would_stop_the_cluster_is_refused() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert!(check_removal(3, &set(&[1, 2]), &set(&[1, 2])).is_ok());
        assert!(check_removal(2, &set(&[1]), &set(&[1])).is_ok());
        assert!(check_removal(4, &set(&[1, 2, 3]), &set(&[1, 2])).is_ok());
        for (remaining, answering) in [(&[][..], &[][..]), (&[1, 2], &[1]), (&[1, 2, 3, 5], &[1, 2])] {
            let refused = check_removal(4, &set(remaining), &set(answering));
            assert!(matches!(refused, Err(MemberError::Unsafe(_))), "{remaining:?} {answering:?}");
        }
    }
}
