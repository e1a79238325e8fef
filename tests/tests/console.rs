//! The console of the controllers, in a real browser.

mod files;
mod images;
mod key;
pub(crate) mod page;
mod races;

use futures::StreamExt;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::templates::KeepKey;
use holdfast_api::{AccessRole, LeaseConfig};
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use page::Page;
use serde_json::json;

/// No key expires while a slow browser is at work.
const LEASE: &str = "renew=300s,soft=400s,hard=500s,expiry=600s";
/// Width of a small phone, in CSS pixels.
const PHONE_WIDTH: u32 = 360;

#[tokio::test]
async fn the_console_of_a_follower_survives_a_change_of_leader() {
    let mut cluster = Cluster::builder().lease(LEASE).start().await;
    let held = cluster.connect_ready("room").await;
    let Some(mut page) = Page::open(&cluster, &cluster.url(1)).await else { return };
    page.wait_text("Healthy").await;
    // Only now: the start of a browser can cause an election on a busy machine.
    cluster.make_leader(0).await;

    cluster.controllers[0].kill9();
    page.wait("/Member [23] has led for/.test(document.body.innerText)").await;
    page.wait_text("Member 1 does not respond to the leader").await;

    page.choose("Keys").await;
    page.choose(&held.backend_id).await;
    page.wait_text("It has been ready for").await;
    page.choose("Terminate…").await;
    page.choose("Terminate backend").await;
    cluster.wait_free("room").await;
    page.wait_text("a client or an operator asked for it").await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}

/// A browser is slow to start, so these share one. The last leaves the page with a wrong clock.
#[tokio::test]
async fn the_console_draws_timelines_and_copes_with_early_and_slow_responses() {
    let cluster = Cluster::builder().controllers(1).lease(LEASE).max_ttl_ms(3_600_000).start().await;
    let Some(mut page) = Page::open(&cluster, &cluster.url(0)).await else { return };
    each_key_is_drawn_with_its_own_timeline(&cluster, &mut page).await;
    races::the_output_of_a_backend_is_shown_although_its_dialog_was_opened_before_its_start(
        &cluster, &mut page,
    )
    .await;
    races::a_slow_poll_delays_the_next_one_by_at_most_ten_seconds(&mut page).await;
}

async fn each_key_is_drawn_with_its_own_timeline(cluster: &Cluster, page: &mut Page) {
    page.wait_text("The longest ttl of a key is 1h.").await;
    page.visit("keys", "No keys are held").await;
    for (name, lease, ttl) in [
        ("formed", LEASE.parse().unwrap(), "10m"),
        ("long", LeaseConfig::of_ttl(3_600_000), "1h"),
        ("short", LeaseConfig::of_ttl(12_000), "12s"),
    ] {
        let request = cluster.backend().request_with_ttl(name, lease.expiry_ms);
        cluster.client().connect_key(&request).await.unwrap();
        let row = format!(
            "[...document.querySelectorAll('tbody tr')].find((row) => row.innerText.includes('{name}'))"
        );
        page.wait(&format!("{row}?.querySelector('.ttl').textContent === '{ttl}'")).await;
        let marks = page.run(&format!(
            "['--renew', '--soft', '--hard'].map((mark) =>
                Math.round(parseFloat({row}.querySelector('.lease').style.getPropertyValue(mark)) * {} / 100))",
            lease.expiry_ms
        )).await;
        assert_eq!(
            marks,
            json!([lease.renew_ms, lease.soft_terminate_ms, lease.hard_terminate_ms]),
            "{name}"
        );
    }
    page.choose("long").await;
    page.wait("/TTL\\s+1h/.test(document.querySelector('dialog').innerText)").await;
    page.wait_text("without a renewal, its drone asks the backend to terminate").await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}

async fn sign_in(page: &mut Page, secret: &str) {
    page.wait("document.activeElement.name === 'secret'").await;
    page.write(secret).await;
    page.press("Enter").await;
}

async fn close_dialogs(page: &mut Page) {
    page.wait("!document.querySelector('dialog.question')").await;
    page.press("Escape").await;
    page.wait("!document.querySelector('dialog') && location.hash.split('/').length === 2").await;
}

async fn stops_the_holder_of_a_lock(cluster: &Cluster, page: &mut Page) {
    let request = serde_json::from_value(json!({"name": "nightly", "holder": "cron"})).unwrap();
    let token = cluster.client().acquire_lock(&request).await.unwrap().token;
    page.choose("nightly").await;
    page.choose("Stop…").await;
    page.wait_text("a standby then takes over").await;
    page.choose("Stop holder").await;
    page.wait_text("its holder was told to stop").await;
    assert!(cluster.key("nightly").await.unwrap().stopping);
    close_dialogs(page).await;
    let held = serde_json::from_value(json!({"name": "nightly", "token": token})).unwrap();
    assert!(cluster.client().release_lock(&held).await.unwrap());
    page.visit("keys//nightly", "stopped on request").await;
    close_dialogs(page).await;
}

