//! A firewall between a proxy and a drone, as the verdict and `holdfast doctor` see it.

use super::internet::Internet;
use super::probe::ProbeBackend;
use crate::machines::site::Machine;
use crate::support::wait_verdict;
use holdfast_tests::harness::{LONG, lacks_root, wait_slowly};
use serde_json::json;

async fn wait_for_problems(machine: &Machine, kinds: &[&str]) {
    wait_verdict(&machine.client(), &machine.url(), &format!("the problems are {kinds:?}"), |health| {
        health.problems.iter().map(|it| it.kind.as_str()).eq(kinds.iter().copied())
    })
    .await;
}

#[tokio::test]
async fn a_firewall_between_one_proxy_and_one_drone_is_a_problem_until_it_is_removed() {
    if lacks_root() {
        return;
    }
    let (_internet, [mut one, mut two]) = Internet::with_machines(["one", "two"]);
    let token = one.start_cluster("").await;
    two.join_cluster(&token, "drone,proxy");
    let client = one.client();
    wait_slowly("all pairs work without any backend", LONG, async || match client.proxy_paths().await {
        Ok(paths) if paths.working == 4 && paths.blocked.is_empty() => Ok(()),
        other => Err(other),
    })
    .await;
    let backend = ProbeBackend::start(&one, "two", "acme", json!({})).await;

    // A reset looks like a closed port, so only a port that is known to be open can reveal this rule.
    one.sh(&format!(
        "nft 'add table inet site; add chain inet site out {{ type filter hook output priority 0; }};
         add rule inet site out ip daddr {} tcp dport 20000-29999 reject with tcp reset'",
        two.address
    ));
    backend.request("").output().unwrap();
    let doctor = one.cli_command("doctor --data-dir").arg(&one.dir).output().unwrap();
    let said = String::from_utf8_lossy(&doctor.stdout);
    let failed = Vec::from_iter(
        said.lines().filter(|line| line.starts_with("FAIL") && line.contains("proxy to drone")),
    );
    assert!(failed.len() == 1 && failed[0].contains("px-one cannot reach drone dr-two"), "{said}");
    wait_for_problems(&one, &["drone_unreachable"]).await;

    one.sh("nft delete table inet site");
    wait_for_problems(&one, &[]).await;
}
