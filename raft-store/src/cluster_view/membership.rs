use crate::identity::address::MemberAddrs;
use crate::identity::naming::DiskIdentity;
use crate::raft::types::{Member, StoredMembership};
use holdfast_tables::MemberIdsRecord;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How long a removed member's connections stay open, so that its requests in flight get responses.
const REMOVAL_GRACE: Duration = Duration::from_millis(500);

/// The applied membership, every id that was ever in one, and the format level, all as of the same entry.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct AppliedMembers {
    pub used: MemberIdsRecord,
    pub members: BTreeMap<u64, DiskIdentity>,
    pub format_level: u32,
}

impl AppliedMembers {
    pub fn is_gone(&self, id: u64) -> bool {
        self.used.contains(id) && !self.members.contains_key(&id)
    }
}

/// A cache of the cluster's members and their addresses, for the peer transport.
#[derive(Debug, Default)]
pub struct MembershipView {
    /// The members of the effective membership, which may be uncommitted.
    members: Mutex<BTreeMap<u64, Member>>,
    /// The ids in `members` that do not vote.
    learners: Mutex<BTreeSet<u64>>,
    /// The applied membership, which the state thread publishes.
    applied: watch::Sender<AppliedMembers>,
    dismissed: watch::Sender<bool>,
    /// The learner whose promotion this leader is deferring, and the reason.
    awaits: Mutex<Option<(u64, String)>>,
    /// The log index of the effective membership.
    index: AtomicU64,
    /// Whether this member was the leader when this cache was last updated.
    leads: AtomicBool,
}

impl MembershipView {
    pub fn new(applied: watch::Sender<AppliedMembers>) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Caches the effective membership, which may be uncommitted.
    pub fn set_effective(&self, stored: &StoredMembership) {
        let members = stored.membership().nodes().map(|(id, node)| (*id, node.clone())).collect();
        *self.members.lock() = members;
        let learners = stored.membership().non_write_voter_ids().collect();
        *self.learners.lock() = learners;
        self.index.store(stored.log_id().map_or(0, |at| at.index), Ordering::Relaxed);
    }

    pub fn set_awaits(&self, awaits: Option<(u64, String)>) {
        *self.awaits.lock() = awaits;
    }

    /// Returns the reason if this leader is deferring the promotion of learner `id`.
    pub fn awaits(&self, id: u64) -> Option<String> {
        let awaits = self.awaits.lock();
        awaits.as_ref().filter(|(learner, _)| *learner == id).map(|(_, why)| why.clone())
    }

    pub fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
    }

    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    pub fn index(&self) -> u64 {
        self.index.load(Ordering::Relaxed)
    }

    /// Returns the format level that this replica has applied. It never decreases.
    pub fn format_level(&self) -> u32 {
        self.applied.borrow().format_level
    }

    /// Subscribes to changes of the applied membership and the format level.
    pub fn applied_changes(&self) -> watch::Receiver<AppliedMembers> {
        self.applied.subscribe()
    }

    /// Returns the address and disk identity of member `id` in the effective membership.
    pub fn member(&self, id: u64) -> Option<Member> {
        self.members.lock().get(&id).cloned()
    }

    /// Returns the peer addresses of the members whose addition is committed.
    pub fn committed_addrs(&self) -> MemberAddrs {
        let members = self.members.lock().clone();
        let committed = |(id, member): (u64, Member)| {
            (self.committed_identity(id) == Some(member.identity)).then_some((id, member.peer_addr))
        };
        MemberAddrs { index: self.index(), addrs: members.into_iter().filter_map(committed).collect() }
    }

    /// Returns true unless `id` is a learner in the effective membership.
    pub fn is_voter(&self, id: u64) -> bool {
        !self.learners.lock().contains(&id)
    }

    /// Returns the disk identity of member `id` in the applied, and therefore committed, membership.
    pub fn committed_identity(&self, id: u64) -> Option<DiskIdentity> {
        self.applied.borrow().members.get(&id).copied()
    }

    /// Returns whether this replica has applied the entry that adds member `id`.
    pub fn has_joined(&self, id: u64) -> bool {
        self.applied.borrow().used.contains(id)
    }

    pub fn is_gone(&self, id: u64) -> bool {
        self.applied.borrow().is_gone(id)
    }

    /// Waits until this replica has applied the removal of member `id`, and then for `REMOVAL_GRACE`.
    pub async fn until_gone(&self, id: u64) {
        let mut applied = self.applied.subscribe();
        // The wait cannot fail, because `self` owns the sender.
        let _ = applied.wait_for(|applied| applied.is_gone(id)).await;
        tokio::time::sleep(REMOVAL_GRACE).await;
    }

    /// Marks this member as removed from the cluster.
    pub fn dismiss(&self) {
        if self.dismissed.send_if_modified(|dismissed| !std::mem::replace(dismissed, true)) {
            tracing::error!(
                "this member was removed from the cluster and serves no one any more; its data can be deleted"
            );
        }
    }

    pub fn dismissed(&self) -> bool {
        *self.dismissed.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_used_id_outside_the_membership_is_gone() {
        let mut gone = AppliedMembers::default();
        (1..=4).for_each(|id| gone.used.insert(id));
        gone.members = [1, 2, 4].map(|id| (id, DiskIdentity::default())).into();
        assert!(gone.is_gone(3));
        assert!(!gone.is_gone(4) && !gone.is_gone(5));
    }
}
