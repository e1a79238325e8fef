//! A drone or a guard is killed or paused while it has a backend stopped for a capture.

use super::database::{Engine, script};
use super::service::{Service, Setup, plan};
use holdfast_api::BackendStatus;
use holdfast_tests::harness::{LONG, SHORT, binary, lacks_root, public_program, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Every capture reads a file that keeps changing completely, so this makes a stop long enough to hit.
const MAPPED_BYTES: usize = 64 << 20;
const POLL: Duration = Duration::from_micros(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Strike {
    KillDrone,
    PauseDrone,
    PauseGuard,
}

/// The state and the parent of a process that has not exited.
fn status(pid: Pid) -> Option<(char, Pid)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let state = fields.next()?.chars().next().filter(|state| !"ZX".contains(*state))?;
    Some((state, Pid::from_raw(fields.next()?.parse().ok()?)))
}

fn is_paused(pid: Pid) -> bool {
    status(pid).is_some_and(|(state, _)| state == 'T')
}

fn is_frozen(pid: Pid) -> bool {
    let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let Some(cgroup) = cgroups.lines().find_map(|line| line.strip_prefix("0::")) else { return false };
    ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].iter().any(|root| {
        fs::read_to_string(format!("{root}{cgroup}/cgroup.events"))
            .is_ok_and(|events| events.contains("frozen 1"))
    })
}

fn is_stopped(pid: Pid) -> bool {
    is_frozen(pid) || is_paused(pid)
}

/// The process that runs this copy of the script as a backend.
fn find_backend(script: &Path) -> Option<Pid> {
    let arguments = format!("\0{}\0serve\0", script.display());
    let mut pids =
        fs::read_dir("/proc").unwrap().flatten().filter_map(|it| it.file_name().to_str()?.parse().ok());
    let is_it = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(&arguments))
    };
    pids.find(is_it).map(Pid::from_raw)
}

/// The processes of a backend that was caught in a stop.
#[derive(Debug, Clone, Copy)]
struct Caught {
    drone: Pid,
    guard: Pid,
    backend: Pid,
}

/// Pauses the process that `victim` chooses, at a moment when the backend is stopped.
async fn pause_in_a_stop(service: &Service, victim: fn(Caught) -> Pid) -> Caught {
    wait_until("the backend is caught in a stop", LONG, async || {
        let (cluster, home) = (&service.site.cluster, service.home().await);
        let drone = Pid::from_raw(cluster.drones[home].pid().unwrap().cast_signed());
        let backend = find_backend(&script(cluster)).ok_or("no backend runs")?;
        let guard = status(backend).ok_or("the backend has ended")?.1;
        if status(guard).is_none_or(|(_, parent)| parent != drone) {
            return Err("the backend's parent is not a child of its drone");
        }
        let (caught, until) = (Caught { drone, guard, backend }, Instant::now() + Duration::from_secs(1));
        let attempt = move || {
            while !is_stopped(backend) {
                if Instant::now() > until {
                    return Err("it was not stopped");
                }
                sleep(POLL);
            }
            kill(victim(caught), Signal::SIGSTOP).unwrap();
            while status(victim(caught)).is_some_and(|(state, _)| state != 'T') {
                sleep(POLL);
            }
            if is_stopped(backend) {
                return Ok(caught);
            }
            kill(victim(caught), Signal::SIGCONT).unwrap();
            Err("the stop was over")
        };
        tokio::task::spawn_blocking(attempt).await.unwrap()
    })
    .await
}

async fn wait_gone(backend: Pid) {
    wait_until("the backend dies", SHORT, async || status(backend).map_or(Ok(()), Err)).await;
}

async fn setup(drones: usize) -> Setup {
    Setup::new(plan().drones(drones), Engine::Mapping).await.busy().env("BALLAST_BYTES", MAPPED_BYTES)
}

