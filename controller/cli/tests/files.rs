//! `holdfast files`, with a `file://` store and no cluster, or a controller that responds as the test says.

use crate::commands::{BACKEND, KEY, assert_fails, command, run, stderr, stdout};
use holdfast_api::ApiErrorKind::{NoDroneAvailable, NotFound, NotHolder};
use holdfast_api::LeaseConfig;
use holdfast_api::files::{FilesCommit, SaveId, SaveKind};
use holdfast_api::files_record::SaveFormat;
use holdfast_fake_controller::{Fake, json, refusal};
use holdfast_files::{Exclude, KEEP_MS_DEFAULT, NewSave, Progress, Store};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json as value};
use std::fs;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::TempDir;
use tokio::sync::Notify;
use tokio::time::timeout;

/// No step of a test takes longer, unless it hangs.
const STEP_MAX: Duration = Duration::from_secs(60);
const CONTENT: &str = "the only copy of these words";

/// A store of the cluster `c`, in which the key `k` has the save `1-5-1`.
pub(crate) struct StoreWithSave {
    pub(crate) dir: TempDir,
    pub(crate) store: Store,
}

impl StoreWithSave {
    pub(crate) async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        for name in ["store", "data", "out"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        fs::write(dir.path().join("data/note"), CONTENT).unwrap();
        let store = Store::open(&format!("file://{}/store", dir.path().display())).unwrap();
        store.claim("c", 1).await.unwrap();
        let first = new_save("1-5-1", SaveKind::End, None);
        store
            .key("", "k")
            .save(&dir.path().join("data"), &Exclude::default(), None, first, &Progress::default())
            .await
            .unwrap();
        Self { dir, store }
    }

    fn command(&self, controller: &Fake, line: &str) -> tokio::process::Command {
        let mut command = command(&controller.url, &line.split(' ').collect::<Vec<_>>());
        command.env("HOLDFAST_FILES_STORE", self.store.url()).current_dir(self.dir.path().join("out"));
        command
    }

    pub(crate) async fn run(&self, controller: &Fake, line: &str) -> Output {
        timeout(STEP_MAX, self.command(controller, line).output()).await.expect("it hangs").unwrap()
    }

    /// Runs a command that must not need a cluster.
    pub(crate) async fn alone(&self, line: &str) -> Output {
        let controller = Fake::start(|_, _| refusal(NotFound)).await;
        let output = self.run(&controller, line).await;
        assert_eq!(controller.lines(), [""; 0]);
        output
    }

    pub(crate) fn written(&self) -> Vec<String> {
        let entries = fs::read_dir(self.dir.path().join("out")).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }
}

pub(crate) fn new_save(id: &str, kind: SaveKind, parent: Option<SaveId>) -> NewSave {
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let id = id.parse().unwrap();
    NewSave {
        id,
        kind,
        parent,
        donor: None,
        logged_head: None,
        reuses: true,
        now_ms,
        keep_ms: KEEP_MS_DEFAULT,
        format: SaveFormat::V2,
    }
}

fn info(state: &str) -> Value {
    value!({"name": "k", "namespace": "", "store": "file:///s", "state": state, "drone": "dr-a",
        "head": {"id": "1-5-1", "kind": "end", "as_of_ms": 1000, "bytes": 2048, "files": 3}})
}

pub(crate) fn posts(controller: &Fake) -> Vec<String> {
    controller.lines().iter().filter_map(|line| line.strip_prefix("POST /ctrl/")).map(str::to_owned).collect()
}

