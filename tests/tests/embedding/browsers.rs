//! What pages do with key URLs, in Chromium and in Firefox. A browser is slow to start, so one test takes all steps, each with a
//! key of its own.

use super::browser::{Brand, Browser, Tab};
use super::site::{BOARD, EmbeddingCluster};
use reqwest::Url;
use serde_json::json;

const WITHOUT_TOKEN: &str = include_str!("without_token.js");
const IMPORT: &str =
    "import('/controller/client/js/src/browser.js').then(module => void Object.assign(window, module))";
const USER: &str = "fetch('/user').then(response => response.text())";
const CLICK: &str = "document.querySelector('button').click()";
const NEEDS_LINK: &str = "This session needs its link";
const CLOSE_OTHERS: &str = "Close this session's other tabs";

#[tokio::test]
async fn pages_use_key_urls_in_chromium() {
    take_all_steps(Brand::Chromium).await;
}

#[tokio::test]
async fn pages_use_key_urls_in_firefox() {
    take_all_steps(Brand::Firefox).await;
}

async fn take_all_steps(brand: Brand) {
    let Some(mut browser) = Browser::start(brand).await else {
        return;
    };
    let mut site = Box::pin(EmbeddingCluster::start(2)).await;
    Box::pin(fetches(&mut browser, &site)).await;
    Box::pin(frames(&mut browser, &site)).await;
    Box::pin(pages_without_a_token(&mut browser, &site)).await;
    Box::pin(tabs(&mut browser, &site, "plain", false)).await;
    Box::pin(tabs(&mut browser, &site, "worker", true)).await;
    Box::pin(the_guide(&mut browser, &mut site)).await;
}

fn origin(url: &str) -> String {
    Url::parse(url).unwrap().origin().ascii_serialization()
}

/// A key URL with another path.
fn at(url: &str, path: &str) -> String {
    url.replacen("/?", &format!("{path}?"), 1)
}

/// Opens a page without scripts at an origin of the web tier.
async fn blank_page(browser: &mut Browser, origin: &str) -> Tab {
    browser.open(&format!("{origin}/blank"), "404").await
}

/// Opens a tab by a link from another site.
async fn open_link(browser: &mut Browser, site: &EmbeddingCluster, url: &str, text: &str) -> Tab {
    let tab = blank_page(browser, &site.foreign).await;
    browser.follow(&tab, url, text).await;
    tab
}

/// An expression for the user whom the backend sees, or the code of the proxy's refusal.
fn ask(url: &str, init: &str) -> String {
    format!(
        "new KeyUrl({url:?}).fetch('/user', {init}).then(response => response.text(), error => error.code ?? error)"
    )
}

async fn fetches(browser: &mut Browser, site: &EmbeddingCluster) {
    browser.step("a URL, a preflight and a request that asks not to wake its key start nothing");
    let (url, brief) = (site.url("fetched", "ann").await, site.url_for("fetched", "ann", 1_000).await);
    let tab = blank_page(browser, &site.owner).await;
    browser.run(&tab, IMPORT).await;
    assert_eq!(browser.run(&tab, &ask(&url, "{wake: false}")).await, "asleep");
    let code = "then(response => response.headers.get('x-holdfast-error'))";
    let by_parameter = format!("fetch('{url}&holdfast-wake=no', {{method: 'PUT'}}).{code}");
    assert_eq!(browser.run(&tab, &by_parameter).await, "asleep");

    browser.step("the page reads the proxy's refusals, which start nothing");
    assert_eq!(browser.run(&tab, &format!("fetch({:?}).{code}", origin(&url))).await, "no_token");
    let (other, revoked) = (site.url("other", "ann").await, site.url("fetched", "eve").await);
    site.call("key/revoke", json!({"name": "fetched", "user": "eve"})).await;
    for (refused, code) in [
        (format!("{}/?holdfast-token=nonsense", origin(&url)), "unknown"),
        (other.replace(&origin(&other), &origin(&url)), "wrong_host"),
        (revoked, "revoked"),
    ] {
        assert_eq!(browser.run(&tab, &ask(&refused, "{}")).await, code);
    }
    browser.wait(&tab, &ask(&brief, "{wake: false}"), "expired").await;
    assert!(site.cluster.keys().await.is_empty());

    browser.step("the token in the header wakes the key, and an expired one is renewed");
    assert_eq!(browser.run(&tab, &ask(&url, "{headers: {'x-of-the-page': '1'}}")).await, "ann");
    assert_eq!(browser.run(&tab, &ask(&url, "{wake: false}")).await, "ann");
    let renewed =
        format!("new KeyUrl({brief:?}, {{renew: () => {url:?}}}).fetch('/user').then(it => it.text())");
    assert_eq!(browser.run(&tab, &renewed).await, "ann");

    browser.step("an origin that is not allowed reads no response, even with a token");
    browser.follow(&tab, &format!("{}/blank", site.foreign), "404").await;
    browser.run(&tab, IMPORT).await;
    let unread = browser.run(&tab, &ask(&url, "{}")).await;
    assert!(unread.starts_with("TypeError"), "{unread}");
    browser.close(tab).await;
}

