//! Other origins, service workers and several users at a key's origin. The headers are those of Chromium 156 and Firefox 153.

use crate::common::key::*;
use crate::common::*;
use holdfast_api::key_url::Verb;
use holdfast_proxy::{Limits, Server};
use serde_json::json;

const APP: &str = "https://app.example";
const FROM_APP: &str = "origin: https://app.example\r\n";
const FROM_OTHER: &str = "origin: https://other.example\r\n";
const FOREIGN_REFERER: &str = "referer: https://other.example/\r\n";
const FRAMERS: &str = "frame-ancestors 'self' https://app.example";
const PREFLIGHT: &str = "access-control-request-method: PUT\r\n";
const LINK: &str = "GET /?holdfast-token=T0KEN";

fn navigation(site: &str, mode: &str, dest: &str) -> String {
    format!(
        "accept: text/html\r\nupgrade-insecure-requests: 1\r\nsec-fetch-site: {site}\r\nsec-fetch-mode: {mode}\r\n\
         sec-fetch-dest: {dest}\r\n"
    )
}

fn frame() -> String {
    navigation("cross-site", "navigate", "iframe")
}

/// What Firefox sends for every navigation through a service worker.
fn firefox() -> String {
    navigation("same-origin", "same-origin", "empty")
}

/// Navigations of a foreign page through a service worker that may be for a frame.
fn passed_on() -> [String; 3] {
    let preload =
        navigation("same-origin", "navigate", "iframe") + "service-worker-navigation-preload: true\r\n";
    [navigation("cross-site", "navigate", "empty"), firefox(), preload]
        .map(|headers| headers + FOREIGN_REFERER)
}

fn own_referer() -> String {
    format!("referer: https://{HOST}/\r\n")
}

fn cookies(answer: &Answer) -> Vec<&str> {
    answer.head.lines().filter_map(|line| line.strip_prefix("set-cookie: ")).collect()
}

async fn serving(backend: &Backend) -> (Controller, Server) {
    let (controller, proxy) = start_for(backend, Limits { hold_navigation: WAIT_MAX, ..limits() }).await;
    set_origins(&controller, backend.address, &[APP]);
    (controller, proxy)
}

#[tokio::test]
async fn a_navigation_that_may_be_for_a_frame_gets_a_page_and_no_cookie() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    set_valid_for(&controller, "bobs", "bob", &[APP]);
    for headers in passed_on().into_iter().chain([frame()]) {
        for (line, status) in [(LINK, 200), ("GET /?holdfast-token=bobs", 409)] {
            let page = send(&proxy, line, &[COOKIE, &headers]).await;
            assert!(page.status == status && cookies(&page).is_empty(), "{headers} {page:?}");
            assert_eq!(page.header("content-security-policy"), Some(FRAMERS));
        }
    }
    assert_eq!(controller.questions(&question()), 0);
    // A script's request stays a bearer request, however much it looks like a navigation.
    let fetch = firefox().replace("upgrade-insecure-requests: 1\r\n", "");
    assert!(send(&proxy, LINK, &[&fetch]).await.body.starts_with("GET / "));
}

#[tokio::test]
async fn only_the_keys_own_page_logs_in_or_out() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    let own = own_origin();
    let log_in = "POST /?holdfast-token=T0KEN&holdfast-cookie=partitioned";
    // Firefox gives a foreign form the key's own origin.
    let forged = firefox() + own.as_str();
    for line in [log_in, "POST /?holdfast-logout"] {
        for headers in [["", ""], [FROM_APP, ""], [forged.as_str(), ""], [forged.as_str(), FOREIGN_REFERER]] {
            let refused = send(&proxy, line, &[COOKIE, &headers.concat()]).await;
            assert!(refused.status == 403 && cookies(&refused).is_empty(), "{line} {headers:?}");
        }
    }
    assert_eq!(
        cookies(&send(&proxy, log_in, &[&own]).await)[0],
        "__Host-holdfast=T0KEN; Max-Age=90; Path=/; Secure; HttpOnly; SameSite=None; Partitioned"
    );
    assert_eq!(
        cookies(&send(&proxy, "POST /?holdfast-logout", &[COOKIE, &forged, &own_referer()]).await),
        ["Lax", "None; Partitioned"]
            .map(|kind| format!("__Host-holdfast=; Max-Age=0; Path=/; Secure; HttpOnly; SameSite={kind}"))
    );
    for (headers, policy) in [(VISIT, "frame-ancestors 'none'"), (frame().as_str(), FRAMERS)] {
        let page = send(&proxy, "GET /?holdfast-logout", &[COOKIE, headers]).await;
        assert!(page.body.contains("<button>Log out") && cookies(&page).is_empty(), "{page:?}");
        assert_eq!(page.header("content-security-policy"), Some(policy));
    }
    assert!(send(&proxy, "GET /?holdfast-logout", &[&frame()]).await.body.contains("logged out"));
    assert_eq!(controller.questions(&question()), 0);
}

