//! Backups of a running cluster and restores into a new one, by the command line, while drones of the old cluster live on.

use crate::cli::{holdfast, holdfast_command, json, said};
use holdfast_api::http::ConnectResponse;
use holdfast_api::{AccessRole, ApiError, ApiErrorKind, BackendStatus, TerminationReason};
use holdfast_tests::harness::{Cluster, EventKind, LONG, binary, command, wait_until};
use serde_json::{Value, json as value};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// Ends a backend within seconds; a test waits for a full expiry.
const LEASE: &str = "renew=1s,soft=4s,hard=4500ms,expiry=6s";
const EXPIRY: Duration = Duration::from_secs(6);
/// A restore of a young cluster moves the log on by more than this.
const JUMP: u64 = 1 << 32;

/// Kills every controller, and restores the first into a new directory, as the only member of a new cluster.
pub(crate) async fn restore(cluster: &mut Cluster, file: &Path) -> Value {
    cluster.controllers.iter_mut().for_each(|controller| controller.kill9());
    let dir = cluster.dir().join(format!("restored-{}", rand::random::<u32>())).display().to_string();
    let (file, addr) = (file.display().to_string(), cluster.peer_addr(0));
    let restored = json(&[
        "snapshot",
        "restore",
        &file,
        "--yes",
        "--quarantine=1s",
        "--data-dir",
        &dir,
        "--advertise-peer",
        &addr,
    ])
    .await;
    cluster.controllers[0].set_flag("--data-dir", &dir);
    cluster.restart_controller(0);
    restored
}

#[tokio::test]
async fn a_backup_is_saved_from_any_member_checked_and_refused_when_damaged() {
    let cluster = Cluster::builder().start().await;
    for n in 0..5 {
        cluster.connect_ready(&format!("k{n}")).await;
    }
    let dir = cluster.dir();
    let leader = cluster.leader().await;
    for index in 0..3 {
        let file = dir.join(format!("backup-{index}")).display().to_string();
        let saved = json(&["--controller", &cluster.url(index), "snapshot", "save", &file]).await;
        let inspected = json(&["snapshot", "inspect", &file]).await;
        assert_eq!(saved["backup"], inspected, "member {} (the leader is {})", index + 1, leader + 1);
        assert_eq!(inspected["member"], index as u64 + 1);
        assert_eq!((inspected["keys_held"].as_u64(), inspected["drones"].as_u64()), (Some(5), Some(1)));
        assert_eq!(inspected["cluster_id"].as_str().map(str::to_owned), cluster.info().await.cluster_id);
    }
    let file = dir.join("backup-0");
    let text = holdfast(&["snapshot", "inspect", &file.display().to_string()]).await;
    for shown in ["keys held", "cluster time", "sha256", "(checked)"] {
        assert!(said(&text).contains(shown), "{}", said(&text));
    }
    // Secrets are in it.
    let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap());
    assert_eq!(mode & 0o077, 0, "others can read the backup");

    let whole = std::fs::read(&file).unwrap();
    let damaged = dir.join("damaged");
    let damaged_name = damaged.display().to_string();
    let mut flipped = whole.clone();
    flipped[whole.len() / 3] ^= 0x10;
    let into = dir.join("into").display().to_string();
    for (content, named) in [(flipped, "wrong checksum"), (whole[..whole.len() - 9].to_vec(), "truncated")] {
        std::fs::write(&damaged, content).unwrap();
        let restore = [
            "snapshot",
            "restore",
            &damaged_name,
            "--quarantine=1s",
            "--data-dir",
            &into,
            "--advertise-peer",
            "a:1",
        ];
        for args in [&["snapshot", "inspect", &damaged_name][..], &restore] {
            let output = holdfast(args).await;
            assert_eq!(output.status.code(), Some(1), "{}", said(&output));
            let said = said(&output);
            assert!(said.contains(named) && said.contains(&damaged_name), "{said}");
        }
        assert!(!Path::new(&into).exists());
    }
    // A save that can't be done leaves an older file alone, and nothing beside it.
    let before: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name()).collect();
    let file_name = file.display().to_string();
    let output =
        holdfast(&["--controller", "http://127.0.0.1:9", "--timeout", "1s", "snapshot", "save", &file_name])
            .await;
    assert_eq!(output.status.code(), Some(3), "{}", said(&output));
    assert_eq!(std::fs::read(&file).unwrap(), whole);
    let after: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(before.len(), after.len(), "{before:?} {after:?}");
    // The directory of a member is in use, and not empty.
    let used = dir.join("controller-1").display().to_string();
    let args = [
        "snapshot",
        "restore",
        &file_name,
        "--quarantine=1s",
        "--data-dir",
        &used,
        "--advertise-peer",
        "a:1",
    ];
    let output = holdfast(&args).await;
    assert_eq!(output.status.code(), Some(1), "{}", said(&output));
    assert!(said(&output).contains("in use"), "{}", said(&output));
    // Wrong use has its own exit code.
    let args = [
        "snapshot",
        "restore",
        &file_name,
        "--quarantine=1s",
        "--data-dir",
        &into,
        "--advertise-peer",
        "nonsense",
    ];
    assert_eq!(holdfast(&args).await.status.code(), Some(2));
}

