//! Routes operators' commands to the leader, after a majority has confirmed its leadership.

use crate::api::{MemberChange, MemberChanged, MemberError, MemberRole};
use crate::checksums::accept::accept_if_leader;
use crate::format_level::raise_if_leader;
use crate::forwarding::{LeaderSearch, read_index_at};
use crate::membership::changes::change_if_leader;
use crate::replica::Replica;
use crate::store::Store;
use crate::transport::client::RpcError;
use crate::transport::wire::{Reply, Request};
use std::time::Duration;

/// The timeout for confirming leadership before an operator's command, which takes up to two round trips.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

impl Store {
    /// Adds, moves or removes a member through the leader. Idempotent, and retried until `deadline`.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: Duration,
    ) -> Result<MemberChanged, MemberError> {
        let id = self.replica.id();
        let request = Request::ChangeMembers(change.clone());
        let here = || change_if_leader(&self.replica, change.clone());
        let asked = ask_leader(&self.replica, deadline, &request, here, |reply| match reply {
            Reply::MembersChanged(result) => result,
            other => unexpected(&other),
        });
        match asked.await {
            // Report success if this member removed itself, and stopped before the response arrived.
            Err(MemberError::Stopped(_) | MemberError::OutcomeUnknown(_))
                if change == (MemberChange::Remove { id }) && self.removed().is_some() =>
            {
                Ok(MemberChanged { id, role: MemberRole::Removed, changed: true })
            }
            result => result,
        }
    }

    /// Declares `value` the correct checksum at `index`, which removes the voters that differ and resumes
    /// acquisitions. Returns whether anything changed. Idempotent, and retried until `deadline`.
    pub async fn accept_checksum(
        &self,
        index: u64,
        value: u64,
        deadline: Duration,
    ) -> Result<bool, MemberError> {
        let request = Request::AcceptChecksum { index, value };
        let here = || accept_if_leader(&self.replica, index, value);
        ask_leader(&self.replica, deadline, &request, here, |reply| match reply {
            Reply::ChecksumAccepted(result) => result,
            other => unexpected(&other),
        })
        .await
    }

    /// Raises the format level ([`holdfast_tables::codec`]) if every member supports `level`. Returns whether
    /// it changed. Idempotent, and retried until `deadline`.
    pub async fn raise_format_level(&self, level: u32, deadline: Duration) -> Result<bool, MemberError> {
        let request = Request::RaiseFormatLevel { level };
        let here = || raise_if_leader(&self.replica, level);
        ask_leader(&self.replica, deadline, &request, here, |reply| match reply {
            Reply::FormatLevelRaised(result) => result,
            other => unexpected(&other),
        })
        .await
    }
}

fn unexpected<T>(reply: &Reply) -> Result<T, MemberError> {
    Err(MemberError::OutcomeUnknown(format!("the leader answered {reply:?}")))
}

/// Sends an idempotent `request` to the leader, or calls `here` on the leader. Retries until `deadline`.
///
/// The leader is first confirmed by a majority. A leader that has unknowingly lost its majority would append
/// an entry that takes effect whenever the majority returns.
async fn ask_leader<T, F: Future<Output = Result<T, MemberError>>>(
    replica: &Replica,
    deadline: Duration,
    request: &Request,
    here: impl Fn() -> F,
    result: impl Fn(Reply) -> Result<T, MemberError>,
) -> Result<T, MemberError> {
    let mut search = LeaderSearch::new(replica, deadline);
    let mut doubt = None;
    loop {
        if let Some(why) = replica.stopped() {
            return Err(doubt.map_or(MemberError::Stopped(why), MemberError::OutcomeUnknown));
        }
        if search.left().is_zero() {
            return Err(doubt.map_or(MemberError::NotLeader, MemberError::OutcomeUnknown));
        }
        let leader = confirmed_leader(replica, &mut search).await;
        let answer = if leader == Some(replica.id()) {
            here().await
        } else if let Some(client) = leader.and_then(|leader| replica.client(leader)) {
            match client.request(request, search.left()).await {
                Ok(reply) => result(reply),
                Err(RpcError::NotSent(_)) => Err(MemberError::NotLeader),
                Err(RpcError::NoAnswer(why)) => Err(MemberError::OutcomeUnknown(why)),
            }
        } else {
            Err(MemberError::NotLeader)
        };
        match answer {
            Err(MemberError::NotLeader) => {}
            Err(MemberError::OutcomeUnknown(why)) => doubt = Some(why),
            // Retry: an earlier attempt, whose outcome is unknown, may have caused this refusal.
            Err(MemberError::Busy(_) | MemberError::Invalid { .. }) if doubt.is_some() => {}
            definite => return definite,
        }
        search.changed().await;
    }
}

async fn confirmed_leader(replica: &Replica, search: &mut LeaderSearch) -> Option<u64> {
    let leader = search.known()?;
    let timeout = search.left().min(CONFIRM_TIMEOUT);
    tokio::time::timeout(timeout, read_index_at(replica, leader, timeout)).await.ok()?.map(|_| leader)
}
