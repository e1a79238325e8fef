//! The types that openraft is configured with. An entry gets its time in [`LogEntry::new`], and nowhere else.

use crate::identity::naming::DiskIdentity;
use crate::raft::responder::ProposalResponder;
use crate::raft::stamper::Stamper;
use bytes::Bytes;
use holdfast_keys::Tally;
use holdfast_state::entry::Outcome;
use holdfast_tables::clock::Stamp;
use openraft::entry::{EntryPayload, RaftEntry};
use openraft::errors::MembershipError;
use openraft::impls::leader_id_std;
use openraft::membership::{RaftMembership, RaftMembershipEdit};
use openraft::{ChangeMembers, RaftTypeConfig};
use std::fmt;
use std::sync::Arc;

pub type CommittedLeader = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
pub type LeaderId = leader_id_std::LeaderId<u64, u64>;
pub type LogId = openraft::LogId<CommittedLeader>;
pub type Vote = openraft::impls::Vote<LeaderId>;
pub type Membership = openraft::Membership<u64, Member>;
pub type Payload = EntryPayload<Proposed, Membership>;
pub type StoredMembership = openraft::StoredMembership<CommittedLeader, Membership>;
pub type SnapshotMeta = openraft::storage::SnapshotMeta<CommittedLeader, Membership>;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Proposed;
    type R = Response;
    type NodeId = u64;
    type Node = Member;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = JointChange;
    type Payload = Payload;
    type Entry = LogEntry;
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    pub peer_addr: String,
    /// The identity of the member's disk, which never changes.
    pub identity: DiskIdentity,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer_addr)
    }
}

/// A membership change that always uses joint consensus if the voters change. By default, openraft adds or
/// removes one voter in a single step, which our model checker (`tests/model`) does not cover.
#[derive(Debug)]
pub struct JointChange(pub ChangeMembers<u64, Member>);

impl fmt::Display for JointChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl RaftMembershipEdit<Membership> for JointChange {
    type Error = !;

    fn apply(self, now: &Membership, retain: bool) -> Result<Membership, MembershipError<u64, !>> {
        let goal = self.0.apply(now, retain)?;
        let keeps_voters = now.get_joint_config().last() == goal.get_joint_config().last();
        Ok(if keeps_voters { goal } else { now.joint_with(&goal) })
    }
}

/// The result of applying an entry. `None` for blank and membership entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response(pub Option<Applied>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub outcome: Outcome,
    pub replayed: bool,
    pub cluster_time_ms: u64,
    pub tally: Tally,
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// An encoded proposal with the time of its append (stamp): the payload of an ordinary log entry.
#[derive(Clone)]
pub struct Proposed {
    /// [`holdfast_tables::codec`] bytes of a [`holdfast_state::log::Proposal`].
    pub bytes: Bytes,
    /// The time of the append. [`LogEntry::new`] sets it on the leader; other members decode it.
    pub stamp: Option<Stamp>,
    /// Provides the time for `stamp`. Present only until the proposal is appended, and not encoded.
    stamper: Option<Arc<Stamper>>,
    /// The initial cluster time, set only in the proposal that forms a cluster.
    anchor_ms: u64,
}

impl Proposed {
    /// Creates a proposal that gets its timestamp when this node appends it.
    pub fn new(bytes: Bytes, stamper: Arc<Stamper>, anchor_ms: Option<u64>) -> Self {
        Self { bytes, stamp: None, stamper: Some(stamper), anchor_ms: anchor_ms.unwrap_or(0) }
    }

    pub fn decoded(bytes: Bytes, stamp: Option<Stamp>) -> Self {
        Self { bytes, stamp, stamper: None, anchor_ms: 0 }
    }
}

impl fmt::Debug for Proposed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposed({} bytes, {:?})", self.bytes.len(), self.stamp)
    }
}

impl fmt::Display for Proposed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl PartialEq for Proposed {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes && self.stamp == other.stamp
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct LogEntry {
    pub log_id: LogId,
    pub payload: Payload,
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.payload)
    }
}

