//! Every client as a process with the same behaviour, so that a scenario is written once.
//!
//! The libraries are driven by `test-locker`, `locker.py` and `locker.mjs`, which take these arguments:
//!
//! - `hold KEY SECONDS` waits for the key (`Infinity` is forever), prints its token and holds it. SIGTERM cancels the wait in
//!   the way of the language, or releases the key. An error goes to standard error, and the exit code is then 1.
//! - `watch KEY` prints the kind of each event.
//! - `work KEY TTL_SECONDS` holds the key, prints its token, and waits for the loss in every way that the
//!   language has, twice each. Once its work has ended and all ways agree, it prints `lost deadline`,
//!   `lost not_holder` or `lost stopped`. It stays until SIGTERM, so that its client can give the key back.
//! - `busy KEY TTL_SECONDS STEP_MS` is like `hold`, but blocks its thread or event loop in steps of that
//!   length, and yields once between them. It fails if the lease is lost.
//! - `stubborn KEY TTL_SECONDS` prints its token in a block of `hold`, and then blocks its thread or event loop for ever.
//! - `holder KEY` prints `none`, or the holder's token and its name or backend id.
//! - `holders KEY` prints such a line for each value of the holder watch, or `unknown`.
//! - `stop KEY` stops the holder, and prints such a line for it.
//!
//! Like the command line, `hold` and `holders` retry a request for `HOLDFAST_TIMEOUT`, such as `30s`. All
//! read `HOLDFAST_TOKEN_FILE` and `HOLDFAST_CA`.

use holdfast_test_support::wait_until_stopped;
use holdfast_tests::harness::{Namespace, SHORT, binary, command};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, timeout_at};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lock_scenarios");
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../controller/client");
/// The command of a `holdfast run` whose work takes a moment to end, and then prints `ended`.
const GRACEFUL_WORK: &str = "trap 'trap \"\" TERM; sleep 0.2; echo ended; exit' TERM
echo $SESSION_BACKEND_FENCING_TOKEN
sleep 3600 & wait";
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
/// The kinds that have a driver.
pub const LIBRARIES: [Kind; 4] = [Kind::Rust, Kind::Python, Kind::Asyncio, Kind::JavaScript];
/// The kinds that renew their keys. They begin with [`LIBRARIES`], so the two lists can be zipped.
pub const HOLDERS: [Kind; 5] = [Kind::Rust, Kind::Python, Kind::Asyncio, Kind::JavaScript, Kind::Run];

/// The interpreter itself. The `python3` of a version manager is a shell script, which takes seconds of a client's time on a busy machine.
static PYTHON: LazyLock<PathBuf> = LazyLock::new(|| {
    let found =
        std::process::Command::new("python3").args(["-c", "import sys; print(sys.executable)"]).output();
    String::from_utf8(found.unwrap().stdout).unwrap().trim_end().into()
});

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
    urls: Vec<String>,
    namespace: Option<Namespace>,
    variables: Vec<(&'static str, OsString)>,
}

impl Route {
    pub fn to(urls: Vec<String>) -> Self {
        Self { urls, namespace: None, variables: Vec::new() }
    }

    /// Runs the clients in a network namespace.
    pub fn inside(self, namespace: Namespace) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    /// Sets an environment variable for the clients.
    pub fn with(mut self, name: &'static str, value: impl Into<OsString>) -> Self {
        self.variables.push((name, value.into()));
        self
    }

    /// Starts all clients, each with its own key of the group.
    pub fn hold_all(&self, group: &str, wait: Wait) -> Vec<Locker> {
        self.hold_all_retrying(group, wait, RETRY_S_DEFAULT)
    }

    /// As [`Self::hold_all`], with another deadline for the retries of a request.
    pub fn hold_all_retrying(&self, group: &str, wait: Wait, retry_s: u64) -> Vec<Locker> {
        KINDS.map(|kind| self.hold(kind, &key_of(group, kind), wait, retry_s)).into()
    }

