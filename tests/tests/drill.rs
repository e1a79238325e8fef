//! `holdfast cluster drill` and `holdfast cluster transfer-leader` on real clusters.

use crate::cli::for_cluster;
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG, SHORT, binary, wait_until};
use holdfast_tests::hosts::{CLUSTER, HostThreads, Hosts, Said};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStderr, Command};

const LEASE: &str = "renew=1s,soft=40s,hard=50s,expiry=60s";
/// What a drill says when it does not begin. On a busy machine a healthy member can seem to be down.
const REFUSED: &str = "degraded cluster, and has done nothing";

fn controllers() -> ClusterBuilder {
    Cluster::builder().drones(0).lease(LEASE)
}

/// A running `holdfast --json cluster ARGS`.
struct ClusterCommand {
    child: Child,
    stderr: BufReader<ChildStderr>,
    printed: String,
}

impl ClusterCommand {
    fn start(cluster: &Cluster, args: &[&str]) -> Self {
        let mut command = Command::from(for_cluster(cluster, &binary("holdfast")));
        command.args(["--json", "cluster"]).args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        Self { stderr: BufReader::new(child.stderr.take().unwrap()), child, printed: String::new() }
    }

    /// Starts a drill, and waits until it has printed `words`.
    async fn drill_until(cluster: &Cluster, flags: &[&str], words: &str) -> Self {
        wait_until(&format!("a drill says {words:?}"), LONG, async || {
            let mut drill = Self::start(cluster, &[&["drill"], flags].concat());
            while !drill.printed.contains(words) {
                if drill.stderr.read_line(&mut drill.printed).await.unwrap() == 0 {
                    assert!(drill.printed.contains(REFUSED), "{}", drill.printed);
                    return Err(drill.printed);
                }
            }
            Ok(drill)
        })
        .await
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().unwrap().cast_signed()), signal).unwrap();
    }

    async fn finish(mut self) -> Said {
        let (output, _) =
            tokio::join!(self.child.wait_with_output(), self.stderr.read_to_string(&mut self.printed));
        let output = output.unwrap();
        let out = String::from_utf8(output.stdout).unwrap();
        Said { code: output.status.code().unwrap(), out, err: self.printed }
    }
}

fn report(said: &Said) -> Value {
    serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("there is no report: {said:?}"))
}

/// Asserts the results of these checks.
#[track_caller]
fn assert_checks(said: &Said, names: &[&str], result: &str) {
    let report = report(said);
    for name in names {
        let check = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == *name);
        assert_eq!(check.unwrap()["result"], result, "{name}: {report:#}");
    }
}

async fn assert_cleaned_up(cluster: &Cluster) {
    wait_until("no key is held, long before one could expire", SHORT, async || {
        let keys = cluster.keys().await;
        if keys.is_empty() { Ok(()) } else { Err(keys) }
    })
    .await;
}

#[tokio::test]
async fn a_drill_lets_each_voter_lead_and_passes() {
    let cluster = controllers().drones(1).no_elections().start().await;
    let first = cluster.leader().await;
    let said = ClusterCommand::drill_until(&cluster, &[], "leads").await.finish().await;
    assert_eq!((said.code, &report(&said)["verdict"]), (0, &json!("passed")), "{}", said.text());
    assert!((1..=3).all(|id| said.err.contains(&format!("member {id} leads"))), "{said:?}");
    assert_eq!(cluster.leader().await, first);
    assert_cleaned_up(&cluster).await;
}

#[tokio::test]
async fn a_drill_keeps_a_second_one_out_and_cleans_up_when_it_is_interrupted() {
    let cluster = controllers().no_elections().start().await;
    let first = cluster.leader().await;
    let watching = ClusterCommand::drill_until(&cluster, &["--watch", "1h"], "measuring").await;
    let second = ClusterCommand::drill_until(&cluster, &[], "another drill is running").await;
    second.finish().await.refused(&[&format!(":{}.", watching.child.id().unwrap())]);
    watching.signal(Signal::SIGHUP);
    assert_checks(&watching.finish().await, &["failover"], "inconclusive");
    assert_cleaned_up(&cluster).await;

    let moving = ClusterCommand::drill_until(&cluster, &[], "handing the leadership").await;
    moving.signal(Signal::SIGINT);
    let said = moving.finish().await;
    assert!(said.err.contains(&format!("handing the leadership to member {}", first + 1)), "{said:?}");
    assert_eq!(cluster.leader().await, first);
    assert_cleaned_up(&cluster).await;
}

