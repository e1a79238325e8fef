//! Every client as a process with the same behaviour, so that a scenario is written once.
//!
//! The libraries are driven by `test-locker`, `locker.py` and `locker.mjs`, which take these arguments:
//!
//! - `hold KEY SECONDS` waits for the key (`Infinity` is forever), prints its token and holds it. SIGTERM cancels the wait in
//!   the way of the language, or releases the key. An error goes to standard error, and the exit code is then 1.
//! - `watch KEY` prints the kind of each event.
//!
//! Like the command line, `hold` retries a request for `HOLDFAST_TIMEOUT`, such as `30s`.

use holdfast_tests::harness::{Namespace, SHORT, binary, command};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, timeout_at};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lock_scenarios");
const PYTHON_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/client/python/src");
/// How long all clients retry a request by default, in seconds.
const RETRY_S_DEFAULT: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Rust,
    /// `holdfast run`.
    Run,
    /// `holdfast lock acquire`, which exits once it has the key.
    Lock,
    Python,
    Asyncio,
    JavaScript,
}

pub const KINDS: [Kind; 6] =
    [Kind::Rust, Kind::Run, Kind::Lock, Kind::Python, Kind::Asyncio, Kind::JavaScript];

#[derive(Debug, Clone, Copy)]
pub enum Wait {
    Seconds(u64),
    Forever,
}

/// The name of a client's key among those of a group.
pub fn key_of(group: &str, kind: Kind) -> String {
    format!("{group}-{kind:?}")
}

/// How clients reach the cluster.
#[derive(Debug)]
pub struct Route {
    pub urls: Vec<String>,
    pub namespace: Option<Namespace>,
}

impl Route {
    pub fn to(urls: Vec<String>) -> Self {
        Self { urls, namespace: None }
    }

    /// Starts all clients, each with its own key of the group.
    pub fn hold_all(&self, group: &str, wait: Wait) -> Vec<Locker> {
        self.hold_all_retrying(group, wait, RETRY_S_DEFAULT)
    }

    /// As [`Self::hold_all`], with another deadline for the retries of a request.
    pub fn hold_all_retrying(&self, group: &str, wait: Wait, retry_s: u64) -> Vec<Locker> {
        KINDS.map(|kind| self.hold(kind, &key_of(group, kind), wait, retry_s)).into()
    }

    fn hold(&self, kind: Kind, key: &str, wait: Wait, retry_s: u64) -> Locker {
        let start = |arguments: &[&str]| self.spawn(kind, key, arguments, retry_s);
        let (seconds, duration) = match wait {
            Wait::Seconds(seconds) => (seconds.to_string(), format!("{seconds}s")),
            Wait::Forever => ("Infinity".to_owned(), "24h".to_owned()),
        };
        let work = ["--", "sh", "-c", "echo $SESSION_BACKEND_FENCING_TOKEN; exec sleep 3600"];
        let run = |flags: &[&str]| start(&[&["run", "--key", key][..], flags, &work].concat());
        match (kind, wait) {
            (Kind::Run, Wait::Seconds(0)) => run(&[]),
            (Kind::Run, Wait::Seconds(_)) => run(&["--wait-timeout", &duration]),
            (Kind::Run, Wait::Forever) => run(&["--wait"]),
            (Kind::Lock, _) => start(&["lock", "acquire", key, "--wait", &duration]),
            _ => start(&["hold", key, &seconds]),
        }
    }

    /// Starts a watch of each key of the group, by the client whose key it is.
    pub fn watch_all(&self, group: &str) -> Vec<Locker> {
        let watch = |kind| {
            let key = key_of(group, kind);
            match kind {
                Kind::Run | Kind::Lock => self.start(kind, &key, &["keys", "watch", "--prefix", &key]),
                _ => self.start(kind, &key, &["watch", &key]),
            }
        };
        KINDS.map(watch).into()
    }

    pub fn start(&self, kind: Kind, key: &str, arguments: &[&str]) -> Locker {
        self.spawn(kind, key, arguments, RETRY_S_DEFAULT)
    }

    fn spawn(&self, kind: Kind, key: &str, arguments: &[&str], retry_s: u64) -> Locker {
        let (python, javascript) = (format!("{HERE}/locker.py"), format!("{HERE}/locker.mjs"));
        let (program, first) = match kind {
            Kind::Rust => (binary("test-locker"), vec![]),
            Kind::Run | Kind::Lock => (binary("holdfast"), vec![]),
            Kind::Python => ("python3".into(), vec!["-Bu", &python, "threads"]),
            Kind::Asyncio => ("python3".into(), vec!["-Bu", &python, "asyncio"]),
            Kind::JavaScript => ("node".into(), vec![javascript.as_str()]),
        };
        let mut child = Command::from(command(Path::new(&program), self.namespace.as_ref()))
            .args(first)
            .args(arguments)
            .env("HOLDFAST_CONTROLLER", self.urls.join(","))
            .env("HOLDFAST_TIMEOUT", format!("{retry_s}s"))
            .env("PYTHONPATH", PYTHON_PATH)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Locker { kind, key: key.to_owned(), child, lines }
    }
}

/// A running client.
#[derive(Debug)]
pub struct Locker {
    pub kind: Kind,
    pub key: String,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Locker {
    /// The next line of its output. Panics, with what it wrote to standard error, if none comes by the deadline.
    pub async fn line(&mut self, deadline: Instant) -> String {
        let line = timeout_at(deadline, self.lines.next_line()).await;
        if let Ok(Ok(Some(line))) = line {
            return line;
        }
        let _ = self.child.start_kill();
        let output = self.exit(SHORT).await;
        panic!("{} printed nothing in time ({line:?}): {output:?}", self.key);
    }

    pub async fn token(&mut self, deadline: Instant) -> u64 {
        let line = self.line(deadline).await;
        line.parse().unwrap_or_else(|_| panic!("{} printed {line:?} instead of a token", self.key))
    }

    /// Sends SIGTERM, unless it has exited.
    pub fn terminate(&self) {
        if let Some(pid) = self.child.id() {
            kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM).unwrap();
        }
    }

    /// Waits for its exit. The result has the output that `line` has not returned.
    pub async fn exit(&mut self, timeout: Duration) -> Output {
        let exit = async {
            let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
            tokio::io::copy(self.child.stderr.as_mut().unwrap(), &mut stderr).await.unwrap();
            tokio::io::copy(self.lines.get_mut(), &mut stdout).await.unwrap();
            Output { status: self.child.wait().await.unwrap(), stdout, stderr }
        };
        let output = tokio::time::timeout(timeout, exit).await;
        output.unwrap_or_else(|_| panic!("{} has not exited within {timeout:?}", self.key))
    }
}
