//! Keys that choose their ttl, on real processes.

use crate::backup::restore;
use crate::cli::{holdfast, json, said};
use holdfast_api::http::ConnectResponse;
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_client::ClientError;
use holdfast_tests::harness::{Cluster, EventKind, LONG, boot_ms, wait_slowly};
use nix::sys::signal::Signal;

async fn connect(cluster: &Cluster, key: &str, ttl_ms: u64) -> Result<ConnectResponse, ClientError> {
    let request = cluster.backend().ignoring_sigterm().request_with_ttl(key, ttl_ms);
    cluster.client().connect_key(&request).await
}

/// Waits until the key was renewed later than its ttl from now: every lease that was granted before is over then.
async fn assert_outlives_its_ttl(cluster: &Cluster, name: &str, ttl_ms: u64) {
    let now = cluster.info().await.cluster_time;
    wait_slowly("the key is renewed", LONG, async || match cluster.key(name).await.expect("held") {
        key if key.expires_at > now + ttl_ms * 5 / 3 => Ok(()),
        key => Err(key),
    })
    .await;
    assert_eq!(cluster.journal.kinds(name), [EventKind::Start]);
}

#[tokio::test]
async fn a_short_key_moves_within_its_ttl_while_a_long_one_stays_with_the_cut_off_drone() {
    let cluster =
        Cluster::builder().controllers(1).max_ttl_ms(600_000).drones(2).proxied_drones().start().await;
    let refused = connect(&cluster, "short", 5_999).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ApiErrorKind::InvalidRequest), "{refused}");
    let first = connect(&cluster, "short", 6_000).await.unwrap();
    assert_eq!(first.ttl_ms, Some(6_000));
    assert_eq!(connect(&cluster, "short", 9_000).await.unwrap().ttl_ms, Some(6_000), "the key is held");
    // The second goes to the other drone, which has fewer backends.
    let mut long = Vec::new();
    for name in ["long-0", "long-1", "long-2"] {
        let connected = connect(&cluster, name, 3_600_000).await.unwrap();
        assert_eq!(
            (connected.ttl_ms, cluster.key(name).await.unwrap().ttl_ms),
            (Some(600_000), Some(600_000))
        );
        cluster.assert_ready(&connected.backend_id).await;
        long.push(connected);
    }
    assert!(long.iter().any(|backend| backend.drone == first.drone));
    assert_outlives_its_ttl(&cluster, "short", 6_000).await;

    cluster.links[usize::from(first.drone.as_deref() == Some("dr-1"))].silence();
    let cut_ms = boot_ms();
    let second =
        wait_slowly("another backend", LONG, async || match connect(&cluster, "short", 6_000).await {
            Ok(connected) if connected.spawned => Ok(connected),
            other => Err(other),
        })
        .await;
    assert!(boot_ms() - cut_ms < 30_000, "it took as long as with the cluster's lease");
    assert!(second.fencing_token > first.fencing_token && second.drone != first.drone);
    cluster.wait_status(&second.backend_id, BackendStatus::Ready).await;
    cluster.journal.assert_no_overlap();
    for backend in long {
        let key = cluster.key(&backend.key.name).await.unwrap();
        assert_eq!(key.expires_at, key.acquired_at + 600_000, "it was renewed with the short one");
        assert_eq!(cluster.journal.kinds(&key.name), [EventKind::Start]);
    }
}

#[tokio::test]
async fn a_key_of_six_seconds_survives_a_frozen_leader_a_killed_one_and_a_reload() {
    let mut cluster = Cluster::builder().election_timeout("200ms").start().await;
    let backend = connect(&cluster, "k", 6_000).await.unwrap();
    cluster.assert_ready(&backend.backend_id).await;
    let frozen = cluster.leader().await;
    cluster.controllers[frozen].signal(Signal::SIGSTOP);
    cluster.leader_other_than(frozen).await;
    assert_outlives_its_ttl(&cluster, "k", 6_000).await;
    cluster.controllers[frozen].signal(Signal::SIGCONT);
    cluster.wait_controllers().await;

    let killed = cluster.leader().await;
    cluster.controllers[killed].kill9();
    cluster.leader_other_than(killed).await;
    assert_outlives_its_ttl(&cluster, "k", 6_000).await;

    cluster.drones[0].signal(Signal::SIGHUP);
    cluster.drones[0].wait(LONG).await;
    cluster.restart_drone(0);
    assert_outlives_its_ttl(&cluster, "k", 6_000).await;
}

#[tokio::test]
async fn a_restore_waits_for_the_ceiling_and_for_what_is_left_of_an_earlier_wait() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).max_ttl_ms(600_000).start().await;
    let (file, url) = (cluster.dir().join("backup"), cluster.url(0));
    let name = file.display().to_string();
    let saved = json(&["--controller", &url, "snapshot", "save", &name]).await;
    assert_eq!(saved["backup"]["max_ttl_ms"], 600_000);
    assert_eq!(restore(&mut cluster, &file).await["quarantine_ms"], 600_000);
    cluster.wait_controller(0).await;
    assert_eq!(cluster.client().get_cluster().await.unwrap().max_ttl_ms, Some(600_000));

    // The next cluster chooses a short lease. A backup of it still knows that backends of the first may run.
    cluster.controllers[0].kill9();
    let addr = cluster.peer_addr(0);
    let restore_into = async |dir: &str, flags: &[&str]| {
        let args = [
            "--json",
            "snapshot",
            "restore",
            &name,
            "--quarantine=1s",
            "--data-dir",
            dir,
            "--advertise-peer",
            &addr,
        ];
        holdfast(&[&args[..], flags].concat()).await
    };
    let [second, third] = ["second", "third"].map(|dir| cluster.dir().join(dir).display().to_string());
    let asked =
        holdfast(&["snapshot", "restore", &name, "--data-dir", &second, "--advertise-peer", &addr]).await;
    assert!(
        asked.status.code() == Some(2) && said(&asked).contains("--quarantine DURATION"),
        "{}",
        said(&asked)
    );
    assert!(!std::path::Path::new(&second).exists());
    let refused = restore_into(&second, &["--max-ttl", "59s"]).await;
    assert!(refused.status.code() == Some(2) && said(&refused).contains("max-ttl"), "{}", said(&refused));
    let short =
        restore_into(&second, &["--lease", "renew=1s,soft=4s,hard=5s,expiry=6s", "--max-ttl", "6s"]).await;
    assert!(short.status.success(), "{}", said(&short));
    cluster.controllers[0].set_flag("--data-dir", &second);
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    let saved = json(&["--controller", &url, "snapshot", "save", &name]).await;
    assert_eq!(saved["backup"]["max_ttl_ms"], 6_000);
    let again: serde_json::Value = serde_json::from_slice(&restore_into(&third, &[]).await.stdout).unwrap();
    assert!(again["quarantine_ms"].as_u64() > Some(500_000), "{again}");
}
