//! Named saves, the restore of a running key, and forks.

use super::key::Key;
use super::site::FilesCluster;
use holdfast_api::AccessRole;
use holdfast_api::files::{FilesHistory, SaveKind};
use holdfast_tests::harness::Cluster;
use serde_json::{Value, json};

/// Another key that must find the same rows.
fn renamed(site: &FilesCluster, key: &Key, name: &str) -> Key {
    let mut twin = Key::plain(&site.cluster, name);
    twin.rows.clone_from(&key.rows);
    twin.last_row = key.last_row;
    twin
}

#[tokio::test]
async fn a_running_key_goes_back_to_a_named_save_and_is_forked_by_a_drone() {
    let site = FilesCluster::start(Cluster::builder().controllers(1).drones(1).files()).await;
    let mut key = Key::plain(&site.cluster, "k");
    site.wake(&mut key).await;
    site.holdfast(&["files", "save", "k", "--name", "good"], 0).await;
    let good = site.files(&key).await.checkpoints["good"];
    for _ in 0..12 {
        site.wake(&mut key).await;
        site.holdfast(&["files", "save", "k"], 0).await;
    }
    let backend = site.wake(&mut key).await;

    let mut twin = renamed(&site, &key, "twin");
    site.holdfast(&["files", "copy", "k", "twin"], 0).await;
    site.wake(&mut twin).await;
    let said = site.holdfast(&["files", "copy", "k", "twin", "--save", "good"], 1).await;
    assert!(said.contains("already has files"), "{said}");

    let said = site.holdfast(&["files", "restore", "k", "--save", "typo", "--restart"], 1).await;
    assert!(said.contains("no save named typo"), "{said}");
    assert_eq!(site.wake(&mut key).await.id, backend.id);
    site.holdfast(&["files", "restore", "k", "--save", "good", "--restart"], 0).await;
    let FilesHistory { saves } = site.get("key/files/history?name=k").await.ok();
    assert_eq!([saves[0].kind, saves[1].kind], [SaveKind::Restore, SaveKind::End]);
    assert!(saves.contains(&good), "{saves:?}");
    let listed = site.holdfast(&["files", "history", "k"], 0).await;
    let named = Vec::from_iter(listed.lines().filter(|row| row.ends_with(" good")));
    assert!(matches!(named[..], [row] if row.starts_with(&good.id.to_string())), "{listed}");
    let all_rows = key.rows.clone();
    key.rows.truncate(1);
    site.wake(&mut key).await;

    // The time of the final save has every write from before the restore.
    let at = holdfast_api::alarms::rfc3339(saves[1].id.sequence);
    site.holdfast(&["files", "restore", "k", "--at", &at, "--restart"], 0).await;
    key.rows = all_rows;
    site.wake(&mut key).await;
    site.holdfast(&["files", "forget", "k", "good"], 0).await;
    let left = site.files(&key).await.checkpoints;
    assert!(left.iter().all(|(name, save)| *name == save.id.to_string()), "{left:?}");
}

/// Returns the response's status.
async fn post(site: &FilesCluster, token: &str, action: &str, body: Value) -> u16 {
    let request = site.cluster.http.raw.post(format!("{}/ctrl/key/files/{action}", site.url()));
    let request = request.bearer_auth(token).header("content-type", "application/json");
    request.body(body.to_string()).send().await.unwrap().status().as_u16()
}

#[tokio::test]
async fn a_connect_token_uses_checkpoints_only_where_the_template_allows_and_a_fork_outlives_its_source() {
    let site = FilesCluster::start(Cluster::builder().drones(1).built_in_files().tokens()).await;
    let mut keys = ["open", "closed"].map(|name| {
        let mut key = Key::plain(&site.cluster, name);
        key.template = Some(name);
        key
    });
    keys[0].config["checkpoints"] = json!(true);
    for key in &mut keys {
        let url = format!("{}/ctrl/templates/{}", site.url(), key.name);
        let put = site.cluster.http.raw.put(url).header("content-type", "application/json");
        assert!(put.body(key.spawn_config().to_string()).send().await.unwrap().status().is_success());
        site.wake(key).await;
    }
    let own = site.cluster.create_token("own", AccessRole::Connect, None).await;
    let foreign = site.cluster.create_token("foreign", AccessRole::Connect, Some("other")).await;
    let reader = site.cluster.create_token("reader", AccessRole::Read, None).await;
    for (action, more) in [
        ("save", json!({})),
        ("restore", json!({"restart": true})),
        ("copy", json!({"to": "twin"})),
        ("forget", json!({})),
    ] {
        let body = |name: &str| {
            let mut body = more.clone();
            body["name"] = json!(name);
            body["checkpoint"] = json!("good");
            body
        };
        assert_eq!(post(&site, &own, action, body("closed")).await, 403, "{action}");
        assert_eq!(post(&site, &foreign, action, body("open")).await, 403, "{action}");
        assert_eq!(post(&site, &reader, action, body("open")).await, 403, "{action}");
        assert_eq!(post(&site, &own, action, body("open")).await, 200, "{action}");
    }
    assert_eq!(post(&site, &own, "save", json!({"name": "twin", "checkpoint": "first"})).await, 200);

    let admin = site.cluster.token.as_ref().unwrap();
    assert_eq!(post(&site, admin, "delete", json!({"name": "open"})).await, 200);
    let mut twin = renamed(&site, &keys[0], "twin");
    twin.template = Some("open");
    site.wake(&mut twin).await;
}
