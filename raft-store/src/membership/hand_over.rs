use crate::election::run;
use crate::replica::{Metrics, Replica};
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeSet;
use std::time::Duration;

/// Returns the voters that could take over now, the most advanced first.
fn successors(replica: &Replica, metrics: &Metrics) -> Vec<u64> {
    let (differing, links) = (replica.checksums.status().differing, replica.election.links());
    let matched = |id: &u64| Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index);
    let is_linked = |id: &u64| links.get(id).is_some_and(|link| link.pulse.quorum.is_some());
    let voters = metrics.membership_config.membership().voter_ids();
    let mut voters: Vec<u64> =
        voters.filter(|id| is_linked(id) && !differing.contains(id) && matched(id).is_some()).collect();
    voters.sort_by_key(|id| std::cmp::Reverse((matched(id), *id)));
    voters
}

/// Hands leadership to `wanted`, or to the most advanced follower, and waits up to `deadline`. Returns true
/// if this replica does not lead afterwards.
pub async fn hand_over(replica: &Replica, wanted: Option<u64>, deadline: Duration) -> bool {
    let me = replica.id();
    let attempts = async {
        // Ask each voter only once, because every attempt pauses writes.
        let mut asked = BTreeSet::new();
        loop {
            let now = replica.metrics();
            if now.current_leader != Some(me) {
                return true;
            }
            let is_left =
                |id: &u64| *id != me && !asked.contains(id) && wanted.is_none_or(|wanted| wanted == *id);
            if !now.membership_config.membership().voter_ids().any(|id| is_left(&id)) {
                return false;
            }
            // If no follower qualifies, poll: one may only be lagging briefly.
            let Some(to) = successors(replica, &now).into_iter().find(is_left) else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            asked.insert(to);
            if run::hand_over(replica, to).await {
                let mut server = replica.raft.server_metrics();
                let elected = server.wait_until(|now| now.current_leader.is_some()).await;
                return elected.is_ok_and(|now| now.current_leader != Some(me));
            }
        }
    };
    tokio::time::timeout(deadline, attempts).await.unwrap_or(false)
}