/// The command line in `dir`, without a directory for temporary files.
fn holdfast_in(dir: &Path, args: &[&str]) -> tokio::process::Command {
    let mut command = holdfast_command();
    command.current_dir(dir).env("TMPDIR", dir.join("missing")).args(args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

async fn piped_into(dir: &Path, args: &[&str], input: &[u8]) -> Output {
    let mut child = holdfast_in(dir, args).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).await.unwrap();
    child.wait_with_output().await.unwrap()
}

#[tokio::test]
async fn a_backup_is_saved_checked_and_restored_through_pipes() {
    let mut cluster = Cluster::builder().controllers(1).start().await;
    cluster.connect_ready("k").await;
    let (url, dir) = (cluster.url(0), cluster.dir().join("pipes"));
    std::fs::create_dir(&dir).unwrap();
    let save = ["--controller", url.as_str(), "snapshot", "save", "-"];
    let saved = holdfast_in(&dir, &save).output().await.unwrap();
    let note = String::from_utf8_lossy(&saved.stderr).into_owned();
    assert!(saved.status.success() && note.contains(" 1 keys"), "{note}");
    let backup = saved.stdout;
    let inspected = piped_into(&dir, &["snapshot", "inspect", "-"], &backup).await;
    assert!(said(&inspected).contains("(checked)"), "{}", said(&inspected));

    nix::unistd::mkfifo(&dir.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let refused =
        holdfast_in(&dir, &["--controller", &url, "snapshot", "save", "fifo"]).output().await.unwrap();
    assert!(
        said(&refused).contains("not a regular file") && !dir.join("fifo").is_file(),
        "{}",
        said(&refused)
    );
    std::fs::remove_file(dir.join("fifo")).unwrap();

    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let unread = holdfast_in(&dir, &save).stdout(closed).spawn().unwrap().wait_with_output().await.unwrap();
    assert!(unread.status.code() == Some(1) && said(&unread).contains("incomplete"), "{}", said(&unread));
    for subcommand in ["save", "inspect"] {
        let line = format!("{} --controller {url} snapshot {subcommand} -", binary("holdfast").display());
        let mut terminal = tokio::process::Command::from(command(Path::new("script"), None));
        let refused = terminal.current_dir(&dir).args(["-qec", &line, "/dev/null"]).output().await.unwrap();
        assert!(
            refused.status.code() == Some(2) && said(&refused).contains("terminal"),
            "{}",
            said(&refused)
        );
    }

    let addr = cluster.peer_addr(0);
    let restore = [
        "snapshot",
        "restore",
        "-",
        "--quarantine=1s",
        "--data-dir",
        "new/data",
        "--advertise-peer",
        addr.as_str(),
    ];
    let cut_off = piped_into(&dir, &restore, &backup[..backup.len() - 9]).await;
    assert_eq!(cut_off.status.code(), Some(1), "{}", said(&cut_off));
    assert!(said(&cut_off).contains("standard input: the backup is truncated"), "{}", said(&cut_off));
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "a file was left behind");

    for args in
        [&["--controller", url.as_str(), "snapshot", "save", "./-"][..], &["snapshot", "inspect", "./-"]]
    {
        let output = holdfast_in(&dir, args).output().await.unwrap();
        assert!(output.status.success() && dir.join("-").is_file(), "{}", said(&output));
    }

    let old_cluster = cluster.info().await.cluster_id;
    cluster.controllers[0].kill9();
    let restored = piped_into(&dir, &restore, &backup).await;
    assert!(restored.status.success() && said(&restored).contains("1 keys are freed"), "{}", said(&restored));
    cluster.controllers[0].set_flag("--data-dir", &dir.join("new/data").display().to_string());
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    assert_ne!(cluster.info().await.cluster_id, old_cluster);
}

#[tokio::test]
async fn no_key_gets_a_second_backend_after_a_restore() {
    let mut cluster = Cluster::builder().drones(2).lease(LEASE).proxied_drones().start().await;
    let client = cluster.client();
    let file = cluster.dir().join("backup");
    let backend = cluster.backend().ignoring_sigterm();
    // In the backup; then more than it knows of, some of them on each drone.
    let mut old: Vec<(String, ConnectResponse)> = Vec::new();
    for (n, name) in (0..12).map(|n| (n, format!("k{n}"))) {
        if n == 4 {
            let name = file.display().to_string();
            json(&["--controller", &cluster.urls().join(","), "snapshot", "save", &name]).await;
        }
        let answer = client.connect_key(&backend.request(&name)).await.unwrap();
        cluster.assert_ready(&answer.backend_id).await;
        old.push((name, answer));
    }
    let backup = json(&["snapshot", "inspect", &file.display().to_string()]).await;
    assert_eq!(backup["keys_held"].as_u64(), Some(4));
    let on = |drone: &str| old.iter().filter(|(_, a)| a.drone.as_deref() == Some(drone)).count();
    assert!(on("dr-0") > 0 && on("dr-1") > 0, "both drones hold keys: {old:?}");
    let old_cluster = cluster.info().await.cluster_id;

    // One drone can't be reached any more: its backends live to their hard deadline, and no one can end them earlier.
    cluster.links[1].cut();
    let restored = restore(&mut cluster, &file).await;
    let began = Instant::now();
    let index = backup["index"].as_u64().unwrap();
    assert!(restored["index"].as_u64() > Some(index + JUMP) && restored["id"] == 1, "{restored}");
    cluster.wait_controller(0).await;
    let new_cluster = cluster.info().await.cluster_id;
    assert!(new_cluster.is_some() && new_cluster != old_cluster);
    assert_eq!(restored["cluster_id"].as_str(), new_cluster.as_deref());
    cluster.wait_drone(0).await;

    // Each key is asked for again and again: refused with a reason and a time, and then acquired.
    let mut refusals = 0;
    let mut taken = Vec::new();
    let url = cluster.url(0);
    for (name, before) in &old {
        let answer = wait_until(&format!("{name} is acquired in the restored cluster"), LONG, async || {
            let answer = cluster.http.connect(&url, &backend.request(name)).await;
            if answer.status.is_success() {
                return Ok(answer.read::<ConnectResponse>());
            }
            let kind = answer.json()["code"].as_str().unwrap_or_default().to_owned();
            if kind == "NoDroneAvailable" {
                return Err(answer);
            }
            let refused = answer.refused(ApiErrorKind::NoLeader);
            if refused.message.contains("restored from a backup") {
                refusals += 1;
                let after: u64 = answer.headers["retry-after"].to_str().unwrap().parse().unwrap();
                assert!((1..=6).contains(&after), "{answer:?}");
            }
            Err(answer)
        })
        .await;
        assert!(
            began.elapsed() >= EXPIRY - Duration::from_millis(100),
            "acquired after {:?}",
            began.elapsed()
        );
        assert!(answer.spawned && answer.fencing_token > before.fencing_token);
        assert!(answer.fencing_token > index + JUMP && answer.fencing_token < 1 << 53);
        assert_eq!(answer.drone.as_deref(), Some("dr-0"));
        taken.push((name.clone(), answer));
    }
    assert!(refusals > 0, "it never said why it refuses");
    for (_, answer) in &taken {
        cluster.assert_ready(&answer.backend_id).await;
    }
    cluster.journal.assert_no_overlap();

    // A member of the old cluster is no member of the new one. Emptied, it is added under the next id.
    cluster.restart_controller(1);
    let addr = cluster.peer_addr(1);
    let refused = wait_until("the old member is refused by name", LONG, async || {
        let answer =
            cluster.http.post(&format!("{url}/ctrl/cluster/members"), &value!({"peer_addr": addr})).await;
        let error: ApiError = answer.read();
        if error.kind == ApiErrorKind::MemberIdUsed { Ok(error) } else { Err(answer) }
    })
    .await;
    assert!(refused.message.contains(old_cluster.as_deref().unwrap()), "{refused:?}");
    for (index, id) in [(1, 2), (2, 3)] {
        cluster.wipe(index);
        cluster.restart_controller(index);
        assert_eq!(cluster.add(index).await, id);
        cluster.wait_role(index, &["follower", "leader"]).await;
        cluster.wait_controller(index).await;
    }
    for (n, (name, answer)) in taken.iter().enumerate() {
        let seen: ConnectResponse =
            cluster.http.connect(&cluster.url(n % 3), &backend.request(name)).await.ok();
        assert_eq!((seen.spawned, seen.fencing_token), (false, answer.fencing_token), "{name}");
    }

    // The other drone joins the new cluster: its old backends ended long ago, and no key changes.
    cluster.links[1].heal();
    cluster.wait_drone(1).await;
    for (name, answer) in &taken {
        let key = cluster.key(name).await.expect("held");
        assert_eq!((&key.backend, key.token), (&answer.backend_id, answer.fencing_token));
        let starts = cluster.journal.kinds(name).iter().filter(|kind| **kind == EventKind::Start).count();
        assert_eq!(starts, 2, "{name}: {:?}", cluster.journal.of_key(name));
    }
    cluster.journal.assert_no_overlap();
    // Backends that the backup knew are reported as lost.
    let lost = cluster.wait_status(&old[0].1.backend_id, BackendStatus::Terminated).await;
    assert_eq!(lost.termination_reason, Some(TerminationReason::Lost), "{lost:?}");
}

#[tokio::test]
async fn a_restore_lists_the_access_tokens_that_it_keeps_and_needs_consent() {
    let cluster = Cluster::builder().controllers(1).drones(0).tokens().start().await;
    cluster.create_token("leaked", AccessRole::Connect, None).await;
    cluster.create_token("former-admin", AccessRole::Admin, None).await;
    let [file, into] = ["backup", "into"].map(|name| cluster.dir().join(name).display().to_string());
    let mut stream = cluster.client().snapshot().await.unwrap();
    let mut backup = Vec::new();
    while let Some(bytes) = stream.next().await.unwrap() {
        backup.extend_from_slice(&bytes);
    }
    std::fs::write(&file, backup).unwrap();
    let restore =
        ["snapshot", "restore", &file, "--quarantine=1s", "--data-dir", &into, "--advertise-peer", "a:1"];
    for flags in [&[][..], &["--keep-admin-tokens"]] {
        let asked = holdfast(&[&restore[..], flags].concat()).await;
        let said = said(&asked);
        assert_eq!(asked.status.code(), Some(2), "{said}");
        assert!(said.contains("leaked (connect)") && said.contains("Add --yes"), "{said}");
        assert_eq!(said.contains("former-admin"), !flags.is_empty(), "{said}");
        assert!(!Path::new(&into).exists());
    }
    assert_eq!(json(&[&restore[..], &["--yes"]].concat()).await["access_tokens"], value!(["leaked"]));
}
