//! What the programs of the released commits have stored opens, whole. `tests/fixtures/README.md` describes the files.

use super::fixture;
use super::stored_files::{
    ReleasedSaves, ReleasedStore, SAVES_OF_0_4, SAVES_OF_0_5, SAVES_OF_0_6, SAVES_OF_0_7, assert_keys_wake,
};
use crate::cli::{holdfast, json, said};
use crate::members::assert_equal_checksums;
use crate::support::contents;
use holdfast_api::BackendStatus;
use holdfast_api::http::KeyInfo;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG, libfaketime, skip, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

/// Unpacks the data directories and the backup into `stored`. Returns it, and what they hold.
pub(super) fn unpack(commit: &str, parent: &Path) -> (PathBuf, Value) {
    (unpack_archive(&fixture(commit, "stored.tar.xz"), parent), read_json(&fixture(commit, "holds.json")))
}

pub(super) fn unpack_archive(archive: &Path, parent: &Path) -> PathBuf {
    let dir = parent.join("stored");
    fs::create_dir(&dir).unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.args(["--xattrs", "-xf"]).arg(archive).current_dir(&dir).status().unwrap().success());
    dir
}

pub(super) fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

/// From their next start on, the controllers have the date of that release. Otherwise the stored alarms would
/// ring one day, and the stored saves expire.
fn turn_clocks_back(cluster: &mut Cluster, commit: &str) {
    let released_at_s: i64 = match commit {
        "8c4fa31" | "1f9606c" | "934b95c1" | "d4d9bae2" | "053163a7" => 1_798_843_000,
        "b5cf8d44" => 1_799_071_100,
        "9b460cc2" => 1_799_431_600,
        _ => panic!("add a time just after the fixtures of {commit} were written"),
    };
    let Some(library) = libfaketime() else { return skip("libfaketime is not installed") };
    let now_s = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
    for controller in &mut cluster.controllers {
        controller.set_wall_clock(&library, &format!("{:+}", released_at_s - now_s));
    }
}

fn held(holds: &Value) -> Vec<KeyInfo> {
    serde_json::from_value(holds["keys"].clone()).unwrap()
}

/// Restores into a new directory and starts the cluster's first controller there. Returns the first index.
pub(super) async fn restore(cluster: &mut Cluster, source: &Path) -> u64 {
    let restored = crate::backup::restore(cluster, source).await;
    cluster.wait_controller(0).await;
    restored["index"].as_u64().unwrap()
}

/// Why a restore is refused.
async fn refusal(source: &Path, into: &Path) -> String {
    let [source, dir] = [source, into].map(|path| path.to_str().unwrap());
    let output = holdfast(&[
        "snapshot",
        "restore",
        source,
        "--yes",
        "--quarantine=1s",
        "--data-dir",
        dir,
        "--advertise-peer",
        "a:1",
    ])
    .await;
    assert!(!output.status.success() && !into.exists(), "{}", said(&output));
    said(&output)
}

async fn assert_restores(commit: &str, format_level: u32, sources: &[&str]) -> (Cluster, Value) {
    let mut cluster = Cluster::builder().controllers(1).drones(0).waiting().start().await;
    let (stored, holds) = unpack(commit, &cluster.dir());
    turn_clocks_back(&mut cluster, commit);
    let before = contents(&stored);
    let summary = json(&["snapshot", "inspect", stored.join("backup").to_str().unwrap()]).await;
    assert_eq!(
        (&summary["keys_held"], &summary["format_level"]),
        (&held(&holds).len().into(), &format_level.into())
    );
    let mut above = summary["index"].as_u64().unwrap();
    for source in sources {
        let index = restore(&mut cluster, &stored.join(source)).await;
        assert!(index > std::mem::replace(&mut above, index) + 1_000, "{source}");
        let client = cluster.client();
        assert_eq!((cluster.keys().await, cluster.info().await.format_level), (Vec::new(), FORMAT_LEVEL_MIN));
        let backends = client.list_backends_page(&Default::default(), None).await.unwrap().backends;
        assert_eq!(Some(backends.len() as u64), summary["backends"].as_u64());
        assert!(backends.iter().all(|backend| backend.status == BackendStatus::Terminated));
        assert!(backends.iter().any(|backend| backend.id == holds["ended"]));
        for key in held(&holds).iter().filter(|key| key.holder.is_none()) {
            let it = backends.iter().find(|backend| backend.id == key.backend).unwrap();
            assert_eq!(
                (&it.key.name, &it.key.namespace, &it.key.tag, &it.drone, it.fencing_token, it.created_at),
                (&key.name, &key.namespace, &key.tag, &key.drone, key.token, key.acquired_at)
            );
        }
        let drones = client.list_drones_page(&Default::default(), None).await.unwrap().drones;
        assert_eq!(drones.iter().map(|drone| (drone.id, &*drone.name)).collect::<Vec<_>>(), [(1, "dr-a")]);
    }
    assert!(contents(&stored) == before, "the source was changed");
    (cluster, holds)
}

