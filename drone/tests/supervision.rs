//! A task that watches a backend and panics, or whose guard never runs: the backend ends, and is not renewed forever.

use crate::common;
use crate::common::*;
use futures::future::BoxFuture;
use holdfast_agent::{Desired, Left, Observation, Record};
use holdfast_api::http::{Executable, ProcessExecutable};
use holdfast_api::{KeyConfig, TerminationKind};
use holdfast_drone::{AgentLink, BackendSpec, DataDir, DroneClock, Link, ProcessRuntime, Runner, Supervised};
use std::sync::Arc;
use tokio::sync::{Notify, mpsc, watch};

/// Runs real processes under real guards, and panics when the test asks for it.
struct Panicking {
    inner: ProcessRuntime,
    now: Arc<Notify>,
}

impl Runner for Panicking {
    fn run(&self, spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()> {
        let (run, now) = (self.inner.run(spec, agent), Arc::clone(&self.now));
        Box::pin(async move {
            tokio::select! {
                () = run => {}
                () = now.notified() => panic!("as the test wants it"),
            }
        })
    }

    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()> {
        self.inner.adopt(id, link, agent)
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        self.inner.kill_leftovers(id)
    }
}

fn first(clock: DroneClock) -> Desired {
    let lease = common::long_lease();
    let deadlines = lease.deadlines(clock.now_ms());
    Desired {
        deadlines,
        end: None,
        kill_at: deadlines.hard_terminate_at,
        expiry_ms: lease.expiry_ms,
        ready: false,
        deliveries: 0,
        kill_ms: lease.kill_ms(),
    }
}

fn spec(backend: &str) -> BackendSpec {
    let command = ["sh", "-c", "trap '' TERM; setsid sleep 300 & while :; do sleep 300; done"];
    BackendSpec {
        id: backend.to_owned(),
        executable: Executable::Process(ProcessExecutable {
            command: command.map(str::to_owned).into(),
            env: std::collections::BTreeMap::new(),
            cwd: None,
            user: None,
            resource_limits: None,
            mount: None,
        }),
        key: KeyConfig::default(),
        token: 1,
        egress: None,
        files_config: None,
        files: None,
        code: None,
        code_dir: None,
        socket: None,
        static_token: None,
        proxy_secret: None,
        address: "127.0.0.1:20001".parse().unwrap(),
    }
}

/// This runtime has one thread, which the start would block for 45 s.
#[tokio::test]
async fn the_exec_of_a_guard_that_hangs_holds_up_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, program) = (DataDir::open(&dir.path().join("data")).unwrap(), dir.path().join("program"));
    let (clock, _leased, began) =
        (DroneClock::start(), common::leased_program(&program), std::time::Instant::now());
    let mut runtime = ProcessRuntime::new(data_dir.backends()).unwrap();
    runtime.guard_program = program;
    let ((wanted, desired), (sender, mut observations)) = (watch::channel(first(clock)), mpsc::channel(16));
    tokio::spawn(runtime.run(spec("ba-no-exec"), AgentLink { clock, desired, observations: sender }));
    assert_eq!(observations.recv().await, Some(Observation::Starting));
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    wanted.send_modify(|desired| desired.end = Some(TerminationKind::Hard));
    assert!(matches!(observations.recv().await, Some(Observation::Failed(_))), "a guard was started");
    assert_eq!(observations.recv().await, Some(Observation::Gone));
    assert!(began.elapsed() < common::TIMEOUT);
}

#[tokio::test]
async fn a_backend_whose_watcher_panics_is_ended_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open(dir.path()).unwrap();
    let clock = DroneClock::start();
    let mut inner = ProcessRuntime::new(data_dir.backends()).unwrap();
    inner.guard_program = DRONE.into();
    let mut last = Observation::MayBeLeft;
    if is_root() {
        inner.hidden = Some(data_dir.path().to_owned());
        inner.contains = true;
        last = Observation::Gone;
    }
    let contained = inner.contains;
    let now = Arc::new(Notify::new());
    let runtime = Supervised::new(Arc::new(Panicking { inner, now: Arc::clone(&now) }));
    let (_sender, desired) = watch::channel(first(clock));
    let (sender, mut observations) = mpsc::channel(16);
    let backend = "ba-unwatched";
    let spec = spec(backend);
    let record = Record { contained, ..earlier_record(backend, spec.address.port()) };
    data_dir.backends().create_backend(&record).unwrap();
    let task = tokio::spawn(runtime.run(spec, AgentLink { clock, desired, observations: sender }));
    while soon("it starts", observations.recv()).await.unwrap() != Observation::Started {}
    populated(backend, 2).await;
    now.notify_one();
    assert!(matches!(soon("its end", observations.recv()).await, Some(Observation::Failed(_))));
    assert_eq!(soon("its end", observations.recv()).await, Some(last));
    assert_eq!(alive(backend), 0);
    soon("the task ends", task).await.unwrap();
}
