//! Elections with members of protocol 1, which send no pulses and use openraft's pre-vote and leader lease.

use crate::election::pulse::{Pulse, Role};
use crate::raft::encoding::{WireLogId, WireVote};
use crate::raft::types::TypeConfig;
use crate::transport::wire::{Request, VoteAsk, VoteReply};
use openraft::raft::{VoteRequest, VoteResponse};
use std::time::Duration;

/// A pre-vote that only the lease of a leader can refuse. It changes nothing at the receiver.
pub fn question(me: u64) -> Request {
    Request::PreVote(VoteAsk {
        vote: WireVote { term: u64::MAX, node: me, committed: false },
        last_log_id: Some(WireLogId { term: u64::MAX, index: 0 }),
        leadership_transfer: false,
    })
}

/// What the reply of `member` to that question says of it. With a reach of 0 no leader hands over to it for its speed.
pub fn pulse(me: u64, member: u64, reply: &VoteReply) -> Pulse {
    let role = match reply.granted {
        true => Role::Free,
        false if reply.vote.node == member => Role::Leading,
        false => Role::Following,
    };
    Pulse {
        term: reply.vote.term,
        role,
        may_lead: reply.vote.node != member,
        last_log: reply.last_log_id,
        hears: vec![(me, None)],
        quorum: Some(Duration::ZERO),
        ..Pulse::default()
    }
}

/// Grants a pre-vote that openraft has refused for its lease alone. For a member that is free: the lease is far longer than
/// the silence after which it gives up on its leader.
pub fn disregard_lease(request: &VoteRequest<TypeConfig>, response: &mut VoteResponse<TypeConfig>) {
    response.vote_granted |= request.vote >= response.vote && request.last_log_id >= response.last_log_id;
}
