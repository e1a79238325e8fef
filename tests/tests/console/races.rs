//! Responses that are early, late or slow. The tests wrap the page's `fetch`, so that they decide the order of events.

use super::page::Page;
use super::sign_in;
use holdfast_api::AccessRole;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::http::SpawnConfig;
use holdfast_tests::harness::Cluster;
use serde_json::json;

pub async fn the_output_of_a_backend_is_shown_although_its_dialog_was_opened_before_its_start(
    cluster: &Cluster,
    page: &mut Page,
) {
    const REFUSE_OUTPUT: &str = "window.send = fetch;
        window.fetch = async (path, options) => path.includes('/logs?')
            ? Response.json({code: 'NotFound', message: 'it has not started'}, {status: 404})
            : send(path, options); 0";
    let script = "echo answer $((6 * 7)); exec sleep 600";
    let config = SpawnConfig::new(json!({"command": ["sh", "-c", script]}));
    let request = cluster.backend().request("room").with_spawn_config(config);
    let backend = cluster.client().connect_key(&request).await.unwrap().backend_id;
    page.visit("overview", "Members").await;
    page.run(REFUSE_OUTPUT).await;
    page.visit(&format!("backends/{backend}"), "it has not started").await;
    page.run("window.fetch = send; 0").await;
    page.wait_text("answer 42").await;
    assert_eq!(page.run("document.querySelector('dialog pre + .hint').textContent").await, "");
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}

/// Signs out while a poll of the kept keys has no response. `respond(status, body)` in the page then gives it one, which the
/// console has handled when that script returns.
async fn sign_out_during_a_poll(page: &mut Page) {
    page.wait_text("billing").await;
    page.run(
        "{
            const send = fetch;
            window.respond = null;
            window.fetch = (path, options) => {
                if (!path.startsWith('/ctrl/keys/kept')) return send(path, options);
                window.fetch = send;
                return new Promise((resolve) => {
                    window.respond = (status, body) => resolve({ok: status === 200, status, json: async () => body});
                });
            };
        }",
    )
    .await;
    page.wait("window.respond !== null").await;
    page.choose("Sign out").await;
    page.wait("document.activeElement.name === 'secret'").await;
}

#[tokio::test]
async fn a_response_that_arrives_after_a_sign_out_changes_nothing() {
    let cluster = Cluster::builder().controllers(1).drones(0).tokens().start().await;
    let (client, admin) = (cluster.client(), cluster.token.as_ref().unwrap());
    client.put_template("app", &json!({"executable": {"command": ["true"]}})).await.unwrap();
    client.prevent_renewal("billing", "").await.unwrap();
    let request = CreateAccessToken::new("web", AccessRole::Connect).with_templates(vec!["app".into()]);
    let confined = client.issue_access_token(&request).await.unwrap().secret;
    let Some(mut page) = Page::open(&cluster, &format!("{}/#/kept", cluster.url(0))).await else { return };
    sign_in(&mut page, admin).await;

    sign_out_during_a_poll(&mut page).await;
    page.write(admin).await;
    page.run("respond(401, {message: 'there is no access token'})").await;
    assert_eq!(page.run("document.activeElement.value").await, **admin, "what was typed is gone");
    page.press("Enter").await;

    sign_out_during_a_poll(&mut page).await;
    page.run("respond(200, {keys: [{namespace: '', name: 'billing', suspended: true}]})").await;
    sign_in(&mut page, &confined).await;
    page.wait_text("can only connect by these templates").await;
    assert_eq!(page.run("document.body.innerText.includes('billing')").await, false);
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}

pub async fn a_slow_poll_delays_the_next_one_by_at_most_ten_seconds(page: &mut Page) {
    // By the page's clock, each poll takes a minute.
    const SLOW_POLLS: &str = "const [pass, now, later] = [fetch, performance.now.bind(performance), setTimeout];
        let lateMs = 0;
        performance.now = () => now() + lateMs;
        window.fetch = (path, options) => ((lateMs += path === '/ctrl/cluster/clock' ? 60000 : 0), pass(path, options));
        window.setTimeout = (then, ms) => ((window.waitMs = lateMs && ms), later(then, ms)); 0";
    page.visit("overview", "Members").await;
    page.run(SLOW_POLLS).await;
    page.wait("window.waitMs === 10000").await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
