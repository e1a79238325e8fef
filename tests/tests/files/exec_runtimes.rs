//! One suite for commands, which runs in a process backend and in a container.

use super::exec::{Ended, finish, output_of, shell, sleeper, start, start_backend, wait_output};
use super::image::{IMAGE_UID, Image};
use super::key::Key;
use super::service::plan;
use super::site::FilesCluster;
use holdfast_api::exec::{ExecRequest, TerminalSize};
use holdfast_client::Execution;
use holdfast_tests::harness::{Cluster, LONG};
use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};
use serde_json::json;
use tokio::time::timeout;

fn at_terminal(script: &str) -> ExecRequest {
    shell(script).with_stdin(true).with_terminal(TerminalSize { columns: 80, rows: 24 })
}

/// Starts a command, and waits until it prints `up`.
async fn start_up(site: &FilesCluster, request: &ExecRequest) -> Execution {
    let execution = start(site, request).await;
    wait_output(&execution, "up").await;
    execution
}

/// The start of a script that works in a new directory. All its processes inherit a lock there, so
/// `flock DIR/lock` waits until the last of them has ended.
fn locked(dir: &str) -> String {
    format!("mkdir {dir}; cd {dir}; exec 9>lock; flock 9")
}

async fn streams_and_exit_code_arrive_after_the_save(site: &FilesCluster, key: &Key) {
    let input: Vec<u8> = (0..1_u32 << 20).map(|at| (at % 251) as u8).collect();
    let copy = start(site, &shell("cat >large; cat large; echo problem >&2; exit 7").with_stdin(true)).await;
    assert!(copy.write(&input).await.unwrap());
    copy.end_input().await.unwrap();
    let Ended { stdout, stderr, code } = finish(copy).await;
    assert_eq!((stdout.len(), &stderr[..], code), (1 << 20, &b"problem\n"[..], Some(7)));
    assert!(stdout == input, "the output differs from the input");
    // Nothing else saves this key while it runs.
    let head = site.files(key).await.head.unwrap();
    assert!(head.bytes >= 1 << 20, "{head:?}");
    assert_eq!(output_of(site, "cat").await, "");
}

async fn directory_and_variables_apply(site: &FilesCluster) {
    let mut request =
        ExecRequest::new("k", ["sh", "-c", "echo \"$(pwd -P) $WORD $PORT $SESSION_BACKEND_KEY\""]);
    request.env = [("WORD", "a=b c"), ("PORT", "1")].map(|(name, value)| (name.into(), value.into())).into();
    let dir = output_of(site, "mkdir below; cd below; pwd -P").await;
    for (cwd, expected) in [("/dev", "/dev"), ("below", dir.as_str())] {
        let ended = finish(start(site, &request.clone().with_cwd(cwd)).await).await;
        assert_eq!(String::from_utf8_lossy(&ended.stdout), format!("{expected} a=b c 1 k\n"), "{ended:?}");
    }
    for request in [request.with_cwd("no-such-thing"), ExecRequest::new("k", ["no-such-thing"])] {
        let ended = finish(start(site, &request).await).await;
        // In a container, the code depends on the engine's version.
        assert!(matches!(ended.code, Some(126 | 127)), "{ended:?}");
        assert!(String::from_utf8_lossy(&ended.stderr).contains("no-such-thing"), "{ended:?}");
    }
}

async fn a_terminal_follows_its_size(site: &FilesCluster) {
    let script = r#"for size in '24 80' '40 100'; do
        until [ "$(stty size)" = "$size" ]; do sleep 0.1; done; echo "$TERM $size"
    done"#;
    let terminal = start(site, &at_terminal(script)).await;
    wait_output(&terminal, "xterm-256color 24 80\r\n").await;
    terminal.resize(TerminalSize { columns: 100, rows: 40 }).await.unwrap();
    assert_eq!(finish(terminal).await.stdout, b"xterm-256color 40 100\r\n");
}

