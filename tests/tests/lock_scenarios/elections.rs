//! The election examples of the three languages campaign against each other.

use super::checks::{assert_released, position};
use super::locker::{Kind, Locker, Route};
use super::{plan, release, wait_for_waiters};
use crate::support::lock_request;
use holdfast_api::lock::HeldLock;
use holdfast_tests::harness::{Cluster, SHORT};
use std::collections::VecDeque;
use tokio::time::{Instant, timeout};

const KEY: &str = "leader";
const LANGUAGES: [Kind; 3] = [Kind::Rust, Kind::Python, Kind::JavaScript];

/// The address that a candidate publishes. Nothing connects to it.
fn address(kind: Kind) -> String {
    format!("{kind:?}.example:80").to_lowercase()
}

/// What every candidate prints when the key goes to this one.
fn announcement(leader: Kind) -> [String; 2] {
    ["there is no leader".to_owned(), format!("the leader is {}", address(leader))]
}

/// The candidates that do not lead, in the order in which the controller will serve them.
struct Standbys<'a> {
    cluster: &'a Cluster,
    queue: VecDeque<Locker>,
}

impl Standbys<'_> {
    async fn wait_until_all_wait(&self) {
        wait_for_waiters(self.cluster, &self.cluster.urls(), self.queue.len()).await;
    }

    /// Starts a candidate while `leader` has the key.
    async fn start(&mut self, kind: Kind, leader: &str) {
        let mut candidate = Route::to(self.cluster.urls()).campaign(kind, KEY, &address(kind));
        let line = candidate.line(Instant::now() + SHORT).await;
        assert_eq!(line, format!("the leader is {leader}"), "{candidate}");
        self.queue.push_back(candidate);
        self.wait_until_all_wait().await;
    }

    /// Checks what all print as the first of them takes over. Returns it, and when it said that it leads.
    async fn take_over(&mut self) -> (Locker, Instant) {
        let deadline = Instant::now() + SHORT;
        let mut leader = self.queue.pop_front().unwrap();
        let name = address(leader.kind);
        let expected = announcement(leader.kind);
        // Its campaign and its holder watch print independently of each other.
        let mut watched = Vec::new();
        let claim = loop {
            let line = leader.line(deadline).await;
            if line.starts_with(&name) {
                break line;
            }
            watched.push(line);
        };
        let elected_at = Instant::now();
        while watched.len() < expected.len() {
            watched.push(leader.line(deadline).await);
        }
        assert_eq!(watched, expected, "{leader}");
        let key = self.cluster.key(KEY).await.unwrap();
        assert_eq!(claim, format!("{name} leads with token {}", key.token));
        assert_eq!((key.holder, key.ttl_ms), (Some(name), Some(6_000)));
        for standby in &mut self.queue {
            for line in &expected {
                assert_eq!(standby.line(deadline).await, *line, "{standby}");
            }
        }
        self.wait_until_all_wait().await;
        (leader, elected_at)
    }

    /// Stops the leader's key, after which it must campaign again. Returns its successor.
    async fn depose(&mut self, mut leader: Locker) -> Locker {
        let client = self.cluster.client();
        let key = self.cluster.key(KEY).await.unwrap();
        let from = position(&client).await;
        timeout(SHORT, client.stop_key(KEY, "")).await.unwrap().unwrap();
        assert_released(&client, from, &key).await;
        let line = leader.line(Instant::now() + SHORT).await;
        assert_eq!(line, format!("{} leads no more", address(leader.kind)));
        self.queue.push_back(leader);
        self.take_over().await.0
    }

    /// Sends the leader SIGTERM, and starts another standby in its language. Returns its successor.
    async fn replace(&mut self, mut leader: Locker) -> Locker {
        let client = self.cluster.client();
        let key = self.cluster.key(KEY).await.unwrap();
        let from = position(&client).await;
        let terminated_at = Instant::now();
        leader.terminate();
        let released = async {
            assert_released(&client, from, &key).await;
            leader.printed()
        };
        let (mut printed, (successor, elected_at)) = tokio::join!(released, self.take_over());
        println!("{:?} led {:?} after SIGTERM to {leader}", successor.kind, elected_at - terminated_at);

        let farewell = format!("{} leads no more\n", address(leader.kind));
        assert!(printed.starts_with(&farewell), "{leader} had printed {printed:?} at its release");
        // Its holder watch may see the change before it exits.
        printed.push_str(&leader.success().await);
        let longest = format!("{farewell}{}\n", announcement(successor.kind).join("\n"));
        assert!(longest.starts_with(&printed), "{leader} printed {printed:?}");
        self.start(leader.kind, &address(successor.kind)).await;
        successor
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_election_example_leads_campaigns_again_after_a_loss_and_steps_down_on_sigterm() {
    let cluster = plan(1).start().await;
    let request = lock_request(KEY);
    let token = cluster.client().acquire_lock(&request).await.unwrap().token;
    let mut standbys = Standbys { cluster: &cluster, queue: VecDeque::new() };
    for kind in LANGUAGES {
        standbys.start(kind, &request.holder).await;
    }
    release(&cluster, &[HeldLock { name: request.name, namespace: request.namespace, token }]).await;
    let (mut leader, _) = standbys.take_over().await;

    for kind in LANGUAGES {
        assert_eq!(leader.kind, kind);
        leader = standbys.depose(leader).await;
    }
    for kind in LANGUAGES {
        assert_eq!(leader.kind, kind);
        leader = standbys.replace(leader).await;
    }

    // With this one, each language has a standby.
    standbys.start(leader.kind, &address(leader.kind)).await;
    for standby in &mut standbys.queue {
        standby.terminate();
        assert_eq!(standby.success().await, "", "{standby}");
    }
    leader.terminate();
    leader.success().await;
    assert_eq!(cluster.key(KEY).await, None);
}
