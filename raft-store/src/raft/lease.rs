//! Handles vote requests while bypassing openraft's leader lease.
//!
//! A follower refuses to vote for one lease after each append and each start. That protects lease reads,
//! which we do not use, and lasts far longer than [`crate::election`] needs to detect a failed leader.

use super::types::{LeaderId, Vote};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::RaftStateMachine;
use openraft::{Raft, RaftTypeConfig};

/// Handles a vote request as if the leader had handed over to the candidate, to bypass the leader lease.
pub async fn vote_despite_lease<C, SM>(
    raft: &Raft<C, SM>,
    mut request: VoteRequest<C>,
) -> Result<VoteResponse<C>, RaftError<C>>
where
    C: RaftTypeConfig<NodeId = u64, Term = u64, LeaderId = LeaderId, Vote = Vote>,
    SM: RaftStateMachine<C>,
{
    let own: Vote = raft.server_metrics().borrow_watched().vote;
    request.leadership_transfer_from = Some(own);
    let response = raft.vote(request.clone()).await?;
    if response.vote_granted || response.vote == own {
        return Ok(response);
    }
    // `own` was stale, since metrics lag until a vote is synced. Retry with the vote from the response.
    request.leadership_transfer_from = Some(response.vote);
    raft.vote(request).await
}
