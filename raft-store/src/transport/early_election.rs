//! Notices that the leader's process has ended, so that the election does not wait for its silence.
//!
//! When a process ends, its kernel closes its connections and refuses new ones. A follower that sees both is a *witness*
//! ([`super::leader_link`]), and free to elect another ([`crate::election`]).
//!
//! A firewall can forge the evidence. A minority that it keeps from the leader disturbs no one. If it rejects a majority, the
//! leader could commit nothing anyway, and is replaced once.

use super::leader_link::{LeaderLink, Leadership};
use crate::election::run::Elector;
use holdfast_types::backoff::Backoff;
use openraft::type_config::TypeConfigExt;
use std::time::Duration;

/// Pauses between attempts to connect: the kernel closes the sockets of a process one by one. The election timeout bounds them.
const BACKOFF: Backoff = Backoff::from_ms(1, u64::MAX);

/// What a witness needs of a replica, or of a controller of the simulation.
pub trait Follower: Elector {
    fn link(&self) -> &LeaderLink;

    /// Whether this member's connection to `member` is closed, and the host of `member` refuses a new one.
    fn is_refused_by(&self, member: u64, within: Duration) -> impl Future<Output = bool> + Send;
}

/// Looks for the evidence whenever the last connection from the leader is closed. Never returns.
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
            // What was found out before the leader connected again must not be used.
            biased;
            () = changed => {}
            () = work => {}
        }
    }
}

/// Tries until the leader's host refuses a connection, or until the leader's silence says as much.
async fn await_refusal<F: Follower>(follower: &F, leader: Leadership) {
    let (timing, mut backoff) = (follower.election().timing, BACKOFF);
    while let pause = backoff.next_pause()
        && pause < timing.silence()
    {
        if follower.is_refused_by(leader.id, timing.silence()).await {
            tracing::info!(leader = leader.id, "the leader has closed its connections and refuses new ones");
            follower.link().refused(leader);
            return follower.election().has_ended(leader.id);
        }
        F::Config::sleep(pause).await;
    }
}