async fn a_terminal_passes_every_byte_and_erases_whole_characters(site: &FilesCluster) {
    let echo = start_up(site, &at_terminal("stty raw -echo -iexten; printf up; cat")).await;
    // Each control key must arrive without the help of a later one.
    for keys in (0..32).map(|key| vec![key]).chain([(0..=u8::MAX).collect()]) {
        assert!(echo.write(&keys).await.unwrap());
        let mut seen = Vec::new();
        while seen.len() < keys.len() {
            let read = timeout(LONG, echo.read()).await.unwrap_or_else(|_| panic!("{keys:?} is held back"));
            let output = read.unwrap();
            assert_eq!(output.exit, None);
            seen.extend(output.stdout);
        }
        assert_eq!(seen, keys);
    }
    echo.close().await.unwrap();

    let edit = start_up(site, &at_terminal("stty -echo; printf up; cat")).await;
    assert!(edit.write("no newline€\x7f".as_bytes()).await.unwrap());
    edit.end_input().await.unwrap();
    let ended = finish(edit).await;
    assert_eq!((&ended.stdout[..], ended.code), (&b"no newline"[..], Some(0)));
}

/// Starts three commands, each of which has the first half of a file that replaces a good one at its end.
async fn start_uploads(site: &FilesCluster, name: &str) -> Vec<Execution> {
    let receive = "sh -c 'read first; echo up; cat >new && mv new file'; echo done";
    let script = |kind: &str, before: &str| {
        format!("{}; echo good >file; {before} {receive}", locked(&format!("{name}-{kind}")))
    };
    let mut uploads = Vec::new();
    for request in [
        // `timeout` moves to a process group of its own.
        shell(&script("pipeline", "cat | timeout 600")).with_stdin(true),
        shell(&script("deaf", "trap '' HUP;")).with_stdin(true),
        at_terminal(&script("job", "set -m;")),
    ] {
        let upload = start(site, &request).await;
        assert!(upload.write(b"first\nhalf\n").await.unwrap());
        wait_output(&upload, "up").await;
        uploads.push(upload);
    }
    uploads
}

async fn assert_uploads_end_without_effect(site: &FilesCluster, name: &str) {
    let files =
        output_of(site, &format!("for dir in {name}-*; do flock $dir/lock cat $dir/file; done")).await;
    assert_eq!(files, "good\ngood\ngood", "{name}");
}

async fn a_closed_command_sees_no_end_of_input(site: &FilesCluster) {
    for upload in start_uploads(site, "closed").await {
        upload.close().await.unwrap();
    }
    assert_uploads_end_without_effect(site, "closed").await;
}

async fn a_closed_command_can_clean_up_and_is_then_killed_with_its_children(site: &FilesCluster) {
    let script = "(sleep 600 &); setsid sleep 600 &
        trap 'echo cleaning; echo HUP >signal' HUP; echo up; while :; do sleep 1; done";
    start_up(site, &shell(&format!("{}; {script}", locked("trap")))).await.close().await.unwrap();
    assert_eq!(output_of(site, "flock trap/lock cat trap/signal").await, "HUP");
}

async fn a_timeout_spares_no_child(site: &FilesCluster) {
    output_of(site, ": >timed").await;
    let script = "exec 9>timed; flock 9; nohup sleep 600 & setsid sleep 600 & trap '' HUP; sleep 600";
    let ended = finish(start(site, &shell(script).with_timeout_ms(2_000)).await).await;
    assert_eq!(ended.code, Some(124), "{ended:?}");
    output_of(site, "flock --nonblock timed sleep 0").await;
}

/// Starts one server from a command that returns, and one from a command that is interrupted. On request,
/// each writes more than a pipe holds to both of its streams.
async fn start_servers(site: &FilesCluster) {
    let serve =
        "nohup sh -c 'echo up; read go <request; cat ../large && cat ../large >&2 && echo served >result' &";
    let script = |dir: &str, rest: &str| format!("{}; mkfifo request; {serve} {rest}", locked(dir));
    output_of(site, &script("server-returned", "")).await;
    start_up(site, &shell(&script("server-closed", "wait")).with_stdin(true)).await.close().await.unwrap();
}

