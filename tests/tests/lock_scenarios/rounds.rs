//! The Rust client's rounds on a real cluster.

use super::plan;
use crate::support::lock_request;
use futures::future::join_all;
use futures::{StreamExt, stream};
use holdfast_api::lock::{AcquireLock, NamedLock, RenewLocks};
use holdfast_client::{Lease, Lost};
use holdfast_tests::harness::{LONG, wait_until};
use std::collections::BTreeSet;
use tokio::time::timeout;

#[tokio::test]
async fn rounds_survive_the_leader_while_a_prevented_and_a_dropped_lock_expire() {
    let mut cluster = plan(3).lease("renew=500ms,soft=10s,hard=10500ms,expiry=13s").start().await;
    let client = cluster.client();
    let acquisitions = stream::iter(0..100).map(async |number: usize| {
        let namespace = ["", "other"][number % 2].to_owned();
        let ttl_ms = [None, Some(13_000)][number / 2 % 2];
        let request = AcquireLock { namespace, ttl_ms, ..lock_request(&number.to_string()) };
        Lease::acquire(&client, &request).await.unwrap()
    });
    let mut leases: Vec<Lease> = acquisitions.buffered(16).collect().await;
    let renewals = leases.iter().map(async |lease| lease.states().changed().await.unwrap());
    timeout(LONG, join_all(renewals)).await.unwrap();

    let dropped = leases.remove(2).token();
    let prevented = leases.remove(0);
    client.prevent_renewal("0", "").await.unwrap();
    let leader = cluster.leader().await;
    cluster.controllers[leader].kill9();

    assert_eq!(timeout(LONG, prevented.lost()).await, Ok(Lost::Deadline));
    for name in ["0", "2"] {
        wait_until(&format!("key {name} expires"), LONG, async || {
            cluster.key(name).await.map_or(Ok(()), Err)
        })
        .await;
    }
    assert!(leases.iter().all(Lease::is_held));
    let held: BTreeSet<u64> = cluster.keys().await.iter().map(|key| key.token).collect();
    assert_eq!(held, leases.iter().map(Lease::token).collect());

    // This also shows that the cluster serves rounds, so the client had no reason to fall back.
    let kept = leases[2].token();
    let keys = [("2", dropped), ("4", kept)].map(|(name, token)| NamedLock { name: name.to_owned(), token });
    let round = RenewLocks { round: "by-hand".to_owned(), namespace: String::new(), keys: keys.into() };
    let response = client.renew_locks(&round).await.unwrap();
    assert_eq!((&response.renewed[0].tokens, &response.lost), (&vec![kept], &vec![dropped]));
}
