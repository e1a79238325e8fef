//! Backends of which a successor cannot know, or not yet, whether anything is left: their end is not reported.

use crate::adoption::{FOREVER, forgotten, refuse, running, terminated, with_backend};
use crate::common::*;
use holdfast_agent::Record;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind};
use holdfast_guard::{boot_ms, processes};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Child;

/// What happens to a journal.
type Harm = fn(&Path);

/// Puts a process into the PID namespace of `pid` that no one reaps while its parent is stopped. Until then the namespace's
/// init cannot end, as if the process hung in the kernel. Returns the parent.
fn hold_up(pid: i32) -> Child {
    let namespace = std::fs::File::open(format!("/proc/{pid}/ns/pid")).unwrap();
    let mut command = std::process::Command::new("sh");
    command.args(["-c", "sleep 300 & wait"]);
    // SAFETY: async-signal-safe; later children are in the namespace.
    unsafe {
        command.pre_exec(move || match libc::setns(namespace.as_raw_fd(), libc::CLONE_NEWPID) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
    let parent = command.spawn().unwrap();
    let parent_pid = i32::try_from(parent.id()).unwrap();
    while !processes::all().unwrap().iter().any(|process| process.parent == parent_pid) {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    kill(Pid::from_raw(parent_pid), Signal::SIGSTOP).unwrap();
    parent
}

fn init_beside(main: i32, guard: Pid) -> i32 {
    processes::all().unwrap().iter().find(|p| p.parent == guard.as_raw() && p.pid != main).unwrap().pid
}

async fn init_note(data_dir: &Path, backend: &str) -> PathBuf {
    let note = dir_of(data_dir, backend).join("init");
    until("the init is noted", || std::fs::read(&note).is_ok_and(|note| !note.is_empty())).await;
    note
}

/// Kills a process, and waits until it no longer shows whose it is.
async fn begin_exit(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    until("it exits", || processes::read(pid, "cmdline").unwrap().is_none_or(|command| command.is_empty()))
        .await;
}

#[tokio::test]
async fn a_backend_that_hangs_in_the_kernel_is_not_reported_as_ended() {
    if lacks_root() {
        return;
    }
    for (guard_lives, is_shifted) in [(true, false), (false, false), (false, true)] {
        let backend = format!("ba-hangs-{guard_lives}-{is_shifted}");
        let (mut fake, dir, drone, _conn) = with_backend(long_lease(), &backend, FOREVER).await;
        let note = init_note(dir.path(), &backend).await;
        if is_shifted {
            // As a drone in another time namespace writes it. It counts as missing, like that of an earlier
            // release.
            std::fs::write(note, "1\nmonotonic 0 0\nboottime -100 0\n").unwrap();
        }
        let guard = drone.guard();
        let main = *pids(&backend).first().unwrap();
        let mut hangs = hold_up(main);
        kill9(drone);
        // As at a hard end.
        let init = init_beside(main, guard);
        begin_exit(init).await;
        if !guard_lives {
            kill(guard, Signal::SIGKILL).unwrap();
        }
        let (_next, mut conn) = fake.start_drone(dir.path()).await;
        // The drone kills a guard that does not get done.
        conn.act("end", &backend, terminate(TerminationKind::Hard));
        let until = boot_ms() + 4_000;
        while boot_ms() < until {
            if let MessageFromDrone::BackendEvent(event) = conn.any().await {
                assert_ne!(event.state.status(), BackendStatus::Terminated, "{backend}");
            }
        }
        assert!(processes::one(init).unwrap().is_some(), "it hangs");
        kill(Pid::from_raw(i32::try_from(hangs.id()).unwrap()), Signal::SIGCONT).unwrap();
        terminated(&mut conn, &backend).await;
        assert!(processes::one(init).unwrap().is_none_or(|init| init.zombie));
        hangs.wait().unwrap();
    }
}

#[tokio::test]
async fn other_processes_that_hang_in_the_kernel_do_not_delay_the_end_of_a_backend() {
    if lacks_root() {
        return;
    }
    let mut other_fake = Fake::start(long_lease()).await;
    let other_dir = tempfile::tempdir().unwrap();
    let (other_drone, _conn) = running(&mut other_fake, other_dir.path(), "ba-next-door", FOREVER).await;
    let main = *pids("ba-next-door").first().unwrap();
    let other_guard = other_drone.guard();
    let neighbour = init_beside(main, other_guard);
    kill9(other_drone);
    let mut unshare =
        std::process::Command::new("unshare").args(["--pid", "--fork", "sleep", "300"]).spawn().unwrap();
    let unshare_pid = i32::try_from(unshare.id()).unwrap();
    let child = || processes::all().unwrap().into_iter().find(|process| process.parent == unshare_pid);
    until("the stranger runs", || child().is_some()).await;
    let stranger = child().unwrap().pid;

    // Two inits of one tick cannot be told apart.
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    let (mut fake, dir, drone, _conn) = with_backend(long_lease(), "ba-beside-hangs", FOREVER).await;
    init_note(dir.path(), "ba-beside-hangs").await;
    let hangs = [neighbour, stranger].map(hold_up);
    begin_exit(neighbour).await;
    kill(other_guard, Signal::SIGKILL).unwrap();
    begin_exit(stranger).await;
    let guard = drone.guard();
    kill9(drone);
    kill(guard, Signal::SIGKILL).unwrap();
    let _next = Drone::start(&fake.url, dir.path());
    terminated(&mut fake.conn().await, "ba-beside-hangs").await;
    for pid in [neighbour, stranger] {
        assert!(processes::one(pid).unwrap().is_some_and(|process| !process.zombie), "{pid} hangs");
    }

    for mut parent in hangs {
        kill(Pid::from_raw(i32::try_from(parent.id()).unwrap()), Signal::SIGCONT).unwrap();
        parent.wait().unwrap();
    }
    unshare.wait().unwrap();
}

#[tokio::test]
async fn what_may_have_left_an_unmarked_process_is_not_reported_as_ended() {
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(dir.path(), Some(65_534), Some(65_534)).unwrap();
    let url = fake.url.clone();
    let start = || {
        let process = Drone::command(&url, dir.path()).uid(65_534).gid(65_534).spawn().unwrap();
        Drone { process, data_dir: dir.path().to_owned() }
    };
    let drone = start();
    let backend = "ba-unmarked";
    let mut conn = fake.conn().await;
    let script = "env -i PATH=$PATH setsid sh -c 'echo $$; exec sleep 300' & while :; do sleep 300; done";
    conn.waiting(backend, script).await;
    drone.wrote(backend, "\n").await;
    let unmarked = Pid::from_raw(drone.output(backend).trim().parse().unwrap());
    let guard = drone.guard();
    kill9(drone);
    kill(guard, Signal::SIGKILL).unwrap();
    let _next = start();
    let mut conn = fake.conn().await;
    assert_eq!(conn.listed.first().map(|listed| listed.backend.as_str()), Some(backend));
    let until = boot_ms() + 3_000;
    while boot_ms() < until {
        match conn.any().await {
            MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
            MessageFromDrone::RenewKeys(request) => panic!("{request:?}"),
            _ => {}
        }
    }
    assert_eq!(alive(backend), 0, "what is found is ended");
    kill(unmarked, Signal::SIGKILL).expect("it runs on");
}

#[tokio::test]
async fn a_guard_that_greets_late_is_waited_for_and_delays_nothing_else() {
    if lacks_root() {
        return;
    }
    let (mut fake, dir, drone, mut conn) = with_backend(long_lease(), "ba-late-uncertain", FOREVER).await;
    let guard = drone.guard();
    conn.waiting("ba-well", FOREVER).await;
    drone.wrote("ba-well", "up").await;
    let before = pids("ba-late-uncertain");
    kill9(drone);
    kill(guard, Signal::SIGSTOP).unwrap();
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    let listed: Vec<_> = conn.listed.iter().map(|listed| (listed.backend.as_str(), listed.token)).collect();
    assert_eq!(listed, [("ba-late-uncertain", Some(TOKEN)), ("ba-well", Some(TOKEN))]);
    let renewed = conn.renewal().await.keys;
    assert_eq!(renewed.iter().map(|key| key.backend.as_str()).collect::<Vec<_>>(), ["ba-well"]);
    // Past the time within which a guard had to greet once.
    let since = boot_ms();
    while boot_ms() < since + 3_000 {
        conn.any().await;
    }
    kill(guard, Signal::SIGCONT).unwrap();
    let renewed = conn.renewal().await.keys;
    // Its key is due, and takes the other one along.
    assert_eq!(
        renewed.iter().map(|key| key.backend.as_str()).collect::<Vec<_>>(),
        ["ba-late-uncertain", "ba-well"]
    );
    assert_eq!(pids("ba-late-uncertain"), before, "it was not interrupted");
    refuse(&conn, "ba-late-uncertain");
    refuse(&conn, "ba-well");
}

#[tokio::test]
async fn what_may_run_on_another_machine_is_listed_and_not_reported() {
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let backend = "ba-other-boot";
    let record = Record {
        boot_id: "00000000-0000-0000-0000-000000000000".into(),
        data_id: Some("of-the-old-machine".into()),
        key: KeyConfig { name: "room".into(), ..KeyConfig::default() },
        token: TOKEN,
        soft_boot_ms: i64::MAX - 1,
        hard_boot_ms: i64::MAX,
        ..earlier_record(backend, 20_001)
    };
    std::fs::create_dir_all(dir_of(dir.path(), backend)).unwrap();
    std::fs::write(dir_of(dir.path(), backend).join("journal"), record.encode().unwrap()).unwrap();
    let elsewhere = serde_json::json!({"version": 1, "data_id": "of-the-old-machine", "machine_id": "m", "product_uuid": "u",
                                       "boot_id": record.boot_id});
    std::fs::write(dir.path().join("data_id"), elsewhere.to_string()).unwrap();
    let (drone, mut conn) = fake.start_drone(dir.path()).await;
    let data_id = conn.handshake.data_id.clone();
    assert!(data_id.as_ref().is_some_and(|id| id.len() == 32), "a new one: {data_id:?}");
    let listed: Vec<_> = conn.listed.iter().map(|listed| (listed.backend.as_str(), listed.token)).collect();
    assert_eq!(listed, [(backend, Some(TOKEN))]);
    // Its spawn is not taken again, and an end that is asked for is remembered.
    conn.spawn(backend, FOREVER).await;
    conn.act("end", backend, terminate(TerminationKind::Hard));
    conn.until("the end is acknowledged, and nothing else said", |message| match message {
        MessageFromDrone::AckAction { action_id } => {
            assert_eq!(action_id, "end");
            Some(())
        }
        MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
        _ => None,
    })
    .await;
    assert!(dir_of(dir.path(), backend).join("end").exists());
    // The drone works, also for the same key, and keeps its data id.
    conn.waiting("ba-here", FOREVER).await;
    kill9(drone);
    let (_next, mut conn) = fake.start_drone(dir.path()).await;
    assert_eq!(conn.handshake.data_id, data_id);
    assert!(
        conn.listed.iter().any(|listed| listed.backend == backend),
        "it is still not known to have ended"
    );
    conn.renewal().await;
    refuse(&conn, "ba-here");
    vanished("ba-here").await;
}

#[tokio::test]
async fn a_damaged_directory_is_ended_and_delays_nothing_else() {
    let damages: [(&str, Harm); 6] = [
        ("flipped", |journal| {
            let mut bytes = std::fs::read(journal).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(journal, bytes).unwrap();
        }),
        ("torn", |journal| {
            let bytes = std::fs::read(journal).unwrap();
            std::fs::write(journal, &bytes[..bytes.len() / 2]).unwrap();
        }),
        ("empty", |journal| std::fs::write(journal, "").unwrap()),
        ("missing", |journal| std::fs::remove_file(journal).unwrap()),
        ("fifo", |journal| {
            std::fs::remove_file(journal).unwrap();
            nix::unistd::mkfifo(journal, nix::sys::stat::Mode::S_IRWXU).unwrap();
        }),
        ("dir", |journal| {
            std::fs::remove_file(journal).unwrap();
            std::fs::create_dir_all(journal.join("more")).unwrap();
        }),
    ];
    let (mut fake, dir, drone, mut conn) = with_backend(long_lease(), "ba-well-kept", FOREVER).await;
    let backends = damages.map(|(what, _)| format!("ba-{what}"));
    for backend in &backends {
        conn.waiting(backend, "setsid sleep 300 & echo up; exec sleep 300").await;
        populated(backend, 2).await;
    }
    let before = pids("ba-well-kept");
    kill9(drone);
    for (backend, (_, damage)) in backends.iter().zip(damages) {
        damage(&dir_of(dir.path(), backend).join("journal"));
    }
    // A guard cannot leave its outcome: the backend is ended and lost, and that is reported.
    std::fs::create_dir(dir_of(dir.path(), "ba-well-kept").join("outcome")).unwrap();
    let (_drone, mut conn) = fake.start_drone(dir.path()).await;
    assert_eq!(conn.renewal().await.keys.len(), 1, "the others are not renewed");
    assert_eq!(pids("ba-well-kept"), before, "it was not interrupted");
    for backend in &backends {
        vanished(backend).await;
        forgotten(dir.path(), backend).await;
    }
    // An id whose directory exists in any form is not started again.
    conn.spawn("ba-flipped", FOREVER).await;
    conn.acknowledged("spawn-ba-flipped").await;
    conn.waiting("ba-next-uncertain", FOREVER).await;
    assert_eq!(alive("ba-flipped"), 0);
    refuse(&conn, "ba-well-kept");
    terminated(&mut conn, "ba-well-kept").await;
}
