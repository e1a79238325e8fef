//! Clusters of the real programs of released commits are upgraded while clients use them.

use super::released;
use crate::members::{assert_equal_checksums, assert_no_failure, wait_drones};
use holdfast_api::ApiErrorKind;
use holdfast_api::http::ConnectResponse;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tests::harness::{Answer, Cluster, EventKind, LONG, Process, binary, wait_until};
use holdfast_tests::load::{Load, drones};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(super) const LEASE: &str = "renew=2s,soft=40s,hard=50s,expiry=60s";
const EXPIRY_MS: u64 = 60_000;

/// Replaces the program of every controller, the leader's last, as docs/operating/upgrade.md says.
async fn replace_all(cluster: &mut Cluster, program: &Path) {
    let leader = cluster.leader().await;
    for index in (1..=3).map(|step| (leader + step) % 3) {
        replace(cluster, index, program).await;
    }
}

pub(super) async fn replace(cluster: &mut Cluster, index: usize, program: &Path) {
    cluster.controllers[index].terminate().await;
    cluster.controllers[index].set_program(program);
    cluster.restart_controller(index);
    cluster.wait_controller(index).await;
}

/// Replaces the program of a drone, whose backends keep running.
pub(super) async fn reload_drone(cluster: &mut Cluster, index: usize, program: &Path) {
    cluster.drones[index].signal(Signal::SIGHUP);
    cluster.drones[index].wait(LONG).await;
    cluster.drones[index].set_program(program);
    cluster.restart_drone(index);
}

pub(super) async fn raise_level(cluster: &Cluster, level: u32) -> Answer {
    let url = format!("{}/ctrl/cluster/format-level", cluster.url(cluster.leader().await));
    cluster.http.post(&url, &json!({"level": level})).await
}

async fn level(cluster: &Cluster, index: usize) -> u64 {
    let info: Value = cluster.http.get(&format!("{}/ctrl/cluster", cluster.url(index))).await.ok();
    info["format_level"].as_u64().expect("a level")
}

/// A drone with running backends, and a proxy for them.
struct Served {
    held: Vec<(String, ConnectResponse)>,
    proxy: (Process, SocketAddr),
}

impl Served {
    /// Replaces drone and proxy, starts one more backend, and opens the URLs of all.
    async fn replace(&mut self, cluster: &mut Cluster, program: impl Fn(&str) -> PathBuf) {
        reload_drone(cluster, 0, &program("holdfast-drone")).await;
        self.proxy.0.kill9();
        self.proxy.0.set_program(&program("holdfast-proxy"));
        self.proxy.0.start();
        self.check(cluster).await;
    }

    /// Starts one more backend, opens the URLs of all, and waits until their keys are renewed.
    async fn check(&mut self, cluster: &Cluster) {
        let name = format!("real-{}", self.held.len());
        let request = cluster.backend().pool("real").request(&name);
        let answer =
            wait_until("the drone is back", LONG, async || cluster.client().connect_key(&request).await)
                .await;
        cluster.assert_ready(&answer.backend_id).await;
        self.held.push((name, answer));
        let now = cluster.info().await.cluster_time;
        for (name, answer) in &self.held {
            crate::proxy::assert_opens(cluster, self.proxy.1, answer).await;
            wait_until("the key is renewed", LONG, async || match cluster.key(name).await.expect("held") {
                key if key.expires_at > now + EXPIRY_MS => Ok(()),
                key => Err(key),
            })
            .await;
        }
    }

    async fn assert_uninterrupted(&self, cluster: &Cluster) {
        for (name, answer) in &self.held {
            let key = cluster.key(name).await.expect("held");
            assert_eq!((&key.backend, key.token), (&answer.backend_id, answer.fencing_token));
            assert_eq!(cluster.journal.kinds(name), [EventKind::Start], "{name} was interrupted");
        }
    }
}

