//! Requests to the URL of a free key.

use super::admin::Admin;
use futures::future::join_all;
use holdfast_tests::harness::{Cluster, EventKind, KeyUrl, LONG, Responder, binary, command};
use reqwest::Method;
use serde_json::json;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// What a cold request may take beyond a warm one and the program's own start, in milliseconds.
const OVERHEAD_MS_MAX: f64 = 30.0;
/// Starts of which a figure is the median.
const ROUNDS: usize = 11;

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}

/// Sends requests at once, through both proxies. Returns the one backend that responded to all, and their median time in
/// milliseconds. A response fits into one packet, so its first byte and its last arrive together.
async fn burst(admin: &Admin, url: &KeyUrl, requests: usize) -> (Responder, f64) {
    let timed = (0..requests).map(|turn| async move {
        let began = Instant::now();
        (admin.request(url, turn, Method::GET, "/").await, ms_since(began))
    });
    let (responses, times): (Vec<_>, Vec<_>) = join_all(timed).await.into_iter().unzip();
    let mut responders: Vec<_> =
        responses.into_iter().map(|response| Responder::of(response).unwrap()).collect();
    responders.dedup();
    assert!(responders.len() == 1 && responders[0].key == url.key, "{responders:?}");
    (responders.remove(0), median(times))
}

/// Sends a burst to a free key that no proxy knows, and then another. Returns the times of both.
async fn cold_and_warm(cluster: &Cluster, admin: &Admin, key: &str, requests: usize) -> (f64, f64) {
    let url = admin.key_url(key).await;
    let connected = cluster.key(key).await.unwrap();
    cluster.assert_ready(&connected.backend).await;
    admin.post(&format!("/ctrl/b/{}/hard-terminate", connected.backend), json!({})).await;
    admin.wait_free(key).await;

    let (started, cold_ms) = burst(admin, &url, requests).await;
    let (running, warm_ms) = burst(admin, &url, requests).await;
    assert_eq!(running, started);
    let starts = cluster.journal.of_key(key).into_iter().filter(|event| event.kind == EventKind::Start);
    assert_eq!(starts.map(|event| event.token).collect::<Vec<_>>(), [connected.token, started.token]);
    cluster.journal.assert_no_overlap();
    (cold_ms, warm_ms)
}

/// The median of the milliseconds from starting the program without Holdfast until it listens.
fn own_start_ms(cluster: &mut Cluster, delay_ms: u64) -> f64 {
    let (address, dir) = (cluster.free_addr(), cluster.dir());
    let mut program = command(&binary("test-backend"), None);
    program.env_clear().env("PORT", address.port().to_string()).env("START_DELAY_MS", delay_ms.to_string());
    program.env("JOURNAL", dir.join("own-journal")).env("LOCKDIR", &dir).env("LOCK_NAME", "own-lock");
    let once = |_| {
        let mut child = program.spawn().unwrap();
        // Counted from the exec: forking this test is no part of the program's start.
        let began = Instant::now();
        while TcpStream::connect(address).is_err() {
            assert!(began.elapsed() < LONG, "the program does not listen");
            std::thread::sleep(Duration::from_micros(200));
        }
        let took_ms = ms_since(began);
        child.kill().unwrap();
        child.wait().unwrap();
        took_ms
    };
    median((0..ROUNDS).map(once).collect())
}

#[tokio::test]
async fn a_burst_through_two_proxies_starts_a_free_key_once_and_gets_every_response() {
    let mut cluster = Cluster::builder().drones(2).no_elections().start().await;
    let admin = Admin::with_two_proxies(&mut cluster).await;
    admin.put(&cluster.backend().start_delay_ms(100), json!({})).await;
    cold_and_warm(&cluster, &admin, "k", 20).await;
}

/// The slow program shows how late the drone notices that a backend is ready.
#[tokio::test]
#[ignore = "timed: make test-soak"]
async fn a_cold_request_takes_at_most_30_ms_more_than_a_warm_one_and_the_programs_start() {
    let mut cluster = Cluster::builder().drones(2).no_elections().start().await;
    let admin = Admin::with_two_proxies(&mut cluster).await;
    let mut worst_ms = f64::MIN;
    println!("\nmedians of {ROUNDS} starts, in ms\nrequests  own start     warm     cold  overhead");
    for delay_ms in [0, 300] {
        admin.put(&cluster.backend().start_delay_ms(delay_ms), json!({})).await;
        let own_ms = own_start_ms(&mut cluster, delay_ms);
        for requests in [1, 200] {
            let mut times = Vec::new();
            for round in 0..ROUNDS {
                times.push(
                    cold_and_warm(&cluster, &admin, &format!("k-{delay_ms}-{requests}-{round}"), requests)
                        .await,
                );
            }
            let (cold, warm) = times.into_iter().unzip();
            let (cold_ms, warm_ms) = (median(cold), median(warm));
            let overhead_ms = cold_ms - warm_ms - own_ms;
            println!("{requests:8} {own_ms:10.1} {warm_ms:8.1} {cold_ms:8.1} {overhead_ms:9.1}");
            worst_ms = worst_ms.max(overhead_ms);
        }
    }
    // A panic would bury the figures under their logs.
    drop((admin, cluster));
    assert!(worst_ms <= OVERHEAD_MS_MAX, "a cold request takes {worst_ms:.1} ms more");
}
