//! `mount` and `--backend-user` for processes, and the label that identifies a drone's `--mount-base`.

use crate::common::*;
use holdfast_api::BackendState;
use holdfast_api::drone::{Action, MOUNT_BASE_LABEL};
use holdfast_guard::{Containment, GUARD_ARGUMENT, Update, boot_ms};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

const AS_USER: [&str; 2] = ["--backend-user", "54321"];

/// A directory that any user can pass through, and its path without links.
fn public_dir() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let path = dir.path().canonicalize().unwrap();
    (dir, path)
}

/// A drone, and its session.
struct MountingDrone {
    drone: Drone,
    conn: Conn,
    _fake: Fake,
}

impl MountingDrone {
    /// The drone's working directory is the base, if there is one.
    async fn start(data_dir: &Path, base: &Path, flags: &[&str]) -> Self {
        let cwd = if base.exists() { base } else { "/".as_ref() };
        Self::with(data_dir, |drone| drone.arg("--mount-base").arg(base).args(flags).current_dir(cwd)).await
    }

    async fn with(data_dir: &Path, configure: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let mut fake = Fake::start(long_lease()).await;
        let mut command = Drone::command(&fake.url, data_dir);
        configure(&mut command);
        let drone = Drone { process: command.spawn().unwrap(), data_dir: data_dir.to_owned() };
        let mut conn = fake.conn().await;
        conn.heartbeat().await;
        Self { drone, conn, _fake: fake }
    }

    fn label(&self) -> Option<&str> {
        self.conn.handshake.offer.labels.get(MOUNT_BASE_LABEL).map(String::as_str)
    }

    /// Runs a script for the key `room` of a namespace, with more fields in its executable. Returns its output, or why it failed.
    async fn run(&mut self, namespace: &str, script: &str, fields: Value) -> Result<String, String> {
        let backend = format!("ba-{}", holdfast_drone::random_id());
        let mut spawn = self.conn.spawn_action(script, self.conn.latest_heartbeat);
        let Action::Spawn { executable, key, .. } = &mut spawn else { unreachable!() };
        executable.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        key.key.namespace = namespace.to_owned();
        self.conn.act(&backend, &backend, spawn);
        loop {
            let event = self.conn.event().await;
            if let BackendState::Terminated { message, exit_code, .. } = event.state
                && event.backend_id == backend
            {
                return exit_code.map(|_| self.drone.output(&backend)).ok_or(message.unwrap_or_default());
            }
        }
    }
}

#[tokio::test]
async fn a_process_finds_the_files_of_its_key_on_another_drone_of_the_same_base() {
    let ((_dir, dir), (_base, base)) = (public_dir(), public_dir());
    let mut first = MountingDrone::start(&dir.join("first"), &base, &[]).await;
    let mut second = MountingDrone::start(&dir.join("second"), &base, &[]).await;
    let wrote = first
        .run("a", "mkdir sub; echo kept >sub/file; echo $HOLDFAST_MOUNT_DIR", json!({"mount": true}))
        .await;
    assert_eq!(wrote.unwrap(), format!("{}/@a/room\n", base.display()));
    assert_eq!(second.run("a", "cat file", json!({"mount": true, "cwd": "sub"})).await.unwrap(), "kept\n");
    assert_eq!(second.run("a", "cat file", json!({"mount": "room/sub"})).await.unwrap(), "kept\n");
    assert_eq!(second.run("b", "ls", json!({"mount": true})).await.unwrap(), "");
    for path in ["../@a/room", "@a/room", "@.holdfast-id"] {
        let refused = second.run("", "ls", json!({"mount": path})).await.unwrap_err();
        assert!(refused.starts_with("executable.mount must"), "{refused}");
    }
    assert!(first.label().is_some_and(|id| id.len() == 32) && first.label() == second.label());
}

#[tokio::test]
async fn a_missing_base_is_reported_and_not_created() {
    let (_dir, dir) = public_dir();
    let base = dir.join("not-mounted");
    let mut site = MountingDrone::start(&dir.join("data"), &base, &[]).await;
    assert!(site.label().unwrap().starts_with("unknown: No such file"), "{:?}", site.label());
    assert_eq!(site.run("", "echo runs", json!({})).await.unwrap(), "runs\n");
    assert!(site.run("", "true", json!({"mount": true})).await.unwrap_err().contains("not-mounted"));
    assert!(!base.exists());
    if lacks_root() {
        return;
    }
    // It would see the base once that appears.
    let mut confined = MountingDrone::start(&dir.join("confined"), &base, &AS_USER).await;
    let refused = confined.run("", "true", json!({})).await.unwrap_err();
    assert!(
        refused.starts_with(&format!("the drone's --mount-base {}: No such file", base.display())),
        "{refused}"
    );
}

