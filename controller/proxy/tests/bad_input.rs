//! What clients and backends do wrong costs that request alone.

use crate::common::*;
use holdfast_proxy::{Limits, Server};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A proxy whose token `t` leads to a backend that shows each request.
async fn to_echo() -> (Controller, Backend, Server) {
    let controller = Controller::start().await;
    let backend = echo().await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    (controller, backend, proxy)
}

async fn still_serves(proxy: &Server) {
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 200);
}

/// The backend must see exactly one request, with the end that the proxy saw.
#[tokio::test]
async fn a_second_request_cannot_be_smuggled_in_a_first() {
    let (_controller, _backend, proxy) = to_echo().await;
    let smuggled = "GET /smuggled HTTP/1.1\r\nhost: x\r\n\r\n";
    let chunked = format!("{:x}\r\n{smuggled}\r\n0\r\n\r\n", smuggled.len());
    for (headers, body, status) in [
        // Both lengths: the chunks count, and the backend gets no other length.
        ("content-length: 5\r\ntransfer-encoding: chunked\r\n", chunked.as_str(), 200),
        ("transfer-encoding: chunked\r\ncontent-length: 5\r\n", &chunked, 200),
        ("content-length: 5\r\ncontent-length: 6\r\n", "123456", 400),
        ("content-length: +5\r\n", "12345", 400),
        ("content-length: 5, 5\r\n", "12345", 400),
        ("content-length: -1\r\n", "", 400),
        ("content-length: 99999999999999999999\r\n", "", 400),
        ("transfer-encoding: chunked, identity\r\n", &chunked, 400),
        ("transfer-encoding: x\r\n", &chunked, 400),
        ("transfer-encoding : chunked\r\n", &chunked, 400),
        (" folded: chunked\r\n", &chunked, 400),
        ("a: b\rtransfer-encoding: chunked\r\n", &chunked, 400),
        ("a\0: b\r\n", "", 400),
    ] {
        let head = format!("POST /t/ HTTP/1.1\r\nhost: {CLUSTER}\r\nconnection: close\r\n{headers}\r\n");
        let answer = exchange(proxy.address(), head + body).await;
        assert_eq!(answer.status, status, "{headers:?}: {answer:?}");
        if status == 200 {
            // The backend of this test reads no chunks, so what it shows is the head alone.
            assert!(answer.body.contains("transfer-encoding: chunked"), "{answer:?}");
            assert!(!answer.body.contains("content-length"), "{answer:?}");
        }
        still_serves(&proxy).await;
    }
}

/// A backend that reads `_` as `-` would take the next request on its connection, which is another user's, for the body.
#[tokio::test]
async fn no_other_spelling_tells_the_backend_of_a_body() {
    let (_controller, _backend, proxy) = to_echo().await;
    let headers = "content_length: 500\r\nTransfer_Encoding: chunked\r\ncontent-language: en\r\n";
    let seen = get(proxy.address(), "/t/", headers).await.body;
    assert!(seen.contains("content-language") && !seen.contains('_'), "{seen}");
}

#[tokio::test]
async fn the_time_of_an_upload_does_not_count_against_the_backend() {
    const PARTS: u32 = 40;
    let controller = Controller::start().await;
    let backend = echo().await;
    let response = Duration::from_secs(3);
    let proxy = start_with(&[&controller], Limits { response, ..limits() }, &[]).await;
    controller.set_route("t", route(backend.address));
    still_serves(&proxy).await;
    let mut client = connect(proxy.address()).await;
    let head = get_text("/t/", &format!("content-length: {PARTS}\r\n")).replace("GET", "PUT");
    client.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..PARTS {
        tokio::time::sleep(response / (PARTS - 5)).await;
        client.write_all(b"x").await.unwrap();
    }
    assert_eq!(read_answer(&mut client).await.status, 200);
}

