//! `holdfast dev` and `holdfast dev kill`, with the real programs.

use crate::cli::{for_controllers, said};
use crate::support::repository;
use holdfast_test_support::dev_base_port;
use holdfast_tests::harness::{Cluster, LONG, binary, lacks_root, wait_until};
use std::path::Path;
use std::process::{Output, Stdio};
use tempfile::TempDir;
use tokio::process::{Child, Command};

pub struct DevCluster {
    pub base_port: u16,
    pub dir: TempDir,
    urls: Vec<String>,
    dev: Child,
}

impl DevCluster {
    /// Returns at once, as `holdfast dev &` does.
    pub fn start(controllers: u16, drones: u16) -> Self {
        let base_port = dev_base_port();
        let dir = tempfile::tempdir().unwrap();
        let urls = Vec::from_iter((1..=controllers).map(|id| format!("http://127.0.0.1:{}", base_port + id)));
        let flags = format!("dev --base-port={base_port} --controllers={controllers} --drones={drones}");
        let mut dev = Command::from(for_controllers(&urls, &binary("holdfast")));
        dev.args(flags.split(' ')).arg("--data-dir").arg(dir.path()).stdout(Stdio::null());
        Self { base_port, urls, dev: dev.spawn().unwrap(), dir }
    }

    /// Runs commands in one shell at the root of the repository, until one fails.
    pub async fn run(&self, script: &str) -> Output {
        let mut shell = Command::from(for_controllers(&self.urls, Path::new("/bin/sh")));
        let output = shell.args(["-euc", script]).current_dir(repository()).output();
        tokio::time::timeout(2 * LONG, output).await.expect(script).unwrap()
    }

