//! What a version has written is read by all later ones. `tests/fixtures/v0.1` holds what version 0.1 wrote:
//!
//! ```text
//!   files.tar.gz ─┬─ controller/   a data directory whose controller was killed: its log holds every entry since the first
//!                 ├─ backup        of the same cluster
//!                 └─ drone/        the data directory of a drone that was killed
//!   contents.txt                   what is in them, as the version that wrote them saw it
//! ```
//!
//! They never change. `make fixtures NAME=…` writes those of a new release beside them.

use crate::cli::json;
use holdfast_agent::{Boot, DirVerdict, Judged, Record, judge};
use holdfast_api::http::{ClusterInfo, KeyInfo};
use holdfast_api::{BackendStatus, KeyConfig, TerminationKind};
use holdfast_drone::DataDir;
use holdfast_tests::harness::{Cluster, LONG, copy_dir, target_tmp, wait_until};
use serde_json::{Value, json as value};
use std::fs;
use std::path::Path;
use std::process::Command;

/// No key expires while the files are read.
const LEASE: &str = "renew=1h,soft=2h,hard=3h,expiry=4h";
const ARCHIVE: &str = "files.tar.gz";
const CONTENTS: &str = "contents.txt";

fn tar(args: &[&str], dir: &Path) {
    let status = Command::new("tar").args(args).current_dir(dir).status().expect("tar");
    assert!(status.success(), "tar {args:?}: {status}");
}

/// The keys and backends of a cluster, one a line.
async fn rows(cluster: &Cluster) -> String {
    let page = cluster.client().list_backends_page(&Default::default(), None).await.unwrap();
    let held = cluster.client().list_keys_page(&Default::default(), None).await.unwrap();
    let keys = held.keys.into_iter().map(|key| {
        let KeyInfo { namespace, name, tag, backend, token, allow_renew, .. } = key;
        format!(
            "key {namespace}/{name} tag={tag} backend={backend} token={token} allow_renew={allow_renew}\n"
        )
    });
    let backends = page.backends.into_iter().map(|backend| {
        format!("backend {} {} token={}\n", backend.id, backend.status, backend.fencing_token)
    });
    keys.chain(backends).collect()
}

/// The same after a backup of them was restored: no key is held, and no backend lives.
fn restored(rows: &str) -> String {
    let backends = rows.lines().filter(|row| row.starts_with("backend "));
    backends.map(|row| row.replace(" ready ", " terminated ") + "\n").collect()
}

async fn checksum(cluster: &Cluster) -> String {
    let url = format!("{}/ctrl/cluster?consistency=local", cluster.url(0));
    let checksum = cluster.http.get(&url).await.ok::<ClusterInfo>().checksum;
    format!("checksum {} at entry {}\n", checksum.value, checksum.index)
}

/// What a drone reads in its data directory when it starts.
fn left_by_a_drone(dir: &Path) -> String {
    let machine: Value = serde_json::from_slice(&fs::read(dir.join("data_id")).unwrap()).unwrap();
    let text = |name: &str| machine[name].as_str().unwrap().to_owned();
    let boot = Boot { id: text("boot_id"), data_id: text("data_id") };
    let backends = DataDir::open(dir).unwrap().backends();
    let mut names = backends.names().unwrap();
    names.sort();
    let shown = |record: &Record| format!("key={} token={}", record.key.name, record.token);
    let line = |name: String| {
        let Judged { verdict, end } = judge(&name, &backends.look(&name).unwrap(), &boot);
        let verdict = match verdict {
            DirVerdict::Finished => "finished".to_owned(),
            DirVerdict::Unguarded(record) => format!("running {}", shown(&record)),
            DirVerdict::Ended(record, reports) => format!("ended {} {:?}", shown(&record), reports.last()),
            other => panic!("{name}: {other:?}"),
        };
        format!("{name} {verdict} end={:?}\n", end.map(|end| end.kind))
    };
    names.into_iter().map(line).collect()
}

/// Opens all that is in `files` by this version, and compares it with what is said beside it.
async fn check(files: &Path) {
    let expected = fs::read_to_string(files.join(CONTENTS)).unwrap();
    let mut cluster = Cluster::builder().controllers(1).waiting().start().await;
    let dir = cluster.dir();
    tar(&["-xzf", &files.join(ARCHIVE).display().to_string()], &dir);

    let data_dir = dir.join("controller-1");
    cluster.controllers[0].kill9();
    fs::remove_dir_all(&data_dir).unwrap();
    copy_dir(&dir.join("controller"), &data_dir);
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    let controller = format!("{}{}", checksum(&cluster).await, rows(&cluster).await);

    cluster.controllers[0].kill9();
    fs::remove_dir_all(&data_dir).unwrap();
    let file = dir.join("backup").display().to_string();
    let into = data_dir.display().to_string();
    let addr = cluster.peer_addr(0);
    json(&[
        "snapshot",
        "restore",
        &file,
        "--yes",
        "--quarantine=1s",
        "--data-dir",
        &into,
        "--advertise-peer",
        &addr,
    ])
    .await;
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    let backup = rows(&cluster).await;

    let drone = left_by_a_drone(&dir.join("drone"));
    assert_eq!(contents(&controller, &backup, &drone), expected);
}

