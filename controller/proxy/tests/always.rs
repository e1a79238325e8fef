//! Under `save: always`, every byte from the backend waits for a save that was asked for after it arrived.

use crate::common::http2::{self, DATA, HEADERS, RST_STREAM};
use crate::common::*;
use crate::saved_streams::{CHUNKED, END, EVENT, Stage, assert_gets, write};
use crate::saves::{assert_held, assert_not_saved, respond};
use holdfast_api::proxy::MessageToProxy;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";

async fn stage() -> Stage {
    Stage::start_in_mode(true, &[]).await
}

fn by_token(headers: &str) -> String {
    format!("GET /t/ HTTP/1.1\r\nhost: {CLUSTER}\r\nte: trailers\r\n{headers}\r\n")
}

/// Returns the client and the backend.
async fn open_tunnel(stage: &mut Stage) -> (TcpStream, TcpStream) {
    stage.open(&by_token(key::UPGRADE), SWITCH).await
}

/// Confirms each save that is asked for meanwhile.
async fn confirming<T>(stage: &Stage, work: impl Future<Output = T>) -> T {
    let controller = &stage.site.controller;
    let confirms = until("the client has got all", async || {
        if let Some(request) = controller.save_requests().pop() {
            respond(controller, request.id, true);
        }
        false
    });
    tokio::select! {
        done = work => done,
        () = confirms => unreachable!(),
    }
}