#[tokio::test]
async fn a_service_worker_lends_the_cookie_to_no_foreign_page() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    let (own, referer, firefox) = (own_origin(), own_referer(), firefox());
    let chromium = navigation("same-origin", "navigate", "empty");
    let after_page = "cookie: __Host-holdfast-page=lax\r\n";
    for headers in passed_on() {
        let page = send(&proxy, "GET /", &[COOKIE, after_page, &headers]).await;
        assert!(page.status == 409 && page.body.contains("Opening your session"), "{page:?}");
        assert_eq!(page.header("content-security-policy"), Some("frame-ancestors 'self'"));
    }
    let anonymous = send(&proxy, "GET /", &[COOKIE, &firefox]).await;
    assert_eq!((anonymous.status, anonymous.header("content-security-policy")), (409, Some(FRAMERS)));
    let refused: [(&str, [&str; 3]); 5] = [
        ("GET /", [&chromium, "sec-purpose: prefetch\r\n", FOREIGN_REFERER]),
        ("POST /", [&firefox, &own, FOREIGN_REFERER]),
        ("POST /", [&firefox, &own, after_page]),
        ("GET /", [&frame(), "", ""]),
        ("GET /", [FROM_APP, "", ""]),
    ];
    for (line, headers) in refused {
        assert_eq!(send(&proxy, line, &[COOKIE, &headers.concat()]).await.status, 403, "{line} {headers:?}");
    }
    assert_eq!(controller.questions(&question()), 0);
    let accepted: [(&str, [&str; 3]); 4] = [
        ("GET /", [&chromium, "", ""]),
        ("GET /", [&firefox, &referer, ""]),
        ("GET /", [&firefox, after_page, ""]),
        ("POST /", [&firefox, &referer, &own]),
    ];
    for (line, headers) in accepted {
        let answer = send(&proxy, line, &[COOKIE, &headers.concat()]).await;
        assert!(answer.body.starts_with(line) && !answer.body.contains("__Host"), "{answer:?}");
    }
    assert!(send(&proxy, "GET /", &[&firefox]).await.body.contains("needs its link"));
}

#[tokio::test]
async fn the_last_user_is_remembered_beyond_the_token() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    set_valid(&controller, "bobs", "bob");
    set_valid(&controller, "newer", "ada");
    let first = send(&proxy, LINK, &[VISIT]).await;
    let last = format!("cookie: {}\r\n", cookies(&first)[1].split(';').next().unwrap());
    let bobs = "GET /?holdfast-token=bobs";
    assert!(send(&proxy, bobs, &[VISIT, &last, COOKIE]).await.body.contains("data-asks"));
    controller.set_answer(&asks(Verb::Check, "T0KEN"), json!({"route_info": null, "reason": "revoked"}));
    for cookie in [COOKIE, ""] {
        let page = send(&proxy, bobs, &[VISIT, &last, cookie]).await;
        assert!(page.status == 409 && !page.body.contains("data-asks"), "{page:?}");
        assert_eq!(send(&proxy, "GET /?holdfast-token=newer", &[VISIT, &last, cookie]).await.status, 303);
    }
    for (more, status, count) in [("", 409, 0), ("&holdfast-switch", 204, 2)] {
        let line = format!("POST /?holdfast-token=bobs&holdfast-cookie=lax{more}");
        let answer = send(&proxy, &line, &[&own_origin(), &last]).await;
        assert_eq!((answer.status, cookies(&answer).len()), (status, count));
        assert_eq!(answer.header("clear-site-data").is_some(), status == 204);
    }
    let worker = send(&proxy, "GET /?holdfast-script=tabs", &[]).await;
    assert_eq!(worker.header("content-type"), Some("text/javascript"));
}

#[tokio::test]
async fn a_preflight_starts_nothing_unless_it_is_the_backends() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    controller.set_answer(&asks(Verb::Check, "old"), json!({"route_info": null, "reason": "expired"}));
    for (line, headers) in [
        ("OPTIONS /", [FROM_OTHER, "access-control-request-headers: content-type,x-holdfast-token\r\n"]),
        ("OPTIONS /?holdfast-token=T0KEN", [FROM_APP, ""]),
        ("OPTIONS /?holdfast-token=old", [FROM_APP, ""]),
    ] {
        let answer = send(&proxy, line, &[PREFLIGHT, &headers.concat()]).await;
        assert_eq!((answer.status, answer.header("access-control-allow-origin")), (204, Some("*")), "{line}");
        assert!(!answer.head.contains("credentials"));
    }
    assert_eq!(send(&proxy, "OPTIONS /", &[PREFLIGHT, FROM_APP]).await.status, 401);
    assert_eq!(controller.questions(&question()), 0);
    let answer = send(&proxy, "OPTIONS /?holdfast-token=T0KEN", &[PREFLIGHT, FROM_OTHER]).await;
    assert!(answer.body.starts_with("OPTIONS / ") && !answer.head.contains("access-control"), "{answer:?}");
}

