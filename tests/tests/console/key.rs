//! The details of a key.

use super::page::Page;
use super::{LEASE, close_dialogs, sign_in};
use holdfast_api::AccessRole;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::files::FilesRequest;
use holdfast_api::key_settings::{ChangeKeyEnv, KeyHost};
use holdfast_api::templates::KeepKey;
use holdfast_tests::harness::Cluster;
use serde_json::json;

/// HTML, which must be shown as text, with characters that a query must encode.
const KEY: &str = "<b>R&D</b> + 100%";
const HOST: &str = "a-host-name-that-is-wider-than-the-screen-of-a-phone.customers.example.net";
/// Collects the JSON of all responses in `window.received`.
const RECORD_RESPONSES: &str = "window.received = '';
    Response.prototype.json = async function () {
        const text = await this.text();
        window.received += text;
        return JSON.parse(text);
    }; 0";

/// Opens the details of a key, waits until they have all of `texts`, closes them, and returns their text.
async fn details(page: &mut Page, name: &str, texts: &[&str]) -> String {
    const DIALOG: &str = "document.querySelector('dialog')";
    page.wait_text("Sign out").await;
    page.run(&format!("location.hash = '#/keys//' + encodeURIComponent({})", json!(name))).await;
    page.wait(&format!("{}.every((text) => {DIALOG}.innerText.includes(text))", json!(texts))).await;
    page.wait(&format!("{DIALOG}.scrollWidth <= {DIALOG}.clientWidth")).await;
    page.assert_controls_are_named().await;
    let text = page.run(&format!("{DIALOG}.innerText")).await;
    close_dialogs(page).await;
    text.as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_running_or_sleeping_key_is_shown_as_far_as_the_token_allows() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).tokens().files().start().await;
    let client = cluster.client();
    let command = ["sh", "-c", "echo row > \"$HOLDFAST_FILES_DIR/rows\"; echo answer 42; exec sleep 600"];
    let config = json!({"executable": {"command": command}, "ready": "none", "files": true});
    let version = format!("app@{}", client.put_template("app", &config).await.unwrap().version);
    client.put_template("other", &config).await.unwrap();
    client.add_host(&KeyHost::new(HOST, KEY, "app")).await.unwrap();
    client.change_key_env(&ChangeKeyEnv::new(KEY).set("PASSWORD", "hunter2")).await.unwrap();
    client
        .keep_key(&KeepKey { name: KEY.into(), template: "app".into(), ..KeepKey::default() })
        .await
        .unwrap();
    let Some(mut page) = Page::open(&cluster, &cluster.url(0)).await else { return };
    page.emulate_phone().await;
    sign_in(&mut page, cluster.token.as_ref().unwrap()).await;
    page.run(RECORD_RESPONSES).await;
    details(&mut page, KEY, &[KEY, HOST, "PASSWORD", "Kept with", &format!("{version}, ready")]).await;
    // A key does not show the hosts of a longer name.
    assert!(!details(&mut page, "<b>", &["until a request asks for it"]).await.contains(HOST));

    let backend = cluster.key(KEY).await.unwrap().backend;
    page.visit(&format!("backends/{backend}"), "answer 42").await;
    client.save_files(&FilesRequest::new(KEY, "").with_checkpoint("first-row")).await.unwrap();
    client.unkeep_key(KEY, "").await.unwrap();
    page.choose("Terminate…").await;
    page.choose("Terminate backend").await;
    cluster.wait_free(KEY).await;
    close_dialogs(&mut page).await;

    let restricted =
        |name: &str| CreateAccessToken::new(name, AccessRole::Connect).with_templates(vec![name.into()]);
    let asleep = [HOST, "PASSWORD", "Last template", &version, &backend];
    for (token, text, sees_key) in [
        (CreateAccessToken::new("alice", AccessRole::Read), "first-row", true),
        (restricted("app"), "may not read this key's files and checkpoints.", true),
        (restricted("other"), "hosts, variables, files and checkpoints.", false),
    ] {
        page.choose("Sign out").await;
        sign_in(&mut page, &client.issue_access_token(&token).await.unwrap().secret).await;
        let shown = details(&mut page, KEY, &[text]).await;
        assert!(asleep.iter().all(|text| shown.contains(text) == sees_key), "{shown}");
        page.wait("document.querySelector('.notice').hidden").await;
    }
    assert_eq!(page.run("received.includes('PASSWORD') && !received.includes('hunter2')").await, true);
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