#[tokio::test]
async fn with_a_dead_member_a_drill_is_refused_and_a_transfer_to_it_fails() {
    let mut cluster = controllers().no_elections().start().await;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    let id = cluster.id(dead).to_string();
    cluster.controllers[dead].kill9();
    ClusterCommand::start(&cluster, &["drill"]).finish().await.refused(&[REFUSED, &format!("member {id}")]);
    assert_eq!(cluster.leader().await, leader);
    let transfer = ClusterCommand::start(&cluster, &["transfer-leader", "--to", &id]).finish().await;
    assert_eq!(transfer.code, 1, "{transfer:?}");
}

#[tokio::test]
async fn a_watching_drill_measures_the_pause_after_the_leader_is_killed() {
    let mut cluster = controllers().start().await;
    let drill = ClusterCommand::drill_until(&cluster, &["--watch", "5s"], "measuring").await;
    let leader = cluster.leader().await;
    cluster.controllers[leader].kill9();
    let said = drill.finish().await;
    assert_checks(&said, &["failover", "writes", "leases", "tokens", "exclusion"], "passed");
    assert!(report(&said)["leader_changes"].as_u64() > Some(0), "{said:?}");
    assert_cleaned_up(&cluster).await;
}

#[tokio::test]
async fn a_single_controller_fails_a_drill_and_so_does_a_key_that_expires() {
    let cluster = controllers().controllers(1).start().await;
    let said = ClusterCommand::drill_until(&cluster, &[], "leads").await.finish().await;
    said.refused(&["the drill has failed: majority"]);
    assert_checks(&said, &["failover"], "inconclusive");

    let mut drill = ClusterCommand::drill_until(&cluster, &["--watch", "1m"], "measuring").await;
    let lock = json!({"name": "nightly", "holder": "test", "ttl_ms": 200});
    cluster.http.post(&format!("{}/ctrl/key/acquire", cluster.url(0)), &lock).await.ok::<Value>();
    while !drill.printed.contains("key nightly expired") {
        assert_ne!(drill.stderr.read_line(&mut drill.printed).await.unwrap(), 0, "{}", drill.printed);
    }
    drill.signal(Signal::SIGTERM);
    assert_checks(&drill.finish().await, &["leases"], "failed");
}

#[tokio::test]
async fn a_drill_fails_if_a_pause_is_too_long_for_a_held_key() {
    let cluster = controllers().controllers(1).start().await;
    // Nothing renews it, so its ttl must outlast the start of the drill.
    let lock = json!({"name": "leader", "holder": "test", "ttl_ms": 12_000});
    cluster.http.post(&format!("{}/ctrl/key/acquire", cluster.url(0)), &lock).await.ok::<Value>();
    let drill = ClusterCommand::drill_until(&cluster, &["--watch", "1m"], "measuring").await;
    cluster.controllers[0].signal(Signal::SIGSTOP);
    // The drill measures real time, and this key is sure to survive 4 s.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.controllers[0].signal(Signal::SIGCONT);
    drill.signal(Signal::SIGTERM);
    let said = drill.finish().await;
    assert_checks(&said, &["leases"], "failed");
    assert!(said.out.contains("key leader with a ttl of 12s was held through a pause"), "{said:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_fails_if_a_firewall_hides_one_controller_from_a_proxy() {
    let hosts = Hosts::calm(3, 1, 0).await;
    let leader = hosts.leader_of(&[0, 1, 2]).await;
    let hidden = (leader + 1) % 3;
    hosts.net.set_line(3, hidden, false);
    let admin = &hosts.members[leader];
    let url = admin.url();
    let proxy_host = HostThreads::start(&hosts.net, 3);
    let _proxy = proxy_host.start_proxy("proxy", std::slice::from_ref(&url), &hosts.dir());
    wait_until("the proxy is connected", LONG, async || {
        let state: Value = admin.get(&format!("/ctrl/c/{CLUSTER}/state")).await?.success()?;
        if state["proxies"][0].is_object() { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    let said = wait_until("a drill runs", LONG, async || {
        let said = admin.run("holdfast", &["--controller", &url, "--json", "cluster", "drill"]).await;
        if said.err.contains(REFUSED) { Err(said) } else { Ok(said) }
    })
    .await;
    said.refused(&["the drill has failed"]);
    assert_checks(&said, &["reach"], "failed");
    let proxy = &report(&said)["programs_at_risk"][0];
    assert_eq!((&proxy["kind"], &proxy["missing"]), (&json!("proxy"), &json!([hidden + 1])), "{said:?}");
}
