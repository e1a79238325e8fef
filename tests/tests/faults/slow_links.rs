//! Links between a drone and its controllers that are slow, or drop large packets: the keys that the drone holds stay renewed.

use crate::cli::{holdfast, holdfast_command};
use holdfast_api::drone::{MessageFromDrone, MessageToDrone};
use holdfast_api::http::ConnectRequest;
use holdfast_tests::harness::{Cluster, EventKind, LONG, Proxy, SHORT, wait_until};
use holdfast_tests::sim_drone::{Identity, LocalClock, SimDrone};
use serde_json::json;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

const SHORT_TTL_MS: u64 = 6_000;

fn slow_down(link: &Proxy, kbit: u32) {
    link.up.set_kbit(kbit);
    link.down.set_kbit(kbit);
}

/// A request whose spawn is so many KiB larger than usual.
fn padded(cluster: &Cluster, key: &str, kib: usize) -> ConnectRequest {
    (0..kib)
        .fold(cluster.backend(), |backend, at| backend.env(&format!("V{at}"), &"x".repeat(1024)))
        .request(key)
}

/// Returns the backend's id.
async fn connect(cluster: &Cluster, request: &ConnectRequest, ttl_ms: u64) -> String {
    let mut request = request.clone();
    request.spawn_config = request.spawn_config.map(|config| config.with_ttl_ms(ttl_ms));
    cluster.client().connect_key(&request).await.unwrap().backend_id
}

/// One controller, and a drone with a backend of a short ttl behind a link of 512 kbit/s.
async fn cluster_with_bystander() -> Cluster {
    let cluster = Cluster::builder().controllers(1).proxied_drones().start().await;
    cluster.assert_ready(&connect(&cluster, &padded(&cluster, "bystander", 0), SHORT_TTL_MS).await).await;
    slow_down(&cluster.links[0].proxies[0], 512);
    cluster
}

fn assert_undisturbed(cluster: &Cluster) {
    assert_eq!(cluster.journal.kinds("bystander"), [EventKind::Start]);
    assert!(!cluster.drones[0].log().contains("session lost"));
}

#[tokio::test]
async fn spawns_that_cannot_arrive_in_time_cost_only_their_own_keys() {
    let cluster = cluster_with_bystander().await;
    for at in 0..8 {
        connect(&cluster, &padded(&cluster, &format!("hopeless-{at}"), 250), SHORT_TTL_MS).await;
    }
    let large = connect(&cluster, &padded(&cluster, "large", 200), 60_000).await;
    let small = connect(&cluster, &padded(&cluster, "small", 0), SHORT_TTL_MS).await;
    cluster.assert_ready(&small).await;
    cluster.assert_ready(&large).await;
    assert_eq!(cluster.ask(&large).await["V199"], "x".repeat(1024));
    assert_eq!(cluster.journal.kinds("small"), [EventKind::Start]);
    assert_undisturbed(&cluster);
}

/// The response takes longer than the drone waits before it repeats its request.
#[ignore = "fifty backends for half a minute: make test-soak"]
#[tokio::test]
async fn repeated_renewals_do_not_pile_up_on_a_link_that_just_carries_them() {
    let cluster = Cluster::builder().controllers(1).proxied_drones().start().await;
    for at in 0..50 {
        cluster
            .assert_ready(&connect(&cluster, &padded(&cluster, &format!("k{at}"), 0), SHORT_TTL_MS).await)
            .await;
    }
    slow_down(&cluster.links[0].proxies[0], 64);
    let until = cluster.info().await.cluster_time + 7_000 + SHORT_TTL_MS;
    wait_until("the keys are renewed for a while", LONG, async || {
        let keys = cluster.keys().await;
        assert!(keys.len() == 50 && !cluster.drones[0].log().contains("not renewed in time"));
        if keys.iter().all(|key| key.expires_at > until) { Ok(()) } else { Err(()) }
    })
    .await;
}

/// Starts a backend that writes so many lines of 100 bytes, and waits for the last.
async fn chatty_backend(cluster: &Cluster, lines: usize) -> String {
    let mut request = padded(cluster, "chatty", 0);
    let executable = &mut request.spawn_config.as_mut().unwrap().executable;
    let script = format!("seq -f %099g {lines} && exec \"$0\"");
    executable["command"] = json!(["sh", "-c", script, executable["command"][0]]);
    let backend = connect(cluster, &request, 60_000).await;
    let file = cluster.dir().join("dr-0/backends").join(&backend).join("output.log");
    wait_until("all is written", LONG, async || match std::fs::read_to_string(&file) {
        Ok(text) if text.lines().count() >= lines => Ok(()),
        other => Err(other.map(|text| text.len())),
    })
    .await;
    backend
}

#[tokio::test]
async fn output_crosses_a_slow_link_whole_and_delays_no_renewal() {
    let cluster = cluster_with_bystander().await;
    let backend = chatty_backend(&cluster, 3_500).await;
    let output =
        holdfast(&["--controller", &cluster.url(0), "backends", "logs", &backend, "--tail", "5000"]).await;
    let numbers =
        String::from_utf8_lossy(&output.stdout).lines().flat_map(str::parse).collect::<Vec<usize>>();
    assert!(numbers.iter().copied().eq(1..=3_500), "{} lines", numbers.len());
    assert!(output.status.success());
    assert_undisturbed(&cluster);
}