/// Three controllers, a drone and a proxy of that commit, with one backend.
async fn released_cluster(commit: &str) -> (Cluster, Served) {
    let old = |program: &str| released(commit, program);
    let mut cluster = Cluster::builder().no_elections().waiting().drones(1).start().await;
    for index in 0..3 {
        cluster.controllers[index].kill9();
        std::fs::remove_dir_all(cluster.dir().join(format!("controller-{}", index + 1))).unwrap();
        cluster.controllers[index].set_program(&old("holdfast-controller"));
        cluster.restart_controller(index);
    }
    cluster.form_again(LEASE).await;
    // In a pool of its own: the load's backends are for simulated drones.
    cluster.drones[0].kill9();
    cluster.drones[0].set_flag("--pool", "real");
    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    let mut served = Served { held: Vec::new(), proxy: cluster.start_proxy() };
    served.replace(&mut cluster, old).await;
    (cluster, served)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_programs_of_934b95c1_mix_with_todays_in_every_role() {
    assert_mixes("934b95c1", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_programs_of_d4d9bae2_mix_with_todays_in_every_role() {
    assert_mixes("d4d9bae2", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_programs_of_053163a7_mix_with_todays_in_every_role() {
    assert_mixes("053163a7", 4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_programs_of_b5cf8d44_mix_with_todays_in_every_role() {
    assert_mixes("b5cf8d44", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_programs_of_9b460cc2_mix_with_todays_in_every_role() {
    assert_mixes("9b460cc2", 6).await;
}

/// Upgrades a cluster of that commit, goes back, and upgrades it again. Then raises it above the commit's
/// highest level, if there is a later one.
async fn assert_mixes(commit: &str, its_level: u32) {
    let old = |program: &str| released(commit, program);
    let next_level = (its_level < FORMAT_LEVEL_MAX).then_some(its_level + 1);
    let (earlier, todays) = (old("holdfast-controller"), binary("holdfast-controller"));
    let (mut cluster, mut served) = released_cluster(commit).await;
    assert_eq!(level(&cluster, 0).await, u64::from(its_level));
    let urls = cluster.urls();
    let simulated = drones(&cluster.name, 4, &urls);
    wait_drones(&cluster.client(), 5).await;
    let load = Load::start("upgrade", &cluster.name, &urls, 8, Duration::from_millis(80));

    // Today's drone and proxy under the earlier controllers, and then under each version leading the other.
    served.replace(&mut cluster, binary).await;
    let leader = cluster.leader().await;
    replace(&mut cluster, (leader + 1) % 3, &todays).await;
    for index in [(leader + 1) % 3, leader] {
        cluster.make_leader(index).await;
        served.check(&cluster).await;
        assert_equal_checksums(&cluster).await;
        if let Some(next_level) = next_level {
            raise_level(&cluster, next_level).await.refused(ApiErrorKind::ChangeUnsafe);
        }
    }
    replace_all(&mut cluster, &todays).await;
    served.check(&cluster).await;
    // The earlier drone adopts the backends that today's has started.
    served.replace(&mut cluster, old).await;
    replace_all(&mut cluster, &earlier).await;
    served.check(&cluster).await;
    assert_equal_checksums(&cluster).await;

    replace_all(&mut cluster, &todays).await;
    if let Some(next_level) = next_level {
        assert!(raise_level(&cluster, next_level).await.status.is_success());
        assert_eq!(level(&cluster, 0).await, u64::from(next_level));
    }
    // Drones of both versions register and get backends at the new level.
    served.replace(&mut cluster, old).await;
    served.replace(&mut cluster, binary).await;

    assert_no_failure(&load.stop().await);
    assert_equal_checksums(&cluster).await;
    served.assert_uninterrupted(&cluster).await;
    drop(simulated);
    if next_level.is_some() {
        assert_refused(&mut cluster, &earlier).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn an_upgrade_and_a_return_under_load_fail_no_request() {
    let old = |program: &str| released("1f9606c", program);
    let (earlier, todays) = (old("holdfast-controller"), binary("holdfast-controller"));
    let (mut cluster, mut served) = released_cluster("1f9606c").await;
    let client = cluster.client();
    let urls = cluster.urls();
    let simulated = drones(&cluster.name, 4, &urls);
    wait_drones(&client, 5).await;
    let load = Load::start("upgrade", &cluster.name, &urls, 8, Duration::from_millis(80));
    let began = load.began();

    let leader = cluster.leader().await;
    replace(&mut cluster, (leader + 1) % 3, &todays).await;
    // The others do not know the level.
    let refused = raise_level(&cluster, 2).await.refused(ApiErrorKind::ChangeUnsafe);
    assert!(refused.message.contains(&cluster.id(leader).to_string()), "{refused:?}");
    // Each version leads the other.
    for index in [(leader + 1) % 3, leader] {
        cluster.make_leader(index).await;
        served.check(&cluster).await;
        assert_equal_checksums(&cluster).await;
    }
    replace_all(&mut cluster, &todays).await;
    served.check(&cluster).await;
    served.replace(&mut cluster, binary).await;
    // Until the level is raised one can go back.
    replace_all(&mut cluster, &earlier).await;
    served.check(&cluster).await;
    served.replace(&mut cluster, old).await;
    assert_equal_checksums(&cluster).await;
    replace_all(&mut cluster, &todays).await;
    assert_eq!(level(&cluster, 0).await, 1);
    let short = cluster.backend().pool("real").request_with_ttl("short", 6_000);
    let refused = client.connect_key(&short).await.unwrap_err();
    assert!(refused.to_string().contains("format level"), "{refused}");
    // A member that is away may come back with the earlier version.
    let away = (cluster.leader().await + 1) % 3;
    cluster.controllers[away].terminate().await;
    let refused = raise_level(&cluster, 2).await.refused(ApiErrorKind::ChangeUnsafe);
    assert!(
        refused.message.contains(&format!("member {} does not respond", cluster.id(away))),
        "{refused:?}"
    );
    cluster.restart_controller(away);
    cluster.wait_controller(away).await;
    assert!(raise_level(&cluster, 2).await.status.is_success());
    assert_eq!(level(&cluster, 0).await, 2);
    // Released drones and proxies work at the new level too.
    served.check(&cluster).await;
    let refused = client.connect_key(&short).await.unwrap_err();
    assert_eq!(refused.kind(), Some(ApiErrorKind::NoDroneAvailable), "{refused}");
    served.replace(&mut cluster, binary).await;
    assert_eq!(client.connect_key(&short).await.unwrap().ttl_ms, Some(6_000));

    let report = load.stop().await;
    assert_no_failure(&report);
    println!("{:?}", report.between(began, report.seen.last().unwrap().ended));
    assert_equal_checksums(&cluster).await;
    served.assert_uninterrupted(&cluster).await;
    drop(simulated);

    assert_refused(&mut cluster, &earlier).await;
}

/// A program that lacks the level in force is refused: with a member's data, and as a new member.
async fn assert_refused(cluster: &mut Cluster, earlier: &Path) {
    let follower = (cluster.leader().await + 1) % 3;
    cluster.controllers[follower].terminate().await;
    cluster.controllers[follower].set_program(earlier);
    let said = cluster.controllers[follower].log().len();
    cluster.restart_controller(follower);
    assert!(!cluster.controllers[follower].wait(LONG).await.success());
    let log = cluster.controllers[follower].log();
    assert!(log[said..].contains("format level"), "{}", &log[said..]);
    cluster.controllers[follower].set_program(&binary("holdfast-controller"));
    cluster.restart_controller(follower);
    cluster.wait_controller(follower).await;

    let older = cluster.new_controller(&[]);
    cluster.controllers[older].set_program(earlier);
    cluster.restart_controller(older);
    let url = format!("{}/ctrl/cluster/members", cluster.url(cluster.leader().await));
    let addr = json!({"peer_addr": cluster.peer_addr(older)});
    let answer = wait_until("the older version is refused", LONG, async || {
        let answer = cluster.http.post(&url, &addr).await;
        // Until it listens.
        if answer.text.contains("Connection refused") { Err(answer) } else { Ok(answer) }
    })
    .await;
    assert!(!answer.status.is_success() && answer.text.contains("format level"), "{answer:?}");
}
