//! Requests to a key URL while the key passes from one backend to the next.

use crate::common::key::*;
use crate::common::*;
use holdfast_api::proxy::RouteInfo;
use holdfast_proxy::{Limits, Server};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;

const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
const SWITCHED: &str = "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";

/// A proxy none of whose timeouts ends within a test.
async fn held_by(address: SocketAddr) -> (Controller, Server) {
    let controller = Controller::start().await;
    set_holder(&controller, "ba-1", address);
    let limits = Limits { connect: 6 * WAIT_MAX, hold_navigation: 6 * WAIT_MAX, ..limits() };
    let proxy = start_with(&[&controller], limits, &[]).await;
    (controller, proxy)
}

fn replace(controller: &Controller, message: &str, next: &Backend) {
    set_holder(controller, "ba-2", next.address);
    controller.push_json(json!({message: {"backend": "ba-1"}}));
}

/// A port that refuses connections.
fn bound() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

async fn assert_goes_to_the_next_backend(first: SocketAddr) {
    let ((controller, proxy), next) = (held_by(first).await, echo().await);
    let request = begin(&proxy, "PUT /a", &[BEARER]);
    until("an attempt", async || controller.keep_alives("ba-1") > 0).await;
    replace(&controller, "BackendRemoved", &next);
    let Answer { body, head, .. } = request.await.unwrap();
    assert!(body.contains("x-verified-backend: ba-2") && body.ends_with("a body"), "{body}");
    assert!(!(head + &body).contains("ba-1"));
    assert!(controller.questions(&question()) < 5, "it spins");
}

#[tokio::test]
async fn a_refused_request_goes_to_the_next_backend() {
    let (_socket, address) = bound();
    assert_goes_to_the_next_backend(address).await;
}

#[tokio::test]
async fn the_next_backend_never_gets_the_proxy_secret_of_the_one_before() {
    let ((_socket, address), next) = (bound(), echo().await);
    for secret in ["second", ""] {
        let controller = Controller::start().await;
        let set = |id: &str, address, secret: &str| {
            let proxy_secret = (!secret.is_empty()).then(|| secret.to_owned());
            let route = RouteInfo { backend_id: id.into(), proxy_secret, ..route(address).unwrap() };
            controller.set_route(&question(), Some(route));
        };
        set("ba-1", address, "first");
        let proxy = start(&controller).await;
        let request = begin(&proxy, "GET /", &[BEARER, "x-verified-proxy-secret: forged\r\n"]);
        until("an attempt", async || controller.keep_alives("ba-1") > 0).await;
        set("ba-2", next.address, secret);
        controller.push_json(json!({"BackendRemoved": {"backend": "ba-1"}}));
        let seen = request.await.unwrap().body;
        let sent: Vec<_> =
            seen.lines().filter_map(|line| line.strip_prefix("x-verified-proxy-secret: ")).collect();
        assert_eq!(sent, [secret]);
    }
}

#[tokio::test]
async fn a_request_that_is_still_connecting_goes_to_the_next_backend() {
    // Like a dead machine, a listener with a full queue ignores connection attempts.
    let (socket, address) = bound();
    let _full = (socket.listen(0).unwrap(), connect(address).await);
    assert_goes_to_the_next_backend(address).await;
}

