//! What a thousand drones do when their leader dies: the real drone's session code, in one process.

use futures::{StreamExt, TryStreamExt};
use holdfast_api::http::KeyInfo;
use holdfast_tests::harness::{Cluster, boot_ms, target_tmp, wait_until};
use holdfast_tests::load::request;
use holdfast_tests::sim_drone::Fleet;
use holdfast_tests::svg::{Svg, colour};
use serde_json::json;
use std::sync::atomic::Ordering;
use std::time::Duration;

const DRONES: usize = 1_000;
const KEYS: usize = 3_000;
const LEASE: &str = "renew=10s,soft=15s,hard=18s,expiry=22s";
const EXPIRY_MS: u64 = 22_000;
/// Connects in flight.
const AT_ONCE: usize = 64;
/// Width of a bucket of arrivals, in milliseconds.
const BUCKET_MS: u64 = 50;
/// Everything here takes its time on two cores.
const WAIT_MAX: Duration = Duration::from_secs(120);

async fn keys(cluster: &Cluster) -> Vec<KeyInfo> {
    cluster.client().list_keys(Default::default()).try_collect().await.unwrap()
}

/// Arrivals in each bucket from the death on.
fn buckets(after_ms: &[u64]) -> Vec<u64> {
    let mut buckets = vec![0; usize::try_from(after_ms.iter().max().unwrap() / BUCKET_MS + 1).unwrap()];
    for at in after_ms {
        buckets[usize::try_from(at / BUCKET_MS).unwrap()] += 1;
    }
    buckets
}

fn svg(buckets: &[u64]) -> String {
    const WIDTH: f64 = 720.0;
    const HEIGHT: f64 = 240.0;
    let (highest, step) = (*buckets.iter().max().unwrap() as f64, WIDTH / buckets.len() as f64);
    let mut svg = Svg::default();
    let title =
        format!("New sessions in each {BUCKET_MS} ms after the death of the leader; highest: {highest}");
    svg.text((40.0, 16.0), "start", &title);
    for (at, count) in buckets.iter().enumerate() {
        let (x, height) = (40.0 + at as f64 * step, *count as f64 / highest * HEIGHT);
        svg.bar((x, 26.0 + HEIGHT - height), (step * 0.9, height), colour(0), 1.0, &count.to_string());
        if at % 10 == 0 {
            svg.text((x, 44.0 + HEIGHT), "start", &format!("{} ms", at as u64 * BUCKET_MS));
        }
    }
    svg.finish(WIDTH + 60.0, HEIGHT + 60.0)
}

#[ignore = "a thousand drones: make test-soak"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_drones_survive_the_death_of_their_leader() {
    let mut cluster = Cluster::builder().drones(0).lease(LEASE).start().await;
    let fleet = Fleet::start(&cluster.urls(), &cluster.name, DRONES);
    wait_until("all have a session", WAIT_MAX, async || {
        let connected = fleet.stats.connected.load(Ordering::Relaxed);
        if connected == DRONES { Ok(()) } else { Err(connected) }
    })
    .await;
    let client = cluster.client();
    let acquired: Vec<_> = futures::stream::iter(0..KEYS)
        .map(|i| {
            let (client, request) = (client.clone(), request(&cluster.name, &format!("k-{i}")));
            async move { client.connect_key(&request).await }
        })
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await
        .unwrap();
    assert!(acquired.len() == KEYS && acquired.iter().all(|answer| answer.spawned));
    let before = keys(&cluster).await;
    assert_eq!(before.len(), KEYS);

    let leader = cluster.leader().await;
    let died_ms = boot_ms();
    cluster.controllers[leader].kill9();
    let led = tokio::join!(
        async {
            cluster.leader_other_than(leader).await;
            boot_ms() - died_ms
        },
        wait_until("all are back", WAIT_MAX, async || {
            let back = fleet.first_arrivals(died_ms).len();
            if back == DRONES { Ok(()) } else { Err(back) }
        })
    );
    let arrivals = fleet.first_arrivals(died_ms);
    let mut after_ms: Vec<u64> = arrivals.iter().map(|arrival| arrival.boot_ms - died_ms).collect();
    after_ms.sort_unstable();
    let buckets = buckets(&after_ms);
    println!("{DRONES} drones, {KEYS} keys; another controller leads after {} ms", led.0);
    println!("| ms after the leader's death | new sessions |\n| --- | --- |");
    for (at, count) in buckets.iter().enumerate().filter(|(_, count)| **count > 0) {
        println!("| {} | {count} |", at as u64 * BUCKET_MS);
    }
    let at = |percent: usize| after_ms[(DRONES - 1) * percent / 100];
    println!("half are back after {} ms, 99 % after {} ms, all after {} ms", at(50), at(99), at(100));

    // All drones renew with the new leader, past what the old one had granted.
    let now_ms = cluster.info().await.cluster_time;
    let after = wait_until("all keys are renewed past an expiry", WAIT_MAX, async || {
        let keys = keys(&cluster).await;
        let behind = keys.iter().filter(|key| key.expires_at < now_ms + EXPIRY_MS + 3_000).count();
        if behind == 0 { Ok(keys) } else { Err((behind, keys.len())) }
    })
    .await;
    let holders = |keys: &[KeyInfo]| -> Vec<(String, String, u64)> {
        keys.iter().map(|key| (key.name.clone(), key.backend.clone(), key.token)).collect()
    };
    assert_eq!(holders(&after), holders(&before), "a key has another holder");
    assert_eq!(fleet.stats.lapsed.load(Ordering::Relaxed), 0, "a lease has lapsed");
    let sessions = fleet.arrivals(died_ms).len();
    println!("{sessions} sessions were opened by {DRONES} drones since the death");
    assert!(sessions <= 3 * DRONES, "they reconnect again and again: {sessions}");
    // No stampede: were they not spread, all would come in the bucket after the election.
    let highest = buckets.iter().max().unwrap();
    assert!(*highest <= DRONES as u64 / 2, "{highest} came in one {BUCKET_MS} ms");

    let data = json!({
        "drones": DRONES, "keys": KEYS, "lease": LEASE, "new_leader_after_ms": led.0, "bucket_ms": BUCKET_MS,
        "sessions_by_bucket": buckets, "half_ms": at(50), "p99_ms": at(99), "all_ms": at(100),
        "sessions_opened": sessions, "leases_lapsed": 0,
    });
    let dir = target_tmp();
    std::fs::write(dir.join("reconnect.json"), serde_json::to_string_pretty(&data).unwrap() + "\n").unwrap();
    std::fs::write(dir.join("reconnect.svg"), svg(&buckets)).unwrap();
    println!("written: {}/reconnect.{{json,svg}}", dir.display());
}