/// Grants an import under the token 9, and knows of no save. `renews` gets a notification for each renewal.
async fn importing(cluster_id: &'static str, is_lock_lost: bool, renews: Arc<Notify>) -> Fake {
    let renewals = std::sync::atomic::AtomicUsize::new(0);
    Fake::start(move |_, asked| match asked.line.as_str() {
        "POST /ctrl/key/files/import" => {
            let lease = LeaseConfig::default();
            json(&value!({"cluster_id": cluster_id, "epoch": 1, "token": 9, "lease": lease, "is_checked": false}).to_string())
        }
        "POST /ctrl/key/renew" if renewals.fetch_add(1, std::sync::atomic::Ordering::SeqCst) > 0 => refusal(NotHolder),
        "POST /ctrl/key/renew" => {
            renews.notify_one();
            let renew_in_ms = if is_lock_lost { 0 } else { 600_000 };
            json(&value!({"token": 9, "renew_in_ms": renew_in_ms, "soft_in_ms": 700_000, "hard_in_ms": 800_000}).to_string())
        }
        "POST /ctrl/key/files/import/commit" => json(&info("saved").to_string()),
        "POST /ctrl/key/release" => json(r#"{"updated":true}"#),
        _ => refusal(NotFound),
    })
    .await
}

#[tokio::test]
async fn wrong_use_changes_nothing() {
    let controller = Fake::start(|_, _| refusal(NotFound)).await;
    for (line, said) in [
        ("connect --key k --files", "required"),
        ("connect --on-loss wait -- sh", "--files"),
        ("connect --files --on-loss never -- sh", "must be resume or wait"),
        ("connect --save interval -- sh", "--files"),
        ("connect --every-seconds 5 -- sh", "--files"),
        ("connect --exclude cache -- sh", "--files"),
        ("connect --files --save never -- sh", "must be response, interval or always"),
        ("connect --files --every-seconds 0 -- sh", "1..=86400"),
        ("connect --files --every-seconds 86401 -- sh", "1..=86400"),
        ("connect --files --mount -- sh", "cannot be used with"),
        ("files restore k --save a/b", "holdfast files history"),
        ("files restore k --at yesterday", "RFC 3339"),
        ("files restore k --save a --at 2027-01-31T12:00:00Z", "cannot be used with"),
        ("files save k --name 2027-01-31", "three numbers"),
        ("files export k --files-store ftp://store", "s3://"),
        ("files export k --files-store file:///none --json", "-o FILE"),
        ("files delete k", "Add --yes to delete the files."),
        ("files take-over", "can then neither save nor delete there"),
        ("files take-over --accept-loss", "may be missing"),
        ("files take-over --from file:///none --yes", "--accept-loss"),
        ("files take-over --from file:///none --accept-loss --files-store s3://b/p", "only into cluster://"),
        ("files backup cluster://", "name another store"),
    ] {
        assert_fails(&run(&controller.url, &line.split(' ').collect::<Vec<_>>()).await, 2, said);
    }
    assert_eq!(controller.lines(), [""; 0]);
}

#[tokio::test]
async fn export_and_history_need_no_cluster() {
    let site = StoreWithSave::new().await;
    let piped = site.alone("files export k").await;
    assert!(stderr(&piped).starts_with("exported the save 1-5-1 (as of "), "{piped:?}");
    assert!(String::from_utf8_lossy(&piped.stdout).contains(CONTENT));
    let written = site.alone("files export k -o k.tar --json").await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&written)).unwrap()["save"]["id"], "1-5-1");
    assert_eq!(fs::read(site.dir.path().join("out/k.tar")).unwrap(), piped.stdout);
    assert!(stdout(&site.alone("files history k").await).contains("\n1-5-1  "));

    assert_fails(&site.alone("files export other -o other.tar").await, 1, "has no save of other");
    assert_fails(&site.alone("files export k --save 1-4-1 -o old.tar").await, 1, "1-4-1");
    assert_fails(&site.alone("files export k -o .").await, 2, "is not a regular file");
    assert_eq!(site.written(), ["k.tar"]);
}

#[tokio::test]
async fn deleted_files_are_exported_only_by_the_id_of_a_save() {
    let site = StoreWithSave::new().await;
    let tombstone = new_save("1-6-1", SaveKind::Delete, "1-5-1".parse().ok());
    site.store.key("", "k").copy(None, tombstone).await.unwrap();
    assert_fails(&site.alone("files export k").await, 1, "the files of k were deleted at");
    let earlier = site.alone("files export k --save 1-5-1").await;
    assert!(String::from_utf8_lossy(&earlier.stdout).contains(CONTENT), "{earlier:?}");
}

