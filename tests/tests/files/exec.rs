//! Commands that run in a key's backend.

use super::key::Key;
use super::service::plan;
use super::site::FilesCluster;
use holdfast_api::exec::ExecRequest;
use holdfast_api::{BackendStatus, TerminationReason};
use holdfast_client::Execution;
use holdfast_tests::harness::{Cluster, LONG};
use serde_json::json;
use std::fs::File;
use tokio::time::timeout;

#[derive(Debug, Default)]
pub struct Ended {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub code: Option<i32>,
}

/// The key `k`, whose backend runs `script` and then does nothing.
pub fn sleeper(script: &str, user: Option<&str>) -> Key {
    let mut key = Key::new("k", json!({"command": ["sleep", "600"], "user": user}));
    key.config["ready"] = json!("none");
    key.script = script.to_owned();
    key
}

/// Starts the key, and returns the id of its backend once that is ready.
pub async fn start_backend(site: &FilesCluster, key: &Key) -> String {
    let id = site.connect(key).await;
    site.cluster.assert_ready(&id).await;
    id
}

/// Runs in the directory of the key `k`, if that has one.
pub fn shell(script: &str) -> ExecRequest {
    ExecRequest::new("k", ["sh", "-c", &format!("cd \"${{HOLDFAST_FILES_DIR:-.}}\"\n{script}")])
}

pub async fn start(site: &FilesCluster, request: &ExecRequest) -> Execution {
    site.cluster.client().exec(request).await.unwrap()
}

pub async fn finish(execution: Execution) -> Ended {
    let mut ended = Ended::default();
    loop {
        let output = timeout(LONG, execution.read()).await.expect("the command ends").unwrap();
        ended.stdout.extend(output.stdout);
        ended.stderr.extend(output.stderr);
        if let Some(exit) = output.exit {
            assert_eq!(exit.problem, None);
            execution.close().await.unwrap();
            return Ended { code: exit.code, ..ended };
        }
    }
}

/// Runs a script in the backend of the key `k`. It must succeed.
pub async fn output_of(site: &FilesCluster, script: &str) -> String {
    let Ended { stdout, stderr, code } = finish(start(site, &shell(script)).await).await;
    assert_eq!(code, Some(0), "{script}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap().trim().to_owned()
}

pub async fn wait_output(execution: &Execution, text: &str) {
    let mut seen = String::new();
    while !seen.contains(text) {
        let output = timeout(LONG, execution.read()).await.expect(text).unwrap();
        seen += &String::from_utf8_lossy(&output.stdout);
        assert!(output.exit.is_none(), "{output:?} after {seen:?}");
    }
}

#[tokio::test]
async fn a_command_wakes_its_key_and_keeps_it_awake_until_it_ends() {
    let site = FilesCluster::start(plan().files()).await;
    let mut key = sleeper("", None);
    key.config["max_idle_seconds"] = json!(4);
    site.templates("put", "app", &key, 0).await;
    let script = "sleep 7; echo backend=$SESSION_BACKEND_ID";
    let said = site.holdfast(&["keys", "exec", "k", "--template", "app", "--", "sh", "-c", script], 0).await;
    let id = said.lines().find_map(|line| line.strip_prefix("backend=")).expect(&said);
    let backend = site.cluster.wait_status(id, BackendStatus::Terminated).await;
    assert_eq!(backend.termination_reason, Some(TerminationReason::Swept));
}

#[tokio::test]
async fn a_command_waits_out_a_slow_start() {
    let site = FilesCluster::start(plan().files()).await;
    let mut key = Key::plain(&site.cluster, "k");
    key.script = "sleep 5; touch migrated".to_owned();
    site.connect(&key).await;
    assert_eq!(output_of(&site, "ls migrated").await, "migrated");
}

#[tokio::test]
async fn a_command_outlasts_the_leader_but_not_its_key_and_a_drone_can_refuse_it() {
    let mut site = FilesCluster { cluster: Cluster::builder().start().await };
    let first = site.cluster.connect_ready("first").await.backend_id;
    let echo = start(&site, &ExecRequest::new("first", ["cat"]).with_stdin(true)).await;
    assert!(echo.write(b"before ").await.unwrap());
    let leader = site.cluster.leader().await;
    site.cluster.controllers[leader].kill9();
    site.cluster.leader_other_than(leader).await;
    assert!(echo.write(b"after").await.unwrap());
    echo.end_input().await.unwrap();
    assert_eq!(finish(echo).await.stdout, b"before after");
    site.end(&first).await;

    let request = site.cluster.backend().request_with_ttl("k", 10_000);
    let backend = site.cluster.client().connect_key(&request).await.unwrap().backend_id;
    site.cluster.assert_ready(&backend).await;
    let path = site.cluster.dir().join("command.lock");
    let script = format!("trap '' HUP TERM; exec 9>'{}'; flock 9; echo up; exec sleep 120", path.display());
    let stubborn = start(&site, &shell(&script)).await;
    wait_output(&stubborn, "up").await;
    let lock = File::open(path).unwrap();
    assert!(lock.try_lock().is_err());
    site.cluster.drones[0].kill9();
    site.cluster.wait_free("k").await;
    lock.try_lock().expect("the command has ended before its key is free");

    site.cluster.drones[0].set_env("HOLDFAST_NO_EXEC", "true");
    site.restart(0).await;
    site.cluster.connect_ready("last").await;
    let said = site.holdfast(&["keys", "exec", "last", "--", "true"], 1).await;
    assert!(said.contains("it runs with --no-exec"), "{said}");
}
