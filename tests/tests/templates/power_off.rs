//! Kept keys and key URLs outlive the machine under their backends.

use super::machines::Machines;
use holdfast_tests::checker::kept::RESTART_MS_MAX;
use holdfast_tests::harness::{
    EventKind, Journal, LONG, TestBackend, boot_ms, deliveries, lacks_machines, wait_slowly, wait_until,
};
use reqwest::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::pin::pin;

/// When the leader is killed, after the power-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaderDies {
    AtOnce,
    AmidRestarts,
}

/// Waits until so many of these keys have started since that time.
async fn wait_starts(journal: &Journal, keys: &BTreeSet<&String>, since_ms: u64, count: usize) {
    wait_until(&format!("{count} keys have started again"), LONG, async || {
        let starts = journal
            .events()
            .into_iter()
            .filter(|event| event.kind == EventKind::Start && event.boot_ms > since_ms);
        let started: BTreeSet<_> = starts.map(|event| event.key).filter(|key| keys.contains(key)).collect();
        if started.len() >= count { Ok(()) } else { Err(started.len()) }
    })
    .await;
}

/// Returns the milliseconds from the power-off until the controllers list all keys as ready again.
async fn lose_drone_and_leader(keys: usize, drones: usize, ttl_ms: u64, leader_dies: LeaderDies) -> u64 {
    let mut machines = Machines::start(3, drones).await;
    machines.admin.put(&TestBackend::new(machines.dir.path()), json!({"ttl_ms": ttl_ms})).await;
    machines.admin.keep(keys).await;
    let before = machines.admin.keys().await;
    assert_eq!(before.len(), keys);
    let drone = &before["k000"].drone;
    let lost: BTreeSet<_> = before.values().filter(|key| key.drone == *drone).map(|key| &key.name).collect();

    let off_ms = boot_ms();
    machines.power_off(drone);
    if leader_dies == LeaderDies::AmidRestarts {
        wait_starts(&machines.journal, &lost, off_ms, 1).await;
    }
    machines.kill_leader().await;
    let killed_ms = boot_ms() - off_ms;
    wait_starts(&machines.journal, &lost, off_ms, lost.len()).await;
    machines.admin.wait_kept_ready().await;
    let ready_ms = boot_ms() - off_ms;
    println!(
        "\n{keys} kept keys with a ttl of {ttl_ms} ms on {drones} drones: {} lost their machine, the leader was killed {killed_ms} ms \
         later, and all were ready {ready_ms} ms after the power-off",
        lost.len()
    );

    // A key that the new leader has not renewed yet could still lapse.
    let recovered = machines.admin.keys().await;
    let after = wait_slowly("every key is renewed", LONG, async || {
        let now = machines.admin.keys().await;
        let renewed = now
            .values()
            .filter(|key| recovered.get(&key.name).is_none_or(|old| key.expires_at > old.expires_at))
            .count();
        if renewed == keys { Ok(now) } else { Err(renewed) }
    })
    .await;
    for (old, new) in before.values().zip(after.values()) {
        if lost.contains(&old.name) {
            assert!(new.token > old.token && new.drone != *drone, "{old:?} became {new:?}");
        } else {
            assert_eq!(new.token, old.token, "{} has lapsed", old.name);
        }
    }
    machines.power_on(drone).await;
    let mut events = machines.journal.events();
    events.retain(|event| event.boot_ms > off_ms && !lost.contains(&event.key));
    assert_eq!(events, [], "backends on other drones were disturbed");
    machines.journal.assert_no_overlap();
    ready_ms
}

#[tokio::test]
async fn kept_keys_return_after_a_power_off_and_the_leaders_death_and_no_other_lapses() {
    if lacks_machines() {
        return;
    }
    // With this ttl the other keys outlast an election on a busy machine.
    lose_drone_and_leader(6, 2, 9_000, LeaderDies::AtOnce).await;
}

#[tokio::test]
#[ignore = "timed: make test-soak"]
async fn a_thousand_kept_keys_run_again_within_their_lease_and_five_seconds() {
    const TTL_MS: u64 = 6_000;
    if lacks_machines() {
        return;
    }
    for leader_dies in [LeaderDies::AtOnce, LeaderDies::AmidRestarts] {
        let ready_ms = lose_drone_and_leader(1_000, 5, TTL_MS, leader_dies).await;
        assert!(ready_ms <= TTL_MS + RESTART_MS_MAX, "{leader_dies:?}: {ready_ms} ms");
    }
}

#[tokio::test]
async fn a_key_url_outlives_idling_a_power_off_and_a_crash_and_no_post_is_delivered_twice() {
    if lacks_machines() {
        return;
    }
    let machines = Machines::start(1, 2).await;
    let (admin, requests) = (&machines.admin, machines.dir.path().join("requests"));
    let backend = TestBackend::new(machines.dir.path()).env("REQUESTS", requests.to_str().unwrap());
    admin.put(&backend, json!({"max_idle_seconds": 2})).await;
    let url = admin.key_url("k").await;
    let first = admin.open(&url, Method::POST, "/first").await;

    // The running backend keeps its idle limit, and the later ones have none.
    admin.put(&backend, json!({"ttl_ms": 6_000})).await;
    admin.wait_free("k").await;
    let woken = admin.open(&url, Method::POST, "/woken").await;
    assert!(woken.token > first.token);

    // This client keeps waiting until the test ends, so the proxy has every chance to repeat its request.
    let mut hanging = pin!(admin.request(&url, 0, Method::POST, "/hang"));
    tokio::select! {
        response = &mut hanging => panic!("{response:?}"),
        _ = wait_until("the POST has arrived", LONG, async || deliveries(&requests).remove("/hang").ok_or(())) => {}
    }
    let drone = admin.keys().await["k"].drone.clone();
    let off_ms = boot_ms();
    machines.power_off(&drone);
    let (got, posted) =
        tokio::join!(admin.open(&url, Method::GET, "/got"), admin.open(&url, Method::POST, "/posted"));
    println!("the URL responded {} ms after the power-off", boot_ms() - off_ms);
    assert!(got.token > woken.token && posted.token > woken.token);
    assert_ne!(admin.keys().await["k"].drone, drone);

    assert_eq!(admin.request(&url, 0, Method::POST, "/crash").await.unwrap().status, 502);
    admin.wait_free("k").await;
    assert!(admin.open(&url, Method::POST, "/last").await.token > posted.token);

    let paths = ["/first", "/woken", "/hang", "/got", "/posted", "/crash", "/last"];
    assert_eq!(deliveries(&requests), paths.map(|path| (path.to_owned(), 1)).into());
    machines.journal.assert_no_overlap();
}