#[tokio::test]
async fn a_damaged_last_save_is_named_and_the_one_before_it_is_listed_and_exported() {
    let site = StoreWithSave::new().await;
    let last = new_save("1-6-1", SaveKind::End, "1-5-1".parse().ok());
    site.store.key("", "k").copy(None, last).await.unwrap();
    let children = |dir| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    fs::write(children(site.dir.path().join("store/keys")).flat_map(children).max().unwrap(), "").unwrap();

    let history = site.alone("files history k").await;
    assert!(stdout(&history).contains("\n1-5-1  ") && stderr(&history).contains("1-6-1"), "{history:?}");
    assert_fails(&site.alone("files export k").await, 1, "`--save 1-5-1`");
    assert_fails(&site.alone("files export k --save 1-6-1").await, 1, "no readable save 1-6-1");
    assert!(
        String::from_utf8_lossy(&site.alone("files export k --save 1-5-1").await.stdout).contains(CONTENT)
    );
}

#[tokio::test]
async fn an_import_commits_only_an_archive_and_says_if_that_empties_the_key() {
    let site = StoreWithSave::new().await;
    fs::write(site.dir.path().join("out/disk.img"), [&[0; 1024][..], b"superblock"].concat()).unwrap();
    let controller = importing("c", false, Arc::default()).await;
    assert_fails(&site.run(&controller, "files import k ../data").await, 2, "`tar -C ../data -c .`");
    assert_fails(&site.run(&controller, "files import k disk.img").await, 1, "disk image");
    assert_eq!(posts(&controller), ["key/files/import", "key/renew", "key/release"]);

    site.store.key("", "empty").copy(None, new_save("1-1-1", SaveKind::End, None)).await.unwrap();
    site.alone("files export empty -o empty.tar").await;
    let imported = site.run(&importing("c", false, Arc::default()).await, "files import k empty.tar").await;
    assert!(imported.status.success() && stderr(&imported).contains("`--save 1-5-1`"), "{imported:?}");
}

#[tokio::test]
async fn an_export_to_a_closed_pipe_ends_silently() {
    let site = StoreWithSave::new().await;
    let controller = Fake::start(|_, _| refusal(NotFound)).await;
    // A shutdown holds even if another test's child has inherited the socket for a moment.
    let (reader, writer) = std::os::unix::net::UnixStream::pair().unwrap();
    reader.shutdown(std::net::Shutdown::Both).unwrap();
    let mut export = site.command(&controller, "files export k");
    let export = export.stdout(std::os::fd::OwnedFd::from(writer)).stderr(Stdio::piped()).spawn().unwrap();
    let output = timeout(STEP_MAX, export.wait_with_output()).await.expect("it hangs").unwrap();
    assert_eq!((output.status.code(), stderr(&output)), (Some(0), ""));
}

#[tokio::test]
async fn an_import_follows_the_largest_save_unless_the_record_is_checked() {
    let site = StoreWithSave::new().await;
    site.alone("files export k -o k.tar").await;
    let controller = importing("c", false, Arc::default()).await;
    let imported = site.run(&controller, "files import k k.tar").await;
    assert!(stdout(&imported).starts_with("imported the save 1-9-"), "{imported:?}");
    assert_eq!(posts(&controller), ["key/files/import", "key/renew", "key/files/import/commit"]);
    let commit: FilesCommit = serde_json::from_str(&controller.asked().pop().unwrap().body).unwrap();
    assert_eq!((commit.parent, commit.save.kind), ("1-5-1".parse().ok(), SaveKind::Import));
    assert!(commit.save.is_from_archive(), "{commit:?}");
    assert_eq!(site.store.key("", "k").largest().await.unwrap(), Some(commit.save));
}

#[tokio::test]
async fn an_import_that_fails_or_is_interrupted_releases_its_lock() {
    let site = StoreWithSave::new().await;
    for (cluster_id, is_lock_lost, signal, said) in [
        ("another", false, None, "holdfast files take-over"),
        ("c", true, None, "could not be renewed"),
        ("c", false, Some(Signal::SIGINT), "running the same command again completes it"),
        ("c", false, Some(Signal::SIGHUP), "interrupted"),
    ] {
        let renews = Arc::new(Notify::new());
        let controller = importing(cluster_id, is_lock_lost, Arc::clone(&renews)).await;
        let mut import = site.command(&controller, "files import k");
        let mut import =
            import.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // The archive never arrives.
        let _stdin = import.stdin.take();
        timeout(STEP_MAX, renews.notified()).await.expect("it hangs");
        if let Some(signal) = signal {
            kill(Pid::from_raw(import.id().unwrap().cast_signed()), signal).unwrap();
        }
        assert_fails(
            &timeout(STEP_MAX, import.wait_with_output()).await.expect("it hangs").unwrap(),
            1,
            said,
        );
        assert_eq!(posts(&controller).last().unwrap(), "key/release");
    }
    assert_eq!(site.store.key("", "k").largest().await.unwrap().unwrap().id.to_string(), "1-5-1");
}

