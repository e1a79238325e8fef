//! Detects that this controller has lost the majority, for all requests that wait for a state change.
//!
//! Applied entries wake such requests. A partitioned replica applies none, so without this check its clients
//! would mistake the silence for "no change".

use holdfast_raft_store::Store;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Interval between checks for a majority. They run only while a request waits.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Time without a leader after which this controller counts as cut off. Elections are shorter.
const LEADERLESS_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub struct CutOff(watch::Sender<()>);

impl CutOff {
    /// Resolves when a check finds that this controller has lost the majority.
    pub async fn noticed(&self) {
        let _ = self.0.subscribe().changed().await;
    }

    /// Checks forever that a linearizable read completes within `deadline`.
    pub async fn check(self, store: Store, deadline: Duration) {
        loop {
            sleep(CHECK_EVERY).await;
            if self.0.receiver_count() == 0 {
                continue;
            }
            tokio::select! {
                read = store.linearizable(deadline) => if read.is_ok() { continue },
                () = stays_leaderless(&store) => {}
            }
            self.0.send_replace(());
        }
    }
}

async fn stays_leaderless(store: &Store) {
    let mut leader = store.leader();
    while leader.wait_for(Option::is_none).await.is_ok()
        && timeout(LEADERLESS_MAX, leader.wait_for(Option::is_some)).await.is_ok()
    {}
}