/// The name of the key is HTML, which must be shown as text.
#[tokio::test]
async fn an_operator_signs_in_and_acts_by_keyboard_alone() {
    const KEY: &str = "<img src=x onerror=alert(1)> and a name wider than a phone";
    let cluster = Cluster::builder().controllers(1).lease(LEASE).tokens().start().await;
    let Some(mut page) = Page::open(&cluster, &cluster.url(0)).await else { return };
    sign_in(&mut page, "wrong").await;
    page.wait("document.querySelector('.problem').textContent !== ''").await;
    page.assert_controls_are_named().await;
    sign_in(&mut page, "hf-…").await;
    page.wait_text("only printable ASCII").await;
    sign_in(&mut page, &format!("Bearer {}", cluster.token.as_ref().unwrap())).await;
    page.wait_text("only the access token, without quotes").await;
    sign_in(&mut page, &format!(" {} ", cluster.token.as_ref().unwrap())).await;

    page.choose("Keys").await;
    page.choose("Connect…").await;
    page.assert_controls_are_named().await;
    for text in [KEY, "sh\n-c\necho answer $((6 * 7)); exec sleep 600"] {
        page.press("Tab").await;
        page.write(text).await;
    }
    cluster.wait_drone(0).await;
    page.choose("Connect").await;
    page.wait_text("A backend was started").await;
    page.press("Enter").await;
    // The output is a stream, which needs the access token too.
    page.wait_text("answer 42").await;

    page.choose(KEY).await;
    page.choose("Prevent renewal…").await;
    // An Enter too many cancels.
    page.press("Enter").await;
    page.wait("!document.querySelector('dialog.question')").await;
    assert!(cluster.key(KEY).await.unwrap().allow_renew);
    page.choose("Prevent renewal…").await;
    page.choose("Prevent renewal").await;
    page.wait_text("its renewal is prevented").await;
    assert!(!cluster.key(KEY).await.unwrap().allow_renew);
    close_dialogs(&mut page).await;
    stops_the_holder_of_a_lock(&cluster, &mut page).await;

    page.visit("drones", "dr-0").await;
    page.choose("dr-0").await;
    page.choose("Drain…").await;
    page.run("document.querySelector('[name=deadline]').value = '1h 30'").await;
    page.choose("Drain drone").await;
    page.wait_text("1h 30 is not a duration").await;
    // The field's value must reach the controller in milliseconds.
    page.run(
        "document.querySelector('[name=deadline]').value = '1h 30.5 min';
        const send = fetch;
        window.fetch = (path, options) => ((window.sent = options.body ?? window.sent), send(path, options)); 0",
    )
    .await;
    page.choose("Drain drone").await;
    page.wait("window.sent === '{\"deadline_ms\":5430000}'").await;
    page.wait_text("Accept backends again…").await;
    close_dialogs(&mut page).await;

    page.choose("Sign out").await;
    sign_in(&mut page, &cluster.create_token("alice", AccessRole::Read, None).await).await;
    page.choose("dr-0").await;
    page.wait_text("has the role read, which may not").await;
    close_dialogs(&mut page).await;

    fits_a_phone_in_light_and_dark(&mut page).await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
    page.run("document.body.setAttribute('onclick', 'window.injected = true'); document.body.click()").await;
    assert_eq!(page.run("'injected' in window").await, false, "the content security policy lets scripts in");
}