#[tokio::test]
async fn the_wait_for_the_next_backend_ends_with_a_page_that_reloads_at_once() {
    let ((socket, address), controller) = (bound(), Controller::start().await);
    let _full = (socket.listen(0).unwrap(), connect(address).await);
    set_holder(&controller, "ba-1", address);
    let limits = Limits { hold_navigation: Duration::from_millis(100), connect: 6 * WAIT_MAX, ..limits() };
    let proxy = start_with(&[&controller], limits, &[]).await;
    until("the session", async || get(proxy.address(), "/ready", "").await.status == 200).await;
    let page = send(&proxy, "GET /", &[COOKIE, VISIT]).await;
    assert!(page.status == 503 && page.body.contains(r#""refresh" content="0""#), "{page:?}");
}

#[tokio::test]
async fn an_ending_backend_keeps_only_its_connection_tokens() {
    let (old, next) = (echo().await, echo().await);
    let (controller, proxy) = held_by(old.address).await;
    controller.set_route("t", route(old.address));
    let responder =
        async || send(&proxy, "GET /", &[BEARER]).await.header("x-plane-backend-id").unwrap().to_owned();
    assert_eq!(responder().await, "ba-1");
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);

    // The controller's messages keep their order, so a later response shows that the notice has arrived.
    controller.set_route("later", None);
    replace(&controller, "BackendEnding", &next);
    get(proxy.address(), "/later/", "").await;
    assert_eq!(responder().await, "ba-2");
    controller.set_route("t", None);
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);

    // A route overrides an earlier notice.
    controller.push_json(json!({"BackendEnding": {"backend": "ba-2"}}));
    get(proxy.address(), "/later/", "").await;
    assert_eq!(responder().await, "ba-2");
}

/// Responds to `/`, closes the connection at `/close`, and ignores other requests. Counts those without a response.
async fn unreliable() -> (Backend, Arc<AtomicUsize>) {
    let lost = Arc::new(AtomicUsize::new(0));
    let counter = lost.clone();
    let backend = Backend::start(move |mut stream| {
        let lost = counter.clone();
        async move {
            while let Some(head) = read_head(&mut stream).await {
                if head.starts_with("GET / ") {
                    stream.write_all(OK).await.unwrap();
                    continue;
                }
                lost.fetch_add(1, Relaxed);
                if head.starts_with("GET /close ") {
                    return;
                }
            }
        }
    });
    (backend.await, lost)
}

#[tokio::test]
async fn a_request_that_may_have_arrived_is_never_sent_again() {
    let ((old, lost), next) = (unreliable().await, echo().await);
    let (controller, proxy) = held_by(old.address).await;
    assert_eq!(send(&proxy, "GET /", &[BEARER]).await.status, 200);
    assert_eq!((send(&proxy, "GET /close", &[BEARER]).await.status, lost.load(Relaxed)), (502, 1));
    let request = begin(&proxy, "GET /ignored", &[COOKIE, VISIT]);
    until("its arrival", async || lost.load(Relaxed) == 2).await;
    replace(&controller, "BackendRemoved", &next);
    let page = request.await.unwrap();
    assert!(page.status == 502 && page.body.contains("was not sent again"), "{page:?}");
}

#[tokio::test]
async fn a_request_after_a_pause_does_not_trust_an_open_connection() {
    let backend = Backend::start(|mut stream| async move {
        read_head(&mut stream).await;
        stream.write_all(OK).await.unwrap();
        read_head(&mut stream).await;
    })
    .await;
    let (_controller, proxy) = held_by(backend.address).await;
    assert_eq!(send(&proxy, "GET /", &[BEARER]).await.status, 200);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(send(&proxy, "GET /", &[BEARER]).await.status, 200);
}

#[tokio::test]
async fn tunnels_and_streams_of_a_removed_backend_close_after_their_last_bytes() {
    /// More than the sockets on the way can buffer.
    const BYTES: usize = 16 << 20;
    let check = async |response: &'static str, header: &str| {
        let backend = Backend::start(move |mut stream| async move {
            read_head(&mut stream).await;
            stream.write_all((response.to_owned() + &"x".repeat(BYTES)).as_bytes()).await.unwrap();
            std::future::pending().await
        })
        .await;
        let (controller, proxy) = held_by(backend.address).await;
        let mut client = connect(proxy.address()).await;
        client.write_all(head("GET /", &[BEARER, header]).as_bytes()).await.unwrap();
        client.peek(&mut [0]).await.unwrap();
        controller.push_json(json!({"BackendRemoved": {"backend": "ba-1"}}));
        // The client pauses for longer than the proxy's timeout for the backend.
        tokio::time::sleep(Duration::from_millis(700)).await;
        assert_eq!(read_answer(&mut client).await.body.len(), BYTES);
    };
    tokio::join!(check(SWITCHED, UPGRADE), check("HTTP/1.1 200 OK\r\ncontent-length: 99999999\r\n\r\n", ""));
}
