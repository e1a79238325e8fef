//! A drone that is cut off from all controllers: its backends end on the timeline, and only then does anyone else start.

use holdfast_api::http::ConnectResponse;
use holdfast_api::{BackendStatus, LeaseConfig, TerminationReason};
use holdfast_tests::harness::{Cluster, EventKind, SHORT, boot_ms, wait_slowly, wait_until};
use std::net::TcpStream;

const LEASE: &str = "renew=1s,soft=2500ms,hard=3500ms,expiry=6s";
/// How much later than planned something may happen on a busy machine, in milliseconds. Less than from the hard deadline
/// to the expiry: exclusion does not rest on it.
const LATE_MS: u64 = 1_500;
/// How long a renewal may have been in flight, in milliseconds: deadlines count from when the drone asked.
const IN_FLIGHT_MS: u64 = 1_000;

/// What is added to cluster time to get `CLOCK_BOOTTIME`, in milliseconds: by the fastest of some answers, since the time that
/// an answer takes is added too.
async fn cluster_to_boot_ms(cluster: &Cluster) -> i64 {
    let mut least = i64::MAX;
    for _ in 0..5 {
        let info = cluster.info().await;
        least = least.min(boot_ms().cast_signed() - info.cluster_time.cast_signed());
    }
    least
}

#[tokio::test]
async fn a_backend_whose_drone_hears_only_silence_ends_on_the_timeline() {
    let lease: LeaseConfig = LEASE.parse().unwrap();
    let cluster = Cluster::builder().no_elections().drones(2).lease(LEASE).proxied_drones().start().await;
    let client = cluster.client();
    let request = cluster.backend().ignoring_sigterm().request("k");
    let first = client.connect_key(&request).await.unwrap();
    let info = cluster.wait_status(&first.backend_id, BackendStatus::Ready).await;
    let address = info.address.unwrap();
    let drone = if info.drone == "dr-0" { 0 } else { 1 };
    // Renewed at least once, so that what counts are renewals and not the acquisition.
    wait_until("a renewal", SHORT, async || {
        let key = cluster.key("k").await.unwrap();
        if key.expires_at > key.acquired_at + lease.expiry_ms { Ok(()) } else { Err(key) }
    })
    .await;
    let to_boot = cluster_to_boot_ms(&cluster).await;
    cluster.links[drone].silence();
    // One that was on its way may still arrive.
    let last = wait_until("half the lease is over without a renewal", SHORT, async || {
        let key = cluster.key("k").await.unwrap();
        let now = cluster.info().await.cluster_time;
        if key.expires_at < now + lease.expiry_ms - lease.renew_ms - 300 { Ok(key) } else { Err((key, now)) }
    })
    .await;
    let renewed_boot_ms = (last.expires_at - lease.expiry_ms).cast_signed() + to_boot;
    let renewed_boot_ms = renewed_boot_ms.cast_unsigned();
    let expiry_boot_ms = renewed_boot_ms + lease.expiry_ms;

    // A connect before the expiry finds the old backend; the next one is acquired after it.
    let takes_over = async {
        wait_until("another backend", SHORT, async || {
            let at_boot_ms = boot_ms();
            let answer: ConnectResponse = client.connect_key(&request).await.unwrap();
            if answer.backend_id == first.backend_id {
                assert!(!answer.spawned && answer.fencing_token == first.fencing_token);
                return Err((at_boot_ms, answer));
            }
            Ok(answer)
        })
        .await
    };
    let dies = wait_until("the old backend is gone", SHORT, async || {
        if TcpStream::connect(address).is_err() { Ok(boot_ms()) } else { Err("it answers") }
    });
    let (second, dead_boot_ms) = tokio::join!(takes_over, dies);

    let term = cluster.journal.wait_for(&first.backend_id, EventKind::Term, SHORT).await;
    let within = |what: &str, at: u64, planned: u64| {
        assert!(
            at + IN_FLIGHT_MS >= planned && at <= planned + LATE_MS,
            "{what} at {at}, planned for {planned}; renewed at {renewed_boot_ms}, expiry at {expiry_boot_ms}"
        );
    };
    within("soft", term.boot_ms, renewed_boot_ms + lease.soft_terminate_ms);
    within("hard", dead_boot_ms, renewed_boot_ms + lease.hard_terminate_ms);
    assert!(term.boot_ms < dead_boot_ms, "{term:?} after the end at {dead_boot_ms}");
    assert!(dead_boot_ms < expiry_boot_ms);

    assert!(second.spawned && second.fencing_token > first.fencing_token);
    assert_ne!(second.drone, first.drone);
    let key = cluster.key("k").await.unwrap();
    assert!(key.acquired_at >= last.expires_at, "acquired early: {key:?} after {last:?}");
    let started = cluster.journal.wait_for(&second.backend_id, EventKind::Start, SHORT).await;
    assert!(started.boot_ms > dead_boot_ms - 100);
    cluster.journal.assert_no_overlap();

    // The drone comes back and reports what happened; no key changes by that.
    cluster.links[drone].heal();
    let end = cluster.wait_status(&first.backend_id, BackendStatus::Terminated).await;
    let reasons = [Some(TerminationReason::KeyExpired), Some(TerminationReason::Lost)];
    assert!(reasons.contains(&end.termination_reason), "{end:?}");
    cluster.wait_drone(drone).await;
    let key = cluster.key("k").await.unwrap();
    assert_eq!((key.backend, key.token), (second.backend_id, second.fencing_token));
    cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_cut_shorter_than_the_lease_ends_no_backend() {
    let lease = "renew=1s,soft=8s,hard=9s,expiry=11s";
    let cluster = Cluster::builder().no_elections().lease(lease).proxied_drones().start().await;
    let first = cluster.connect_ready("k").await;
    cluster.links[0].cut();
    let cut_ms = cluster.info().await.cluster_time;
    wait_until("a renewal is overdue", SHORT, async || {
        let now = cluster.info().await.cluster_time;
        if now > cut_ms + 2_000 { Ok(()) } else { Err(now) }
    })
    .await;
    cluster.links[0].heal();
    wait_slowly("it is renewed", SHORT, async || {
        let key = cluster.key("k").await.unwrap();
        if key.expires_at > cut_ms + 11_000 + 1_000 { Ok(()) } else { Err(key) }
    })
    .await;
    let key = cluster.key("k").await.unwrap();
    assert_eq!((key.backend, key.token), (first.backend_id, first.fencing_token));
    assert_eq!(cluster.journal.kinds("k"), [EventKind::Start]);
}
