//! Who may use a key's origin, and what its backend sees and can set.

use crate::common::key::*;
use crate::common::*;
use holdfast_proxy::{Limits, Server};
use hyper::{Request, body::Body, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use std::{future::poll_fn, pin::Pin, time::Duration};
use tokio::io::AsyncWriteExt;

const SAME_ORIGIN: &str = "sec-fetch-site: same-origin\r\n";
const SAME_SITE: &str = "sec-fetch-site: same-site\r\n";
const SIBLING: &str = "origin: https://bbcdefghijklmnopqrstuvwxyz.keys.example\r\n";
const FRAME: &str = "sec-fetch-mode: navigate\r\nsec-fetch-dest: iframe\r\n";

async fn serving(backend: &Backend) -> (Controller, Server) {
    let (controller, proxy) = start_for(backend, Limits { hold_navigation: WAIT_MAX, ..limits() }).await;
    set_holder(&controller, "ba-1", backend.address);
    set_valid(&controller, "T0KEN", "ada");
    (controller, proxy)
}

#[tokio::test]
async fn every_path_is_the_keys_and_only_its_tokens_count() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    for line in ["GET /", "GET /ready", "GET /t/a?", "GET /worker.js"] {
        let answer = send(&proxy, line, &[BEARER, "service-worker: script\r\n"]).await;
        assert!(
            answer.body.starts_with(&format!("{line} ")) && !answer.body.contains("prefix"),
            "{answer:?}"
        );
        let refused = send(&proxy, line, &[]).await;
        assert_eq!(refused.status, 401);
        assert!(!answer.head.contains("access-control"));
    }
    assert_eq!(controller.questions("t"), 0);
    for token in ["", "a/b", "a;Domain=b", &"a".repeat(4_001)] {
        assert_eq!(send(&proxy, &format!("GET /?holdfast-token={token}"), &[VISIT]).await.status, 404);
    }
    for line in ["OPTIONS *", "TRACE /", "GET /%2e%2e/a"] {
        assert_eq!(send(&proxy, line, &[BEARER]).await.status, 400, "{line}");
    }
}

