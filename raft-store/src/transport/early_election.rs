//! Detects that the leader's process has ended, so that an election need not wait for the timeout.
//!
//! When a process ends, its kernel closes its connections and refuses new ones. A follower that observes the
//! close ([`super::leader_link`]) and then a refusal is free to elect another leader at once.
//!
//! A firewall can cause the same symptoms. If it cuts a minority off from the leader, those cannot win an
//! election. If it cuts off a majority, the leader could commit nothing anyway, and one election replaces it.

use super::leader_link::{LeaderLink, Leadership};
use crate::election::run::Elector;
use holdfast_types::backoff::Backoff;
use openraft::type_config::TypeConfigExt;
use std::time::Duration;

/// The backoff between connection attempts to a leader, whose port may stay open briefly while it exits.
const BACKOFF: Backoff = Backoff::from_ms(1, u64::MAX);

/// The interface that early elections need, implemented by a replica and by a simulated controller.
pub trait Follower: Elector {
    fn link(&self) -> &LeaderLink;

    /// Returns true if the connection to `member` is closed, and its host refuses a new one.
    fn is_refused_by(&self, member: u64, within: Duration) -> impl Future<Output = bool> + Send;
}

/// Checks whether the leader's process has ended each time its last connection closes. Never returns.
pub async fn run(follower: &impl Follower) {
    loop {
        let (leader, changed) = follower.link().disconnected();
        let work = async {
            if let Some(leader) = leader {
                await_refusal(follower, leader).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            // Poll `changed` first, since a reconnect of the leader makes the result of `work` obsolete.
            biased;
            () = changed => {}
            () = work => {}
        }
    }
}

/// Retries connecting until the leader's host refuses, or until the normal failure timeout takes over.
async fn await_refusal<F: Follower>(follower: &F, leader: Leadership) {
    let (timing, mut backoff) = (follower.election().timing, BACKOFF);
    while let pause = backoff.next_pause()
        && pause < timing.silence()
    {
        if follower.is_refused_by(leader.id, timing.silence()).await {
            tracing::info!(leader = leader.id, "the leader has closed its connections and refuses new ones");
            return follower.election().has_ended(leader.id);
        }
        F::Config::sleep(pause).await;
    }
}
