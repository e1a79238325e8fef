//! Revocations close open connections.

use crate::common::http2::{Client, DATA, RST_STREAM, request};
use crate::common::*;
use crate::upgrades::{is_echoed, open_websocket, websocket_echo};
use futures::StreamExt;
use holdfast_api::proxy::{HOLDERS_MAX, MessageToProxy, RouteInfo, TokenHolder};
use holdfast_proxy::Server;
use serde_json::json;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::io::{AsyncWriteExt, copy, repeat, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;

fn holder(user: &str) -> TokenHolder {
    TokenHolder {
        backend: "ba-1".into(),
        user: Some(user.into()),
        issuer: None,
        issued_index: 1,
        is_key_url: false,
    }
}

/// The user's name is also the token. Writes wait for saves.
fn admit(controller: &Controller, user: &str, backend: &Backend) {
    let route = route(backend.address).unwrap();
    controller.set_route(user, Some(RouteInfo { holder: Some(holder(user)), save_token: Some(7), ..route }));
}

fn revoke(controller: &Controller, user: &str) {
    controller.set_answer(user, json!({"route_info": null, "reason": "revoked"}));
    controller.push(MessageToProxy::Close(vec![holder(user)]));
}

/// A proxy for Ann and Bob. The count is of the requests that the backend has got and whose connections are open.
async fn site() -> (Controller, Server, Backend, Arc<AtomicUsize>) {
    let open = Arc::new(AtomicUsize::new(0));
    let count = open.clone();
    let backend = Backend::start(move |mut stream| {
        let open = count.clone();
        async move {
            let Some(head) = read_head(&mut stream).await else { return };
            open.fetch_add(1, Relaxed);
            if head.contains(" /endless ") {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                let _ = copy(&mut repeat(b'x'), &mut stream).await;
            } else if head.contains(" /ok ") {
                let ok = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(ok).await.unwrap();
            }
            let _ = copy(&mut stream, &mut sink()).await;
            open.fetch_sub(1, Relaxed);
        }
    })
    .await;
    let controller = Controller::start().await;
    for user in ["ann", "bob"] {
        admit(&controller, user, &backend);
    }
    let proxy = start(&controller).await;
    (controller, proxy, backend, open)
}

/// `line` is the method and the target.
async fn begin(proxy: &Server, line: &str, headers: &str) -> TcpStream {
    let mut client = connect(proxy.address()).await;
    let head = format!("{line} HTTP/1.1\r\nhost: {CLUSTER}\r\n{headers}\r\n");
    client.write_all(head.as_bytes()).await.unwrap();
    client
}

#[tokio::test]
async fn a_websocket_is_reported_to_the_next_controller_and_closed() {
    let (first, backend) = (Controller::start().await, websocket_echo().await);
    for user in ["ann", "bob"] {
        admit(&first, user, &backend);
    }
    let next = first.another().await;
    next.set_ready(false);
    let proxy = start_with(&[&first, &next], limits(), &[]).await;
    let mut ann = open_websocket(proxy.address(), "ann").await;
    let mut bob = open_websocket(proxy.address(), "bob").await;
    next.set_ready(true);
    drop(first);
    until("the next session", async || next.sessions() > 0).await;
    let earlier = next.reports().len();
    until("a report", async || next.reports()[earlier..].iter().any(|it| it.contains(&holder("bob")))).await;
    revoke(&next, "bob");
    assert!(!matches!(timeout(WAIT_MAX, bob.next()).await.expect("an end"), Some(Ok(_))));
    assert!(is_echoed(&mut ann, "hello").await);
}

#[tokio::test]
async fn requests_uploads_and_unread_responses_are_aborted() {
    let (controller, proxy, _backend, open) = site().await;
    // A load balancer uses one connection for both.
    let mut shared = begin(&proxy, "GET /bob/ok", "").await;
    assert!(read_some(&mut shared).await.starts_with("HTTP/1.1 200"));
    let mut unsaved = begin(&proxy, "POST /bob/ok", "").await;
    until("a save", async || !controller.save_requests().is_empty() && open.load(Relaxed) == 0).await;
    let mut waiting = begin(&proxy, "GET /bob/silent", "").await;
    let mut upload = begin(&proxy, "PUT /bob/silent", "content-length: 9\r\n").await;
    upload.write_all(b"half").await.unwrap();
    let _unread = [begin(&proxy, "GET /bob/endless", "").await, begin(&proxy, "GET /ann/endless", "").await];
    until("all have arrived", async || open.load(Relaxed) == 4).await;
    revoke(&controller, "bob");
    for client in [&mut unsaved, &mut waiting, &mut upload] {
        assert!(read_some(client).await.starts_with("HTTP/1.1 502"));
    }
    until("only Ann's is left", async || open.load(Relaxed) == 1).await;
    assert_eq!(get(proxy.address(), "/bob/ok", "").await.status, 410);
    shared.write_all(get_text("/ann/ok", "").as_bytes()).await.unwrap();
    assert_eq!(read_answer(&mut shared).await.status, 200);
}

#[tokio::test]
async fn over_http2_only_the_stream_is_reset_even_if_its_window_is_full() {
    let (controller, proxy, _backend, open) = site().await;
    let mut client = Client::connect(&proxy).await;
    client.send(&request(1, CLUSTER, "/ann/silent", None)).await;
    client.send(&request(3, CLUSTER, "/bob/endless", None)).await;
    let mut window = 65_535;
    while window > 0 {
        window -= client.expect(DATA, 3).await.len();
    }
    until("both have arrived", async || open.load(Relaxed) == 2).await;
    revoke(&controller, "bob");
    client.expect(RST_STREAM, 3).await;
    until("only Ann's is left", async || open.load(Relaxed) == 1).await;
    client.ping().await;
}

#[tokio::test]
async fn many_holders_are_reported_in_several_messages() {
    let (controller, proxy, backend, _) = site().await;
    for number in 0..=HOLDERS_MAX {
        admit(&controller, &number.to_string(), &backend);
        assert_eq!(get(proxy.address(), &format!("/{number}/ok"), "").await.status, 200);
    }
    let reported = || controller.reports().into_iter().flatten().collect::<HashSet<_>>().len();
    until("all are reported", async || reported() == HOLDERS_MAX + 1).await;
    assert!(controller.reports().iter().all(|report| (1..=HOLDERS_MAX).contains(&report.len())));
}
