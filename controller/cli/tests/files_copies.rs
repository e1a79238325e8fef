//! `holdfast files backup`, `move` and `take-over`, and `--accept-loss`, with `file://` stores and a fake
//! controller.

use crate::commands::{assert_fails, run, stdout};
use crate::files::{StoreWithSave, new_save, posts};
use holdfast_api::ApiErrorKind::{ChangeInProgress, KeyHeld, NotFound};
use holdfast_api::files::{Save, SaveId, SaveKind};
use holdfast_api::files_copies::MoveFiles;
use holdfast_fake_controller::{Fake, json, refusal};
use holdfast_files::{Folder, Store};
use serde_json::json as value;
use std::sync::atomic::{AtomicUsize, Ordering};

const CLUSTER: &str = r#"{"cluster_id":"c","leader":1,"term":2,"cluster_time":1,"checksum":{"index":1,"value":"2"},
    "lease":null,"members":[]}"#;

/// What the cluster `c` says about its key `k`, its drone and the backup's lock.
#[derive(Clone, Copy)]
struct Facts {
    state: &'static str,
    is_draining: bool,
    /// Whether another command holds the backup's lock during the first two attempts to acquire it.
    is_locked: bool,
    /// Whether a checkpoint names a save that the store lacks.
    has_lost_checkpoint: bool,
}

const IDLE: Facts = Facts { state: "saved", is_draining: true, is_locked: false, has_lost_checkpoint: false };

/// The head of `k` is its largest save at this moment.
async fn controller(site: &StoreWithSave, facts: Facts) -> Fake {
    let url = site.store.url().to_owned();
    let head = site.store.key("", "k").largest().await.unwrap();
    let epoch = site.store.owner().await.unwrap().epoch();
    let attempts = AtomicUsize::new(0);
    Fake::start(move |_, asked| {
        let body = match asked.line.split('?').next().unwrap() {
            "GET /ctrl/cluster" => return json(CLUSTER),
            "GET /ctrl/files/stores" => {
                value!({"stores": [{"url": url, "epoch": epoch, "drones": 1, "keys": 1, "bytes": 1}]})
            }
            "GET /ctrl/files/backups" => value!({"backups": []}),
            "GET /ctrl/files" => {
                let mut record =
                    value!({"name": "k", "namespace": "", "store": url, "state": facts.state, "head": head});
                if facts.has_lost_checkpoint {
                    record["checkpoints"] =
                        value!({"v1": Save { id: "1-1-1".parse().unwrap(), ..head.unwrap() }});
                }
                value!({"files": [record]})
            }
            "GET /ctrl/drones" => {
                value!({"drones": [{"id": 1, "name": "dr-a", "cluster": "c", "pool": "", "ready": true,
                "draining": facts.is_draining, "backend_count": 0, "unsaved_files": 0, "version": "0.8.0"}]})
            }
            "POST /ctrl/key/acquire" if facts.is_locked && attempts.fetch_add(1, Ordering::SeqCst) < 2 => {
                return refusal(KeyHeld);
            }
            "POST /ctrl/key/acquire" => {
                value!({"token": 9, "renew_in_ms": 600_000, "soft_in_ms": 700_000, "hard_in_ms": 800_000})
            }
            "POST /ctrl/key/release" | "POST /ctrl/files/backups" => value!({"updated": true}),
            "POST /ctrl/files/move" => {
                let request: MoveFiles = serde_json::from_str(&asked.body).unwrap();
                let problems = vec![None::<String>; request.keys.len()];
                value!({"problems": problems})
            }
            _ => return refusal(NotFound),
        };
        json(&body.to_string())
    })
    .await
}

fn target_of(site: &StoreWithSave) -> Store {
    Store::open(&format!("file://{}/target", site.dir.path().display())).unwrap()
}

/// Writes an empty save.
async fn save(site: &StoreWithSave, name: &str, id: &str, kind: SaveKind, parent: &str) -> Save {
    site.store.key("", name).copy(None, new_save(id, kind, parent.parse().ok())).await.unwrap()
}

async fn saves(store: &Store, name: &str) -> Vec<String> {
    store.key("", name).save_ids().await.unwrap().iter().map(SaveId::to_string).collect()
}

