//! Which program a drone starts as a guard: `holdfast-guard` beside its own, or its own.

use crate::common::*;
use holdfast_api::TerminationKind;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

const GUARD: &str = env!("CARGO_BIN_EXE_holdfast-guard");

fn inode(path: impl AsRef<Path>) -> u64 {
    fs::metadata(path).unwrap().ino()
}

/// In another process, because a child that this one forks meanwhile would keep the copy open for writing.
fn install(from: &str, mode: &str, to: &Path) {
    assert!(Command::new("install").args(["-m", mode, from]).arg(to).status().unwrap().success());
}

/// Runs a backend on a drone with its own directory of programs. `before` and `after` get the path of `holdfast-guard` there,
/// around the drone's start. Returns the inode of the guard's program, and the guard's anonymous memory in KiB.
async fn guard_of(backend: &str, before: impl FnOnce(&Path), after: impl FnOnce(&Path)) -> (u64, u64) {
    let programs = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [own, small] = ["holdfast-drone", "holdfast-guard"].map(|name| programs.path().join(name));
    fs::hard_link(DRONE, &own).unwrap();
    before(&small);
    let (mut fake, dir) = (Fake::start(long_lease()).await, tempfile::tempdir().unwrap());
    let usual = Drone::command(&fake.url, dir.path());
    let mut command = Command::new(own);
    command.args(usual.get_args()).envs(usual.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let process = command.stdin(Stdio::null()).spawn().unwrap();
    let drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    after(&small);

    conn.spawn(backend, "echo up; exec sleep 300").await;
    drone.wrote(backend, "up").await;
    let guard = drone.guard();
    let program = inode(format!("/proc/{guard}/exe"));
    let rollup = fs::read_to_string(format!("/proc/{guard}/smaps_rollup")).unwrap();
    let anonymous = rollup.lines().find_map(|line| line.strip_prefix("Anonymous:")).unwrap();
    let kib: u64 = anonymous.split_ascii_whitespace().next().unwrap().parse().unwrap();
    conn.act("end", backend, terminate(TerminationKind::Hard));
    vanished(backend).await;
    (program, kib)
}

#[tokio::test]
async fn a_guard_runs_the_small_program_that_was_there_at_the_drones_start() {
    let link = |path: &Path| fs::hard_link(GUARD, path).unwrap();
    let upgrade = |path: &Path| {
        fs::remove_file(path).unwrap();
        install("/bin/true", "755", path);
    };
    let (program, small_kib) = guard_of("ba-small-guard", link, upgrade).await;
    assert_eq!(program, inode(GUARD));
    let (program, large_kib) = guard_of("ba-large-guard", |_| {}, |_| {}).await;
    assert_eq!(program, inode(DRONE));
    assert!(small_kib < large_kib, "{small_kib} KiB, and {large_kib} KiB with the drone's program");
}

#[tokio::test]
async fn a_small_program_of_another_version_or_that_others_can_write_is_not_used() {
    let other = guard_of("ba-other-guard", |path| install("/bin/true", "755", path), |_| {}).await;
    assert_eq!(other.0, inode(DRONE));
    let writable = guard_of("ba-writable-guard", |path| install(GUARD, "777", path), |_| {}).await;
    assert_eq!(writable.0, inode(DRONE));
}

#[tokio::test]
async fn a_small_program_that_was_overwritten_in_place_is_not_used() {
    let overwrite = |path: &Path| fs::write(path, fs::read("/bin/true").unwrap()).unwrap();
    let (program, _) = guard_of("ba-overwritten-guard", |path| install(GUARD, "755", path), overwrite).await;
    assert_eq!(program, inode(DRONE));
}

#[tokio::test]
async fn a_small_program_that_others_can_write_since_the_drones_start_is_not_used() {
    let open = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    let (program, _) = guard_of("ba-opened-guard", |path| install(GUARD, "755", path), open).await;
    assert_eq!(program, inode(DRONE));
}

#[tokio::test]
async fn a_small_program_that_hangs_does_not_hold_up_the_drone() {
    let hanging = |path: &Path| {
        let (source, built) = (path.with_extension("c"), path.with_extension("out"));
        fs::write(&source, "#include <unistd.h>\nint main(void) { return (int)sleep(300); }\n").unwrap();
        assert!(Command::new("cc").arg(source).arg("-o").arg(&built).status().unwrap().success());
        install(built.to_str().unwrap(), "755", path);
    };
    assert_eq!(guard_of("ba-hanging-guard", hanging, |_| {}).await.0, inode(DRONE));
}