    /// As [`Self::hold_all`], for [`HOLDERS`].
    pub fn hold_renewing(&self, group: &str, wait: Wait) -> Vec<Locker> {
        HOLDERS.map(|kind| self.hold(kind, &key_of(group, kind), wait, RETRY_S_DEFAULT)).into()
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

    /// Starts a holder watch of each library's key of the group, by that library.
    pub fn watch_holders(&self, group: &str) -> Vec<Locker> {
        let watch = |kind| {
            let key = key_of(group, kind);
            self.start(kind, &key, &["holders", &key])
        };
        LIBRARIES.map(watch).into()
    }

    /// Starts one of [`HOLDERS`], which works until its lease is lost.
    pub fn work(&self, kind: Kind, key: &str, ttl_s: u64) -> Locker {
        if kind != Kind::Run {
            return self.start(kind, key, &["work", key, &ttl_s.to_string()]);
        }
        let ttl = format!("{ttl_s}s");
        self.start(kind, key, &["run", "--key", key, "--ttl", &ttl, "--", "sh", "-c", GRACEFUL_WORK])
    }

    /// Stops a key's holder through a library, or else through `holdfast keys stop`.
    pub fn stop(&self, kind: Kind, key: &str) -> Locker {
        match kind {
            Kind::Run | Kind::Lock => self.start(kind, key, &["keys", "stop", key]),
            _ => self.start(kind, key, &["stop", key]),
        }
    }

    /// Starts the election example of a language. Python's output stays buffered, as it is for users.
    pub fn campaign(&self, kind: Kind, key: &str, address: &str) -> Locker {
        let python = format!("{CLIENTS}/python/examples/election.py");
        let javascript = format!("{CLIENTS}/js/examples/election.js");
        let (program, arguments) = match kind {
            Kind::Rust => (binary("examples/election"), vec![address]),
            Kind::Python => (PYTHON.clone(), vec!["-B", &python, address]),
            Kind::JavaScript => ("node".into(), vec![javascript.as_str(), address]),
            Kind::Run | Kind::Lock | Kind::Asyncio => panic!("{kind:?} has no election example"),
        };
        self.launch(kind, key, &program, &arguments, RETRY_S_DEFAULT)
    }

    pub fn start(&self, kind: Kind, key: &str, arguments: &[&str]) -> Locker {
        self.spawn(kind, key, arguments, RETRY_S_DEFAULT)
    }

    fn spawn(&self, kind: Kind, key: &str, arguments: &[&str], retry_s: u64) -> Locker {
        let (python, javascript) = (format!("{HERE}/locker.py"), format!("{HERE}/locker.mjs"));
        let (program, first) = match kind {
            Kind::Rust => (binary("test-locker"), vec![]),
            Kind::Run | Kind::Lock => (binary("holdfast"), vec![]),
            Kind::Python => (PYTHON.clone(), vec!["-Bu", &python, "threads"]),
            Kind::Asyncio => (PYTHON.clone(), vec!["-Bu", &python, "asyncio"]),
            Kind::JavaScript => ("node".into(), vec![javascript.as_str()]),
        };
        self.launch(kind, key, &program, &[first.as_slice(), arguments].concat(), retry_s)
    }

    fn launch(&self, kind: Kind, key: &str, program: &Path, arguments: &[&str], retry_s: u64) -> Locker {
        let mut child = Command::from(command(program, self.namespace.as_ref()))
            .args(arguments)
            .env("HOLDFAST_CONTROLLER", self.urls.join(","))
            .env("HOLDFAST_TIMEOUT", format!("{retry_s}s"))
            .env("PYTHONPATH", format!("{CLIENTS}/python/src"))
            .envs(self.variables.iter().cloned())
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
        panic!("{self} printed nothing in time ({line:?}): {output:?}");
    }

    /// Takes what it has printed by now and `line` has not returned. This reads the pipe itself, so it
    /// tells whether the output came before some other event.
    pub fn printed(&mut self) -> String {
        let reader = self.lines.get_mut();
        let mut bytes = reader.buffer().to_vec();
        reader.consume(bytes.len());
        let mut pipe = File::from(reader.get_ref().as_fd().try_clone_to_owned().unwrap());
        // The pipe does not block, so this fails once it is empty.
        let _ = pipe.read_to_end(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    pub async fn token(&mut self, deadline: Instant) -> u64 {
        let line = self.line(deadline).await;
        line.parse().unwrap_or_else(|_| panic!("{self} printed {line:?} instead of a token"))
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Sends SIGTERM, unless it has exited.
    pub fn terminate(&self) {
        self.signal(Signal::SIGTERM);
    }

    /// Sends a signal, unless it has exited. After SIGSTOP, waits until it has stopped.
    pub fn signal(&self, signal: Signal) {
        let Some(pid) = self.child.id() else { return };
        kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
        if signal == Signal::SIGSTOP {
            wait_until_stopped(pid);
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
        output.unwrap_or_else(|_| panic!("{self} has not exited within {timeout:?}"))
    }

    /// As [`Self::exit`], for a client that must succeed. Returns its standard output.
    pub async fn success(&mut self) -> String {
        let output = self.exit(SHORT).await;
        assert!(output.status.success(), "{self}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

impl fmt::Display for Locker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on key {}", self.kind, self.key)
    }
}
