//! Orders of an operator go to the leader, once a majority has confirmed it.

use crate::api::{MemberChange, MemberChanged, MemberError, MemberRole};
use crate::checksums::accept::accept_here;
use crate::format_level::raise_here;
use crate::forwarding::{LeaderSearch, read_index_at};
use crate::membership::changes::change_here;
use crate::replica::Replica;
use crate::store::Store;
use crate::transport::client::RpcError;
use crate::transport::wire::{Reply, Request};
use std::time::Duration;

/// Timeout for confirming the leadership before an operator's order, which takes up to two round trips.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

impl Store {
    /// Adds, moves or removes a member through the leader, which verifies the change. Retries while the answer is
    /// "not the leader", until `deadline` from now: the same change has no effect the second time.
    pub async fn change_members(
        &self,
        change: MemberChange,
        deadline: Duration,
    ) -> Result<MemberChanged, MemberError> {
        let id = self.replica.id();
        let request = Request::ChangeMembers(change.clone());
        let here = || change_here(&self.replica, change.clone());
        let asked = ask_leader(&self.replica, deadline, &request, here, |reply| match reply {
            Reply::MembersChanged(result) => result,
            other => unexpected(&other),
        });
        match asked.await {
            // This member was removed before it heard the answer.
            Err(MemberError::Stopped(_) | MemberError::OutcomeUnknown(_))
                if change == (MemberChange::Remove { id }) && self.removed().is_some() =>
            {
                Ok(MemberChanged { id, role: MemberRole::Removed, changed: true })
            }
            result => result,
        }
    }

    /// Has the leader carry out an operator's decision: of the checksums at `index`, `value` is right. Voters that
    /// have another one are removed, and keys can be acquired again. Retries while the answer is "not the leader",
    /// until `deadline` from now. Returns whether anything changed: the same decision has no effect the second time.
    pub async fn accept_checksum(
        &self,
        index: u64,
        value: u64,
        deadline: Duration,
    ) -> Result<bool, MemberError> {
        let request = Request::AcceptChecksum { index, value };
        let here = || accept_here(&self.replica, index, value);
        ask_leader(&self.replica, deadline, &request, here, |reply| match reply {
            Reply::ChecksumAccepted(result) => result,
            other => unexpected(&other),
        })
        .await
    }

    /// Has the leader raise the format level ([`holdfast_tables::codec`]), if every member knows the new one. Retries while
    /// the answer is "not the leader", until `deadline` from now. Returns whether it was lower before.
    pub async fn raise_format_level(&self, level: u32, deadline: Duration) -> Result<bool, MemberError> {
        let request = Request::RaiseFormatLevel { level };
        let here = || raise_here(&self.replica, level);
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

/// Has the leader do something: by `request`, or `here` if this replica leads. Retries while the answer is "not the
/// leader", until `deadline` from now, so the request must have no effect the second time.
///
/// Only a leader that a majority has just confirmed is asked. One that has lost its majority without knowing it yet would
/// append an entry that takes effect whenever the majority returns.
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
            // The earlier attempt may be the change in progress, or what a lagging member objects to.
            Err(MemberError::Busy(_) | MemberError::Invalid { .. }) if doubt.is_some() => {}
            definite => return definite,
        }
        search.changed().await;
    }
}

/// The known leader, if a majority confirms it now.
async fn confirmed_leader(replica: &Replica, search: &mut LeaderSearch) -> Option<u64> {
    let leader = search.known()?;
    let timeout = search.left().min(CONFIRM_TIMEOUT);
    tokio::time::timeout(timeout, read_index_at(replica, leader, timeout)).await.ok()?.map(|_| leader)
}