    pub async fn succeed(&self, script: &str) -> String {
        let output = self.run(script).await;
        assert!(output.status.success(), "{script}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    async fn fail(&self, script: &str) -> String {
        let output = self.run(script).await;
        assert_eq!(output.status.code(), Some(1), "{script}: {}", said(&output));
        said(&output)
    }

    pub async fn stop(mut self) {
        self.succeed(&format!("kill {}", self.dev.id().unwrap())).await;
        assert!(self.dev.wait().await.unwrap().success());
    }
}

const CONNECT: &str = "holdfast connect --key k --ttl 6s --wait -- perl $PWD/deploy/demo-backend.pl";

#[tokio::test]
async fn a_process_without_a_spare_is_started_again_at_once() {
    // Like the first process of many containers, this one inherits orphans and never reaps them.
    nix::sys::prctl::set_child_subreaper(true).unwrap();
    let cluster = DevCluster::start(1, 1);
    cluster.succeed(&format!("holdfast cluster ready; {CONNECT}")).await;
    let said = cluster.succeed("holdfast dev kill leader").await;
    assert!(said.contains("no majority") && said.contains("the key has kept"), "{said}");
    let said = cluster.succeed("holdfast dev kill drone --of k").await;
    assert!(said.contains("no other drone") && said.contains("k is free after"), "{said}");
    let orphans = cluster.run(&format!("pgrep --parent {} --runstates Z", std::process::id())).await;
    assert!(orphans.stdout.is_empty(), "{orphans:?}");
    cluster.succeed(CONNECT).await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_interrupted_kill_leaves_the_cluster_whole_and_a_wiped_disk_empty() {
    let cluster = DevCluster::start(1, 2);
    cluster.succeed(&format!("holdfast cluster ready; {CONNECT}")).await;
    let marks = ["drone-1/mark", "drone-2/mark"].map(|mark| cluster.dir.path().join(mark));
    marks.iter().for_each(|mark| std::fs::write(mark, "").unwrap());
    let processes = "holdfast drones list --json | grep incarnation";
    let before = cluster.succeed(processes).await;
    let mut kill = Command::from(for_controllers(&cluster.urls, &binary("holdfast")));
    let mut kill = kill.args(["dev", "kill", "drone", "--of", "k", "--wipe"]).spawn().unwrap();
    wait_until("the disk is deleted", LONG, async || {
        marks.iter().any(|mark| !mark.exists()).then_some(()).ok_or("not yet")
    })
    .await;
    kill.kill().await.unwrap();
    wait_until("the drone is back", LONG, async || {
        (cluster.succeed(processes).await != before).then_some(()).ok_or("not yet")
    })
    .await;
    assert_eq!(marks.iter().filter(|mark| mark.exists()).count(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_wiped_drone_is_not_waited_for_while_its_other_keys_are_leased() {
    let cluster = DevCluster::start(1, 2);
    let drones = format!("--cluster localhost:{}", cluster.base_port);
    let long = CONNECT.replace("--key k --ttl 6s", "--key long --ttl 60s");
    cluster
        .succeed(&format!("holdfast cluster ready; holdfast drones drain dr-b {drones}; {long}; {CONNECT}"))
        .await;
    let said = cluster.succeed("holdfast dev kill drone --of k --wipe").await;
    assert!(said.contains("drone dr-a rejoins in"), "{said}");
    cluster.stop().await;
}

#[tokio::test]
async fn the_backends_of_a_drone_that_has_crashed_are_killed_too() {
    let cluster = DevCluster::start(1, 1);
    cluster.succeed(&format!("holdfast cluster ready; {CONNECT}")).await;
    let address = cluster.succeed("holdfast connect k --wait --json").await;
    let address = serde_json::from_str::<serde_json::Value>(&address).unwrap()["address"].take();
    let crash = format!("pkill -9 --parent {} holdfast-drone", cluster.dev.id().unwrap());
    // The pipe ends the command after its first line, long before the guard would end the backend.
    cluster.succeed(&format!("{crash}; holdfast dev kill drone --of k --wipe | head -1 & sleep 1")).await;
    assert!(std::net::TcpStream::connect(address.as_str().unwrap()).is_err());
    cluster.stop().await;
}

#[tokio::test]
async fn another_user_is_refused_on_both_ports_of_a_controller() {
    if lacks_root() {
        return;
    }
    let cluster = DevCluster::start(1, 0);
    cluster.succeed("holdfast cluster ready").await;
    let as_other = "setpriv --reuid 65534 --regid 65534 --clear-groups";
    let keys = format!("curl -qsS http://127.0.0.1:{}/ctrl/keys", cluster.base_port + 1);
    cluster.succeed(&format!("{keys} --fail")).await;
    let said = cluster.succeed(&format!("{as_other} {keys}")).await;
    assert!(said.contains("serves only the user who runs it"), "{said}");

    // The log shows whether the peer port has read a connection's first bytes.
    let peer = format!("curl -qsS https://127.0.0.1:{} 2>&1 || true", cluster.base_port + 101);
    let log = || std::fs::read_to_string(cluster.dir.path().join("controller-1.log")).unwrap();
    cluster.succeed(&format!("{as_other} {peer}")).await;
    let logged = |text: &str| log().contains(text).then_some(()).ok_or_else(log);
    wait_until("the refusal", LONG, async || logged("comes from another user")).await;
    assert!(!log().contains("it connects with TLS"), "{}", log());
    cluster.succeed(&peer).await;
    wait_until("the greeting", LONG, async || logged("it connects with TLS")).await;
    cluster.stop().await;
}

#[tokio::test]
async fn nothing_is_killed_that_dev_has_not_started() {
    let cluster = DevCluster::start(1, 0);
    cluster.succeed("holdfast cluster ready; holdfast lock acquire nightly").await;
    assert!(cluster.fail("holdfast dev kill drone --of nightly").await.contains("nightly is a lock"));
    assert!(cluster.fail("holdfast dev kill drone --of typo").await.contains("no drone runs typo"));

    let other = Cluster::builder().controllers(1).drones(0).start().await;
    let said = cluster.fail(&format!("holdfast --controller {} dev kill leader", other.urls()[0])).await;
    assert!(said.contains("no `holdfast dev` runs at"), "{said}");
    let both = cluster.run("holdfast dev kill leader --base-port 7100").await;
    assert!(String::from_utf8_lossy(&both.stderr).contains("name different clusters"), "{both:?}");

    let data_dir = cluster.dir.path().join("by-hand");
    let mut by_hand = Command::from(for_controllers(&cluster.urls, &binary("holdfast-drone")));
    by_hand.args([
        "--name=dr-a",
        "--shared-user=true",
        "--isolate-backends=false",
        "--backend-user=root",
        "--cluster",
        &format!("localhost:{}", cluster.base_port),
    ]);
    let mut by_hand = by_hand.arg("--data-dir").arg(data_dir).kill_on_drop(true).spawn().unwrap();
    cluster.succeed(&CONNECT.replace("--wait", "--wait --wait-for-drone")).await;
    let said = cluster.fail("holdfast dev kill drone --of k --wipe").await;
    assert!(said.contains("drone dr-a was not started by `holdfast dev`"), "{said}");
    assert!(by_hand.try_wait().unwrap().is_none());
    cluster.succeed(&format!("kill {}", by_hand.id().unwrap())).await;
    by_hand.wait().await.unwrap();
    cluster.stop().await;
}
