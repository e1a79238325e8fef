//! Whatever a backend consumes, keys are renewed and deadlines are kept. Each test confines its drone or its `holdfast run` to one
//! core and to cgroups of its own, as a service manager would.

use holdfast_api::BackendStatus;
use holdfast_tests::checker::{guard_of, processes_of};
use holdfast_tests::harness::{Cluster, LONG, TestBackend, binary, boot_ms, command, skip, wait_until};
use nix::sched::sched_getaffinity;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::ffi::CString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::time::sleep;

const LEASE: &str = "renew=500ms,soft=3s,hard=3500ms,expiry=5s";
/// A key that is still held after this time has been renewed.
const SOFT: Duration = Duration::from_secs(3);
/// From the last renewal to the expiry is 5 s; the hard deadline is at 3.5 s.
const LAST_WRITE_MS_MAX: u64 = 4_000;
const BUSY_THREADS: &str = "cpu:2000";

/// The cgroups of a service, for `cpu` and `pids`. They are one in version 2.
struct Unit {
    cpu: PathBuf,
    pids: PathBuf,
}

impl Unit {
    fn new() -> Option<Self> {
        let top = Path::new("/sys/fs/cgroup");
        let name = format!("holdfast-unit-{}-{:x}", std::process::id(), rand::random::<u32>());
        let of = |controller| {
            if top.join("cgroup.procs").exists() { top.to_owned() } else { top.join(controller) }
        };
        let unit = Self { cpu: of("cpu").join(&name), pids: of("pids").join(&name) };
        let is_made = [&unit.cpu, &unit.pids].into_iter().all(|dir| fs::create_dir_all(dir).is_ok());
        if !(is_made && unit.cpu.join("cpu.idle").exists() && unit.pids.join("pids.max").exists()) {
            skip("no cgroups for cpu and pids can be created here");
            return None;
        }
        let path = CString::new(unit.cpu.to_str().unwrap()).unwrap();
        // SAFETY: valid C strings. It fails in version 1, which needs no such mark.
        unsafe { libc::setxattr(path.as_ptr(), c"user.delegate".as_ptr(), c"1".as_ptr().cast(), 1, 0) };
        Some(unit)
    }

    /// A script that runs one of our programs in these cgroups, on one core.
    fn launcher(&self, cluster: &Cluster, program: &str, hides_cgroups: bool) -> PathBuf {
        let cores = sched_getaffinity(Pid::this()).unwrap();
        let core = (0..).find(|core| cores.is_set(*core).unwrap()).unwrap();
        let hide = r#"unshare --mount sh -c 'mount -rt tmpfs none /sys/fs/cgroup && exec "$@"' sh"#;
        let text = format!(
            "#!/bin/sh -e\necho 0 >{}/cgroup.procs\necho 0 >{}/cgroup.procs\nexec taskset -c {core} {} {} \"$@\"\n",
            self.cpu.display(),
            self.pids.display(),
            if hides_cgroups { hide } else { "" },
            binary(program).display(),
        );
        let script = cluster.dir().join(format!("launch-{program}"));
        fs::write(&script, text).unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        script
    }

    /// A cluster whose drone runs in these cgroups.
    async fn cluster(&self, hides_cgroups: bool) -> Cluster {
        let mut cluster = Cluster::builder().controllers(1).drones(1).lease(LEASE).start().await;
        let launcher = self.launcher(&cluster, "holdfast-drone", hides_cgroups);
        cluster.drones[0].set_program(&launcher);
        restart_drone(&mut cluster).await;
        cluster
    }

