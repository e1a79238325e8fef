//! The operator of the cluster: removes members that have lost their disk or are to be replaced, and adds the emptied
//! processes. Changes are decided as in `raft-store/src/membership/changes.rs`.

use super::hosts::{address, host_at};
use super::{SECOND, World};
use crate::controller::{Controller, copies_allow, index_of};
use crate::invariants::observe;
use crate::runtime::{SimRuntime, enter, spawn_in};
use holdfast_raft_store::simulated::{Member, StoredMembership, change_jointly, check_removal, has_answered};
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::RaftEntry;
use openraft::{ChangeMembers, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often the operator looks.
const LOOK_NS: u64 = 5 * SECOND;
/// How long one change may take.
const DEADLINE: Duration = Duration::from_secs(5);

impl World {
    /// The newest membership that any running member has in force.
    fn membership(&self) -> Option<StoredMembership> {
        let controllers = self.hosts.iter().filter_map(|host| host.controller());
        let known = controllers.map(|it| it.raft.metrics().borrow_watched().membership_config.clone());
        known.max_by_key(|stored| *stored.log_id()).map(|stored| StoredMembership::clone(&stored))
    }

    /// Whether the member of that host is on the disk that the membership records.
    fn has_disk(&self, node: &Member) -> bool {
        self.hosts[host_at(&node.peer_addr)].disk().identity == node.identity
    }

    /// Every membership that an election may still have to satisfy: the newest one that is known to be committed, and all later
    /// ones, those on the disks of stopped members included.
    pub(super) fn possible_memberships(&self) -> Vec<Membership<u64, Member>> {
        let controllers = self.hosts.iter().filter_map(|host| host.controller());
        let metrics: Vec<_> = controllers.map(|it| it.raft.metrics().borrow_watched().clone()).collect();
        let Some(committed) = metrics.iter().map(|it| *it.committed_membership_config.log_id()).max() else {
            return Vec::new();
        };
        let known = metrics.iter().flat_map(|it| [&it.committed_membership_config, &it.membership_config]);
        let mut all: Vec<_> = known.map(|stored| (*stored.log_id(), stored.membership().clone())).collect();
        for host in &self.hosts {
            let disk = host.disk();
            all.extend(
                disk.log.entries.iter().filter_map(|it| Some((Some(it.log_id), it.get_membership()?))),
            );
        }
        all.into_iter().filter(|(at, _)| *at >= committed).map(|(_, membership)| membership).collect()
    }

    /// Whether the disks that are left after the loss of this one are a majority. Only a minority may be lost.
    pub(super) fn may_lose_disk(&mut self, host: usize) -> bool {
        let Some(member) = self.hosts[host].disk().naming.as_ref().map(|naming| naming.member_id) else {
            return false;
        };
        let is_lost = |voter: &&u64| **voter == member || self.lost_members.contains(voter);
        let memberships = self.possible_memberships();
        let configs = || memberships.iter().flat_map(Membership::get_joint_config);
        let may = configs().any(|voters| voters.contains(&member))
            && configs().all(|voters| voters.iter().filter(is_lost).count() * 2 < voters.len());
        if may {
            self.lost_members.insert(member);
        }
        may
    }

    pub(super) fn begin_operator(&mut self) {
        self.after(LOOK_NS, |world| {
            if world.options.checks_identity {
                world.operate();
            } else {
                world.forgive_losses();
            }
            world.begin_operator();
        });
    }

    /// Without identities, a member that has lost its disk counts as repaired once it has all committed entries again.
    fn forgive_losses(&mut self) {
        let entries = observe(|it| it.replicas_agree.entries());
        for host in self.hosts.iter().filter(|host| host.disk().log.next_index() >= entries) {
            if let Some(controller) = host.controller() {
                self.lost_members.remove(&controller.owner.member);
            }
        }
    }

    /// Has a member replaced by a new process on an empty disk.
    pub(super) fn replace_member(&mut self, host: usize) -> bool {
        let member = self.hosts[host].controller().map(|controller| controller.owner.member);
        let may = self.options.checks_identity && self.replaces.is_none() && member.is_some();
        if may {
            self.replaces = member;
        }
        may
    }

    /// Has a leader begin to remove a voter.
    pub(super) fn remove_voter(&mut self, leader: usize, voter: u64) {
        let Some(running) = &self.hosts[leader].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        let in_force = *controller.raft.metrics().borrow_watched().membership_config.log_id();
        let change = ChangeMembers::RemoveVoters(BTreeSet::from([voter]));
        spawn_in(running.process, change_members(controller, change, in_force));
    }

    fn operate(&mut self) {
        // After another change the core of a lasting fault might be no majority.
        if self.phase.is_some() {
            return;
        }
        let Some(leader) = self.leading_host() else { return };
        let Some(running) = &self.hosts[leader].running else { return };
        let (process, Some(controller)) = (running.process, running.controller.clone()) else { return };
        let metrics = controller.raft.metrics().borrow_watched().clone();
        let stored = metrics.membership_config.clone();
        let membership = stored.membership();
        let is_settled = metrics.committed_membership_config.log_id() == stored.log_id()
            && membership.get_joint_config().len() == 1
            && index_of(controller.state.applied()) >= index_of(*stored.log_id());
        if !is_settled {
            return;
        }
        let nodes: BTreeMap<u64, Member> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let change = |change: ChangeMembers<u64, Member>| {
            let last_membership_log_id = *stored.log_id();
            spawn_in(process, change_members(controller.clone(), change, last_membership_log_id));
        };

        // One without its disk goes first: as long as it is a voter, no other may be removed from a cluster of three.
        let lost = nodes.iter().find(|(_, node)| !self.has_disk(node)).map(|(id, _)| *id);
        // The only voter can't be removed, so others are added first.
        let replaced = self.replaces.filter(|id| nodes.contains_key(id) && voters != BTreeSet::from([*id]));
        if let Some(id) = lost.or(replaced) {
            if !voters.contains(&id) {
                return change(ChangeMembers::RemoveNodes(BTreeSet::from([id])));
            }
            let remaining: BTreeSet<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
            let recent = Duration::from_millis(self.election_timeout_ms);
            let answers = |voter: &u64| {
                *voter == controller.owner.member
                    || has_answered(&metrics, &controller.endpoint, *voter, recent)
            };
            let answering = enter(process, || remaining.iter().copied().filter(answers).collect());
            if check_removal(id, &remaining, &answering).is_err() {
                return;
            }
            if id == controller.owner.member {
                let Some(successor) = answering.first().copied() else { return };
                return spawn_in(process, async move {
                    holdfast_raft_store::simulated::hand_over(&*controller, successor).await;
                });
            }
            self.counts.members_removed += 1;
            return change(ChangeMembers::RemoveVoters(BTreeSet::from([id])));
        }

        let used = controller.state.read(|view| view.member_ids().expect("the state can be read"));
        for host in 0..self.hosts.len() {
            let addr = address(host);
            if nodes.values().any(|node| node.peer_addr == addr) {
                continue;
            }
            let (identity, naming) = {
                let disk = self.hosts[host].disk();
                (disk.identity, disk.naming.clone())
            };
            match naming {
                // It was removed: its directory is emptied, and it is added as a new member.
                Some(naming) if used.contains(naming.member_id) => {
                    self.replaces.take_if(|replaced| *replaced == naming.member_id);
                    self.lost_members.insert(naming.member_id);
                    self.lose_disk(host);
                    self.start_host(host, None);
                }
                Some(_) => {}
                None if self.hosts[host].running.is_some() => {
                    let node = Member { peer_addr: addr, identity };
                    self.counts.members_added += 1;
                    change(ChangeMembers::AddNodes(BTreeMap::from([(used.largest() + 1, node)])));
                    return;
                }
                None => {}
            }
        }
        if nodes.len() == self.hosts.len() {
            // The member that was to be replaced has lost its disk before.
            self.replaces = None;
        }
    }

    /// Whether every host has a voter on its present disk, and nothing else is a member.
    pub(super) fn all_are_voters(&self) -> bool {
        let Some(stored) = self.membership() else { return false };
        let membership = stored.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        membership.get_joint_config().len() == 1
            && membership.nodes().count() == voters.len()
            && voters.len() == self.hosts.len()
            && membership.nodes().all(|(_, node)| self.has_disk(node))
    }
}

async fn change_members(
    controller: Arc<Controller>,
    change: ChangeMembers<u64, Member>,
    last_membership_log_id: Option<holdfast_raft_store::simulated::LogId>,
) {
    if controller.due_raise().is_some() || !copies_allow(&controller, &change).await {
        return;
    }
    let changed = change_jointly(&*controller, change, last_membership_log_id);
    // The operator looks again.
    let _ = SimRuntime::timeout(DEADLINE, changed).await;
}
