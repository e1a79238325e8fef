//! One key can use most of a proxy, but not all of it.

use crate::common::http2::{Client, DATA, GOAWAY, request};
use crate::common::*;
use holdfast_api::proxy::RouteInfo;
use holdfast_proxy::{Limits, Server};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::io::AsyncWriteExt;

const SLOTS: usize = 40;
const BUSY_HOST: &str = "zyxwvutsrqponmlkjihgfedcba.keys.example";

/// A proxy whose token `t` and whose key URL lead to the ready backend. It has not looked them up yet.
async fn small_proxy(ready: &Backend) -> (Controller, Server) {
    let (controller, proxy) = start_for(ready, Limits { connections: SLOTS, ..limits() }).await;
    key::set_holder(&controller, "ba-1", ready.address);
    (controller, proxy)
}

async fn assert_others_are_served(proxy: &Server) {
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
    assert_eq!(key::send(proxy, "GET /", &[key::BEARER]).await.status, 200);
}

#[tokio::test]
async fn waiting_requests_leave_room_whatever_their_tokens() {
    for (host, before_token) in [(BUSY_HOST, "/?holdfast-token=t"), (CLUSTER, "/t")] {
        let ready = echo().await;
        let (_controller, proxy) = small_proxy(&ready).await;
        let mut client = Client::connect(&proxy).await;
        // The oldest 70 give way, and three quarters of the slots stay taken.
        for number in 0..100_u32 {
            client.send(&request(2 * number + 1, host, &format!("{before_token}{number}"), None)).await;
            if let Some(oldest) = number.checked_sub(30) {
                assert!(client.expect(DATA, 2 * oldest + 1).await.contains("too many"), "{host}");
            }
        }
        assert_others_are_served(&proxy).await;
    }
}

#[tokio::test]
async fn slow_requests_leave_room_and_refused_clients_lose_their_connections() {
    let (ready, reached) = (echo().await, Arc::new(AtomicUsize::new(0)));
    let count = reached.clone();
    let slow = Backend::start(move |mut stream| {
        count.fetch_add(1, Relaxed);
        async move { while read_head(&mut stream).await.is_some() {} }
    })
    .await;
    let (controller, proxy) = small_proxy(&ready).await;
    let route = RouteInfo { backend_id: "ba-slow".into(), ..route(slow.address).unwrap() };
    controller.set_route("slow", Some(route));
    let text = get_text("/slow/", "").replace("close", "keep-alive");
    let mut open = Vec::new();
    for number in 1..SLOTS * 3 / 4 {
        let mut client = connect(proxy.address()).await;
        client.write_all(text.as_bytes()).await.unwrap();
        until("the backend has it", async || reached.load(Relaxed) == number).await;
        open.push(client);
    }
    for _ in 0..SLOTS {
        assert_eq!(exchange(proxy.address(), &text).await.status, 503);
    }
    // Each of these stays open on the client's side, and has not finished its body.
    let upload = format!("POST /slow/ HTTP/1.1\r\nhost: {CLUSTER}\r\ncontent-length: 999\r\n\r\n");
    for _ in 0..SLOTS {
        let mut client = connect(proxy.address()).await;
        client.write_all(upload.as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.is_some_and(|head| head.contains(" 503 ")));
        open.push(client);
    }
    let mut client = Client::connect(&proxy).await;
    client.send(&request(1, CLUSTER, "/slow/", None)).await;
    client.expect(GOAWAY, 0).await;
    assert_others_are_served(&proxy).await;
}