async fn frames(browser: &mut Browser, site: &EmbeddingCluster) {
    browser.step("a frame works although the browser keeps third-party cookies from it");
    let url = site.url("framed", "ann").await;
    let show = |url: &str| {
        format!(
            "document.body.replaceChildren(Object.assign(document.createElement('iframe'), {{src: {url:?}}}))"
        )
    };
    let owner = blank_page(browser, &site.owner).await;
    browser.run(&owner, &show(&url)).await;
    browser.wait_frame_text(&owner, "ann sees").await;
    assert_eq!(browser.run_in_frame(&owner, USER).await, "ann");
    assert_eq!(browser.run_in_frame(&owner, "location.search").await, "");
    browser.run_in_frame(&owner, "document.cookie = 'third=party; SameSite=None; Secure'").await;
    let tab = browser.open(&origin(&url), NEEDS_LINK).await;
    assert!(!browser.run(&tab, "document.cookie").await.contains("third"), "the browser blocks nothing");
    browser.close(tab).await;

    browser.step("the owner's page logs its frame out");
    browser.run(&owner, &show(&format!("{}/?holdfast-logout", origin(&url)))).await;
    browser.wait_frame_text(&owner, "You are logged out").await;
    assert_eq!(browser.run_in_frame(&owner, "fetch('/user').then(response => response.status)").await, "401");
    browser.close(owner).await;
}

async fn pages_without_a_token(browser: &mut Browser, site: &EmbeddingCluster) {
    browser.step("only the key's own page can use the cookie");
    let (url, sibling) = (site.url("victim", "ann").await, site.url("sibling", "eve").await);
    let attempts = format!("({WITHOUT_TOKEN})({:?})", origin(&url));
    let tab = browser.open(&url, "ann sees 0 notes").await;
    assert_eq!(browser.run(&tab, &attempts).await, "read,post,blind,socket,frame");
    // Another key's page is of the same site, so the browser does send the cookie for it.
    for (page, text) in [
        (format!("{}/blank", site.foreign), "404"),
        (format!("{}/blank", site.owner), "404"),
        (sibling, "eve sees"),
    ] {
        browser.follow(&tab, &page, text).await;
        assert_eq!(browser.run(&tab, &attempts).await, "", "{page}");
    }
    browser.follow(&tab, &origin(&url), "ann sees 2 notes").await;
    browser.close(tab).await;
}

async fn tabs(browser: &mut Browser, site: &EmbeddingCluster, key: &str, has_worker: bool) {
    browser.step("a link opens the key");
    let (ann, bob) = (site.url(key, "ann").await, site.url(key, "bob").await);
    let own = origin(&ann);
    let first = open_link(browser, site, &ann, "ann sees").await;
    if has_worker {
        browser.step("later links and a reload work through a service worker that passes requests on");
        browser.run(&first, "navigator.serviceWorker.register('/worker.js')").await;
        browser.wait(&first, "navigator.serviceWorker.controller !== null", "true").await;
        for link in [format!("{own}/clean"), at(&site.url(key, "ann").await, "/fresh")] {
            browser.follow(&first, &format!("{}/blank", site.foreign), "404").await;
            browser.follow(&first, &link, "ann sees").await;
            assert_eq!(browser.run(&first, "location.href").await, link.split('?').next().unwrap());
        }
        browser.leave(&first, "location.reload()", "ann sees").await;
    }

    browser.step(if has_worker { "a second user, through a service worker" } else { "a second user" });
    let second = open_link(browser, site, &bob, CLOSE_OTHERS).await;
    browser.run(&second, CLICK).await;
    assert_eq!(browser.run(&first, USER).await, "ann");
    browser.close(first).await;
    browser.wait(&second, "document.querySelector('button').disabled", "false").await;
    browser.leave(&second, CLICK, "bob sees").await;
    assert_eq!(browser.run(&second, USER).await, "bob");

    browser.step(if has_worker { "logout, through a service worker" } else { "logout" });
    browser.follow(&second, &format!("{own}/?holdfast-logout"), "Log out?").await;
    assert_eq!(browser.run(&second, USER).await, "bob");
    browser.leave(&second, CLICK, "You are logged out").await;
    browser.follow(&second, &own, NEEDS_LINK).await;
    browser.close(second).await;
}

/// Adds a note on the guide's page, and waits until that is acknowledged.
async fn add_note(browser: &mut Browser, tab: &Tab, text: &str) {
    browser.run(tab, &format!("document.querySelector('input').value = {text:?}, {CLICK}")).await;
    browser.wait_text(tab, "Saved.").await;
}

async fn the_guide(browser: &mut Browser, site: &mut EmbeddingCluster) {
    browser.step("the guide's page saves a note");
    let ann = browser.open(&format!("{}/?user=ann", site.owner), "Connected.").await;
    add_note(browser, &ann, "milk").await;
    browser.wait_frame_text(&ann, "ann sees 1 notes").await;

    browser.step("the note, the WebSocket and the frame are back after the death of the machine");
    site.destroy_machine_of(BOARD).await;
    browser.wait_text(&ann, "Reconnecting").await;
    browser.wait_text(&ann, "Connected.").await;
    add_note(browser, &ann, "eggs").await;
    // Only a message on the WebSocket makes the page show a note.
    browser.wait_text(&ann, "ann: milk\nann: eggs").await;
    browser.wait_frame_text(&ann, "ann sees 2 notes").await;

    browser.step("a second user's frame waits until the first one's is closed");
    let bob = browser.open(&format!("{}/?user=bob", site.owner), "ann: eggs").await;
    browser.wait_frame_text(&bob, CLOSE_OTHERS).await;
    let summary = browser.run_in_frame(&ann, "fetch('/').then(response => response.text())").await;
    assert!(summary.contains("ann sees"), "{summary}");
    browser.close(ann).await;
    browser.wait_frame_text(&bob, "bob sees 2 notes").await;

    browser.step("the WebSocket of a user who is removed is closed");
    let removal = "fetch('/remove?user=bob', {method: 'POST'}).then(response => response.status)";
    assert_eq!(browser.run(&bob, removal).await, "200");
    browser.wait_text(&bob, "You are not a member").await;
}