async fn assert_servers_work(site: &FilesCluster) {
    let script = "for dir in server-*; do echo >$dir/request; flock $dir/lock cat $dir/result; done";
    assert_eq!(output_of(site, script).await, "served\nserved");
}

async fn orphans_are_reaped(site: &FilesCluster) {
    output_of(site, "pid=$(sleep 0.2 & echo $!); while kill -0 $pid; do sleep 0.1; done").await;
}

/// `main_pid` expands to the id of a process of the backend.
async fn assert_commands_work(site: &mut FilesCluster, mut key: Key, uid: u32, main_pid: &str) -> String {
    key.config["grace_seconds"] = json!(600);
    let backend = start_backend(site, &key).await;
    assert_eq!(output_of(site, "echo $(id -u) $SESSION_BACKEND_ID").await, format!("{uid} {backend}"));
    let cgroups = output_of(site, &format!("cat /proc/{main_pid}/cgroup")).await;
    assert_eq!(output_of(site, "cat /proc/self/cgroup").await, cgroups);
    streams_and_exit_code_arrive_after_the_save(site, &key).await;
    tokio::join!(a_closed_command_can_clean_up_and_is_then_killed_with_its_children(site), async {
        start_servers(site).await;
        directory_and_variables_apply(site).await;
        a_terminal_follows_its_size(site).await;
        a_terminal_passes_every_byte_and_erases_whole_characters(site).await;
        a_closed_command_sees_no_end_of_input(site).await;
        a_timeout_spares_no_child(site).await;
        orphans_are_reaped(site).await;
    });
    for signal in [Signal::SIGHUP, Signal::SIGKILL] {
        let _uploads = start_uploads(site, signal.as_str()).await;
        site.cluster.drones[0].signal(signal);
        site.cluster.drones[0].wait(LONG).await;
        site.restart(0).await;
        assert_uploads_end_without_effect(site, signal.as_str()).await;
    }
    assert_servers_work(site).await;
    backend
}

/// The backend's grace period is longer than this waits.
async fn assert_stops_promptly(site: &FilesCluster, backend: &str) {
    let last = start_up(site, &shell("echo last >word; echo up; exec sleep 600")).await;
    site.end(backend).await;
    let ended = finish(last).await;
    assert!(ended.code > Some(128), "{ended:?}");
}

#[tokio::test]
async fn a_command_is_a_part_of_a_backend_of_processes() {
    let mut site = FilesCluster::start(plan().files()).await;
    let user = Uid::effective().is_root().then_some("nobody");
    let uid = user.map_or(Uid::effective(), |name| User::from_name(name).unwrap().unwrap().uid);
    let main_pid = "$(until [ -s pid ]; do sleep 0.1; done; cat pid)";
    let backend =
        assert_commands_work(&mut site, sleeper("echo $$ >pid", user), uid.as_raw(), main_pid).await;
    let said = site.holdfast(&["keys", "exec", "k", "--", "no-such-program"], 127).await;
    assert!(said.contains("no-such-program"), "{said}");
    assert_stops_promptly(&site, &backend).await;
}

#[tokio::test]
async fn a_command_is_a_part_of_a_container() {
    let programs = "sh cat flock id mkdir mkfifo mv nohup setsid sleep stty timeout";
    let Some(image) = Image::workspace(programs) else { return };
    let mut site = FilesCluster::start(image.on(Cluster::builder().controllers(1).files())).await;
    let mut key = sleeper("", None);
    key.config["executable"] = json!({"image": image.tag(), "pull_policy": "Never"});
    let backend = assert_commands_work(&mut site, key.clone(), IMAGE_UID, "1").await;
    assert_eq!(output_of(&site, "cat /proc/sys/kernel/hostname").await, "holdfast");
    assert_stops_promptly(&site, &backend).await;

    key.config["executable"]["init"] = json!(false);
    start_backend(&site, &key).await;
    assert_eq!(output_of(&site, "cat /proc/1/comm").await, "sleep");
}