fn contents(controller: &str, backup: &str, drone: &str) -> String {
    format!("# controller\n{controller}\n# backup\n{backup}\n# drone\n{drone}")
}

#[tokio::test]
async fn what_version_0_1_wrote_is_read() {
    check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v0.1")).await;
}

/// Also writes the files for `make fixtures`.
#[tokio::test]
async fn what_this_version_writes_is_read() {
    let mut cluster = Cluster::builder().controllers(1).lease(LEASE).start().await;
    let client = cluster.client();
    let dir = cluster.dir();
    let mut ids = Vec::new();
    for (namespace, name, tag) in [("", "plain", ""), ("space", "tagged", "tag"), ("", "ended", "")] {
        let key = KeyConfig { namespace: namespace.into(), name: name.into(), tag: tag.into() };
        let answer =
            client.connect_key(&cluster.backend().id(&format!("ba-{name}")).request_for(key)).await.unwrap();
        cluster.assert_ready(&answer.backend_id).await;
        ids.push(answer.backend_id);
    }
    client.prevent_renewal("tagged", "space").await.unwrap();
    client.terminate(&ids[2], TerminationKind::Hard).await.unwrap();
    cluster.wait_status(&ids[2], BackendStatus::Terminated).await;
    let file = dir.join("backup").display().to_string();
    json(&["--controller", &cluster.url(0), "snapshot", "save", &file]).await;
    let backup = restored(&rows(&cluster).await);

    // The drone is killed while one backend is ending. Another one ends without it.
    let left = cluster.backend().id("ba-left").exit_after_ms(8_000).request("left");
    let left = client.connect_key(&left).await.unwrap().backend_id;
    cluster.wait_status(&left, BackendStatus::Ready).await;
    let stubborn = cluster.backend().id("ba-ending").ignoring_sigterm().request("ending");
    let stubborn = client.connect_key(&stubborn).await.unwrap().backend_id;
    cluster.assert_ready(&stubborn).await;
    client.terminate(&stubborn, TerminationKind::Soft).await.unwrap();
    cluster.wait_status(&stubborn, BackendStatus::Terminating).await;
    let backends = dir.join("dr-0/backends");
    wait_until("the end is noted", LONG, async || backends.join("ba-ending/end").metadata()).await;
    cluster.drones[0].kill9();
    wait_until("the guard has written the outcome", LONG, async || {
        backends.join("ba-left/outcome").metadata()
    })
    .await;

    // Killed soon after a checksum was published, so that it is still the newest one when the files are read.
    let before = checksum(&cluster).await;
    let drain = format!("{}/ctrl/c/{}/d/dr-none/drain", cluster.url(0), cluster.name);
    let published = wait_until("a checksum is published", LONG, async || {
        cluster.http.post(&drain, &value!(null)).await;
        let now = checksum(&cluster).await;
        if now == before { Err(now) } else { Ok(now) }
    })
    .await;
    let controller = format!("{published}{}", rows(&cluster).await);
    cluster.controllers[0].kill9();

    let files = target_tmp().join("fixtures");
    let _ = fs::remove_dir_all(&files);
    fs::create_dir_all(&files).unwrap();
    copy_dir(&dir.join("controller-1"), &dir.join("controller"));
    fs::rename(dir.join("dr-0"), dir.join("drone")).unwrap();
    let archive = files.join(ARCHIVE).display().to_string();
    let unneeded = ["LOG*", "LOCK", "lock", "work", "output.log", "guard.log", "guard.sock", "exec.sock"]
        .map(|name| format!("--exclude={name}"));
    let mut args: Vec<&str> = unneeded.iter().map(String::as_str).collect();
    args.extend(["--owner=0", "--group=0", "-czf", &archive, "controller", "backup", "drone"]);
    tar(&args, &dir);
    // Guards still hold the directory itself.
    let unpacked = dir.join("unpacked");
    fs::create_dir(&unpacked).unwrap();
    tar(&["-xzf", &archive], &unpacked);
    let drone = left_by_a_drone(&unpacked.join("drone"));
    fs::write(files.join(CONTENTS), contents(&controller, &backup, &drone)).unwrap();
    drop(cluster);
    check(&files).await;
}