#[tokio::test]
async fn output_that_is_cut_short_ends_in_an_error() {
    let cluster = Cluster::builder().controllers(1).proxied_drones().start().await;
    let backend = chatty_backend(&cluster, 1).await;
    let mut cli = holdfast_command();
    cli.args(["--controller", &cluster.url(0), "backends", "logs", &backend, "--follow"]);
    let mut cli = cli.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut printed = BufReader::new(cli.stdout.take().unwrap()).lines();
    assert!(printed.next_line().await.unwrap().is_some());
    let mut output = cluster.client().logs(&backend, 10, true).await.unwrap();
    assert!(output.next().await.unwrap().is_some());

    cluster.links[0].cut();
    let error = loop {
        match output.next().await {
            Ok(bytes) => assert!(bytes.is_some(), "it has ended as if it were whole"),
            Err(error) => break error,
        }
    };
    assert!(error.to_string().contains("the output broke off"), "{error}");
    let last = printed.next_line().await.unwrap().unwrap();
    assert!(last.starts_with("[holdfast: the output is cut short: the drone's session has ended"), "{last}");
    let ended = cli.wait_with_output().await.unwrap();
    assert!(
        !ended.status.success() && String::from_utf8_lossy(&ended.stderr).contains("broke off"),
        "{ended:?}"
    );
}

/// A simulated drone takes no parts, like those of released versions.
#[tokio::test]
async fn a_new_session_renews_before_a_large_spawn_is_sent_whole() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let (identity, clock) = (Identity::new(&cluster.name, "dr-a", "one"), LocalClock::reading(0));
    let mut drone = SimDrone::connect(&cluster.url(0), &identity).await.unwrap();
    drone.start_heartbeats(clock, Duration::from_millis(100));
    let connect = async |key, kib| cluster.client().connect_key(&padded(&cluster, key, kib)).await;
    let large = wait_until("a connect", LONG, async || connect("large", 240).await).await;
    let small = connect("small", 0).await.unwrap();
    drop(drone);

    let mut drone = SimDrone::connect(&cluster.url(0), &identity).await.unwrap();
    drone.start_heartbeats(clock, Duration::from_millis(100));
    let spawn = drone.next_spawn(SHORT).await.unwrap();
    assert_eq!(spawn.backend_id, small.backend_id);
    drone.ack(&spawn.action_id).await.unwrap();
    drone.send_renewals(&[(small.backend_id, small.fencing_token)], clock.now_ms()).await.unwrap();
    assert!(matches!(drone.recv(SHORT).await.unwrap(), MessageToDrone::RenewKeysResponse(_)));
    assert_eq!(drone.next_spawn(SHORT).await.unwrap().backend_id, large.backend_id);
}

#[tokio::test]
async fn a_drone_is_not_silent_while_one_long_message_arrives() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let links = cluster.proxies().await;
    let mut drone =
        SimDrone::connect(&links.urls()[0], &Identity::new(&cluster.name, "dr-a", "one")).await.unwrap();
    slow_down(&links.proxies[0], 64);
    drone.send(&MessageFromDrone::BackendMetrics(json!({"padding": "x".repeat(52_000)}))).await.unwrap();
    drone.renew_many(&[], 0, LONG).await.unwrap();
}

/// Twenty keys make a renewal and its response larger than anything else that the drone exchanges with a controller.
async fn a_drone_leaves_a_leader_that_gets_no_large_packets(is_up: bool) {
    let cluster = Cluster::builder().no_elections().proxied_drones().start().await;
    let (leader, drone) = (cluster.leader().await, &cluster.drones[0]);
    let link = &cluster.links[0].proxies[leader];
    let sessions =
        || drone.log().lines().filter(|it| it.contains("connected")).map(str::to_owned).collect::<Vec<_>>();
    wait_until("the drone is at the leader", LONG, async || match sessions().pop() {
        Some(line) if line.contains(&link.url()) => Ok(()),
        other => Err(other),
    })
    .await;
    for at in 0..20 {
        cluster
            .assert_ready(&connect(&cluster, &padded(&cluster, &format!("k{at}"), 0), SHORT_TTL_MS).await)
            .await;
    }
    let (from, before) = (drone.log().len(), sessions().len());
    if is_up { &link.up } else { &link.down }.drop_above(700);
    // It tries the leader again once it no longer avoids it.
    drone.wait_log(from, "leads now", LONG).await;
    wait_until("the attempt is over", LONG, async || {
        let log = drone.log().split_off(from);
        let attempt = log.split_once("leads now").unwrap().1;
        if attempt.contains("staying at") || attempt.contains("connected") { Ok(()) } else { Err(()) }
    })
    .await;
    let later = sessions().split_off(before);
    assert!(!later.is_empty() && later.iter().all(|line| !line.contains(&link.url())), "{later:#?}");
    assert!((0..20).all(|at| cluster.journal.kinds(&format!("k{at}")) == [EventKind::Start]));
}

#[ignore = "two clusters for half a minute: make test-soak"]
#[tokio::test]
async fn a_drone_stays_away_from_a_path_that_drops_large_packets_in_either_direction() {
    tokio::join!(
        a_drone_leaves_a_leader_that_gets_no_large_packets(true),
        a_drone_leaves_a_leader_that_gets_no_large_packets(false)
    );
}
