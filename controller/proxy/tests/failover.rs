//! The loss of controllers, which clients must not notice.

use crate::common::*;
use crate::upgrades::{is_echoed, open_websocket, websocket_echo};

#[tokio::test]
async fn open_connections_and_held_requests_outlast_a_controller() {
    let one = Controller::start().await;
    let other = one.another().await;
    let (backend, sockets) = (echo().await, websocket_echo().await);
    let proxy = start_with(&[&one, &other], limits(), &[]).await;
    let address = proxy.address();
    until("a session", async || one.sessions() + other.sessions() > 0).await;
    let (first, second) = if one.sessions() > 0 { (one, other) } else { (other, one) };
    first.set_route("known", route(backend.address));
    first.set_route("sockets", route(sockets.address));
    assert_eq!(get(address, "/known/", "").await.status, 200);
    let mut socket = open_websocket(address, "sockets").await;
    let held = tokio::spawn(async move { get(address, "/held/", "").await.status });
    until("the question", async || first.questions("held") > 0).await;

    drop(first);
    assert_eq!(get(address, "/known/", "").await.status, 200);
    assert!(is_echoed(&mut socket, "still here").await);
    until("the question to the other one", async || second.questions("held") > 1).await;
    second.set_route("held", route(backend.address));
    assert_eq!(held.await.unwrap(), 200);
    assert!(is_echoed(&mut socket, "still here").await);

    drop(second);
    assert_eq!(get(address, "/known/", "").await.status, 200);
    assert!(is_echoed(&mut socket, "still here").await);
}

#[tokio::test]
async fn a_member_that_joins_during_a_session_takes_over() {
    let first = Controller::start().await;
    let _proxy = start(&first).await;
    until("a session", async || first.sessions() > 0).await;
    let second = first.another().await;
    second.join();
    until("a request for the members", async || first.listings() > 0).await;
    // By the next check the proxy has read the list.
    let checks = first.ready_checks();
    until("another check", async || first.ready_checks() > checks).await;
    drop(first);
    until("a session with the new member", async || second.sessions() > 0).await;
}

/// It answers pings on its socket, but never a question.
#[tokio::test]
async fn a_controller_that_is_cut_off_from_the_others_is_left() {
    let first = Controller::start().await;
    let second = first.another().await;
    let proxy = start_with(&[&first, &second], limits(), &[]).await;
    let address = proxy.address();
    let held = tokio::spawn(async move { get(address, "/t/", "").await.status });
    until("the question", async || first.questions("t") > 0).await;
    let (used, other) = if first.sessions() > 0 { (&first, &second) } else { (&second, &first) };
    used.set_ready(false);
    until("a session with the other one", async || other.sessions() > 0).await;
    let backend = echo().await;
    other.set_route("t", route(backend.address));
    assert_eq!(held.await.unwrap(), 200);
}

/// A controller without a leader greets proxies, but answers no question.
#[tokio::test]
async fn without_a_leader_there_is_no_session_and_known_routes_work() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    let address = proxy.address();
    controller.set_route("t", route(backend.address));
    assert_eq!(get(address, "/t/", "").await.status, 200);
    controller.set_ready(false);
    until("the end of the session", async || get(address, "/ready", "").await.status == 503).await;
    let checks = controller.ready_checks();
    until("more attempts", async || controller.ready_checks() >= checks + 2).await;
    assert_eq!(controller.sessions(), 1);
    assert_eq!(get(address, "/t/", "").await.status, 200);
    controller.set_ready(true);
    until("a session", async || get(address, "/ready", "").await.status == 200).await;
}