impl LogEntry {
    pub fn stamp(&self) -> Option<Stamp> {
        match &self.payload {
            EntryPayload::Normal(proposed) => proposed.stamp,
            _ => None,
        }
    }
}

impl RaftEntry for LogEntry {
    type CommittedLeaderId = CommittedLeader;
    type Payload = Payload;

    /// Gives a proposal its timestamp. openraft calls this on the leader only, in log order, as it appends.
    /// So the stamp belongs to the term of the append, not of the proposal. Blank and membership entries get
    /// no stamp, and decoders bypass this function.
    fn new(log_id: LogId, mut payload: Payload) -> Self {
        if let EntryPayload::Normal(proposed) = &mut payload
            && let Some(stamper) = proposed.stamper.take()
        {
            proposed.stamp = Some(stamper.stamp(log_id.leader_id.term, proposed.anchor_ms));
        }
        Self { log_id, payload }
    }

    fn log_id_parts(&self) -> (&CommittedLeader, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn stamp(stamper: &Arc<Stamper>, term: u64) -> Stamp {
        let payload = Payload::Normal(Proposed::new(Bytes::new(), stamper.clone(), None));
        let log_id = LogId { leader_id: CommittedLeader::new(term), index: 1 };
        LogEntry::new(log_id, payload).stamp().unwrap()
    }

    #[test]
    fn a_leader_that_has_just_started_trusts_only_heartbeats_of_its_term() {
        let stamper = Arc::new(Stamper::default());
        stamper.term_began(3);
        // Being the leader counts as hearing of one, but not for the outage before.
        stamper.led_quorum(3, 0, 1_000);
        assert!(stamp(&stamper, 3).own_term_only);
        // A leader that follows at once trusts what was recorded before.
        assert!(!stamp(&stamper, 4).own_term_only);
    }

    #[test]
    fn the_term_of_the_append_stamps_a_proposal_not_the_one_of_the_proposal() {
        let stamper = Arc::new(Stamper::with_clock(|| 1));
        stamper.set_last_in_log(5_000);
        let first = stamp(&stamper, 1);
        assert_eq!(first.cluster_time_ms, 5_000);
        let queued = Payload::Normal(Proposed::new(Bytes::new(), stamper.clone(), None));
        // Another term came in between; its log ends at 9 s, whatever the count of the first term would be.
        stamper.set_last_in_log(9_000);
        let entry = LogEntry::new(LogId { leader_id: CommittedLeader::new(3), index: 2 }, queued);
        assert_eq!(entry.stamp().unwrap().cluster_time_ms, 9_000);
    }

    #[test]
    fn only_a_change_of_the_voters_leads_to_a_joint_membership() {
        let of = |configs: &[&[u64]], nodes: &[u64]| {
            let configs = configs.iter().map(|ids| ids.iter().copied().collect()).collect();
            let nodes: BTreeMap<u64, Member> = nodes.iter().map(|id| (*id, Member::default())).collect();
            Membership::new(configs, nodes).unwrap()
        };
        let after = |now: &Membership, change| JointChange(change).apply(now, false).unwrap();
        let two = of(&[&[1, 2]], &[1, 2, 3]);
        assert_eq!(after(&two, ChangeMembers::RemoveNodes([3].into())), of(&[&[1, 2]], &[1, 2]));
        let joins = after(&two, ChangeMembers::AddVoterIds([3].into()));
        assert_eq!(joins, of(&[&[1, 2], &[1, 2, 3]], &[1, 2, 3]));
        let leaves = after(&two, ChangeMembers::RemoveVoters([2].into()));
        assert_eq!(leaves, of(&[&[1, 2], &[1]], &[1, 2, 3]));
        assert_eq!(after(&leaves, ChangeMembers::AddVoterIds([].into())), of(&[&[1]], &[1, 3]));
    }

    #[test]
    fn blank_and_membership_entries_are_not_stamped() {
        let log_id = LogId { leader_id: CommittedLeader::new(1), index: 1 };
        assert_eq!(LogEntry::new(log_id, Payload::Blank).stamp(), None);
        assert_eq!(LogEntry::new(log_id, Payload::Membership(Membership::default())).stamp(), None);
    }
}