#[tokio::test]
async fn a_redirect_to_the_backends_own_port_leads_to_the_proxy() {
    let backend = Backend::start(|mut stream| async move {
        read_head(&mut stream).await;
        let port = stream.local_addr().unwrap().port();
        let head =
            format!("HTTP/1.1 301 Moved\r\nlocation: http://{HOST}:{port}/d/\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
    })
    .await;
    let (_controller, proxy) = serving(&backend).await;
    let answer = send(&proxy, "GET /d", &[BEARER]).await;
    assert_eq!(answer.header("location"), Some(format!("//{HOST}/d/").as_str()));
}

#[tokio::test]
async fn the_backend_sees_the_token_nowhere() {
    let backend = echo().await;
    let (_controller, proxy) = serving(&backend).await;
    let headers = [
        BEARER,
        "cookie: a=1;__Host-holdfast=T0KEN; b=é\r\ncookie: __host-HOLDFAST=T0KEN\r\n",
        "referer: https://a.example/\r\nreferer: https://a.example/?holdfast-token=T0KEN\r\n",
        // Some libraries send this. It does not make them browsers.
        "accept: text/html\r\n",
    ];
    let seen = send(&proxy, "GET /a?x=%20&holdfast-token=T0KEN&y&holdfast-token=T0KEN", &headers).await.body;
    assert!(!seen.contains("T0KEN"), "{seen}");
    for line in
        ["GET /a?x=%20&y HTTP/1.1", "cookie: a=1; b=é", "x-verified-path: /a", "x-verified-username: ada"]
    {
        assert!(seen.lines().any(|seen| seen == line), "{line} in {seen}");
    }
}

#[tokio::test]
async fn the_cookie_counts_only_for_own_pages_and_visits() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    let own = own_origin();
    for (line, headers) in [
        ("GET /", ["", ""]),
        ("GET /", [SAME_SITE, "sec-fetch-dest: script\r\n"]),
        ("GET /", [SAME_SITE, FRAME]),
        ("GET /?holdfast-token=T0KEN", [SAME_SITE, FRAME]),
        ("GET /", [VISIT, "sec-purpose: prefetch\r\n"]),
        ("GET /", [SIBLING, SAME_ORIGIN]),
        ("GET /", [&own, SIBLING]),
        ("GET /", [&own.replace("https", "http"), ""]),
        ("GET /", [&own.replace("example", "example:8443"), ""]),
        ("GET /", [UPGRADE, SAME_ORIGIN]),
        ("GET /", [UPGRADE, SIBLING]),
        ("POST /", [VISIT, ""]),
        ("POST /", [VISIT, "origin: null\r\n"]),
    ] {
        assert_eq!(send(&proxy, line, &[COOKIE, &headers.concat()]).await.status, 403, "{line} {headers:?}");
    }
    let form = send(&proxy, "POST /", &[COOKIE, VISIT, SIBLING]).await;
    assert!(form.body.contains(r#"rel="icon" href="data:"#), "a request for the icon would start the key");
    assert_eq!(send(&proxy, "GET /", &[COOKIE, COOKIE, SAME_ORIGIN]).await.status, 401);
    assert_eq!(controller.questions(&question()), 0);
    for (line, headers) in [
        ("GET /", [VISIT, ""]),
        ("GET /", [SAME_ORIGIN, FRAME]),
        ("GET /", ["sec-fetch-site: none\r\n", "cookie: a=é\r\n"]),
        ("GET /", [UPGRADE, &own]),
        ("PUT /", [&own, ""]),
    ] {
        assert_eq!(send(&proxy, line, &[COOKIE, &headers.concat()]).await.status, 200, "{line} {headers:?}");
    }
}

#[tokio::test]
async fn a_navigation_exchanges_the_token_and_stays_on_the_host() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    for path in ["/", "//other.example/", "/\\other.example", "/@other.example"] {
        let answer = send(&proxy, &format!("GET {path}?holdfast-token=T0KEN&a=1"), &[VISIT]).await;
        assert_eq!(answer.status, 303);
        assert_eq!(
            ["location", "set-cookie", "cache-control", "referrer-policy"]
                .map(|name| answer.header(name).unwrap()),
            [
                &format!("https://{HOST}{path}?a=1"),
                "__Host-holdfast=T0KEN; Max-Age=90; Path=/; Secure; HttpOnly; SameSite=Lax",
                "no-store",
                "no-referrer",
            ]
        );
    }
    assert_eq!(controller.questions(&question()), 0);
}

#[tokio::test]
async fn another_users_cookie_is_replaced_only_from_the_proxys_page() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    let open = async |method: &str, token: &str, origin: &str| {
        let answer =
            send(&proxy, &format!("{method} /?holdfast-token={token}"), &[COOKIE, VISIT, origin]).await;
        assert_eq!(answer.header("set-cookie").is_some(), answer.status == 303);
        answer
    };
    set_valid(&controller, "newer", "ada");
    assert_eq!(open("GET", "newer", "").await.status, 303);
    set_valid(&controller, "other", "<script>{form}");
    let page = open("GET", "other", "").await;
    assert!(page.status == 409 && page.body.contains("&lt;script>{form}"), "{page:?}");
    assert_eq!(page.header("content-security-policy"), Some("frame-ancestors 'none'"));
    for (origin, status) in [("", 403), (SIBLING, 403), ("origin: null\r\n", 403), (&own_origin(), 303)] {
        assert_eq!(open("POST", "other", origin).await.status, status, "{origin}");
    }
    let old = format!("check/{HOST}/T0KEN");
    controller.set_answer(&old, json!({"route_info": "unreadable"}));
    assert_eq!(open("GET", "other", "").await.status, 502);
    controller.set_answer(&old, json!({"route_info": null, "reason": "revoked"}));
    assert_eq!(open("GET", "other", "").await.status, 303);
    assert_eq!(open("GET", "T0KEN", "").await.status, 410);
}

