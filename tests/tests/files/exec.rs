//! Commands that run in a key's backend.

use super::image::{IMAGE_UID, Image};
use super::key::Key;
use super::service::plan;
use super::site::Site;
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_api::{BackendStatus, TerminationReason};
use holdfast_client::Execution;
use holdfast_tests::harness::{Cluster, LONG};
use nix::unistd::{Uid, User};
use serde_json::json;
use std::fs::File;
use tokio::time::timeout;

#[derive(Debug, Default)]
struct Ended {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    code: Option<i32>,
}

/// The key `k`, whose backend runs `script` and then does nothing.
pub fn sleeper(script: &str, user: Option<&str>) -> Key {
    let mut key = Key::new("k", json!({"command": ["sleep", "600"], "user": user}));
    key.config["ready"] = json!("none");
    key.script = script.to_owned();
    key
}

/// Starts the key, and returns the id of its backend once that is ready.
pub async fn start_backend(site: &Site, key: &Key) -> String {
    let id = site.connect(key).await;
    site.cluster.assert_ready(&id).await;
    id
}

/// Runs in the directory of the key `k`, if that has one.
fn shell(script: &str) -> ExecRequest {
    ExecRequest::new("k", ["sh", "-c", &format!("cd \"${{HOLDFAST_FILES_DIR:-.}}\"\n{script}")])
}

async fn start(site: &Site, request: &ExecRequest) -> Execution {
    site.cluster.client().exec(request).await.unwrap()
}

async fn finish(execution: Execution) -> Ended {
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
pub async fn output_of(site: &Site, script: &str) -> String {
    let Ended { stdout, stderr, code } = finish(start(site, &shell(script)).await).await;
    assert_eq!(code, Some(0), "{script}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap().trim().to_owned()
}

async fn wait_output(execution: &Execution, text: &str) {
    let mut seen = String::new();
    while !seen.contains(text) {
        let output = timeout(LONG, execution.read()).await.expect(text).unwrap();
        seen += &String::from_utf8_lossy(&output.stdout);
        assert!(output.exit.is_none(), "{output:?} after {seen:?}");
    }
}

/// What holds for both runtimes. `main_pid` expands to the id of a process of the backend.
async fn assert_commands_work(site: &Site, key: &Key, backend: &str, uid: u32, main_pid: &str) {
    assert_eq!(output_of(site, "echo $(id -u) $SESSION_BACKEND_ID").await, format!("{uid} {backend}"));
    let cgroups = output_of(site, &format!("cat /proc/{main_pid}/cgroup")).await;
    assert_eq!(output_of(site, "cat /proc/self/cgroup").await, cgroups);

    let input: Vec<u8> = (0..1_u32 << 20).map(|at| (at % 251) as u8).collect();
    let copy = start(site, &shell("cat >large; cat large; echo problem >&2; exit 7").with_stdin(true)).await;
    assert!(copy.write(&input).await.unwrap());
    copy.end_input().await.unwrap();
    let Ended { stdout, stderr, code } = finish(copy).await;
    assert_eq!(
        (stdout.len(), String::from_utf8(stderr).unwrap().as_str(), code),
        (1 << 20, "problem\n", Some(7))
    );
    assert!(stdout == input, "the output differs from the input");
    // Nothing else saves this key while it runs.
    let head = site.files(key).await.head.unwrap();
    assert!(head.bytes >= 1 << 20, "{head:?}");

    let script = r#"for size in '24 80' '40 100'; do
        until [ "$(stty size)" = "$size" ]; do sleep 0.1; done; echo "$TERM $size"
    done"#;
    let request = shell(script).with_stdin(true).with_terminal(TerminalSize { columns: 80, rows: 24 });
    let terminal = start(site, &request).await;
    wait_output(&terminal, "xterm-256color 24 80\r\n").await;
    terminal.resize(TerminalSize { columns: 100, rows: 40 }).await.unwrap();
    assert_eq!(finish(terminal).await.stdout, b"xterm-256color 40 100\r\n");

    // The shell would die of SIGPIPE if it reported the end of `sleep`.
    let script = "exec 2>/dev/null; trap 'echo HUP >signal; exit' HUP; echo up; while :; do sleep 0.1; done";
    let closed = start(site, &shell(script)).await;
    wait_output(&closed, "up").await;
    closed.close().await.unwrap();
    assert_eq!(output_of(site, "until [ -s signal ]; do sleep 0.1; done; cat signal").await, "HUP");
}

#[tokio::test]
async fn a_command_is_a_part_of_a_backend_of_processes() {
    let site = Site::start(plan().files()).await;
    let user = Uid::effective().is_root().then_some("nobody");
    let uid = user.map_or(Uid::effective(), |name| User::from_name(name).unwrap().unwrap().uid);
    let key = sleeper("echo $$ >pid", user);
    let backend = start_backend(&site, &key).await;
    let main_pid = "$(until [ -s pid ]; do sleep 0.1; done; cat pid)";
    assert_commands_work(&site, &key, &backend, uid.as_raw(), main_pid).await;
    let said = site.holdfast(&["keys", "exec", "k", "--", "no-such-program"], 127).await;
    assert!(said.contains("no-such-program"), "{said}");

    let at_terminal =
        ExecRequest::new("k", ["cat"]).with_stdin(true).with_terminal(TerminalSize { columns: 80, rows: 24 });
    let cat = start(&site, &at_terminal).await;
    assert!(cat.write(b"no newline").await.unwrap());
    cat.end_input().await.unwrap();
    assert_eq!(finish(cat).await.code, Some(0));

    // Its write is in the final save.
    let last = start(&site, &shell("echo last >word; echo up; exec sleep 120")).await;
    wait_output(&last, "up").await;
    site.end(&backend).await;
    let ended = finish(last).await;
    assert!(ended.code > Some(128), "{ended:?}");
}

#[tokio::test]
async fn a_command_is_a_part_of_a_container() {
    let Some(image) = Image::with_programs("sh cat id sleep stty") else { return };
    let site = Site::start(image.on(Cluster::builder().controllers(1).files())).await;
    let mut key = Key::container(&image.tag());
    key.name = "k".to_owned();
    let backend = start_backend(&site, &key).await;
    assert_commands_work(&site, &key, &backend, IMAGE_UID, "1").await;
    assert_eq!(output_of(&site, "cat /proc/sys/kernel/hostname").await, "holdfast");
    // The code depends on the engine's version.
    let missing = finish(start(&site, &ExecRequest::new("k", ["no-such-program"])).await).await;
    assert!(matches!(missing.code, Some(126 | 127)), "{missing:?}");
}

#[tokio::test]
async fn a_command_wakes_its_key_and_keeps_it_awake_until_it_ends() {
    let site = Site::start(plan().files()).await;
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
async fn a_command_outlasts_the_leader_but_not_its_key_and_a_drone_can_refuse_it() {
    let mut site = Site { cluster: Cluster::builder().start().await };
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