#[tokio::test]
async fn only_an_allowed_origin_reads_and_frames_a_backends_response() {
    let backend = answering(
        "HTTP/1.1 200 OK\r\nx-holdfast-error: expired\r\nx-frame-options: deny\r\n\
         access-control-allow-credentials: true\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    let (_controller, proxy) = serving(&backend).await;
    for (origin, allowed) in
        [(FROM_APP, Some(APP)), (FROM_OTHER, None), ("origin: https://app.example:1\r\n", None)]
    {
        let answer = send(&proxy, "GET /", &[BEARER, origin]).await;
        assert_eq!(answer.header("access-control-allow-origin"), allowed);
        assert_eq!(answer.header("access-control-allow-credentials").is_none(), allowed.is_some());
        assert_eq!(
            ["content-security-policy", "x-frame-options", "x-holdfast-error"]
                .map(|name| answer.header(name)),
            [Some(FRAMERS), Some("deny"), None]
        );
        assert!(answer.header("vary").unwrap().ends_with("origin"));
    }
    assert_eq!(get(proxy.address(), "/t/", "").await.header("x-holdfast-error"), None);
}

#[tokio::test]
async fn a_frame_does_not_keep_a_stored_list_of_ancestors() {
    let backend = echo().await;
    let (_controller, proxy) = serving(&backend).await;
    for (dest, is_conditional) in [("iframe", false), ("document", true)] {
        let headers = navigation("same-origin", "navigate", dest);
        let seen = send(&proxy, "GET /", &[COOKIE, &headers, "if-none-match: \"1\"\r\n"]).await.body;
        assert!(seen.starts_with("GET / ") && seen.contains("if-none-match") == is_conditional, "{seen}");
    }
}

#[tokio::test]
async fn other_origins_can_read_the_code_of_a_refusal() {
    let backend = answering("no HTTP\r\n\r\n").await;
    let (controller, proxy) = serving(&backend).await;
    let expect = |answer: Answer, status: u16, code: &str| {
        assert_eq!((answer.status, answer.header("x-holdfast-error")), (status, Some(code)));
        assert_eq!(answer.header("access-control-allow-origin"), Some("*"));
        assert!(answer.header("access-control-expose-headers").unwrap().contains("x-holdfast-error"));
    };
    for (reason, status, code) in [
        ("wrong_host", 403, "wrong_host"),
        ("unknown", 404, "unknown"),
        ("held", 409, "held"),
        ("expired", 410, "expired"),
        ("revoked", 410, "revoked"),
        ("suspended", 503, "not_sent"),
    ] {
        controller.set_answer(&asks(Verb::Start, reason), json!({"route_info": null, "reason": reason}));
        expect(send(&proxy, &format!("GET /?holdfast-token={reason}"), &[FROM_OTHER]).await, status, code);
    }
    expect(send(&proxy, "GET /", &[]).await, 401, "no_token");
    expect(send(&proxy, "GET /", &[COOKIE, FROM_APP]).await, 403, "foreign");
    expect(send(&proxy, "TRACE /", &[BEARER]).await, 400, "bad_request");
    expect(send(&proxy, "GET /", &[BEARER]).await, 502, "maybe_sent");
    controller.set_route("over", None);
    expect(get(proxy.address(), "/over/", "").await, 410, "ended");
}

#[tokio::test]
async fn a_request_can_let_its_key_sleep() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    controller.set_answer(&asks(Verb::Find, "T0KEN"), json!({"route_info": null, "reason": "asleep"}));
    let (line, header) = ("GET /?holdfast-wake=no&holdfast-own=1", "x-holdfast-wake: no\r\n");
    for (line, header) in [(line, ""), ("GET /", header)] {
        let answer = send(&proxy, line, &[BEARER, header]).await;
        assert_eq!((answer.status, answer.header("x-holdfast-error")), (503, Some("asleep")));
    }
    assert_eq!(send(&proxy, "GET /", &[BEARER, "x-holdfast-wake: false\r\n"]).await.status, 400);
    let link = send(&proxy, &format!("{LINK}&holdfast-wake=no"), &[VISIT]).await;
    assert!(link.header("location").unwrap().ends_with("/?holdfast-wake=no"));
    controller.set_route(&asks(Verb::Find, "T0KEN"), route(backend.address));
    let seen = send(&proxy, line, &[BEARER, header, "x-holdfast-own: 1\r\n"]).await.body;
    assert!(seen.starts_with("GET /?holdfast-own=1 ") && seen.contains("x-holdfast-own"), "{seen}");
    assert!(!seen.contains("wake") && controller.questions(&question()) == 0, "{seen}");
}
