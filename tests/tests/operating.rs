//! What operators rely on beside the API: request ids in logs, notifications for systemd, progress bars, the list of errors.

use crate::cli::for_cluster;
use holdfast_api::ApiErrorKind;
use holdfast_tests::harness::{Cluster, LONG, Process, binary, wait_until};
use serde_json::json;
use std::path::Path;
use tokio::net::UnixDatagram;
use tokio::process::Command;

/// Waits until one of the processes has logged a line with all these parts.
async fn wait_line(processes: &[Process], parts: &[&str]) {
    wait_until(&format!("{parts:?} is logged"), LONG, async || {
        let log: String = processes.iter().map(Process::log).collect();
        if log.lines().any(|line| parts.iter().all(|part| line.contains(part))) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
async fn a_request_id_is_logged_on_its_way_to_the_drone() {
    let cluster = Cluster::builder().no_elections().start().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut connect = Command::from(for_cluster(&cluster, &binary("holdfast")));
    connect.args(["--controller", &cluster.url(follower), "--request-id", "order-7"]);
    connect.args(["connect", "--wait-for-drone", "--key", "k", "--id", "ba-7", "--", "true"]);
    assert!(connect.status().await.unwrap().success());
    wait_line(&cluster.controllers[follower..=follower], &["order-7", "POST /ctrl/connect"]).await;
    // The drone may not have moved its session to the leader yet.
    wait_line(&cluster.controllers, &["order-7", "ba-7", "sending the spawn"]).await;
    wait_line(&cluster.drones, &["order-7", "ba-7", "starting"]).await;

    let (url, free) = (format!("{}/ctrl/connect", cluster.url(follower)), json!({"key": {"name": "free"}}));
    let claimed = cluster.http.post_with(&url, &free, &[("x-request-id", "holdfast-claim-1")]).await;
    assert_eq!(claimed.headers["x-request-id"], "holdfast-claim-1");
    let answer = cluster.http.post_with(&url, &free, &[("x-request-id", "order-8")]).await;
    answer.refused(ApiErrorKind::KeyUnheldNoSpawnConfig);
    assert_eq!(answer.headers["x-request-id"], "order-8");
    wait_line(&cluster.controllers[follower..=follower], &["order-8", "KeyUnheldNoSpawnConfig"]).await;
    assert!(!cluster.controllers[follower].log().contains("holdfast-claim-1"));
}

/// Starts the program again as systemd does, and returns its first notification.
async fn notification(process: &mut Process) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    process.kill9();
    process.set_env("NOTIFY_SOCKET", path.to_str().unwrap());
    process.start();
    let mut message = [0; 256];
    let length = tokio::time::timeout(LONG, socket.recv(&mut message)).await.unwrap().unwrap();
    String::from_utf8_lossy(&message[..length]).into_owned()
}

#[tokio::test]
async fn each_program_notifies_systemd_without_waiting_for_a_cluster() {
    let mut cluster = Cluster::builder().controllers(1).start().await;
    assert!(notification(&mut cluster.controllers[0]).await.starts_with("READY=1\nSTATUS=member 1"));
    cluster.wipe(0);
    assert!(notification(&mut cluster.controllers[0]).await.starts_with("READY=1\nSTATUS=waiting for"));
    cluster.http.raw.get(format!("{}/pub/health", cluster.url(0))).send().await.unwrap();
    assert!(notification(&mut cluster.drones[0]).await.starts_with("READY=1\n"));
    let (mut proxy, address) = cluster.start_proxy();
    assert!(notification(&mut proxy).await.starts_with("READY=1\n"));
    tokio::net::TcpStream::connect(address).await.unwrap();
    proxy.kill9();
    assert!(!cluster.controllers[0].log().contains("--join"), "it complains of a flag that was not given");
}

#[tokio::test]
async fn progress_is_shown_on_a_terminal_and_only_there() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let commands = "rm -rf restored && holdfast snapshot save b && \
                    holdfast snapshot restore b --quarantine 60s --data-dir restored --advertise-peer 127.0.0.1:1";
    // `script` gives its command a terminal.
    for (program, flags, is_shown) in [("script", "-qec", true), ("sh", "-c", false)] {
        let mut shell = Command::from(for_cluster(&cluster, Path::new(program)));
        shell.args([flags, commands]).env("TERM", "xterm").env("SHELL", "/bin/sh").env_remove("NO_COLOR");
        let output = shell.current_dir(cluster.dir()).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        for doing in ["saving", "checking", "restoring"] {
            assert_eq!(said.contains(doing), is_shown, "{doing}: {said}");
        }
    }
}

#[test]
fn each_error_code_has_a_row_that_says_what_to_do() {
    let source = include_str!("../../controller/api/src/error.rs");
    let (_, variants) = source.split_once("pub enum ApiErrorKind {").unwrap();
    let lines = variants.lines().take_while(|line| *line != "}");
    let names = lines.filter_map(|line| line.trim().strip_suffix(','));
    let codes: Vec<&str> = names.filter(|name| name.chars().all(char::is_alphabetic)).collect();
    assert!(codes.contains(&"NoLeader"));
    for code in codes {
        let status = serde_json::from_value::<ApiErrorKind>(json!(code)).unwrap().http_status();
        let row = format!("| `{code}` | {status} |");
        assert!(
            include_str!("../../docs/reference/errors.md").contains(&row),
            "docs/reference/errors.md lacks {row}"
        );
    }
}

#[tokio::test]
async fn cluster_status_shows_the_lag_also_if_a_follower_is_asked() {
    let cluster = Cluster::builder().drones(0).start().await;
    for url in cluster.urls() {
        wait_until("each member has a lag", LONG, async || {
            let mut status = Command::from(for_cluster(&cluster, &binary("holdfast")));
            let output =
                status.args(["--controller", &url, "cluster", "status", "--json"]).output().await.unwrap();
            let shown: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if (0..3).all(|index| shown["members"][index]["lag"].is_u64()) { Ok(()) } else { Err(output) }
        })
        .await;
    }
}