    /// The cgroups below these that are Holdfast's.
    fn groups(&self) -> Vec<PathBuf> {
        let all = [&self.cpu, &self.pids].into_iter().flat_map(|dir| below(dir));
        all.filter(|dir| !dir.ends_with(".control")).collect()
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        for _ in 0..100 {
            for top in [&self.cpu, &self.pids] {
                for dir in below(top).iter().chain([top]) {
                    let _ = fs::remove_dir(dir);
                }
            }
            if !self.cpu.exists() && !self.pids.exists() {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// All directories below this one, the deepest first.
fn below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| path.is_dir()).flat_map(|dir| below(&dir).into_iter().chain([dir])).collect()
}

async fn restart_drone(cluster: &mut Cluster) {
    cluster.drones[0].kill9();
    let logged = cluster.drones[0].log().len();
    cluster.restart_drone(0);
    cluster.drones[0].wait_log(logged, "drone starts", LONG).await;
    cluster.wait_drone(0).await;
}

fn clock(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("hog-clock")
}

fn hog(cluster: &Cluster, what: &str) -> TestBackend {
    cluster.backend().ignoring_sigterm().env("HOG", what).env("HOG_CLOCK", clock(cluster).to_str().unwrap())
}

/// When the hog ran last, or 0.
fn last_write(cluster: &Cluster) -> u64 {
    fs::read(clock(cluster)).ok().and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_ne_bytes)
}

async fn hog_runs_after(cluster: &Cluster, at_ms: u64) {
    wait_until("the hog runs", LONG, async || (last_write(cluster) > at_ms).then_some(()).ok_or("not yet"))
        .await;
}

async fn start_hog(cluster: &Cluster, what: &str) -> String {
    let request = hog(cluster, what).request("hog");
    let backend = cluster.client().connect_key(&request).await.unwrap().backend_id;
    hog_runs_after(cluster, 0).await;
    backend
}

async fn gone(backend: &str) {
    wait_until("it ends", LONG, async || {
        let left = (guard_of(backend), processes_of(backend));
        if left == (None, Vec::new()) { Ok(()) } else { Err(left) }
    })
    .await;
}

fn number(file: impl AsRef<Path>) -> i64 {
    fs::read_to_string(file).unwrap().trim().parse().unwrap()
}

/// Returns the cluster, whose drone is dead, once hog and neighbour are gone.
async fn busy_threads_delay_nothing(unit: &Unit, hides_cgroups: bool) -> Cluster {
    let mut cluster = unit.cluster(hides_cgroups).await;
    let neighbour = cluster.connect_ready("neighbour").await.backend_id;
    // Without cgroups, a guard may wait for up to a timer tick per busy thread.
    let hog = start_hog(&cluster, if hides_cgroups { "cpu:100" } else { BUSY_THREADS }).await;
    let pid = processes_of(&hog)[0];
    // SAFETY: integers alone.
    let nice = |pid| unsafe { libc::getpriority(libc::PRIO_PROCESS, pid) };
    assert_eq!(nice(pid), if hides_cgroups { 19 } else { nice(0) });
    sleep(SOFT + Duration::from_secs(1)).await;
    cluster.assert_ready(&neighbour).await;
    assert!(cluster.wait_status(&hog, BackendStatus::Starting).await.status <= BackendStatus::Ready);
    cluster.drones[0].kill9();
    let killed_at = boot_ms();
    gone(&hog).await;
    let worked_ms = last_write(&cluster).saturating_sub(killed_at);
    assert!((1..LAST_WRITE_MS_MAX).contains(&worked_ms), "it worked for {worked_ms} ms without a drone");
    gone(&neighbour).await;
    cluster
}

#[tokio::test]
async fn busy_threads_delay_neither_renewals_nor_their_kill_and_leave_no_cgroup() {
    let Some(unit) = Unit::new() else { return };
    let cluster = busy_threads_delay_nothing(&unit, false).await;
    assert!(!cluster.drones[0].log().contains("cannot have their own cgroups"));
    wait_until(
        "no cgroup is left",
        LONG,
        async || if unit.groups().is_empty() { Ok(()) } else { Err(unit.groups()) },
    )
    .await;
}

#[tokio::test]
async fn without_cgroups_a_hundred_busy_threads_delay_nothing_and_the_drone_warns_once() {
    let Some(unit) = Unit::new() else { return };
    let cluster = busy_threads_delay_nothing(&unit, true).await;
    assert_eq!(cluster.drones[0].log().matches("cannot have their own cgroups").count(), 1);
}

#[tokio::test]
async fn a_fork_bomb_leaves_enough_processes_to_restart_the_drone() {
    let Some(unit) = Unit::new() else { return };
    fs::write(unit.pids.join("pids.max"), "200").unwrap();
    let mut cluster = unit.cluster(false).await;
    let neighbour = cluster.connect_ready("neighbour").await.backend_id;
    let hog = start_hog(&cluster, "processes:1000").await;
    let is_refused =
        |dir: &PathBuf| fs::read_to_string(dir.join("pids.events")).is_ok_and(|it| it != "max 0\n");
    wait_until("a fork fails", LONG, async || {
        below(&unit.pids).iter().chain([&unit.pids]).any(is_refused).then_some(()).ok_or("none yet")
    })
    .await;
    assert!(number(unit.pids.join("pids.current")) < 190, "nothing is left for the drone");
    restart_drone(&mut cluster).await;
    sleep(SOFT).await;
    cluster.assert_ready(&neighbour).await;
    cluster.drones[0].kill9();
    gone(&hog).await;
}

#[tokio::test]
async fn without_memory_a_backend_dies_first_and_the_drones_code_stays() {
    let Some(unit) = Unit::new() else { return };
    let cluster = unit.cluster(false).await;
    let backend = cluster.connect_ready("small").await.backend_id;
    let (drone, guard) = (cluster.drones[0].pid().unwrap(), guard_of(&backend).unwrap());
    let score = |pid| number(format!("/proc/{pid}/oom_score"));
    assert!(score(processes_of(&backend)[0]) > score(drone).max(score(guard)) + 100);
    let maps = fs::read_to_string(format!("/proc/{drone}/smaps")).unwrap();
    let code = maps.lines().skip_while(|line| !(line.contains(" r-xp ") && line.ends_with("holdfast-drone")));
    let flags = code.filter_map(|line| line.strip_prefix("VmFlags:")).take(1).collect::<String>();
    assert!(flags.contains(" lo "), "its code is not locked: {flags}");
}

#[tokio::test]
async fn a_starting_drone_removes_the_cgroups_that_a_crash_has_left() {
    let Some(unit) = Unit::new() else { return };
    let mut cluster = unit.cluster(false).await;
    let backend = cluster.connect_ready("running").await.backend_id;
    let own = below(&unit.cpu).into_iter().find(|dir| dir.to_str().unwrap().contains(&backend)).unwrap();
    let [abandoned, new] = ["abandoned", "new"].map(|name| own.with_file_name(name));
    fs::create_dir_all(abandoned.join("nested")).and_then(|()| fs::create_dir(&new)).unwrap();
    for dir in [&abandoned, &own] {
        fs::File::open(dir).unwrap().set_modified(SystemTime::now() - Duration::from_secs(3_600)).unwrap();
    }
    restart_drone(&mut cluster).await;
    assert_eq!([&abandoned, &new, &own].map(|dir| dir.exists()), [false, true, true]);
}

#[tokio::test]
async fn busy_threads_under_holdfast_run_delay_nothing_and_keep_their_priority() {
    let Some(unit) = Unit::new() else { return };
    let cluster = Cluster::builder().controllers(1).drones(0).lease(LEASE).start().await;
    let id = format!("busy-run-{}", std::process::id());
    let backend = hog(&cluster, BUSY_THREADS).spawn_config("hog").executable;
    let env = backend["env"].as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap()));
    let mut run = command(&unit.launcher(&cluster, "holdfast", false), None)
        .envs(env)
        .envs([("HOLDFAST_CONTROLLER", cluster.url(0).as_str()), ("PORT", "0")])
        .args(["run", "--key", "hog", "--", "env", &format!("SESSION_BACKEND_ID={id}")])
        .arg(binary("test-backend"))
        .spawn()
        .unwrap();
    hog_runs_after(&cluster, 0).await;
    // SAFETY: integers alone.
    let nice = |pid| unsafe { libc::getpriority(libc::PRIO_PROCESS, pid) };
    assert_eq!(nice(processes_of(&id)[0]), nice(0));
    // Nothing else bounds the guard's wait for the CPU.
    let (busy, guard) = (processes_of(&id)[0], guard_of(&id).unwrap());
    // SAFETY: an integer alone.
    let is_real_time =
        |pid: u32| unsafe { libc::sched_getscheduler(pid.cast_signed()) } & libc::SCHED_RR != 0;
    let is_apart = fs::read_to_string(format!("/proc/{busy}/cgroup")).unwrap().contains("/holdfast-run-");
    assert!(!is_real_time(busy) && (is_apart || is_real_time(guard)));
    hog_runs_after(&cluster, boot_ms() + LAST_WRITE_MS_MAX).await;
    let pid = Pid::from_raw(run.id().cast_signed());
    kill(pid, Signal::SIGSTOP).unwrap();
    let stopped_at = boot_ms();
    gone(&id).await;
    let worked_ms = last_write(&cluster).saturating_sub(stopped_at);
    run.kill().and_then(|()| run.wait()).unwrap();
    assert!((1..LAST_WRITE_MS_MAX).contains(&worked_ms), "it worked for {worked_ms} ms without a renewal");
}
