//! What a drone reports of its machine, and of what its processes use.

use crate::common::*;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::http::BackendMetrics;

#[tokio::test]
async fn a_drone_reports_its_memory_its_address_and_a_mount_base_for_as_long_as_that_is_missing() {
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, base) = (dir.path().join("data"), dir.path().join("base"));
    let mut command = Drone::command(&fake.url, &data_dir);
    command.args(["--max-memory", "64MiB", "--mount-base"]).arg(&base);
    let _drone = Drone { process: command.spawn().unwrap(), data_dir };
    let mut conn = fake.conn().await;
    let first = conn.handshake.condition.clone().unwrap();
    assert_eq!((first.memory_bytes, first.limits_memory), (Some(64 << 20), true));
    assert_eq!(first.ip, Some([127, 0, 0, 1].into()));
    conn.problem(|problem| problem.contains("cannot write in --mount-base: No such file")).await;
    std::fs::create_dir(&base).unwrap();
    conn.problem(|problem| !problem.contains("--mount-base")).await;
}

#[tokio::test]
async fn a_process_backend_reports_what_all_its_processes_use() {
    let (_fake, _dir, _drone, mut conn) = connected(long_lease()).await;
    assert!(!conn.handshake.condition.as_ref().unwrap().limits_memory);
    // Only a child holds the memory.
    let script =
        "(held=$(head -c 8000000 /dev/zero | tr '\\0' x); while :; do /bin/true; sleep 0.05; done) & wait";
    conn.waiting("ba-measured", script).await;
    let reported = async {
        loop {
            let MessageFromDrone::BackendMetrics(figures) = conn.any().await else { continue };
            let metrics: BackendMetrics = serde_json::from_value(figures).unwrap();
            if metrics.mem_used >= 8_000_000 && metrics.cpu_used > 0 {
                return metrics;
            }
        }
    };
    let metrics = tokio::time::timeout(4 * TIMEOUT, reported).await.expect("its figures");
    assert_eq!(metrics.backend_id, "ba-measured");
    assert!(metrics.mem_used <= metrics.mem_total && metrics.mem_total < metrics.mem_limit, "{metrics:?}");
    assert!(metrics.sys_cpu > 0, "{metrics:?}");
    conn.act("end", "ba-measured", terminate(holdfast_api::TerminationKind::Hard));
    crate::docker_support::terminated(&mut conn, "ba-measured").await;
}