#[tokio::test]
async fn the_backup_and_each_data_directory_of_8c4fa31_are_restored() {
    assert_restores("8c4fa31", 0, &["backup", "c1", "c2", "c3"]).await;
}

#[tokio::test]
async fn the_backup_of_1f9606c_is_restored() {
    assert_restores("1f9606c", 1, &["backup"]).await;
}

#[tokio::test]
async fn the_backup_of_934b95c1_is_restored() {
    assert_restores("934b95c1", 2, &["backup"]).await;
}

#[tokio::test]
async fn the_backup_of_d4d9bae2_is_restored_with_its_alarm_versions_and_files() {
    let (cluster, holds) = assert_restores("d4d9bae2", 3, &["backup"]).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_4).await;
}

#[tokio::test]
async fn the_backup_of_053163a7_is_restored_with_its_alarm_versions_and_files() {
    let (cluster, holds) = assert_restores("053163a7", 4, &["backup"]).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_5).await;
}

#[tokio::test]
async fn the_backup_of_b5cf8d44_is_restored_with_its_alarm_versions_and_files() {
    let (cluster, holds) = assert_restores("b5cf8d44", 5, &["backup"]).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_6).await;
}

#[tokio::test]
async fn the_backup_of_9b460cc2_is_restored_with_its_alarm_versions_and_files() {
    let (cluster, holds) = assert_restores("9b460cc2", 6, &["backup"]).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_7).await;
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    cluster.http.get(&format!("{}/ctrl/{path}", cluster.url(0))).await.ok()
}

/// The first template was stored without `probe_as_visitor`, and so keeps `false`.
async fn assert_has_templates(cluster: &Cluster, holds: &Value) {
    let mut expected = holds["templates"].clone();
    expected["templates"][0]["spawn_config"]["probe_as_visitor"] = false.into();
    expected["templates"][0]["old_defaults"] = vec!["probe_as_visitor"].into();
    assert_eq!(get(cluster, "templates").await, expected);
}

async fn assert_has_alarm_versions_and_files(cluster: &Cluster, holds: &Value, saves: &ReleasedSaves) {
    assert_has_templates(cluster, holds).await;
    let holds = &holds["files"];
    let versions = get(cluster, "templates/job/versions").await;
    let versions: Vec<_> =
        versions["versions"].as_array().unwrap().iter().map(|it| it["version"].clone()).collect();
    assert_eq!(Value::from(versions), holds["versions"]);
    let status = get(cluster, "key/status?name=later").await;
    for field in ["at", "template"] {
        assert_eq!(status["alarm"][field], holds["alarm"]["alarm"][field], "{status}");
    }
    for (key, state, head) in
        [("tree", "saved", saves.tree[1]), ("copy", "saved", saves.copy), ("gone", "deleted", saves.gone[1])]
    {
        let files = get(cluster, &format!("key/files?name={key}")).await;
        assert_eq!(files["store"], holds["store"]);
        assert!(files["state"] == state && files["head"]["id"] == head, "{files}");
    }
}

#[tokio::test]
async fn a_directory_of_format_0_is_left_as_it_is_with_the_step_that_helps() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).waiting().start().await;
    let (stored, _) = unpack("8c4fa31", &cluster.dir());
    let (dir, into, before) = (stored.join("c1"), cluster.dir().join("new"), contents(&stored));
    let controller = &mut cluster.controllers[0];
    controller.kill9();
    controller.set_flag("--data-dir", dir.to_str().unwrap());
    controller.start();
    assert_eq!(controller.wait(LONG).await.code(), Some(1));
    let log = controller.log();
    assert!(log.contains(&format!("holdfast snapshot restore {} --data-dir", dir.display())), "{log}");
    assert!(refusal(&dir, &dir.join("new")).await.contains("must be outside"));
    assert!(refusal(&stored, &into).await.contains("not a data directory of format 0"));
    let lock = fs::File::open(dir.join("LOCK")).unwrap();
    lock.lock().unwrap();
    assert!(refusal(&dir, &into).await.contains("its controller is running"));
    drop(lock);
    assert!(contents(&stored) == before, "the source was changed");

    // As after a kill: the state lacks the last second of the log.
    let wal = fs::File::options().write(true).open(dir.join("state/db-1/000004.log")).unwrap();
    wal.set_len(wal.metadata().unwrap().len() / 2).unwrap();
    let refused = refusal(&dir, &into).await;
    assert!(refused.contains("not stopped cleanly") && refused.contains("SIGTERM"), "{refused}");
}