#[tokio::test]
async fn a_backend_cannot_set_or_clear_the_cookie() {
    const SETS: &str = "x-holdfast-error: bad\r\nset-cookie: __Host-holdfast=bad\r\nset-cookie: __HOST-Holdfast =bad\r\n\
        set-cookie: =__Host-holdfast=bad\r\nset-cookie: own=1; Path=/a\r\n";
    let backend = Backend::start(|mut stream| async move {
        let response = if read_head(&mut stream).await.unwrap().contains("websocket") {
            format!("HTTP/1.1 101 OK\r\n{UPGRADE}{SETS}\r\n")
        } else {
            format!(
                "HTTP/1.1 200 OK\r\n{SETS}clear-site-data: \"cookies\", \"bad\"\r\nnel: \"bad\"\r\nconnection: close\r\n\
                 trailer: set-cookie\r\ntransfer-encoding: chunked\r\n\r\n0\r\n{SETS}\r\n"
            )
        };
        stream.write_all(response.as_bytes()).await.unwrap();
    })
    .await;
    let (_controller, proxy) = serving(&backend).await;
    for (header, status) in [("te: trailers\r\n", 200), (UPGRADE, 101)] {
        let answer = send(&proxy, "GET /", &[BEARER, header, "x-request-id: 1\r\n"]).await;
        let all = answer.head + &answer.body;
        assert!(answer.status == status && !all.contains("bad"), "{all}");
        assert_eq!(all.matches("own=1; Path=/a").count(), 1, "{all}");
    }

    // Only HTTP/2 carries this trailer.
    let stream = TokioIo::new(connect(proxy.address()).await);
    let (mut client, driver) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(driver);
    let request = Request::get(format!("http://{HOST}/?holdfast-token=T0KEN")).body(String::new()).unwrap();
    let mut body = client.send_request(request).await.unwrap().into_body();
    let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap().unwrap();
    assert_eq!(frame.trailers_ref().unwrap().values().collect::<Vec<_>>(), ["own=1; Path=/a"]);
}

#[tokio::test]
async fn a_cached_response_is_closed_to_other_origins() {
    let backend = answering(
        "HTTP/1.1 200 OK\r\nconnection: vary\r\ncontent-security-policy: img-src 'none'\r\n\
         service-worker-allowed: /\r\ncontent-length: 0\r\n\r\n",
    )
    .await;
    let (_controller, proxy) = serving(&backend).await;
    let head = send(&proxy, "GET /", &[COOKIE, VISIT]).await.head;
    for part in [
        "img-src 'none'",
        "frame-ancestors 'self'",
        "resource-policy: same-origin",
        "vary: cookie",
        "allowed: /",
    ] {
        assert!(head.contains(part), "{part} in {head}");
    }
}

#[tokio::test]
async fn a_revalidation_keeps_the_backends_stored_policy() {
    let backend = answering("HTTP/1.1 304 Not Modified\r\nvary: accept\r\n\r\n").await;
    let (_controller, proxy) = serving(&backend).await;
    let head = send(&proxy, "GET /", &[COOKIE, VISIT]).await.head;
    assert!(!head.contains("content-security-policy") && head.contains("vary: cookie"), "{head}");
}

#[tokio::test]
async fn a_key_without_a_route_is_told_why() {
    let backend = echo().await;
    let (controller, proxy) = serving(&backend).await;
    for (reason, status, text) in [
        ("wrong_host", 403, "does not work"),
        ("held", 409, "in use by something else"),
        ("suspended", 503, "is suspended"),
        ("failing", 503, "fails to start"),
        ("exited", 503, "ends before it responds"),
        ("expired", 410, "has expired"),
    ] {
        controller.set_answer(&question(), json!({"route_info": null, "reason": reason}));
        let page = send(&proxy, "GET /", &[COOKIE, VISIT]).await;
        assert!(page.status == status && page.body.contains(text), "{page:?}");
        assert!(!page.body.contains("refresh") && !page.body.contains("still running"), "{page:?}");
    }
}

