//! Requests that come before their backend is ready, or after its end.

use crate::common::*;
use holdfast_api::proxy::{MessageToProxy, RouteInfo};
use holdfast_proxy::{Config, Limits};
use serde_json::json;
use std::time::Duration;

const HTML: &str = "accept: text/html\r\n";

#[tokio::test]
async fn a_request_waits_until_its_backend_is_ready() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    let address = proxy.address();
    let requests: Vec<_> =
        (0..5).map(|_| tokio::spawn(async move { get(address, "/t/a", "").await.status })).collect();
    until("the question", async || controller.questions("t") > 0).await;
    controller.set_route("t", route(backend.address));
    for request in requests {
        assert_eq!(request.await.unwrap(), 200);
    }
    assert_eq!(controller.questions("t"), 1, "one question for all of them");
}

#[tokio::test]
async fn a_browser_gets_a_page_that_loads_itself_again() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let hold_navigation = Duration::from_millis(200);
    let proxy = start_with(&[&controller], Limits { hold_navigation, ..limits() }, &[]).await;
    let page = get(proxy.address(), "/t/", HTML).await;
    assert_eq!((page.status, page.header("retry-after")), (503, Some("1")));
    assert!(page.body.contains("http-equiv=\"refresh\""), "{}", page.body);
    controller.set_route("t", route(backend.address));
    until("a reload gets through", async || get(proxy.address(), "/t/", HTML).await.status == 200).await;
}

#[tokio::test]
async fn a_request_does_not_wait_forever() {
    let controller = Controller::start().await;
    let hold = Duration::from_millis(200);
    let proxy = start_with(&[&controller], Limits { hold, ..limits() }, &[]).await;
    let becomes = async |ready, text: &str| {
        until("the session", async || get(proxy.address(), "/ready", "").await.status == ready).await;
        let answer = get(proxy.address(), "/t/", "").await;
        assert_eq!((answer.status, answer.body.trim_end()), (503, text));
    };
    becomes(200, "the backend is still starting").await;
    drop(controller);
    becomes(503, "no controller can be reached to look up this address").await;
}

#[tokio::test]
async fn after_its_end_a_backend_leads_to_a_page_and_a_no_is_not_kept() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
    controller.set_route("t", None);
    controller.push(MessageToProxy::BackendRemoved { backend: "ba-1".into() });
    until("gone", async || get(proxy.address(), "/t/", "").await.status == 410).await;
    let page = get(proxy.address(), "/t/", HTML).await;
    assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"));
    assert!(page.status == 410 && page.body.contains("<h1>This session has ended</h1>"), "{}", page.body);
    controller.set_route("t", route(backend.address));
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
}

/// The controllers hear of it a moment later than the proxy.
#[tokio::test]
async fn a_backend_that_refuses_connections_is_asked_about_again() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
    drop(backend);
    until("refused", async || get(proxy.address(), "/t/", "").await.status == 502).await;
    controller.set_route("t", None);
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 410);
}

#[tokio::test]
async fn a_token_without_a_route_is_told_why() {
    let controller = Controller::start().await;
    let proxy = start_with(&[&controller], Limits { hold_navigation: WAIT_MAX, ..limits() }, &[]).await;
    for (reason, status, text, title) in [
        (Some("unknown"), 404, "no session has this address", "There is no session at this address"),
        (Some("expired"), 410, "this address has expired", "This address has expired"),
        (Some("revoked"), 410, "this address was revoked", "Your access was revoked"),
        (Some("ended"), 410, "this session has ended, or has failed to start", "This session has ended"),
        (None, 410, "this session has ended, or its address is not valid", "This address does not work"),
    ] {
        let answer = reason
            .map_or(json!({"route_info": null}), |reason| json!({"route_info": null, "reason": reason}));
        controller.set_answer("t", answer);
        let (line, page) = (get(proxy.address(), "/t/", "").await, get(proxy.address(), "/t/", HTML).await);
        assert!(line.status == status && line.body.starts_with(text), "{line:?}");
        assert!(page.status == status && page.body.contains(&format!("<h1>{title}</h1>")), "{page:?}");
    }
}

#[tokio::test]
async fn a_route_that_cannot_be_read_fails_its_own_requests_at_once() {
    let backend = echo().await;
    let (controller, proxy) = start_for(&backend, limits()).await;
    let mut deep = json!(route(backend.address));
    deep["user_data"] = (0..125).fold(json!(1), |inner, _| json!({"a": inner}));
    controller.set_answer("deep", json!({"route_info": deep}));
    let answer = get(proxy.address(), "/deep/", "").await;
    assert!(answer.status == 502 && answer.body.contains("cannot read the route"), "{answer:?}");
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
    assert_eq!(controller.sessions(), 1);
}

#[tokio::test]
async fn the_hold_timeout_ends_the_wait_for_a_key() {
    let args = ["holdfast-proxy", "--controller=http://127.0.0.1:1", "--cluster=c"];
    let config = Config::read(args, |name| (name == "HOLDFAST_HOLD_TIMEOUT").then(|| "200ms".into()));
    let controller = Controller::start().await;
    let proxy = start_with(&[&controller], config.unwrap().limits(4_096), &[]).await;
    assert_eq!(key::send(&proxy, "PUT /", &[key::BEARER]).await.status, 503);
}

#[tokio::test]
async fn a_route_of_another_cluster_is_refused() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    for (cluster, status) in [("other.example:81", 403), ("c.example:82", 403), ("C.Example:81", 200)] {
        let route = RouteInfo { cluster: cluster.into(), ..route(backend.address).unwrap() };
        controller.set_route("t", Some(route.clone()));
        controller.set_route(&key::question(), Some(route));
        let by_path = exchange(proxy.address(), get_text("/t/", "").replace(CLUSTER, cluster)).await;
        let by_key = key::send(&proxy, "GET /", &[key::BEARER]).await;
        assert_eq!([by_path.status, by_key.status], [status; 2], "{cluster}");
    }
}