/// Starts today's controllers on the data directories of that commit. Returns them, and what the directories hold.
async fn continued(commit: &str, plan: ClusterBuilder) -> (Cluster, Value) {
    let holds = read_json(&fixture(commit, "holds.json"));
    (start_on(commit, "stored.tar.xz", &holds["peer"], plan).await, holds)
}

/// Starts today's controllers on the directories in one of that commit's archives.
pub(super) async fn start_on(
    commit: &str,
    archive: &str,
    peer_ports: &Value,
    plan: ClusterBuilder,
) -> Cluster {
    let mut cluster = prepare_on(commit, archive, peer_ports, plan).await;
    cluster.controllers.iter_mut().for_each(|controller| controller.start());
    cluster.wait_controllers().await;
    assert_eq!(cluster.info().await.format_level, FORMAT_LEVEL_MIN);
    cluster
}

/// As [`start_on`], but the controllers do not run yet.
pub(super) async fn prepare_on(
    commit: &str,
    archive: &str,
    peer_ports: &Value,
    plan: ClusterBuilder,
) -> Cluster {
    // Their membership has ports that the kernel also gives to other tests' connections. Root can avoid that, if
    // this test has the process to itself: one thread starts the programs of all tests in it.
    // That thread stays in the first namespace, so a test with several clusters must not enter another.
    static OWN_NETWORK: std::sync::Once = std::sync::Once::new();
    OWN_NETWORK.call_once(|| {
        // SAFETY: a system call without pointers. It moves this thread, and what the thread starts.
        if std::env::var_os("NEXTEST").is_some() && unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0 {
            assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        }
    });
    let mut cluster = plan.start().await;
    turn_clocks_back(&mut cluster, commit);
    let stored = unpack_archive(&fixture(commit, archive), &cluster.dir());
    for (id, controller) in (1..).zip(&mut cluster.controllers) {
        controller.terminate().await;
        controller.set_flag("--data-dir", stored.join(format!("c{id}")).to_str().unwrap());
        controller.set_flag("--peer-listen", &format!("127.0.0.1:{}", peer_ports[id.to_string()]));
        let files = stored.join(format!("files{id}"));
        if files.exists() {
            controller.set_flag("--files-dir", files.to_str().unwrap());
        }
    }
    cluster
}

fn lasting(keys: Vec<KeyInfo>) -> Vec<KeyInfo> {
    keys.into_iter().map(|key| KeyInfo { expires_in_ms: 0, ..key }).collect()
}

#[tokio::test]
async fn the_data_directories_of_934b95c1_continue_with_their_templates_and_key_urls() {
    let (mut cluster, holds) = continued("934b95c1", Cluster::builder().waiting()).await;
    assert_has_keys_and_key_urls(&mut cluster, &holds).await;
    assert_equal_checksums(&cluster).await;
}

#[tokio::test]
async fn the_data_directories_of_d4d9bae2_continue_with_their_alarm_versions_and_files() {
    let store = ReleasedStore::unpack("d4d9bae2");
    let (mut cluster, holds) =
        continued("d4d9bae2", Cluster::builder().waiting().drones(1).files_store(&store.url, &[])).await;
    assert_has_keys_and_key_urls(&mut cluster, &holds).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_4).await;
    assert_equal_checksums(&cluster).await;
    assert_keys_wake(cluster).await;
}

#[tokio::test]
async fn the_data_directories_of_053163a7_continue_with_their_alarm_versions_and_files() {
    let store = ReleasedStore::unpack("053163a7");
    let (mut cluster, mut holds) =
        continued("053163a7", Cluster::builder().waiting().drones(1).files_store(&store.url, &[])).await;
    // The keys with this ttl were renewed once more between their listing and the controllers' stop.
    for key in holds["keys"].as_array_mut().unwrap().iter_mut().filter(|key| key["ttl_ms"] == 20_000) {
        key["expires_at"] = 1_798_842_662_979_u64.into();
    }
    assert_has_keys_and_key_urls(&mut cluster, &holds).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_5).await;
    assert_equal_checksums(&cluster).await;
    assert_keys_wake(cluster).await;
}

#[tokio::test]
async fn the_data_directories_of_b5cf8d44_continue_with_their_alarm_versions_and_files() {
    let store = ReleasedStore::unpack("b5cf8d44");
    let (mut cluster, holds) =
        continued("b5cf8d44", Cluster::builder().waiting().drones(1).files_store(&store.url, &[])).await;
    assert_has_keys_and_key_urls(&mut cluster, &holds).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_6).await;
    assert_equal_checksums(&cluster).await;
    assert_keys_wake(cluster).await;
}