#[tokio::test]
async fn without_a_usable_base_a_process_with_a_mount_is_not_started() {
    let (_dir, dir) = public_dir();
    for (data, flags) in [("no-base", &[][..]), ("in-base", &["--mount-base", dir.to_str().unwrap()])] {
        let mut site = MountingDrone::with(&dir.join(data), |drone| drone.args(flags)).await;
        let refused = site.run("", "echo runs", json!({"mount": data})).await.unwrap_err();
        assert!(refused.contains("has no --mount-base"), "{refused}");
        assert_eq!(site.run("", "echo runs", json!({"mount": false})).await.unwrap(), "runs\n");
    }
}

#[tokio::test]
async fn without_a_backend_user_the_base_stays_visible() {
    let ((_dir, dir), (_base, base)) = (public_dir(), public_dir());
    fs::write(base.join("program"), "echo runs").unwrap();
    let mut site = MountingDrone::start(&dir.join("data"), &base, &[]).await;
    for mount in [false, true] {
        let ran = site.run("", &format!("sh {}/program", base.display()), json!({"mount": mount})).await;
        assert_eq!(ran.unwrap(), "runs\n");
    }
    assert_eq!(base.metadata().unwrap().permissions().mode() & 0o777, 0o755);
}

#[tokio::test]
async fn a_linked_base_is_used_wherever_it_appears_unless_it_contains_the_data_directory() {
    let (_dir, dir) = public_dir();
    let link = dir.join("link");
    let mut site = MountingDrone::start(&dir.join("data"), &link, &[]).await;
    for target in ["storage", "data/storage"].map(|name| dir.join(name)) {
        fs::create_dir(&target).unwrap();
        symlink(&target, &link).unwrap();
        site.run("", "touch file", json!({"mount": true})).await.unwrap();
        assert!(target.join("room/file").exists());
        fs::remove_file(&link).unwrap();
    }
    symlink(&dir, &link).unwrap();
    let refused = site.run("", "ls", json!({"mount": "data"})).await.unwrap_err();
    assert!(refused.ends_with("it contains --data-dir"), "{refused}");
}

#[tokio::test]
async fn a_running_process_cannot_read_a_base_that_was_replaced() {
    if lacks_root() {
        return;
    }
    // The replacement is a copy, or new and filled by a later backend.
    for (replace, is_new) in
        [("cp -a old base", false), ("mkdir base", true), ("install -d -o 54321 -g 54321 base", true)]
    {
        let (_dir, dir) = public_dir();
        fs::create_dir(dir.join("base")).unwrap();
        let mut site = MountingDrone::start(&dir.join("data"), &dir.join("base"), &AS_USER).await;
        site.run("other", "echo secret >file", json!({"mount": true})).await.unwrap();
        let read =
            "echo waits; until [ -e go ]; do sleep 0.02; done; LC_ALL=C cat base/@other/room/file; echo done";
        let reader = "ba-replaced-base";
        site.conn.spawn(reader, &format!("cd {}; {read}", dir.display())).await;
        site.drone.wrote(reader, "waits").await;
        fs::rename(dir.join("base"), dir.join("old")).unwrap();
        assert!(Command::new("sh").args(["-c", replace]).current_dir(&dir).status().unwrap().success());
        if is_new {
            site.run("other", "echo secret >file", json!({"mount": true})).await.unwrap();
        }
        assert!(dir.join("base/@other/room/file").exists());
        fs::write(dir.join("go"), "").unwrap();
        site.drone.wrote(reader, "done").await;
        let seen = site.drone.output(reader);
        assert!(seen.contains("Permission denied"), "{replace}: {seen}");
    }
}

#[tokio::test]
async fn a_process_sees_nothing_of_the_base_but_its_own_mount() {
    if lacks_root() {
        return;
    }
    for base in ["base", "data/base"] {
        let (_dir, dir) = public_dir();
        let base = dir.join(base);
        fs::create_dir_all(base.join("@other/room")).unwrap();
        let mut site = MountingDrone::start(&dir.join("data"), &base, &AS_USER).await;
        let script = format!("touch mine; cd {} 2>/dev/null && find . -mindepth 1", base.display());
        let seen = site.run("a", &script, json!({"mount": true})).await.unwrap();
        assert_eq!(seen, "./@a\n./@a/room\n./@a/room/mine\n");
        assert_eq!(site.run("a", &script, json!({})).await.unwrap(), "");
        // The drone's own working directory is the base.
        for cwd in [".", "/proc/self/cwd"] {
            let seen = site.run("a", "ls", json!({"cwd": cwd})).await.unwrap_or_default();
            assert!(!seen.contains("@other"), "{cwd}: {seen}");
        }
    }
}