#[tokio::test]
async fn a_backup_copies_what_has_changed_and_keeps_a_deleted_key_unless_told_otherwise() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let backup = format!("files backup {}", target.url());
    let first = site.run(&controller(&site, IDLE).await, &backup).await;
    assert!(stdout(&first).ends_with(" of 1 changed key; it has 1 generation, kept for 7d\n"), "{first:?}");
    assert_eq!(target.claims().await.unwrap(), [("c".to_owned(), 1)]);
    let exported = site.alone(&format!("files export k --files-store {}", target.url())).await;
    assert!(exported.status.success() && exported.stdout == site.alone("files export k").await.stdout);
    let second = site.run(&controller(&site, IDLE).await, &backup).await;
    assert!(stdout(&second).contains(" of 0 changed keys;"), "{second:?}");

    save(&site, "k", "1-6-1", SaveKind::Delete, "1-5-1").await;
    let cluster = controller(&site, IDLE).await;
    assert!(site.run(&cluster, &backup).await.status.success());
    assert_eq!(saves(&target, "k").await, ["1-6-1", "1-5-1"]);
    assert_eq!(posts(&cluster), ["files/backups", "key/acquire", "key/release", "files/backups"]);
    assert!(site.run(&cluster, &format!("{backup} --keep 0")).await.status.success());
    assert_eq!(saves(&target, "k").await, ["1-6-1"]);

    let fetched = site.alone(&format!("snapshot fetch {} -o backup", target.url())).await;
    assert_fails(&fetched, 1, "no usable backup of the controllers");
    assert_eq!(site.written(), [""; 0]);
}

#[tokio::test]
async fn a_backup_is_listed_verified_and_repaired_and_one_key_is_erased_from_it() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let url = target.url();
    let verify = format!("files verify {url}");
    assert_fails(&site.alone(&verify).await, 1, "has no backup");
    target.claim("c", 1).await.unwrap();
    assert_fails(&site.alone(&verify).await, 1, "is empty");
    save(&site, "other", "1-2-1", SaveKind::End, "").await;
    let cluster = controller(&site, IDLE).await;
    let first = site.run(&cluster, &format!("files backup {url} --keep 9d")).await;
    assert!(stdout(&first).ends_with("1 generation, kept for 9d\n"), "{first:?}");

    let folder = Folder::Key { namespace: String::new(), name: "k".to_owned() };
    std::fs::remove_dir_all(target.directory().unwrap().join(folder.path())).unwrap();
    assert_fails(&site.alone(&verify).await, 1, "- k: 1 save, up to 1-5-1");
    let second = site.run(&cluster, &format!("files backup {url}")).await;
    assert!(stdout(&second).contains("repaired 1 missing"), "{second:?}");
    assert_eq!(stdout(&site.alone(&format!("files generations {url}")).await).lines().count(), 3);
    assert!(stdout(&site.alone(&format!("files generations {url} k")).await).contains("1-5-1"));

    let erase = format!("files erase k --from {url} --yes");
    assert_fails(&site.run(&cluster, &format!("files erase k --from {url}")).await, 2, "Add --yes");
    assert_fails(&site.run(&cluster, &erase.replace(url, site.store.url())).await, 1, "of its own");
    let busy = controller(&site, Facts { is_locked: true, ..IDLE }).await;
    assert!(site.run(&busy, &erase).await.status.success());
    assert_eq!(saves(&target, "k").await, [""; 0]);
    assert!(stdout(&site.alone(&verify).await).ends_with(" of 1 key\n"));
    assert_fails(&site.run(&cluster, &format!("files restore k --from {url}")).await, 1, "--namespace");
}

#[tokio::test]
async fn a_backup_waits_for_another_and_then_makes_its_own() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let busy = controller(&site, Facts { is_locked: true, ..IDLE }).await;
    let waited = site.run(&busy, &format!("files backup {}", target.url())).await;
    assert!(waited.status.success() && stdout(&waited).starts_with("backed up"), "{waited:?}");
    assert!(String::from_utf8_lossy(&waited.stderr).contains("waiting up to 30m"), "{waited:?}");
    assert_eq!(saves(&target, "k").await, ["1-5-1"]);
}

#[tokio::test]
async fn neither_a_backup_nor_a_move_writes_to_a_foreign_store() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let backup = format!("files backup {}", target.url());
    let cluster = controller(&site, IDLE).await;
    assert_fails(&site.run(&cluster, &format!("files backup {}", site.store.url())).await, 1, "of its own");
    target.claim("other", 1).await.unwrap();
    assert_fails(&site.run(&cluster, &backup).await, 1, "the cluster other has claimed it");
    assert_fails(&site.run(&cluster, &format!("files move {}", target.url())).await, 1, "another cluster");
    assert_eq!(target.claims().await.unwrap().len(), 1);
    assert_eq!(saves(&target, "k").await, [""; 0]);
}

#[tokio::test]
async fn a_backup_that_a_branch_has_claimed_says_how_to_take_it_back() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let backup = format!("files backup {}", target.url());
    let cluster = controller(&site, IDLE).await;
    assert!(site.run(&cluster, &backup).await.status.success());
    target.claim("rehearsal", 2).await.unwrap();
    let claim = "owners/00000000000000000002-rehearsal";
    assert_fails(&site.run(&cluster, &backup).await, 1, &format!("delete {claim} there"));
    std::fs::remove_file(target.directory().unwrap().join(claim)).unwrap();
    assert!(site.run(&cluster, &backup).await.status.success());
}