/// Many simple servers leave a body that they do not expect, and read it as the next request.
#[tokio::test]
async fn a_body_that_the_backend_does_not_read_is_no_request() {
    let controller = Controller::start().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let record = seen.clone();
    let backend = Backend::start(move |mut stream| {
        let seen = record.clone();
        async move {
            while let Some(head) = read_head(&mut stream).await {
                let closes = head.contains("connection: close");
                seen.lock().push(head);
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
                if closes {
                    return;
                }
            }
        }
    })
    .await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let forged = "GET /forged HTTP/1.1\r\nx-verified-username: root\r\n\r\n";
    let length = format!("content-length: {}\r\n", forged.len());
    let chunked = format!("{:x}\r\n{forged}\r\n0\r\n\r\n", forged.len());
    for (headers, body) in [(length.as_str(), forged), ("transfer-encoding: chunked\r\n", &chunked)] {
        for _ in 0..3 {
            assert_eq!(get(proxy.address(), "/t/", "").await.body, "ok");
        }
        let answer = exchange(proxy.address(), get_text("/t/", headers) + body).await;
        assert_eq!(answer.body, "ok");
    }
    assert_eq!(get(proxy.address(), "/t/", "").await.body, "ok");
    let seen = seen.lock();
    assert!(seen.len() == 9 && seen.iter().all(|head| head.starts_with("GET / ")), "{seen:#?}");
}

#[tokio::test]
async fn strange_targets_and_hosts_are_refused_or_passed_as_they_are() {
    let (_controller, _backend, proxy) = to_echo().await;
    for (target, status, seen) in [
        ("/t/a%2F..%2Fb", 200, "GET /a%2F..%2Fb HTTP/1.1"),
        ("/t/a%00b", 200, "GET /a%00b HTTP/1.1"),
        ("/t//other.example/", 200, "GET //other.example/ HTTP/1.1"),
        ("http://c.example:81/t/a", 200, "GET /a HTTP/1.1"),
        ("http://other.example/t/a", 400, ""),
        ("http://user@c.example:81/t/a", 400, ""),
        ("/t/../other", 400, ""),
        ("/t/%2e%2e/other", 400, ""),
        ("/t/..%2Fother", 400, ""),
        ("/t/a/%2e%2e%2f%2E%2E%2Fother", 400, ""),
        ("/t/..%5cother", 400, ""),
        ("/t/..\\other", 400, ""),
        ("/t/a%2Fb/../../other", 400, ""),
        ("/t/a%5Cb/..%2F..%2Fother", 400, ""),
        ("//t/a", 400, ""),
        ("*", 400, ""),
        ("t/a", 400, ""),
        ("/t/\u{1}", 400, ""),
    ] {
        let answer = get(proxy.address(), target, "").await;
        assert_eq!(answer.status, status, "{target}: {answer:?}");
        assert_eq!(
            answer.body.lines().next().filter(|_| status == 200).unwrap_or_default(),
            seen,
            "{target}"
        );
    }
    for request in [
        "GET /t/ HTTP/1.1\r\nconnection: close\r\n\r\n",
        "GET /t/ HTTP/1.1\r\nhost: c.example:81\r\nhost: c.example:81\r\nconnection: close\r\n\r\n",
        "CONNECT c.example:81 HTTP/1.1\r\nhost: c.example:81\r\nconnection: close\r\n\r\n",
        "TRACE /t/ HTTP/1.1\r\nhost: c.example:81\r\nconnection: close\r\n\r\n",
        "GET /t/ HTTP/9.9\r\n\r\n",
        "nonsense\r\n\r\n",
    ] {
        assert_eq!(exchange(proxy.address(), request).await.status, 400, "{request}");
    }
    still_serves(&proxy).await;
}

#[tokio::test]
async fn a_head_without_end_is_refused() {
    let (_controller, _backend, proxy) = to_echo().await;
    for (headers, status) in [
        (format!("a: {}\r\n", "x".repeat(200_000)), 431),
        ("a: b\r\n".repeat(200), 431),
        (format!("{}: b\r\n", "x".repeat(100_000)), 431),
    ] {
        assert_eq!(get(proxy.address(), "/t/", &headers).await.status, status, "{} bytes", headers.len());
    }
    let answer = get(proxy.address(), &format!("/t/{}", "x".repeat(200_000)), "").await;
    assert!(matches!(answer.status, 414 | 431), "{answer:?}");
    still_serves(&proxy).await;
}

#[tokio::test]
async fn a_client_that_sends_too_slowly_is_dropped() {
    let controller = Controller::start().await;
    let backend = echo().await;
    let short = Duration::from_millis(1_500);
    let proxy =
        start_with(&[&controller], Limits { head: short, client_silence: short, ..limits() }, &[]).await;
    controller.set_route("t", route(backend.address));
    for head in ["", "GET /t/ HTTP/1.1\r\nhost: c"] {
        let answer = exchange(proxy.address(), head).await;
        assert!(matches!(answer.status, 0 | 408), "{answer:?}");
    }
    let head = format!("POST /t/ HTTP/1.1\r\nhost: {CLUSTER}\r\ncontent-length: 5\r\n\r\n12");
    assert_eq!(exchange(proxy.address(), head).await.status, 408);
    still_serves(&proxy).await;
}