#[tokio::test]
async fn an_import_waits_for_an_earlier_lock_until_that_expires_or_is_renewed() {
    let site = StoreWithSave::new().await;
    site.alone("files export k -o k.tar").await;
    for (expires_at, expires_in_ms) in [(100, 0), (200, 100)] {
        let reads = std::sync::atomic::AtomicUsize::new(0);
        let controller = Fake::start(move |_, asked| {
            if !asked.line.starts_with("GET /ctrl/key?") {
                return refusal(NotFound);
            }
            let is_early = reads.fetch_add(1, std::sync::atomic::Ordering::SeqCst) < 2;
            let (at, in_ms) = if is_early { (100, 50) } else { (expires_at, expires_in_ms) };
            let held = value!({"name": "k", "namespace": "", "tag": "", "holder": "holdfast files",
                "token": 8, "allow_renew": true, "acquired_at": 0, "expires_at": at, "expires_in_ms": in_ms});
            json(&held.to_string())
        })
        .await;
        site.run(&controller, "files import k k.tar").await;
        let lines = controller.lines();
        assert_eq!(lines.iter().filter(|line| line.starts_with("GET /ctrl/key?")).count(), 3, "{lines:?}");
        assert_eq!(lines.last().unwrap(), "POST /ctrl/key/files/import");
    }
}

#[tokio::test]
async fn unsaved_files_are_shown_and_a_restore_says_that_it_sets_them_aside() {
    let controller = Fake::start(|_, asked| match asked.line.split('?').next().unwrap() {
        "GET /ctrl/files" => json(&value!({"files": [info("lost")]}).to_string()),
        "GET /ctrl/key/files" | "POST /ctrl/key/files/save" => json(&info("lost").to_string()),
        "POST /ctrl/key/files/restore" => json(&info("saved").to_string()),
        _ => refusal(NotFound),
    })
    .await;
    assert_eq!(
        stdout(&run(&controller.url, &["files", "list"]).await),
        "NAME  STATE  DRONE      SIZE  LAST SAVE\nk     lost   dr-a   2.00 KiB  1970-01-01T00:00:01Z\n"
    );
    assert_eq!(
        stdout(&run(&controller.url, &["keys", "show", "k"]).await),
        "name        k\nfiles       lost\nwritten on  dr-a\n\
         last save   1-5-1 (as of 1970-01-01T00:00:01Z, 3 files, 2.00 KiB)\n"
    );
    assert_fails(&run(&controller.url, &["files", "save", "k"]).await, 1, "the files of k are not saved");
    let restored = run(&controller.url, &["files", "restore", "k"]).await;
    assert!(
        stdout(&restored).starts_with("the files of k are restored from their last save"),
        "{restored:?}"
    );
    assert!(stderr(&restored).contains("If dr-a still has them, it sets them aside"), "{restored:?}");
}

#[tokio::test]
async fn a_failover_is_not_called_a_loss_but_saves_that_a_take_over_misses_are() {
    for (drone, is_loss) in [("dr-b", false), ("an unknown drone", true)] {
        let mut info = info("saved");
        info["loss"] = value!({"at_ms": 5000, "drone": drone, "resumed_from": info["head"]});
        let controller = Fake::start(move |_, asked| match asked.line.split('?').next().unwrap() {
            "GET /ctrl/key/files" => json(&info.to_string()),
            _ => refusal(NotFound),
        })
        .await;
        for group in ["keys", "files"] {
            let shown = run(&controller.url, &[group, "show", "k"]).await;
            assert!(
                stdout(&shown).contains("from 1-5-1 (as of ") && stdout(&shown).contains(drone),
                "{shown:?}"
            );
            assert_eq!(stdout(&shown).contains("loss"), is_loss, "{shown:?}");
        }
    }
}

