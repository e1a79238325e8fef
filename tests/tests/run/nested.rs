//! `holdfast run` below another one, which is how a job holds two keys.

use super::containment::{containments, run};
use holdfast_tests::harness::{Cluster, binary, skip};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

#[tokio::test]
async fn the_loss_of_the_outer_key_sends_sigterm_to_the_command_and_leaves_no_cgroup() {
    if !containments().contains(&"cgroup") {
        return skip("it needs a cgroup");
    }
    let cluster = Cluster::builder().controllers(1).drones(0).lease(super::LEASE).start().await;
    // It ignores the request, so that the inner guard is killed and cannot remove its cgroup.
    let job = "trap 'echo term' TERM; sed -n 's,^0::/,,p' /proc/self/cgroup; while :; do sleep 0.1; done";
    let mut outer = run(&cluster, &["--containment", "cgroup"])
        .arg(binary("holdfast"))
        .args(["run", "--key", "inner", "--containment", "cgroup", "--", "sh", "-c", job])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(outer.stdout.take().unwrap()).lines().map(Result::unwrap);
    let inner = lines.next().unwrap();
    let groups = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(|mount| Path::new(mount).join(&inner));
    let inner = groups.iter().find(|dir| dir.exists()).unwrap();
    assert!(super::holdfast(&cluster).args(["keys", "prevent-renewal", "k"]).status().unwrap().success());
    assert_eq!(lines.collect::<Vec<_>>(), ["term"]);
    outer.wait().unwrap();
    assert!(!inner.parent().unwrap().exists(), "{} is left", inner.display());
}