/// As if a backend with `a` had replaced `a/b` after the drone's check.
#[test]
fn a_guard_follows_no_link_to_a_mount() {
    if lacks_root() {
        return;
    }
    let (_dir, dir) = public_dir();
    for made in ["data/work", "base/a", "base/@other"] {
        fs::create_dir_all(dir.join(made)).unwrap();
    }
    symlink("../@other", dir.join("base/a/b")).unwrap();
    let deadline = boot_ms() + 60_000;
    let update = Update { soft_boot_ms: deadline, hard_boot_ms: deadline, ..Update::default() };
    let mut arm = crate::common::arm(&dir.join("data"), update);
    (arm.command, arm.hide, arm.containment) =
        (vec!["/bin/true".into()], Some(dir.join("data")), Containment::Namespace);
    (arm.mount_base, arm.mount) = (Some(dir.join("base")), Some(dir.join("base/a/b")));
    let line = json!(arm);
    let mut guard = Command::new(public_drone());
    let mut guard = guard.arg(GUARD_ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    writeln!(guard.stdin.as_ref().unwrap(), "{line}").unwrap();
    let reports: String = BufReader::new(guard.stdout.take().unwrap()).lines().map(Result::unwrap).collect();
    guard.wait().unwrap();
    assert!(reports.contains("the drone's --mount-base: Not a directory"), "{reports}");
}

#[tokio::test]
async fn no_request_gets_another_user_than_the_backend_user() {
    if lacks_root() {
        return;
    }
    let ((_dir, dir), (_base, base)) = (public_dir(), public_dir());
    let mut site = MountingDrone::start(&dir.join("data"), &base, &AS_USER).await;
    let script = "touch \"$HOME/mine\" && id -G >/dev/stdout && id -u; grep -E 'CapPrm|CapAmb|NoNewPrivs' /proc/self/status";
    for fields in [json!({}), json!({"user": "54321"})] {
        assert_eq!(
            site.run("", script, fields).await.unwrap(),
            "54321\n54321\nCapPrm:\t0000000000000000\nCapAmb:\t0000000000000000\nNoNewPrivs:\t1\n"
        );
    }
    for user in ["root", "0", "54321:0"] {
        let refused = site.run("", "true", json!({"user": user})).await.unwrap_err();
        assert!(
            refused.ends_with("this drone runs every backend as \"54321\" (--backend-user)"),
            "{refused}"
        );
    }
    // The guard reads no file for it, and enters no directory.
    let script = base.join("script");
    let absent = site.run("", "", json!({"command": [script]})).await.unwrap_err();
    fs::write(&script, "#!/secret\n").unwrap();
    assert_eq!(site.run("", "", json!({"command": [script]})).await.unwrap_err(), absent);
    let private = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir().unwrap();
    let refused = site.run("", "ls", json!({"cwd": private.path()})).await.unwrap_err();
    assert!(refused.ends_with("Permission denied"), "{refused}");
}

/// Why a drone with these flags exits with a usage error.
async fn refusal(data_dir: &Path, configure: impl FnOnce(&mut Command) -> &mut Command) -> String {
    let fake = Fake::start(long_lease()).await;
    let mut command = Drone::command(&fake.url, data_dir);
    let process = configure(&mut command).stderr(Stdio::piped()).spawn().unwrap();
    let mut drone = Drone { process, data_dir: data_dir.to_owned() };
    drone.ended().await;
    let message = std::io::read_to_string(drone.process.stderr.take().unwrap()).unwrap();
    assert_eq!(drone.process.wait().unwrap().code(), Some(2), "{message}");
    message
}

#[tokio::test]
async fn a_drone_does_not_start_with_an_unknown_backend_user() {
    let (_dir, dir) = public_dir();
    let message = refusal(&dir, |drone| drone.arg("--backend-user=no-such-user")).await;
    assert!(message.contains("--backend-user: user no-such-user"), "{message}");
}

#[tokio::test]
async fn a_drone_that_cannot_change_users_refuses_a_backend_user() {
    if lacks_root() {
        return;
    }
    let (_dir, dir) = public_dir();
    chown(&dir, Some(65_534), Some(65_534)).unwrap();
    let message = refusal(&dir, |drone| drone.args(AS_USER).uid(65_534).gid(65_534)).await;
    assert!(message.contains("--backend-user: this drone cannot change the user"), "{message}");
}

#[tokio::test]
async fn a_backend_user_is_refused_with_a_base_that_contains_the_data_directory() {
    if lacks_root() {
        return;
    }
    let (_dir, dir) = public_dir();
    symlink(&dir, dir.join("link")).unwrap();
    for runtime in ["--runtime=process", "--runtime=docker"] {
        let message = refusal(&dir.join("data"), |drone| {
            drone.arg(runtime).arg("--docker-socket").arg(dir.join("no-engine"));
            drone.args(AS_USER).arg("--mount-base").arg(dir.join("link"))
        })
        .await;
        assert!(message.contains("contains --data-dir"), "{message}");
    }
}
