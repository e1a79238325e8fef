//! The elections of `docs/guides/any-language.md`, which use only HTTP and the standard libraries of Go and Java.

use super::checks::{assert_released, position};
use super::{plan, wait_for_waiters};
use futures::future::join_all;
use holdfast_client::Client;
use holdfast_tests::harness::{Cluster, LONG, SHORT, command, target_tmp, wait_slowly, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout_at};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/client/examples");
/// The ttl that both programs ask for.
const TTL_MS: u64 = 15_000;
/// The hard deadline of that ttl.
const HARD: Duration = Duration::from_millis(12_500);

#[derive(Debug, Clone, Copy)]
enum Language {
    Go,
    Java,
}

/// Compiles both programs into `dir`.
async fn compile(dir: &Path) {
    let mut go = Command::new("go");
    go.args(["build", "-o"]).arg(dir.join("election")).arg(format!("{EXAMPLES}/election.go"));
    let mut java = Command::new("javac");
    java.arg("-d").arg(dir).arg(format!("{EXAMPLES}/Election.java"));
    for mut compiler in [go, java] {
        let output = compiler.output().await;
        let output = output.expect("Go and a JDK, which `.ci/prerequisites.sh long` installs");
        assert!(output.status.success(), "{output:?}");
    }
}

/// A running election, which writes its output to files.
struct Candidate {
    key: &'static str,
    name: String,
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Candidate {
    fn start(language: Language, key: &'static str, urls: &[String], dir: &Path) -> Self {
        let name = format!("{language:?}-on-{key}");
        let stdout = dir.join(format!("{name}.out"));
        let stderr = dir.join(format!("{name}.log"));
        let (program, arguments) = match language {
            Language::Go => (dir.join("election"), vec![]),
            Language::Java => ("java".into(), vec!["-cp", dir.to_str().unwrap(), "Election"]),
        };
        let child = Command::from(command(&program, None))
            .args(arguments)
            .args([key, name.as_str()])
            .env("HOLDFAST_CONTROLLER", urls.join(","))
            .stdout(File::create(&stdout).unwrap())
            .stderr(File::create(&stderr).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self { key, name, child, stdout, stderr }
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.stdout).unwrap()
    }

    fn log(&self) -> String {
        format!("{} logged:\n{}", self.name, fs::read_to_string(&self.stderr).unwrap())
    }

    /// Waits until the candidate works under the key's token, and returns the token.
    async fn elected(&self, client: &Client) -> u64 {
        wait_until(&format!("{} leads", self.name), LONG, async || {
            if self.printed().ends_with('\n') { Ok(()) } else { Err(self.log()) }
        })
        .await;
        let key = client.get_key(self.key, "").await.unwrap();
        assert_eq!(self.printed(), format!("leading with token {}\n", key.token));
        assert_eq!((key.holder.as_ref(), key.ttl_ms), (Some(&self.name), Some(TTL_MS)));
        key.token
    }

    /// Waits for a renewal a whole ttl after the latest one, so the present lease cannot explain it.
    async fn assert_keeps_leading(&self, client: &Client, token: u64) {
        let expiry = async || {
            let key = client.get_key(self.key, "").await.ok().filter(|key| key.token == token);
            key.unwrap_or_else(|| panic!("the key is lost; {}", self.log())).expires_at
        };
        let goal = expiry().await + TTL_MS;
        wait_slowly(&format!("{} renews", self.name), LONG, async || {
            let expires_at = expiry().await;
            if expires_at >= goal { Ok(()) } else { Err(expires_at) }
        })
        .await;
        assert_eq!(self.printed(), format!("leading with token {token}\n"), "{}", self.log());
    }

    /// Checks that the work has stopped and the process has exited by `deadline`.
    async fn exit(&mut self, deadline: Instant) -> ExitStatus {
        let status = timeout_at(deadline, self.child.wait()).await;
        let status = status.unwrap_or_else(|_| panic!("no exit in time; {}", self.log())).unwrap();
        assert!(self.printed().ends_with("\nstopped\n"), "{}", self.log());
        status
    }
}

async fn assert_no_change(cluster: &Cluster, leaders: &[Candidate], tokens: &[u64], standbys: &[Candidate]) {
    let client = cluster.client();
    let leading = leaders.iter().zip(tokens);
    join_all(leading.map(|(leader, token)| leader.assert_keeps_leading(&client, *token))).await;
    for standby in standbys {
        assert_eq!(standby.printed(), "", "{} leads beside the holder", standby.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn go_and_java_outlast_a_frozen_controller_and_a_killed_leader_and_end_in_an_outage() {
    let programs = tempfile::tempdir_in(target_tmp()).unwrap();
    compile(programs.path()).await;
    let mut cluster = plan(3).start().await;
    let client = cluster.client();
    let frozen = cluster.leader().await;
    let mut urls = cluster.urls();
    urls.rotate_left(frozen);
    let start = |(language, key)| Candidate::start(language, key, &urls, programs.path());
    let mut leaders = [(Language::Go, "a"), (Language::Java, "b")].map(start);
    let tokens = join_all(leaders.iter().map(|leader| leader.elected(&client))).await;
    let mut standbys = [(Language::Java, "a"), (Language::Go, "b")].map(start);
    wait_for_waiters(&cluster, &urls, standbys.len()).await;

    cluster.controllers[frozen].signal(Signal::SIGSTOP);
    assert_no_change(&cluster, &leaders, &tokens, &standbys).await;
    cluster.controllers[frozen].signal(Signal::SIGCONT);
    cluster.wait_controller(frozen).await;

    // The candidates went from the frozen controller to this one.
    let killed = (frozen + 1) % 3;
    cluster.make_leader(killed).await;
    cluster.controllers[killed].kill9();
    assert_no_change(&cluster, &leaders, &tokens, &standbys).await;

    for (leader, standby) in leaders.iter_mut().zip(&standbys) {
        let key = client.get_key(leader.key, "").await.unwrap();
        let from = position(&client).await;
        kill(Pid::from_raw(leader.child.id().unwrap().cast_signed()), Signal::SIGTERM).unwrap();
        assert_released(&client, from, &key).await;
        let status = leader.exit(Instant::now() + SHORT).await;
        assert!(matches!(status.code(), Some(0 | 143)), "{status}; {}", leader.log());
        assert!(standby.elected(&client).await > key.token);
    }

    // The release hangs at the frozen controllers, so only the watchdog can end a process in time.
    for offset in [1, 2] {
        cluster.controllers[(killed + offset) % 3].signal(Signal::SIGSTOP);
    }
    let deadline = Instant::now() + HARD;
    for leader in &mut standbys {
        assert_eq!(leader.exit(deadline).await.code(), Some(1), "{}", leader.log());
        assert!(leader.log().contains("ending the process"), "{}", leader.log());
    }
}
