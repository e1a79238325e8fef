//! A hand-over that races with a change of the membership.

use crate::common::replicas::{Cluster, DEADLINE, propose};
use holdfast_raft_store::{MemberChange, MemberError};
use holdfast_state::log::{Command, Proposal};
use std::time::{Duration, Instant};

/// Rounds, each with a cluster of its own.
const ROUNDS: u32 = 16;
/// How much later the hand-over begins in each round. A removal takes two entries of about a millisecond each.
const STEP: Duration = Duration::from_micros(150);

/// The only possible successor is the member that is being removed. If the removal commits first, it never takes over, and the
/// leader must not wait for it forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_during_the_removal_of_the_last_follower_stops_no_write() {
    for round in 0..ROUNDS {
        let mut cluster = Cluster::plan_members(2, 10_000);
        cluster.election_timeout_ms = 300;
        cluster.form().await;
        propose(cluster.store(1), Command::Tick).await;
        let leader = cluster.leader().await;
        let store = cluster.store(leader).clone();
        let before = store.status().last_log;

        let remover = store.clone();
        let removal = tokio::spawn(async move {
            let remove =
                || remover.change_members(MemberChange::Remove { id: 3 - leader }, Duration::from_secs(5));
            while matches!(remove().await, Err(MemberError::Busy(_))) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        // Timers are too coarse for this.
        while store.status().last_log == before && !removal.is_finished() {
            std::thread::yield_now();
        }
        let appended = Instant::now();
        while appended.elapsed() < STEP * round {
            std::thread::yield_now();
        }
        store.transfer_leadership(None, Duration::from_secs(1)).await;

        let began = Instant::now();
        let tick =
            || store.propose(Proposal { command: Command::Tick, idempotency: None }, Duration::from_secs(2));
        while let Err(error) = tick().await {
            assert!(began.elapsed() < DEADLINE, "round {round}: {error}; {:?}", store.status());
        }
        removal.abort();
        cluster.stop_all().await;
    }
}