#[tokio::test]
async fn a_backend_that_answers_nonsense_costs_one_request() {
    let controller = Controller::start().await;
    let backend = echo().await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    for (number, answer) in [
        "nonsense\r\n\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\n123456",
        "HTTP/1.1 999999 OK\r\n\r\n",
        "HTTP/1.1 200 OK\r\nno colon\r\n\r\n",
        "\u{16}\u{3}\u{1}\u{0}",
    ]
    .into_iter()
    .enumerate()
    {
        let backend = Backend::start(move |mut stream| async move {
            read_some(&mut stream).await;
            stream.write_all(answer.as_bytes()).await.unwrap();
        })
        .await;
        let token = format!("nonsense-{number}");
        controller.set_route(&token, route(backend.address));
        assert_eq!(get(proxy.address(), &format!("/{token}/"), "").await.status, 502, "{answer:?}");
        still_serves(&proxy).await;
    }
}

#[tokio::test]
async fn a_backend_that_closes_early_or_hangs_costs_one_request() {
    let controller = Controller::start().await;
    let backend = echo().await;
    let response = Duration::from_millis(1_500);
    let proxy = start_with(&[&controller], Limits { response, ..limits() }, &[]).await;
    controller.set_route("t", route(backend.address));
    let closing = Backend::start(|mut stream| async move {
        read_some(&mut stream).await;
    })
    .await;
    let hanging = Backend::start(|mut stream| async move {
        read_some(&mut stream).await;
        read_some(&mut stream).await;
    })
    .await;
    let partial = Backend::start(|mut stream| async move {
        read_some(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").await.unwrap();
    })
    .await;
    for (token, backend, status, body) in [
        ("closing", closing, 502, None),
        ("hanging", hanging, 504, None),
        ("partial", partial, 200, Some("half")),
    ] {
        controller.set_route(token, route(backend.address));
        let answer = get(proxy.address(), &format!("/{token}/"), "").await;
        assert_eq!(answer.status, status, "{token}");
        // The client sees by the length that something is missing.
        assert!(body.is_none_or(|body| answer.body == body && answer.header("content-length") == Some("9")));
        still_serves(&proxy).await;
    }
}

/// As long as the client reads nothing, the proxy takes little from the backend.
#[tokio::test]
async fn a_gibibyte_passes_without_being_held() {
    const BYTES: u64 = 1 << 30;
    /// Buffers of two connections in the kernel, and that of the proxy.
    const BUFFERED_MAX: u64 = 32 << 20;
    let controller = Controller::start().await;
    let sent = Arc::new(AtomicU64::new(0));
    let count = sent.clone();
    let backend = Backend::start(move |mut stream| {
        let sent = count.clone();
        async move {
            read_some(&mut stream).await;
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {BYTES}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            let part = vec![7; 1 << 20];
            for _ in 0..BYTES >> 20 {
                stream.write_all(&part).await.unwrap();
                sent.fetch_add(1 << 20, Ordering::Relaxed);
            }
        }
    })
    .await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let mut client = connect(proxy.address()).await;
    client.write_all(get_text("/t/", "").as_bytes()).await.unwrap();
    let mut part = vec![0; 1 << 20];
    let mut received = client.read(&mut part).await.unwrap() as u64;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let buffered = sent.load(Ordering::Relaxed);
    assert!(buffered < BUFFERED_MAX, "{} MiB were taken", buffered >> 20);
    loop {
        let count = client.read(&mut part).await.unwrap();
        if count == 0 {
            break;
        }
        received += count as u64;
    }
    assert!(received > BYTES && received < BYTES + 1_000, "{received}");
}

#[tokio::test]
async fn connections_above_the_bound_are_closed() {
    let controller = Controller::start().await;
    let backend = echo().await;
    let proxy = start_with(&[&controller], Limits { connections: 3, ..limits() }, &[]).await;
    controller.set_route("t", route(backend.address));
    let mut open = Vec::new();
    for _ in 0..3 {
        let mut client = connect(proxy.address()).await;
        client.write_all(get_text("/t/", "").replace("close", "keep-alive").as_bytes()).await.unwrap();
        assert!(read_some(&mut client).await.starts_with("HTTP/1.1 200"));
        open.push(client);
    }
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 0);
    open.pop();
    until("a free slot", async || get(proxy.address(), "/t/", "").await.status == 200).await;
}