#[tokio::test]
async fn a_move_copies_while_keys_run_and_switches_once_the_drones_are_drained() {
    let site = StoreWithSave::new().await;
    let target = target_of(&site);
    let line = format!("files move {}", target.url());
    let unrecorded = save(&site, "unrecorded", "1-2-1", SaveKind::End, "").await;
    for (facts, said) in [
        (Facts { state: "running", ..IDLE }, "in use or not saved: k (running)"),
        (Facts { is_draining: false, ..IDLE }, "not drained: dr-a"),
    ] {
        let cluster = controller(&site, facts).await;
        assert_fails(&site.run(&cluster, &line).await, 1, said);
        assert_eq!(posts(&cluster), [""; 0]);
        assert_eq!(saves(&target, "k").await, ["1-5-1"]);
    }

    save(&site, "k", "1-6-1", SaveKind::End, "1-5-1").await;
    let last = save(&site, "k", "1-7-1", SaveKind::Import, "1-6-1").await;
    let cluster = controller(&site, Facts { has_lost_checkpoint: true, ..IDLE }).await;
    let moved = site.run(&cluster, &line).await;
    let warnings = String::from_utf8_lossy(&moved.stderr);
    assert_eq!(warnings.matches("the named save 1-1-1 of k is damaged").count(), 1, "{warnings}");
    assert!(stdout(&moved).starts_with("moved 2 keys from "), "{moved:?}");
    assert_eq!(saves(&target, "k").await, ["1-7-1", "1-6-1", "1-5-1"]);
    assert_eq!(target.claims().await.unwrap(), [("c".to_owned(), 1), ("c".to_owned(), 2)]);
    let mut request: MoveFiles = serde_json::from_str(&cluster.asked().pop().unwrap().body).unwrap();
    request.keys.sort_by_key(|key| key.name.clone());
    assert_eq!(request.epoch, 2);
    assert_eq!(Vec::from_iter(request.keys.iter().map(|key| key.head)), [Some(last), Some(unrecorded)]);
}

#[tokio::test]
async fn a_backup_from_before_a_restore_continues_after_a_move() {
    let mut site = StoreWithSave::new().await;
    let backup = Store::open(&format!("file://{}/backup", site.dir.path().display())).unwrap();
    backup.claim("former", 2).await.unwrap();
    site.store.claim("former", 2).await.unwrap();
    site.store.claim("c", 3).await.unwrap();
    let target = target_of(&site);
    let moved = site.run(&controller(&site, IDLE).await, &format!("files move {}", target.url())).await;
    assert!(moved.status.success(), "{moved:?}");

    site.store = target;
    let continued = site.run(&controller(&site, IDLE).await, &format!("files backup {}", backup.url())).await;
    assert!(continued.status.success(), "{continued:?}");
    assert_eq!(saves(&backup, "k").await, ["1-5-1"]);
}

#[tokio::test]
async fn a_take_over_finds_the_built_in_store_without_a_drone_and_waits_for_the_merge() {
    let requests = AtomicUsize::new(0);
    let controller = Fake::start(move |_, asked| {
        let store = value!({"url": "cluster://", "drones": 0, "keys": 1, "bytes": 1});
        let left = value!({"url": "s3://b/left", "drones": 0, "keys": 0, "bytes": 0});
        match asked.line.split('?').next().unwrap() {
            "GET /ctrl/files" => json(r#"{"files":[]}"#),
            "GET /ctrl/files/stores" => json(&value!({"stores": [store, left]}).to_string()),
            "POST /ctrl/files/take-over/prepare" => {
                json(r#"{"keys":1,"too_few_copies":false,"rollback_count":0,"rollbacks":[],"problems":[]}"#)
            }
            _ if requests.fetch_add(1, Ordering::SeqCst) == 0 => refusal(ChangeInProgress),
            _ => json(&store.to_string()),
        }
    })
    .await;
    let taken = run(&controller.url, &["files", "take-over", "--accept-loss", "--yes"]).await;
    assert_eq!(stdout(&taken), "this cluster owns cluster://\n");
    assert_eq!(posts(&controller)[1..], ["files/take-over?accept_loss=true"; 2]);
    let request = controller.asked().into_iter().find(|asked| asked.line.contains("accept_loss")).unwrap();
    assert_eq!(request.body, r#"{"store":"cluster://"}"#);
}

#[tokio::test]
async fn membership_changes_pass_accept_loss_on() {
    let controller = Fake::start(|_, _| json(r#"{"id":3,"role":"voter","updated":true}"#)).await;
    assert!(run(&controller.url, &["cluster", "add", "d:1", "--accept-loss"]).await.status.success());
    assert!(run(&controller.url, &["cluster", "remove", "3", "--accept-loss"]).await.status.success());
    let lines =
        ["POST /ctrl/cluster/members?accept_loss=true", "DELETE /ctrl/cluster/members/3?accept_loss=true"];
    assert_eq!(controller.lines(), lines);
}