#[tokio::test]
async fn the_empty_save_of_a_key_that_resumed_from_nothing_has_no_date() {
    let mut info = info("running");
    info["head"]["as_of_ms"] = 0.into();
    let controller = Fake::start(move |_, asked| match asked.line.split('?').next().unwrap() {
        "GET /ctrl/files" => json(&value!({"files": [info]}).to_string()),
        _ => json(&info.to_string()),
    })
    .await;
    for args in [&["files", "show", "k"][..], &["files", "list"]] {
        let shown = run(&controller.url, args).await;
        let text = stdout(&shown);
        assert!(text.contains("running") && !text.contains("1970") && !text.contains("ago"), "{shown:?}");
    }
}

#[tokio::test]
async fn a_running_key_shows_the_age_of_its_save_and_is_asked_again_if_its_start_cancelled_one() {
    let requests = std::sync::atomic::AtomicUsize::new(0);
    let controller = Fake::start(move |_, asked| match asked.line.split('?').next().unwrap() {
        "POST /ctrl/key/files/save" => {
            let is_first = requests.fetch_add(1, std::sync::atomic::Ordering::SeqCst) == 0;
            json(&info(if is_first { "saving" } else { "running" }).to_string())
        }
        "GET /ctrl/files" => json(&value!({"files": [info("running")]}).to_string()),
        "GET /ctrl/key/files" => json(&info("running").to_string()),
        "GET /ctrl/key" => json(KEY),
        "GET /ctrl/backends" => json(&format!(r#"{{"backends":[{BACKEND}]}}"#)),
        _ => refusal(NotFound),
    })
    .await;
    for args in [&["files", "list"][..], &["files", "show", "k"]] {
        let shown = run(&controller.url, args).await;
        assert!(stdout(&shown).ends_with(" ago\n"), "{shown:?}");
    }
    let saved = run(&controller.url, &["files", "save", "k"]).await;
    assert!(stdout(&saved).starts_with("the files of k are saved, and its backend keeps"), "{saved:?}");
    assert_eq!(posts(&controller), ["key/files/save"; 2]);
}

#[tokio::test]
async fn a_take_over_names_the_stores_that_remain_and_a_refusal_has_no_advice_for_connects() {
    let controller = Fake::start(|_, asked| {
        let taken = value!({"url": "s3://b/one", "epoch": 2, "drones": 1, "keys": 1, "bytes": 1});
        let other = value!({"url": "s3://b/two", "drones": 0, "keys": 1, "bytes": 1});
        match asked.line.split('?').next().unwrap() {
            "POST /ctrl/files/take-over" => json(&taken.to_string()),
            "GET /ctrl/files/stores" => json(&value!({"stores": [taken, other]}).to_string()),
            _ => refusal(NoDroneAvailable),
        }
    })
    .await;
    let taken = run(&controller.url, &["files", "take-over", "--yes"]).await;
    assert_eq!(stdout(&taken), "this cluster owns s3://b/one, in epoch 2\n");
    assert!(stderr(&taken).starts_with("s3://b/two is not taken over"), "{taken:?}");
    let refused = run(&controller.url, &["files", "history", "k"]).await;
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(!stderr(&refused).contains("--wait-for-drone"), "{refused:?}");
}

#[tokio::test]
async fn a_drain_waits_for_unsaved_files() {
    let controller = Fake::start(|_, asked| {
        json(if asked.line.ends_with("/drain") {
            r#"{"updated":true,"remaining":2}"#
        } else {
            r#"{"drones":[{"id":1,"name":"dr-a","cluster":"c","pool":"","ready":true,"draining":true,
            "backend_count":0,"unsaved_files":2,"version":"0.1.0"}]}"#
        })
    })
    .await;
    let drained = run(&controller.url, &["drones", "drain", "dr-a"]).await;
    assert_eq!(stdout(&drained), "dr-a accepts no new backends and has 2 keys with unsaved files\n");
    let waited = run(&controller.url, &["drones", "drain", "dr-a", "--wait", "--wait-timeout", "4s"]).await;
    let note = "waiting for 2 keys with unsaved files; `holdfast files list` shows why";
    assert_eq!(stderr(&waited).matches(note).count(), 1, "{waited:?}");
    assert_fails(&waited, 1, "dr-a still has 2 keys with unsaved files");
}