#[tokio::test]
async fn the_data_directories_of_9b460cc2_continue_with_their_alarm_versions_and_files() {
    let store = ReleasedStore::unpack("9b460cc2");
    let (mut cluster, mut holds) =
        continued("9b460cc2", Cluster::builder().waiting().drones(1).files_store(&store.url, &[])).await;
    // One drone renewed its keys after the list was taken. Version 0.7 exports this deadline from the directories too.
    for key in holds["keys"].as_array_mut().unwrap() {
        if key["expires_at"] == 1_799_431_484_548_u64 {
            key["expires_at"] = 1_799_431_487_882_u64.into();
        }
    }
    assert_has_keys_and_key_urls(&mut cluster, &holds).await;
    assert_has_alarm_versions_and_files(&cluster, &holds, &SAVES_OF_0_7).await;
    assert_equal_checksums(&cluster).await;
    assert_keys_wake(cluster).await;
}

async fn assert_has_keys_and_key_urls(cluster: &mut Cluster, holds: &Value) {
    assert_eq!(lasting(cluster.keys().await), lasting(held(holds)));
    assert_has_templates(cluster, holds).await;
    let kept = get(cluster, "keys/kept").await;
    for field in ["name", "namespace", "template", "suspended"] {
        assert_eq!(kept["keys"][0][field], holds["keys/kept"]["keys"][0][field], "{kept}");
    }
    cluster.wait_status(holds["ended"].as_str().unwrap(), BackendStatus::Terminated).await;

    // A browser's first visit exchanges a valid token for a cookie, which needs no backend.
    let own_name = std::mem::replace(&mut cluster.name, "localhost:9090".to_owned());
    let (_proxy, address) = cluster.start_proxy();
    cluster.name = own_name;
    let browser = holdfast_test_support::http::builder().redirect(reqwest::redirect::Policy::none());
    let browser = browser.build().unwrap();
    for (url, is_valid) in [("valid_key_url", true), ("revoked_key_url", false)] {
        let url = reqwest::Url::parse(holds[url].as_str().unwrap()).unwrap();
        let response = wait_until("the proxy has a controller", LONG, async || {
            let visit = browser.get(format!("http://{address}/?{}", url.query().unwrap()));
            let visit = visit.header("host", url.authority()).header("sec-fetch-mode", "navigate");
            match visit.header("sec-fetch-dest", "document").header("accept", "text/html").send().await {
                Ok(response) if !response.status().is_server_error() => Ok(response),
                other => Err(other),
            }
        })
        .await;
        assert_eq!(response.headers().contains_key("set-cookie"), is_valid, "{response:?}");
        assert_eq!(response.status().is_client_error(), !is_valid, "{response:?}");
    }
}

#[tokio::test]
async fn the_data_directories_of_1f9606c_continue_as_a_cluster() {
    let (cluster, holds) = continued("1f9606c", Cluster::builder().waiting()).await;
    // That commit did not show the ttl of a backend's key.
    let stored = held(&holds).into_iter().map(|key| KeyInfo { ttl_ms: key.ttl_ms.or(Some(60_000)), ..key });
    assert_eq!(lasting(cluster.keys().await), lasting(stored.collect()));
    cluster.wait_status(holds["ended"].as_str().unwrap(), BackendStatus::Terminated).await;
    assert_equal_checksums(&cluster).await;
}

#[tokio::test]
async fn tokens_grow_when_an_older_backup_is_restored_after_a_newer_one() {
    let mut cluster = Cluster::builder()
        .controllers(1)
        .drones(0)
        .lease("renew=200ms,soft=1s,hard=1200ms,expiry=2s")
        .start()
        .await;
    let (url, dir) = (cluster.url(0), cluster.dir());
    let save = async |name: &str| {
        json(&["--controller", &url, "snapshot", "save", dir.join(name).to_str().unwrap()]).await
    };
    save("older").await;
    crate::members::propose(&cluster, 0, 300).await;
    save("newer").await;
    let mut last = 0;
    for backup in ["newer", "older", "restored", "newer", "newer"] {
        restore(&mut cluster, &dir.join(backup)).await;
        let lock = json(&["--controller", &url, "lock", "acquire", "k"]).await;
        let token = lock["token"].as_u64().unwrap();
        assert!(token > last && token < 1 << 53, "{token} after {last}, from the backup {backup}");
        last = token;
        save("restored").await;
    }
}
