//! Votes that openraft's leader lease does not hold up.
//!
//! A follower refuses its vote for a lease after each append, and after each start. That protects reads by lease, which we do not
//! use, and it is far longer than the silence after which [`crate::election`] replaces a leader.

use super::types::{LeaderId, Vote};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::RaftStateMachine;
use openraft::{Raft, RaftTypeConfig};

/// Handles the request as if the leader had handed over to the candidate. Shared with the simulation.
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
    // The metrics show a vote only once it is durable.
    request.leadership_transfer_from = Some(response.vote);
    raft.vote(request).await
}
