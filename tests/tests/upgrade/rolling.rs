//! A cluster of the last release's real programs is upgraded while clients use them.

use super::released;
use crate::members::{assert_equal_checksums, assert_no_failure, wait_drones};
use holdfast_api::http::ConnectResponse;
use holdfast_tests::harness::{Cluster, EventKind, LONG, Process, binary, wait_until};
use holdfast_tests::load::{Load, drones};
use nix::sys::signal::Signal;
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

/// Three controllers, a drone and a proxy of the last release, with one backend.
async fn released_cluster() -> (Cluster, Served) {
    let mut cluster = Cluster::builder().no_elections().waiting().drones(1).start().await;
    for index in 0..3 {
        cluster.controllers[index].kill9();
        std::fs::remove_dir_all(cluster.dir().join(format!("controller-{}", index + 1))).unwrap();
        cluster.controllers[index].set_program(&released("holdfast-controller"));
        cluster.restart_controller(index);
    }
    cluster.form_again(LEASE).await;
    // In a pool of its own: the load's backends are for simulated drones.
    cluster.drones[0].kill9();
    cluster.drones[0].set_flag("--pool", "real");
    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    let mut served = Served { held: Vec::new(), proxy: cluster.start_proxy() };
    served.replace(&mut cluster, released).await;
    (cluster, served)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_last_release_mixes_with_todays_programs_in_every_role_and_no_request_fails() {
    let earlier = released("holdfast-controller");
    let todays = binary("holdfast-controller");
    let (mut cluster, mut served) = released_cluster().await;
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
    }
    replace_all(&mut cluster, &todays).await;
    served.check(&cluster).await;
    // The earlier drone adopts the backends that today's has started.
    served.replace(&mut cluster, released).await;
    replace_all(&mut cluster, &earlier).await;
    served.check(&cluster).await;
    assert_equal_checksums(&cluster).await;

    replace_all(&mut cluster, &todays).await;
    // Drones of both versions register and get backends.
    served.replace(&mut cluster, released).await;
    served.replace(&mut cluster, binary).await;
    assert!(cluster.client().raise_format_level(holdfast_tables::codec::FORMAT_LEVEL_MAX).await.unwrap());
    served.check(&cluster).await;

    assert_no_failure(&load.stop().await);
    assert_equal_checksums(&cluster).await;
    served.assert_uninterrupted(&cluster).await;
    drop(simulated);
}
