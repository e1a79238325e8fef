//! The liveness check, and orphans that come to the drone.

use crate::common::*;
use crate::docker_support::{Ground, container_lease, ready};
use crate::readiness::spawn;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::{BackendState, BackendStatus, TerminationReason};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

fn options() -> Value {
    json!({"grace_seconds": 1, "proxy_secret": "hunter2", "live": {"http": "/up?x=1", "every_seconds": 1, "failures": 2}})
}

/// Answers `count` liveness probes in the backend's place, and closes each connection first. Then it hangs.
/// It ignores any request without the proxy secret, also a readiness probe.
fn answer(listener: TcpListener, count: usize) -> JoinHandle<TcpListener> {
    tokio::spawn(async move {
        let mut probes = 0;
        while probes < count {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await;
            if !String::from_utf8_lossy(&request).contains("\r\nx-verified-proxy-secret: hunter2\r\n") {
                continue;
            }
            probes += usize::from(request.starts_with(b"GET /up?x=1 HTTP/1.1\r\n"));
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
        }
        listener
    })
}

/// Brings a process with a liveness check to `ready`.
async fn probed(conn: &mut Conn, backend: &str, count: usize) -> JoinHandle<TcpListener> {
    let address: SocketAddr = spawn(conn, backend, "exec sleep 300", options()).await;
    let answers = answer(TcpListener::bind(address).await.unwrap(), count);
    conn.expect(backend, BackendStatus::Ready).await;
    answers
}

/// Waits for `done`, while the backend stays ready and is reported as idle.
async fn stays_idle<T>(conn: &mut Conn, done: impl Future<Output = T>) -> T {
    let mut notices = 0;
    let watch = conn.until("probes", |message| match message {
        MessageFromDrone::BackendActivity(activity) => {
            assert_eq!(activity.backends[0].connections, 0, "a probe counts as use");
            notices += 1;
            None::<()>
        }
        MessageFromDrone::BackendEvent(event) if event.state.status() > BackendStatus::Ready => {
            panic!("{event:?}")
        }
        _ => None,
    });
    let done = tokio::select! {
        done = done => done,
        () = watch => unreachable!("it finds nothing"),
    };
    assert!(notices > 0, "its connections are not polled");
    done
}

async fn ends_as_hung(conn: &mut Conn, backend: &str) {
    let (reason, message) = loop {
        if let BackendState::Terminated { reason, message, .. } = conn.event().await.state {
            break (reason, message);
        }
    };
    let expected = "it failed its liveness check 2 times in a row (no response within 1s): GET /up?x=1";
    assert_eq!((reason, message.as_deref()), (Some(TerminationReason::InternalError), Some(expected)));
    assert_eq!(alive(backend), 0);
}

/// Its key would expire several times meanwhile if probes delayed renewals.
#[tokio::test]
async fn a_probed_backend_stays_idle_while_it_answers_and_ends_when_it_hangs() {
    let (_fake, _dir, _drone, mut conn) = connected(short_lease()).await;
    let answers = probed(&mut conn, "ba-hangs-liveness", 4).await;
    let _hung = stays_idle(&mut conn, answers).await.unwrap();
    ends_as_hung(&mut conn, "ba-hangs-liveness").await;
}

#[tokio::test]
async fn the_next_drone_continues_the_liveness_check() {
    let (mut fake, dir, mut drone, mut conn) = connected(lease(5_000, 20_000, 25_000)).await;
    let answers = probed(&mut conn, "ba-adopted-liveness", 1).await;
    let listener = soon("a probe", answers).await.unwrap();
    drone.signal(Signal::SIGHUP);
    drone.ended().await;
    let answers = answer(listener, 2);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    let _hung = soon("probes of the next drone", answers).await.unwrap();
    ends_as_hung(&mut conn, "ba-adopted-liveness").await;
}

#[tokio::test]
async fn a_drone_that_is_out_of_files_ends_no_backend() {
    let mut fake = Fake::start(short_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let data_dir = dir.path().join("data");
    let mut command = Drone::command(&fake.url, &data_dir);
    let drone =
        Drone { process: command.stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap(), data_dir };
    let mut conn = fake.conn().await;
    let _answers = probed(&mut conn, "ba-no-files-liveness", usize::MAX).await;
    let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: a limit to read, and none to write.
    let lowered = unsafe {
        libc::prlimit(drone.process.id().cast_signed(), libc::RLIMIT_NOFILE, &none, std::ptr::null_mut())
    };
    assert_eq!(lowered, 0);
    conn.until("more probes that cannot be sent than may fail", |message| {
        assert!(!matches!(message, MessageFromDrone::BackendEvent(_)), "{message:?}");
        let log = std::fs::read_to_string(&log).unwrap();
        (log.matches("cannot send a liveness probe").count() > 2).then_some(())
    })
    .await;
    assert_eq!(alive("ba-no-files-liveness"), 1);
}

/// Its probes come through `docker-proxy`, from ports that the drone does not know.
#[tokio::test]
async fn a_probed_container_stays_idle_while_it_answers_and_ends_when_it_hangs() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-hangs-container-liveness";
    let address =
        ready(&mut conn, backend, ground.executable(json!({}), json!({"run_options": options()}))).await;
    stays_idle(&mut conn, tokio::time::sleep(Duration::from_secs(4))).await;
    // The backend serves one connection at a time, so one that stays silent makes it hang.
    let _user = tokio::net::TcpStream::connect(address).await.unwrap();
    conn.until("the user is seen", |message| match message {
        MessageFromDrone::BackendActivity(activity) => (activity.backends[0].connections > 0).then_some(()),
        _ => None,
    })
    .await;
    ends_as_hung(&mut conn, backend).await;
}

/// The drone inherits these children from the shell that it replaces, as PID 1 inherits every orphan.
#[tokio::test]
async fn children_that_are_no_guards_do_not_stay_zombies() {
    let mut fake = Fake::start(short_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let program = Drone::command(&fake.url, dir.path());
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", "for n in 1 2 3; do sleep 60 & done; exec \"$@\"", "sh"]);
    shell.arg(program.get_program()).args(program.get_args()).envs(UNISOLATED);
    let drone = Drone { process: shell.spawn().unwrap(), data_dir: dir.path().to_owned() };
    let _conn = fake.conn().await;
    let children = drone.guards();
    assert_eq!(children.len(), 3);
    children.into_iter().for_each(|pid| nix::sys::signal::kill(pid, Signal::SIGKILL).unwrap());
    until("they are reaped", || drone.guards().is_empty()).await;
}
