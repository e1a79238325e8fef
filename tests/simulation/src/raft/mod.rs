//! openraft as the simulation configures it: the real one, with the entries, votes and members of `raft-store`, on
//! simulated time, disks and connections.

mod disk;
mod link;
mod log;
mod state;

pub use disk::{Disk, SharedDisk, shared};
pub use link::{Answer, Ask, AskError, Links, REFUSED, Reply, ask};
pub use log::LogStore;
pub use state::{Image, Owner, SharedState, Snapshot, StateMachine};

use crate::runtime::SimRuntime;
use holdfast_raft_store::simulated::{
    JointChange, LeaderId, LogEntry, Member, Membership, Payload, Proposed, Response, Vote,
};
use openraft::RaftTypeConfig;

/// openraft's type configuration: that of `raft-store`, on another runtime.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct Simulated;

impl RaftTypeConfig for Simulated {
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
    type AsyncRuntime = SimRuntime;
    type Responder<T>
        = openraft::impls::OneshotResponder<Self, T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub type Raft = openraft::Raft<Simulated, StateMachine>;