fn set_waiting(controller: &Controller, reason: &str) {
    controller.set_message(&question(), json!({"KeyWaits": {"token": question(), "reason": reason}}));
}

#[tokio::test]
async fn a_request_whose_time_runs_out_is_told_what_it_has_waited_for() {
    let controller = Controller::start().await;
    let hold = Duration::from_millis(200);
    let proxy = start_with(&[&controller], Limits { hold, hold_navigation: hold, ..limits() }, &[]).await;
    for (reason, text, title) in [
        ("ending", "its drone is silent", "still ending"),
        ("backs_off", "last backend has failed", "will start again"),
        ("no_drone", "no drone can take", "No machine"),
        ("frozen", "has replaced this one", "recovers"),
        ("starting", "still starting", "is starting"),
    ] {
        set_waiting(&controller, reason);
        until(reason, async || {
            let (line, page) =
                tokio::join!(send(&proxy, "GET /", &[BEARER]), send(&proxy, "GET /", &[COOKIE, VISIT]));
            assert!(line.status == 503 && page.status == 503 && page.body.contains("refresh"), "{page:?}");
            line.body.contains(text) && page.body.contains(title)
        })
        .await;
    }
}

#[tokio::test]
async fn only_a_browser_stops_waiting_while_there_is_no_drone() {
    let (controller, backend) = (Controller::start().await, echo().await);
    // Neither timeout ends within the test.
    let limits = Limits { hold: 12 * WAIT_MAX, hold_navigation: 6 * WAIT_MAX, ..limits() };
    let proxy = start_with(&[&controller], limits, &[]).await;
    set_waiting(&controller, "no_drone");
    let request = begin(&proxy, "GET /", &[BEARER]);
    until("the question", async || controller.questions(&question()) > 0).await;
    assert!(send(&proxy, "GET /", &[COOKIE, VISIT]).await.body.contains("No machine"));
    let response = json!({"token": question(), "route_info": route(backend.address)});
    controller.push_json(json!({"RouteInfoResponse": response}));
    assert_eq!(request.await.unwrap().status, 200);
}

#[tokio::test]
async fn a_request_asks_for_only_a_few_backends_that_exit_at_once() {
    let controller = Controller::start().await;
    controller.set_answer(&question(), json!({"route_info": null, "reason": "exited"}));
    let proxy = start(&controller).await;
    let answer = send(&proxy, "GET /", &[BEARER]).await;
    assert!(answer.status == 503 && answer.body.contains("exit before"), "{answer:?}");
    assert_eq!(controller.questions(&question()), 4);
}

#[tokio::test]
async fn a_public_host_name_may_look_like_a_keys_origin() {
    let backend = echo().await;
    let (controller, proxy) = start_for(&backend, limits()).await;
    let question = asks(holdfast_api::key_url::Verb::Start, "");
    controller.set_route(&question, route(backend.address));
    assert!(send(&proxy, "GET /t/page", &[]).await.body.starts_with("GET /t/page "));
}

#[tokio::test]
async fn a_backend_sets_no_cookie_for_the_hosts_of_other_keys() {
    let backend = answering("HTTP/1.1 204 OK\r\nset-cookie: id=1; Domain=example; Path=/\r\n\r\n").await;
    let (_controller, proxy) = serving(&backend).await;
    let head = send(&proxy, "GET /", &[BEARER]).await.head;
    assert_eq!(
        Vec::from_iter(head.lines().filter(|line| line.contains("id=1"))),
        ["set-cookie: id=1; Path=/"]
    );
}