#[tokio::test]
async fn templates_and_kept_keys_are_shown_as_far_as_the_token_allows() {
    const MARKUP: &str = "<b>bold</b> and a name that is wider than a phone";
    let cluster = Cluster::builder().controllers(1).lease(LEASE).tokens().start().await;
    let client = cluster.client();
    let mut config =
        json!({"executable": {"command": ["sh", "-c", "exec sleep 600", MARKUP]}, "ready": "none"});
    let version = client.put_template("app", &config).await.unwrap().version;
    config["pool"] = "empty".into();
    client.put_template("stranded", &config).await.unwrap();
    for (name, template) in [(MARKUP, "app"), ("billing", "stranded")] {
        let keep = KeepKey { name: name.into(), template: template.into(), ..KeepKey::default() };
        client.keep_key(&keep).await.unwrap();
    }
    client.prevent_renewal("billing", "").await.unwrap();
    let Some(mut page) = Page::open(&cluster, &cluster.url(0)).await else { return };
    sign_in(&mut page, cluster.token.as_ref().unwrap()).await;
    page.wait_text("No drone of pool empty").await;
    page.wait_text("Note: 1 kept key is suspended").await;
    page.choose("Kept keys").await;
    page.wait_text("suspended").await;
    page.choose("Allow renewal…").await;
    page.choose("Allow renewal").await;
    page.wait_text("waiting for a drone").await;
    page.choose(MARKUP).await;
    page.wait(&format!("document.querySelector('dialog').innerText.includes('app@{version}')")).await;
    close_dialogs(&mut page).await;
    page.emulate_phone().await;
    for view in ["templates", "kept"] {
        page.visit(view, MARKUP).await;
        page.wait(&format!("document.documentElement.scrollWidth === {PHONE_WIDTH}")).await;
        page.assert_controls_are_named().await;
    }

    let request = CreateAccessToken::new("web", AccessRole::Connect).with_templates(vec!["app".into()]);
    let token = client.issue_access_token(&request).await.unwrap();
    page.choose("Sign out").await;
    sign_in(&mut page, &token.secret).await;
    page.wait_text("can only connect by these templates").await;
    assert_eq!(page.run("document.querySelector('main').innerText.includes('billing')").await, false);
    for (view, text) in [("overview", "Members"), ("templates", "of 1 template"), ("keys", "of 1 key")] {
        page.visit(view, text).await;
    }
    // This token may not list sleeping keys, which is no failure of the poll.
    page.wait("document.querySelector('.notice').hidden").await;
    assert_eq!(page.run("document.querySelector('main').innerText.includes('billing')").await, false);
    page.choose("Connect…").await;
    page.press("Tab").await;
    page.write("doc").await;
    page.press("Enter").await;
    page.wait_text("A backend was started").await;
    page.press("Enter").await;
    page.wait_text(&format!("app@{version}")).await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}

async fn fits_a_phone_in_light_and_dark(page: &mut Page) {
    page.emulate_phone().await;
    for (view, text) in [
        ("overview", "Members"),
        ("keys", "of 1 key"),
        ("backends", "of 1 backend"),
        ("drones", "of 1 drone"),
        ("files", "No key has files"),
    ] {
        page.visit(view, text).await;
        page.wait(&format!("document.documentElement.scrollWidth === {PHONE_WIDTH}")).await;
        page.assert_controls_are_named().await;
    }
    for (scheme, text_is) in [("dark", "> 200"), ("light", "< 55")] {
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        page.ask("Emulation.setEmulatedMedia", media).await;
        page.wait(&format!("getComputedStyle(document.body).color.match(/\\d+/)[0] {text_is}")).await;
    }
}

/// The work of a redraw is bounded by the rows in the document. Its time is printed, not asserted.
#[tokio::test]
async fn of_ten_thousand_keys_all_are_searched_and_one_page_is_drawn() {
    let cluster = Cluster::builder().controllers(1).drones(0).lease(LEASE).start().await;
    let (http, url) = (&cluster.http, &format!("{}/ctrl/key/acquire", cluster.url(0)));
    let acquire = |number| async move {
        let name = format!("room-{number:05}");
        let body = json!({"name": name, "holder": "test"});
        wait_until("the key is acquired", LONG, async || {
            let answer = http.post_with(url, &body, &[("idempotency-key", &name)]).await;
            if answer.status.is_success() { Ok(()) } else { Err(answer) }
        })
        .await;
    };
    futures::stream::iter(0..10_000).for_each_concurrent(64, acquire).await;
    let Some(mut page) = Page::open(&cluster, &format!("{}/#/keys", cluster.url(0))).await else { return };
    page.wait(r"/^1–100 of 10\D?000 keys$/m.test(document.body.innerText)").await;
    assert_eq!(page.run("document.querySelectorAll('tbody tr').length").await, 100);
    let platform = "document.body.innerText.match(/drone|backend|template|connect/gi)";
    assert_eq!(page.run(platform).await, json!(null), "this cluster is the key store alone");
    let redraws = "Array.from({length: 21}, () => {
        const began = performance.now();
        document.querySelector('input').dispatchEvent(new Event('input'));
        document.body.offsetHeight;
        return performance.now() - began;
    }).sort((a, b) => a - b)[10].toFixed(1)";
    println!("median of a redraw with its layout, in ms: {}", page.run(redraws).await.as_str().unwrap());
    page.press("/").await;
    page.write("room-09999").await;
    page.wait_text("1–1 of 1 key").await;
    assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
}
