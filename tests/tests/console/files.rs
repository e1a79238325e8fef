//! The view of keys' files, and its dialog.

use super::page::Page;
use super::{LEASE, PHONE_WIDTH, close_dialogs, sign_in};
use holdfast_api::files::{FilesConfig, FilesState, SaveKind};
use holdfast_api::http::SpawnConfig;
use holdfast_api::key_settings::KeyHost;
use holdfast_api::{AccessRole, BackendStatus};
use holdfast_tests::harness::{Cluster, LONG, binary, command, wait_until};
use serde_json::json;

/// HTML, which must be shown as text.
const KEY: &str = "<img src=x onerror=alert(1)> and a name wider than a phone";
const HOST: &str = "a-host-name-that-is-wider-than-the-screen-of-a-phone.customers.example.net";

/// Runs a backend that adds four bytes to the key's files, and waits until they are saved.
async fn add_row(cluster: &Cluster) {
    let command = json!({"command": ["sh", "-c", "echo row >> \"$HOLDFAST_FILES_DIR/rows\""]});
    let config = SpawnConfig::new(command).with_files(FilesConfig::default());
    let request = cluster.backend().request(KEY).with_spawn_config(config);
    let backend = cluster.client().connect_key(&request).await.unwrap().backend_id;
    cluster.wait_status(&backend, BackendStatus::Terminated).await;
    cluster.wait_free(KEY).await;
    wait_until("the files are saved", LONG, async || match cluster.client().files(KEY, "").await {
        Ok(files) if files.state == FilesState::Saved => Ok(()),
        other => Err(other),
    })
    .await;
}

async fn shows_the_sleeping_key(cluster: &Cluster, page: &mut Page) {
    let client = cluster.client();
    let config = json!({"executable": {"command": ["true"]}, "files": true, "allow": ["alarm"]});
    client.put_template("app", &config).await.unwrap();
    client.add_host(&KeyHost::new(HOST, KEY, "app")).await.unwrap();
    let alarm = json!({"name": KEY, "template": "app", "in_seconds": 9_000});
    let response = cluster.http.post_with(&format!("{}/ctrl/key/wake", cluster.url(0)), &alarm, &[]).await;
    assert!(response.status.is_success(), "{response:?}");
    page.visit("keys", "of 1 sleeping key").await;
    let row = "document.querySelector('.sleeping tbody tr').innerText";
    let texts = json!([KEY, "8 B", "in 2h", HOST]);
    page.wait(&format!("{texts}.every((text) => {row}.includes(text))")).await;
    page.wait(&format!("document.documentElement.scrollWidth === {PHONE_WIDTH}")).await;
    page.assert_controls_are_named().await;
}

async fn shows_the_hosts_certificate(cluster: &Cluster, page: &mut Page) {
    let dir = tempfile::tempdir().unwrap();
    let made = command(&binary("holdfast"), None).args(["certs", HOST, "--dir"]).arg(dir.path()).output();
    assert!(made.as_ref().unwrap().status.success(), "{made:?}");
    let read =
        |suffix: &str| std::fs::read_to_string(dir.path().join(format!("{HOST}{suffix}.pem"))).unwrap();
    cluster.client().install_certificate(&(read("-key") + &read(""))).await.unwrap();
    page.visit("certificates", "valid").await;
    page.wait_text(HOST).await;
    page.wait(&format!("document.documentElement.scrollWidth === {PHONE_WIDTH}")).await;
}

#[tokio::test]
async fn an_operator_restores_and_deletes_files_by_keyboard_on_a_phone() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).tokens().files().start().await;
    add_row(&cluster).await;
    add_row(&cluster).await;
    let Some(mut page) = Page::open(&cluster, &format!("{}/#/files", cluster.url(0))).await else { return };
    page.emulate_phone().await;
    sign_in(&mut page, &cluster.create_token("alice", AccessRole::Read, None).await).await;
    page.wait_text("8 B").await;
    page.wait(&format!("document.documentElement.scrollWidth === {PHONE_WIDTH}")).await;
    page.choose(KEY).await;
    page.wait_text("has the role read, which may not: save now, restore, delete").await;
    close_dialogs(&mut page).await;
    page.choose("Sign out").await;
    sign_in(&mut page, cluster.token.as_ref().unwrap()).await;

    page.wait_text("8 B").await;
    shows_the_sleeping_key(&cluster, &mut page).await;
    shows_the_hosts_certificate(&cluster, &mut page).await;

    // The dialog of a free key leads to its files too.
    page.run(&format!("location.hash = '#/keys//' + encodeURIComponent({})", json!(KEY))).await;
    page.wait_text("No one holds this key").await;
    page.choose("saved").await;
    page.wait_text("a backend ended, 4 B in").await;
    page.choose("Save now…").await;
    page.choose("Save files").await;
    page.wait_text("phone are saved").await;

    page.choose("Restore…").await;
    page.assert_controls_are_named().await;
    page.wait("[...document.querySelectorAll('dialog')].every((it) => it.scrollWidth <= it.clientWidth)")
        .await;
    page.run("document.querySelector('select').selectedIndex = 1").await;
    page.choose("Restore files").await;
    page.wait("!document.querySelector('dialog.question')").await;
    let head = cluster.client().files(KEY, "").await.unwrap().head.unwrap();
    assert_eq!((head.kind, head.bytes), (SaveKind::Restore, 4));
    page.wait_text(&head.id.to_string()).await;

    page.choose("Delete…").await;
    page.choose("Delete files").await;
    page.wait_text("The files were deleted").await;
    assert_eq!(cluster.client().files(KEY, "").await.unwrap().state, FilesState::Deleted);
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
