//! `holdfast dev` with stand-ins for the other programs: what it starts, and that no process outlives it.

use axum::Router;
use axum::http::StatusCode;
use axum::routing::{get, post};
use holdfast_test_support::dev_base_port;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::time::{sleep, timeout};

/// No step of a test takes longer, unless it hangs.
const STEP_MAX: Duration = Duration::from_secs(30);

/// Not a test, but the program that stands in for a controller, a drone or the proxy. As a controller it forms a cluster
/// once, writes the request to a file, and answers that it and its drones are ready. Its store is claimed unless the file
/// `unclaimed` exists. As a drone it waits for SIGTERM. As the proxy it only listens. Without `STAND_IN` it does nothing, since `make test-soak` runs all ignored tests.
#[tokio::test]
#[ignore = "run by the other tests, as a child process"]
async fn stand_in() {
    let Ok(args) = std::env::var("STAND_IN") else { return };
    let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
    let flag = |name: &str| args.iter().position(|arg| arg == name).and_then(|at| args.get(at + 1)).cloned();
    assert!(std::env::var_os("HOLDFAST_DATA_DIR").is_none(), "the children inherit settings of dev");
    let Some(listen) = flag("--listen") else {
        // At its end it prints whether the controllers still listen.
        let mut terminate =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
        std::fs::create_dir_all(flag("--data-dir").unwrap()).unwrap();
        terminate.recv().await;
        let urls = flag("--controller").unwrap();
        let there = |url: &str| std::net::TcpStream::connect(url.trim_start_matches("http://")).is_ok();
        println!("asked to end, controllers there: {}", urls.split(',').all(there));
        return;
    };
    if flag("--data-dir").is_none() {
        let listener = tokio::net::TcpListener::bind(listen).await.unwrap();
        axum::serve(listener, Router::new()).await.unwrap();
        return;
    }
    let drones = r#"{"drones":[{"id":1,"name":"dr-a","cluster":"CLUSTER","pool":"","ready":true,
        "draining":false,"backend_count":0,"version":"0"}]}"#
        .replace("CLUSTER", &flag("--default-cluster").unwrap());
    let formed = Path::new(&flag("--data-dir").unwrap()).join("formed");
    let init = move |asked: String| async move {
        if formed.exists() {
            let refused = r#"{"id":"e","kind":"AlreadyInitialised","message":"it is a member already"}"#;
            return (StatusCode::CONFLICT, refused);
        }
        std::fs::create_dir_all(formed.parent().unwrap()).unwrap();
        std::fs::write(&formed, asked).unwrap();
        (StatusCode::OK, r#"{"cluster_id":"c","members":[]}"#)
    };
    let unclaimed = Path::new(&flag("--data-dir").unwrap()).with_file_name("unclaimed");
    // A drone is ready only once its store is claimed.
    let drones = move || async move {
        if unclaimed.exists() { drones.replace(r#""ready":true"#, r#""ready":false"#) } else { drones }
    };
    let app = Router::new()
        .route("/ctrl/files/status", get(|| async { r#"{"in_use":false,"copies":0,"controllers":[]}"# }))
        .route("/ctrl/cluster/init", post(init))
        .route("/ctrl/ready", get(|| async { "{}" }))
        .route("/ctrl/drones", get(drones));
    let listener = holdfast_sockets::listen(listen.parse().unwrap()).unwrap();
    axum::serve(listener, app).await.unwrap();
}

/// A directory with the real `holdfast` and the stand-ins, and a free base port.
struct Installation {
    dir: TempDir,
    base_port: u16,
}

impl Installation {
    fn new(controller_script: Option<&str>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(env!("CARGO_BIN_EXE_holdfast"), dir.path().join("holdfast")).unwrap();
        let this = std::env::current_exe().unwrap();
        let stand_in = format!(
            "#!/bin/sh\nSTAND_IN=\"$*\" exec {} --ignored --exact dev::stand_in --nocapture\n",
            this.display()
        );
        let script = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        };
        script("holdfast-controller", controller_script.unwrap_or(&stand_in));
        script("holdfast-drone", &stand_in);
        script("holdfast-proxy", &stand_in);
        Self { dir, base_port: dev_base_port() }
    }

    fn data(&self) -> std::path::PathBuf {
        self.dir.path().join("data")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.dir.path().join("holdfast"));
        command
            .args(["dev", "--base-port", &self.base_port.to_string()])
            .args(args)
            .env("HOLDFAST_DATA_DIR", "/must/not/be/passed/on")
            .env("TMPDIR", self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Starts `dev` and waits for its summary.
    async fn start(&self, args: &[&str]) -> Dev {
        let mut child = self.command(&[args, &["--json"]].concat()).spawn().unwrap();
        let mut stdout = child.stdout.take().unwrap();
        let mut text = Vec::new();
        let summary = timeout(STEP_MAX, async {
            loop {
                if let Ok(summary) = serde_json::from_slice::<Value>(&text) {
                    return summary;
                }
                assert_ne!(stdout.read_buf(&mut text).await.unwrap(), 0, "it ended");
            }
        })
        .await
        .expect("no summary");
        let stderr = BufReader::new(child.stderr.take().unwrap()).lines();
        Dev { child, summary, stderr, _stdout: stdout }
    }
}

struct Dev {
    child: Child,
    summary: Value,
    stderr: Lines<BufReader<ChildStderr>>,
    _stdout: ChildStdout,
}

impl Dev {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().unwrap().try_into().unwrap()), signal).unwrap();
    }

    /// The children's pids: controllers, drones, the proxy.
    fn pids(&self) -> Vec<i32> {
        let of = |what: &str| self.summary[what].as_array().unwrap().clone();
        let all = [of("controllers"), of("drones"), vec![self.summary["proxy"].clone()]].concat();
        all.iter().map(|child| i32::try_from(child["pid"].as_i64().unwrap()).unwrap()).collect()
    }

    async fn code(&mut self) -> Option<i32> {
        timeout(STEP_MAX, self.child.wait()).await.expect("it hangs").unwrap().code()
    }

    async fn line(&mut self) -> String {
        timeout(STEP_MAX, self.stderr.next_line()).await.expect("silence").unwrap().unwrap_or_default()
    }
}

fn alive(pid: i32) -> bool {
    // A zombie that its new parent has not reaped yet is not alive.
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.rsplit(')').next().unwrap_or_default().trim_start().starts_with('Z'))
}

async fn wait_until_gone(pids: &[i32]) {
    timeout(STEP_MAX, async {
        while pids.iter().any(|pid| alive(*pid)) {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .expect("a child outlives dev");
}

/// Waits until the drone's stand-in listens for signals.
async fn wait_for_drone(data: &Path) {
    timeout(STEP_MAX, async {
        while !data.join("drone-1").exists() {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await
    .expect("no drone");
}

fn entries(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn dev_runs_until_a_signal_and_leaves_no_process() {
    let installation = Installation::new(None);
    let data = installation.data();
    let mut dev = installation.start(&["--data-dir", data.to_str().unwrap()]).await;
    let pids = dev.pids();
    assert_eq!(pids.len(), 5);
    assert!(pids.iter().all(|pid| alive(*pid)));
    wait_for_drone(&data).await;
    let first = &dev.summary["controllers"][0];
    assert_eq!(first["url"], format!("http://127.0.0.1:{}", installation.base_port + 1));
    dev.signal(Signal::SIGINT);
    assert_eq!(dev.code().await, Some(0));
    assert!(!pids.iter().any(|pid| alive(*pid)));
    // The drone got SIGTERM, not SIGKILL, and the directory is kept.
    let log = std::fs::read_to_string(data.join("drone-1.log")).unwrap();
    assert!(log.contains("asked to end, controllers there: true"), "{log}");
    assert_eq!(
        entries(&data),
        [
            "controller-1",
            "controller-1.log",
            "controller-2.log",
            "controller-3.log",
            "drone-1",
            "drone-1.log",
            "mounts",
            "proxy.log"
        ]
    );
}

#[tokio::test]
async fn cluster_ready_waits_until_the_store_is_claimed() {
    let installation = Installation::new(None);
    let data = installation.data();
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("unclaimed"), "").unwrap();
    let _dev = installation.command(&["--data-dir", data.to_str().unwrap()]).spawn().unwrap();
    wait_for_drone(&data).await;
    let url = format!("http://localhost:{}", installation.base_port + 2);
    let ready = async |timeout: &str| {
        let mut ready = Command::new(env!("CARGO_BIN_EXE_holdfast"));
        ready.args(["--controller", &url, "--timeout", timeout, "cluster", "ready"]).output().await.unwrap()
    };
    let early = ready("0s").await;
    assert_eq!(early.status.code(), Some(1), "{early:?}");
    assert!(String::from_utf8_lossy(&early.stderr).contains("still starting"), "{early:?}");
    std::fs::remove_file(data.join("unclaimed")).unwrap();
    assert!(ready("30s").await.status.success());
}

#[tokio::test]
async fn the_first_controller_forms_the_cluster_once() {
    let installation = Installation::new(None);
    let data = installation.data();
    let args = ["--controllers", "2", "--drones", "0", "--data-dir", data.to_str().unwrap()];
    let lease = ["--lease", "renew=1s,soft=2s,hard=3s,expiry=5s"];
    let mut asked = String::new();
    // The second time the directories belong to a cluster already.
    for args in [[&args[..], &lease].concat(), args.to_vec()] {
        let mut dev = installation.start(&args).await;
        asked = std::fs::read_to_string(data.join("controller-1/formed")).unwrap();
        dev.signal(Signal::SIGTERM);
        assert_eq!(dev.code().await, Some(0));
    }
    let asked: Value = serde_json::from_str(&asked).unwrap();
    let members: Vec<_> = (101..=102).map(|n| format!("127.0.0.1:{}", installation.base_port + n)).collect();
    assert_eq!((&asked["members"], &asked["lease"]["expiry_ms"]), (&json!(members), &json!(5_000)));
    assert!(!data.join("controller-2/formed").exists(), "only the first one is asked");
}

#[tokio::test]
async fn the_controllers_keep_the_files_unless_the_data_directory_has_a_store() {
    let installation = Installation::new(None);
    let data = installation.data();
    let store = async || {
        let args = ["--controllers", "1", "--drones", "0", "--data-dir", data.to_str().unwrap()];
        let mut dev = installation.start(&args).await;
        dev.signal(Signal::SIGTERM);
        assert_eq!(dev.code().await, Some(0));
        dev.summary["files_store"].as_str().unwrap().to_owned()
    };
    assert_eq!(store().await, "cluster://");
    assert_eq!(store().await, "cluster://", "a second run must not change the store");
    std::fs::create_dir(data.join("files-store")).unwrap();
    let kept = store().await;
    assert!(kept.starts_with("file:///") && kept.ends_with("/data/files-store"), "{kept}");
}

#[tokio::test]
async fn a_temporary_data_directory_is_removed_at_the_end() {
    let installation = Installation::new(None);
    let mut dev = installation.start(&["--controllers", "1"]).await;
    let dir = dev.summary["data_dir"].as_str().unwrap().to_owned();
    assert!(Path::new(&dir).join("controller-1.log").exists());
    dev.signal(Signal::SIGTERM);
    assert_eq!(dev.code().await, Some(0));
    assert!(!Path::new(&dir).exists());
}

#[tokio::test]
async fn a_child_that_ends_by_itself_is_reported_and_the_others_continue() {
    let installation = Installation::new(None);
    let mut dev = installation.start(&["--controllers", "2"]).await;
    let pids = dev.pids();
    kill(Pid::from_raw(pids[1]), Signal::SIGKILL).unwrap();
    let line = dev.line().await;
    assert!(line.starts_with("controller 2 (pid ") && line.contains("killed by SIGKILL"), "{line}");
    assert!(alive(pids[0]) && alive(pids[2]));
    dev.signal(Signal::SIGTERM);
    assert_eq!(dev.code().await, Some(0));
    wait_until_gone(&pids).await;
}

#[tokio::test]
async fn the_children_of_a_killed_dev_end() {
    let installation = Installation::new(None);
    let data = installation.data();
    let mut dev = installation.start(&["--data-dir", data.to_str().unwrap()]).await;
    let pids = dev.pids();
    wait_for_drone(&data).await;
    dev.signal(Signal::SIGKILL);
    dev.code().await;
    wait_until_gone(&pids).await;
    // The drone got SIGTERM, so it could end its backends.
    let log = std::fs::read_to_string(data.join("drone-1.log")).unwrap();
    assert!(log.contains("asked to end"), "{log}");
}

#[tokio::test]
async fn dev_refuses_a_data_directory_whose_name_is_not_utf_8() {
    let installation = Installation::new(None);
    let data = installation.dir.path().join(OsStr::from_bytes(b"caf\xe9"));
    let output = installation.command(&["--data-dir"]).arg(&data).output();
    let output = timeout(STEP_MAX, output).await.expect("it runs").unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("data-dir must be UTF-8"), "{output:?}");
    assert!(!data.exists());
}

#[tokio::test]
async fn dev_prints_the_log_of_a_controller_that_does_not_start() {
    let installation = Installation::new(Some("#!/bin/sh\necho 'no such disk' >&2\nexit 7\n"));
    let output = timeout(STEP_MAX, installation.command(&[]).output()).await.expect("it hangs").unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr.contains("exit code 7") && stderr.contains("no such disk"), "{stderr}");
    assert!(!entries(installation.dir.path()).iter().any(|name| name.starts_with("holdfast-dev-")));
}

#[tokio::test]
async fn a_port_in_use_is_named_before_anything_starts() {
    let installation = Installation::new(None);
    let _taken = TcpListener::bind(("127.0.0.1", installation.base_port + 102)).unwrap();
    let output = timeout(STEP_MAX, installation.command(&[]).output()).await.expect("it hangs").unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr.contains(&format!("127.0.0.1:{} cannot be used", installation.base_port + 102)),
        "{stderr}"
    );
}
