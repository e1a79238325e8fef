//! A proxy that passes its port to the next one.

use crate::common::http2::{self, GOAWAY, HEADERS};
use crate::common::*;
use crate::upgrades::{open_websocket, websocket_echo};
use holdfast_proxy::{Config, Limits, Server};
use std::future::pending;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A proxy whose stop outlasts the test if it waits for the wrong thing.
async fn resume(controller: &Controller, listen: &str, socket: Option<TcpListener>) -> Server {
    let args =
        ["holdfast-proxy", "--cluster", CLUSTER, "--listen", listen, "--controller", controller.url.as_str()];
    let limits = Limits { stop: 100 * WAIT_MAX, linger: WAIT_MAX / 3, ..limits() };
    Server::start(Config::read(args, |_| None).unwrap(), limits, socket).await.unwrap()
}

/// Sends a request that leaves the connection open, and returns the head of the response.
async fn head_of(client: &mut TcpStream, path: &str, accept: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: {CLUSTER}\r\naccept: {accept}\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let head = timeout(WAIT_MAX, read_head(client)).await.unwrap().expect("a response");
    assert!(head.starts_with("HTTP/1.1 20"), "{head}");
    head
}

#[tokio::test]
async fn a_restart_fails_no_request_and_waits_for_no_websocket_or_event_source() {
    let controller = Controller::start().await;
    let page = answering("HTTP/1.1 204 No Content\r\n\r\n").await;
    let endless = answering("HTTP/1.1 200 OK\r\n\r\n").await;
    let sockets = websocket_echo().await;
    for (token, backend) in [("page", &page), ("endless", &endless), ("sockets", &sockets)] {
        controller.set_route(token, route(backend.address));
    }
    let proxy = resume(&controller, "127.0.0.1:0", None).await;
    let address = proxy.address();
    let socket = proxy.socket().unwrap().try_clone().unwrap();
    let slow = tokio::spawn(get(address, "/slow/", ""));
    until("the slow request has arrived", async || controller.questions("slow") > 0).await;
    let mut multiplexed = http2::Client::connect(&proxy).await;
    multiplexed.send(&http2::request(1, CLUSTER, "/slow/", None)).await;
    let mut kept_alive = connect(address).await;
    head_of(&mut kept_alive, "/page/", "*/*").await;

    let stopped = tokio::spawn(proxy.stop_for_restart(pending()));
    until("a response announces the end of its connection", async || {
        head_of(&mut kept_alive, "/page/", "*/*").await.contains("connection: close")
    })
    .await;
    // The first announces the end, and the second would follow a ping's acknowledgement.
    multiplexed.expect(GOAWAY, 0).await;
    assert_eq!(get(address, "/ready", "").await.status, 200);
    let _websocket = open_websocket(address, "sockets").await;
    let mut events = connect(address).await;
    head_of(&mut events, "/endless/", "text/event-stream").await;
    controller.set_route("slow", route(page.address));
    assert_eq!(slow.await.unwrap().status, 204);
    multiplexed.expect(HEADERS, 1).await;
    timeout(3 * WAIT_MAX, stopped).await.unwrap().unwrap();

    let mut between = connect(address).await;
    let _next = resume(&controller, &address.to_string(), Some(socket)).await;
    head_of(&mut between, "/page/", "*/*").await;
}

#[tokio::test]
async fn a_changed_address_replaces_the_inherited_one_and_the_ipv6_wildcard_includes_ipv4() {
    let controller = Controller::start().await;
    let backend = echo().await;
    controller.set_route("t", route(backend.address));
    let proxy = resume(&controller, "[::]:0", Some(TcpListener::bind("127.0.0.1:0").unwrap())).await;
    assert!(proxy.address().ip().is_unspecified());
    let port = proxy.address().port();
    let seen = get((Ipv4Addr::LOCALHOST, port).into(), "/t/", "").await.body;
    assert!(seen.contains("x-forwarded-for: 127.0.0.1\r\n"), "{seen}");
    if TcpListener::bind("[::1]:0").is_ok() {
        assert_eq!(get((Ipv6Addr::LOCALHOST, port).into(), "/t/", "").await.status, 200);
    }
}