/// Strikes in each way. Returns how long the backend then stayed stopped.
async fn outlast(mut service: Service, uses_signals: bool) -> Vec<(Strike, Duration)> {
    let (visitor, id) = (service.visitor.clone(), service.backend().await);
    let address = service.site.cluster.wait_status(&id, BackendStatus::Ready).await.address.unwrap();
    let (writers, mut times) = (visitor.writers(2), Vec::new());
    // An adopted guard is no child of its drone, so the kill comes last.
    for strike in [Strike::PauseDrone, Strike::PauseGuard, Strike::KillDrone] {
        let victim: fn(Caught) -> Pid = match strike {
            Strike::PauseGuard => |caught| caught.guard,
            Strike::PauseDrone | Strike::KillDrone => |caught| caught.drone,
        };
        let (caught, began) = (pause_in_a_stop(&service, victim).await, Instant::now());
        assert!(!uses_signals || !is_frozen(caught.backend));
        if strike == Strike::KillDrone {
            service.site.cluster.drones[0].kill9();
        }
        // Past the proxy and the drone, and long before the key's deadline could end the stop.
        let url = format!("http://{address}/");
        let response = tokio::time::timeout(SHORT, service.site.cluster.http.get(&url)).await;
        assert!(response.is_ok_and(|response| response.status.is_success()), "{strike:?}");
        times.push((strike, began.elapsed()));
        match strike {
            Strike::KillDrone => service.site.restart(0).await,
            Strike::PauseDrone | Strike::PauseGuard => kill(victim(caught), Signal::SIGCONT).unwrap(),
        }
        visitor.wait_acks(4).await;
        service.assert_saved().await;
    }
    writers.finish().await;
    assert_eq!(service.backend().await, id);
    println!("the backend went on after {times:.2?}");
    times
}

async fn outlast_as_this_user() -> Vec<(Strike, Duration)> {
    outlast(setup(1).await.start().await, !Uid::effective().is_root()).await
}

#[tokio::test]
async fn a_stopped_backend_goes_on_if_its_drone_is_killed_or_paused_or_its_guard_is_paused() {
    outlast_as_this_user().await;
}

#[tokio::test]
#[ignore = "timed: make test-soak"]
async fn a_stop_ends_within_its_bound() {
    const TO_RESPOND_MS: u128 = 200;
    for (strike, took) in outlast_as_this_user().await {
        let bound_ms = match strike {
            Strike::KillDrone => 0,
            Strike::PauseDrone => 2_000,
            Strike::PauseGuard => 2_500,
        };
        assert!(took.as_millis() <= bound_ms + TO_RESPOND_MS, "{strike:?}");
    }
}

#[tokio::test]
async fn a_drone_that_is_not_root_stops_its_backend_by_signals_and_it_goes_on_all_the_same() {
    if lacks_root() {
        return;
    }
    let (mut setup, user) = (setup(1).await, User::from_name("nobody").unwrap().unwrap());
    let (data_dir, drone) = (setup.site.cluster.dir().join("nobody"), &mut setup.site.cluster.drones[0]);
    fs::create_dir(&data_dir).unwrap();
    nix::unistd::chown(&data_dir, Some(user.uid), Some(user.gid)).unwrap();
    drone.terminate().await;
    drone.set_flag("--data-dir", data_dir.to_str().unwrap());
    drone.set_program(&public_program(&binary("holdfast-drone")));
    drone.set_user(&user);
    setup.site.restart(0).await;
    outlast(setup.start().await, true).await;
}

#[tokio::test]
async fn a_stopped_backend_dies_with_its_guard_and_its_successor_has_every_acknowledged_write() {
    let service = setup(1).await.start().await;
    let writers = service.visitor.writers(2);
    service.visitor.wait_acks(4).await;
    let caught = pause_in_a_stop(&service, |caught| caught.guard).await;
    kill(caught.guard, Signal::SIGKILL).unwrap();
    wait_gone(caught.backend).await;

    service.visitor.wait_acks(4).await;
    writers.finish().await;
    service.visitor.read_all().await;
    service.assert_saved().await;
    assert_eq!(service.site.files(&service.key).await.loss, None);
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_backend_that_nothing_lets_go_on_dies_at_its_deadline() {
    let service = setup(2).await.short_ttl().start().await;
    let writers = service.visitor.writers(2);
    service.visitor.wait_acks(4).await;
    let caught = pause_in_a_stop(&service, |caught| caught.guard).await;
    kill(caught.drone, Signal::SIGSTOP).unwrap();
    wait_gone(caught.backend).await;

    // The journal shows whether it died before its successor started on the other drone.
    service.visitor.read_all().await;
    service.visitor.wait_acks(4).await;
    writers.finish().await;
    service.visitor.read_all().await;
    service.site.cluster.journal.assert_no_overlap();
}
