//! A flood of acquisitions fills its own lane and no other.

use futures::StreamExt;
use futures::future::join_all;
use holdfast_api::watch::{KeyEventKind, KeyPosition};
use holdfast_client::KeyWatch;
use holdfast_tests::harness::{Cluster, LONG};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::pin::pin;
use tokio::time::timeout;

/// Acquisitions that fit into the window of their lane.
const WINDOW: usize = 256;

/// The followers are stopped, so the leader applies nothing and every entry stays in its window. `OutcomeUnknown` shows that
/// a request has entered the log, and `Overloaded` that it has not.
#[tokio::test]
async fn only_so_many_acquisitions_are_proposed_at_once() {
    let lease = "renew=60s,soft=80s,hard=100s,expiry=120s";
    let cluster = Cluster::builder().drones(0).lease(lease).election_timeout("20s").start().await;
    let leader = cluster.leader().await;
    let post = async |path: &str, body: Value| {
        cluster.http.post(&format!("{}/ctrl/key/{path}", cluster.url(leader)), &body).await.json()
    };
    let acquire = |name: String| post("acquire", json!({"name": name, "holder": "h"}));
    let signal_followers = |signal| {
        (0..3).filter(|at| *at != leader).for_each(|at| cluster.controllers[at].signal(signal));
    };
    let token = acquire("held".to_owned()).await["token"].clone();
    let from = KeyPosition::end_of(token.as_u64().unwrap());

    signal_followers(Signal::SIGSTOP);
    let flood = join_all((0..WINDOW + 20).map(|number| acquire(format!("flood-{number}")))).await;
    let with_code = |code| (0..flood.len()).filter(|at| flood[*at]["code"] == code).collect::<Vec<_>>();
    let (appended, refused) = (with_code("OutcomeUnknown"), with_code("Overloaded"));
    assert_eq!((appended.len(), refused.len()), (WINDOW, 20));
    // The flood's clients are gone, and its entries still fill the window.
    let (late, renewal) =
        tokio::join!(acquire("late".to_owned()), post("renew", json!({"name": "held", "token": token})));
    assert_eq!((&late["code"], &renewal["code"]), (&json!("Overloaded"), &json!("OutcomeUnknown")));

    signal_followers(Signal::SIGCONT);
    assert!(acquire("late".to_owned()).await["token"].is_u64(), "the window is free again");
    // The flood's entries have committed, and are withdrawn because no client got their tokens.
    let client = cluster.client();
    let mut changes = pin!(client.watch_keys(KeyWatch { from: Some(from), ..KeyWatch::default() }));
    let (mut acquired, mut released) = (BTreeSet::new(), BTreeSet::new());
    while released.len() < WINDOW {
        let event = timeout(LONG, changes.next()).await.unwrap().unwrap().unwrap();
        let Some(number) = event.name.strip_prefix("flood-") else { continue };
        let numbers = if event.kind == KeyEventKind::Acquired { &mut acquired } else { &mut released };
        numbers.insert(number.parse::<usize>().unwrap());
    }
    assert_eq!(Vec::from_iter(acquired), appended, "`Overloaded` means not done");
    assert_eq!(Vec::from_iter(released), appended);
}
