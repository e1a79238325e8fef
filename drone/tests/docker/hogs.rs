//! Containers that use up a resource.

use crate::common::*;
use crate::docker_support::*;
use holdfast_api::TerminationKind;
use serde_json::json;
use std::time::{Duration, Instant};

#[tokio::test]
async fn a_container_ranks_below_the_drone_and_its_busy_threads_do_not_delay_its_kill() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(long_lease()).await;
    let backend = "ba-busy-container";
    let env = json!({"BELOW": "1", "BUSY_THREADS": "3000"});
    let address = ready(&mut conn, backend, ground.executable(env, json!({}))).await;
    ground.docker(&["update", "--cpuset-cpus", "0", &ground.container(backend)]);
    let host = ground.inspect(backend)["HostConfig"].clone();
    page(address).await;

    let asked = Instant::now();
    conn.act("end", backend, terminate(TerminationKind::Hard));
    terminated(&mut conn, backend).await;
    assert!(asked.elapsed() < Duration::from_secs(4), "the kill took {:?}", asked.elapsed());
    assert_eq!((&host["CpuShares"], &host["OomScoreAdj"]), (&json!(64), &json!(500)));
    assert!(host["PidsLimit"].as_i64().is_some_and(|limit| limit > 0), "{host}");
}