async fn assert_reset(client: &mut TcpStream) {
    let read = timeout(WAIT_MAX, client.read(&mut [0])).await.unwrap();
    assert_eq!(read.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[tokio::test]
async fn a_read_and_its_early_hints_wait_and_after_a_no_it_gets_502() {
    const HINTED: &str = "HTTP/1.1 103 Early Hints\r\nlink: </row/1>\r\n\r\n\
                          HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n";
    let mut stage = stage().await;
    for method in ["GET", "HEAD", "OPTIONS"] {
        let mut client = stage.site.send(method).await;
        let _backend = stage.begin(HINTED).await;
        stage.finish_save(&mut client, true).await;
        let response = read_answer(&mut client).await;
        assert!(response.status == 204 && response.header("link").is_some(), "{response:?}");
    }
    let mut client = stage.site.send("GET").await;
    let _backend = stage.begin(HINTED).await;
    stage.finish_save(&mut client, false).await;
    let response = read_answer(&mut client).await;
    assert_not_saved(&response);
    assert_eq!(response.header("link"), None);
}

#[tokio::test]
async fn the_pieces_and_trailers_of_a_read_wait_and_a_no_resets_its_connection() {
    let mut stage = stage().await;
    let (mut client, mut backend) = stage.open(&key::head("GET /", &[key::BEARER]), CHUNKED).await;
    write(&mut backend, END).await;
    backend.shutdown().await.unwrap();
    stage.finish_save(&mut client, false).await;
    assert_reset(&mut client).await;

    let (mut client, mut backend) = stage.open(&by_token(""), CHUNKED).await;
    for piece in [EVENT, "0\r\nx-sum: 1\r\n\r\n"] {
        write(&mut backend, piece).await;
        stage.finish_save(&mut client, true).await;
        assert_gets(&mut client, piece).await;
    }
}

#[tokio::test]
async fn over_http2_a_read_waits_and_a_no_resets_its_stream() {
    let mut stage = stage().await;
    let mut client = http2::Client::connect(&stage.site.proxy).await;
    client.send(&http2::request(1, CLUSTER, "/t/", None)).await;
    let mut backend = stage.begin("").await;
    for (piece, saved, kind) in [(CHUNKED, true, HEADERS), (EVENT, true, DATA), (EVENT, false, RST_STREAM)] {
        write(&mut backend, piece).await;
        let id = stage.next_save().await;
        assert_eq!(timeout(Duration::from_millis(100), client.next_kind(1)).await.ok(), None);
        respond(&stage.site.controller, id, saved);
        assert_eq!(client.next_kind(1).await, kind);
    }
}

#[tokio::test]
async fn the_101_the_bytes_and_the_end_of_a_tunnel_wait_and_what_the_client_sends_does_not() {
    let mut stage = stage().await;
    for request in [by_token(key::UPGRADE), key::head("GET /", &[key::BEARER, key::UPGRADE])] {
        let (mut client, mut backend) = stage.open(&request, &format!("{SWITCH}welcome")).await;
        write(&mut client, "hello").await;
        assert_gets(&mut backend, "hello").await;
        stage.finish_save(&mut client, true).await;
        assert_gets(&mut client, "welcome").await;

        backend.shutdown().await.unwrap();
        stage.finish_save(&mut client, true).await;
        assert_eq!(timeout(WAIT_MAX, client.read(&mut [0])).await.unwrap().unwrap(), 0);
    }
}

#[tokio::test]
async fn after_a_no_a_tunnel_is_reset_without_its_bytes_or_its_end() {
    let mut stage = stage().await;
    let (mut client, mut backend) = open_tunnel(&mut stage).await;
    write(&mut backend, "stored").await;
    stage.finish_save(&mut client, false).await;
    assert_reset(&mut client).await;
    assert_eq!(read_some(&mut backend).await, "");

    let (mut client, backend) = open_tunnel(&mut stage).await;
    drop(backend);
    stage.finish_save(&mut client, false).await;
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn a_tunnel_does_not_wait_forever() {
    let mut stage = Stage::start_in_mode(true, &["--save-timeout=2s"]).await;
    let (mut client, mut backend) = open_tunnel(&mut stage).await;
    write(&mut backend, "stored").await;
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn bytes_that_arrive_during_a_save_are_not_released_by_it_and_tunnels_share_the_next() {
    let mut stage = stage().await;
    let mut tunnels = Vec::new();
    for _ in 0..3 {
        tunnels.push(open_tunnel(&mut stage).await);
    }
    write(&mut tunnels[0].1, "early").await;
    let id = stage.next_save().await;
    for (client, backend) in &mut tunnels {
        write(backend, "late").await;
        assert_held(client).await;
    }
    respond(&stage.site.controller, id, true);
    assert_gets(&mut tunnels[0].0, "early").await;
    stage.finish_save(&mut tunnels[0].0, true).await;
    for (client, _) in &mut tunnels {
        assert_gets(client, "late").await;
    }
}

#[tokio::test]
async fn the_last_bytes_of_a_backend_that_has_ended_arrive_although_the_client_keeps_sending() {
    let mut stage = stage().await;
    let (mut client, mut backend) = open_tunnel(&mut stage).await;
    write(&mut backend, "goodbye").await;
    stage.next_save().await;
    drop(backend);
    stage.site.controller.push(MessageToProxy::BackendRemoved { backend: "ba-1".into() });
    // The first write makes the backend's kernel send a reset, so the later ones fail.
    for _ in 0..3 {
        write(&mut client, "ping").await;
        assert_held(&mut client).await;
    }
    let mut received = String::new();
    confirming(&stage, client.read_to_string(&mut received)).await.unwrap();
    assert_eq!(received, "goodbye");
}

#[tokio::test]
async fn a_tunnel_to_a_dead_machine_is_reset_without_a_save_if_it_holds_nothing() {
    let mut stage = stage().await;
    let (mut client, _backend) = open_tunnel(&mut stage).await;
    stage.site.controller.push(MessageToProxy::BackendRemoved { backend: "ba-1".into() });
    assert_reset(&mut client).await;
    assert_eq!(stage.site.controller.save_requests().len(), 1);
}

#[tokio::test]
async fn a_tunnel_is_read_megabytes_ahead_and_no_further() {
    let mut stage = stage().await;
    let (mut client, mut backend) = open_tunnel(&mut stage).await;
    let block: Vec<u8> = (0..=250).cycle().take(64 * 1024).collect();
    let mut sent = Vec::new();
    // The kernel's buffers hold a few megabytes too.
    while let Ok(count) = timeout(Duration::from_millis(500), backend.write(&block)).await {
        sent.extend_from_slice(&block[..count.unwrap()]);
        assert!(sent.len() < 64 << 20, "the proxy keeps reading");
    }
    drop(backend);
    for _ in 0..2 {
        let id = stage.next_save().await;
        respond(&stage.site.controller, id, true);
    }
    let mut received = vec![0; 3 << 20];
    timeout(WAIT_MAX, client.read_exact(&mut received)).await.expect("two saves release this much").unwrap();
    confirming(&stage, client.read_to_end(&mut received)).await.unwrap();
    assert!(received == sent);
}

#[tokio::test]
async fn a_quiet_tunnel_asks_for_no_save_and_each_message_for_one() {
    let mut stage = stage().await;
    let (mut client, mut backend) = open_tunnel(&mut stage).await;
    for _ in 0..5 {
        write(&mut backend, "echo").await;
        let id = stage.next_save().await;
        respond(&stage.site.controller, id, true);
        assert_gets(&mut client, "echo").await;
    }
    sleep(Duration::from_millis(200)).await;
    assert_eq!(stage.site.controller.save_requests().len(), 6);
}
