//! WebSockets and other protocols after an upgrade.

use crate::common::*;
use futures::{SinkExt, StreamExt};
use holdfast_proxy::Limits;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, accept_async, client_async};

/// A backend that returns each message of its WebSockets.
pub async fn websocket_echo() -> Backend {
    Backend::start(|stream| async {
        let Ok(mut socket) = accept_async(stream).await else { return };
        while let Some(Ok(message)) = socket.next().await {
            if message.is_text() && socket.send(message).await.is_err() {
                return;
            }
        }
    })
    .await
}

pub async fn open_websocket(proxy: SocketAddr, token: &str) -> WebSocketStream<TcpStream> {
    let request = format!("ws://{CLUSTER}/{token}/live").into_client_request().unwrap();
    client_async(request, connect(proxy).await).await.expect("a WebSocket").0
}

pub async fn is_echoed(socket: &mut WebSocketStream<TcpStream>, text: &str) -> bool {
    socket.send(Message::text(text)).await.is_ok()
        && matches!(socket.next().await, Some(Ok(Message::Text(echo))) if echo.as_str() == text)
}

#[tokio::test]
async fn a_websocket_passes_and_keeps_its_backend_in_use() {
    let (controller, backend) = (Controller::start().await, websocket_echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let mut socket = open_websocket(proxy.address(), "t").await;
    assert!(is_echoed(&mut socket, "hello").await);
    assert!(is_echoed(&mut socket, &"long".repeat(100_000)).await);
    until("a keep-alive", async || controller.keep_alives("ba-1") > 0).await;
    // The end of one side is the end of the other.
    drop(backend);
    assert!(!is_echoed(&mut socket, "hello").await);
}

const UPGRADE: &str = "GET /t/ HTTP/1.1\r\nhost: c.example:81\r\nconnection: upgrade\r\nupgrade: ";

#[tokio::test]
async fn any_protocol_can_close_one_direction_first() {
    let controller = Controller::start().await;
    let backend = Backend::start(|mut stream| async move {
        assert!(read_some(&mut stream).await.contains("upgrade: lines/1\r\n"));
        // The first bytes of the protocol come with the head.
        let switched =
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: lines/1\r\n\r\nwelcome ";
        stream.write_all(switched.as_bytes()).await.unwrap();
        let mut all = String::new();
        stream.read_to_string(&mut all).await.unwrap();
        stream.write_all(format!("got {all}").as_bytes()).await.unwrap();
    })
    .await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let mut client = connect(proxy.address()).await;
    client.write_all(format!("{UPGRADE}lines/1\r\n\r\n").as_bytes()).await.unwrap();
    client.write_all(b"one two").await.unwrap();
    client.shutdown().await.unwrap();
    let answer = read_answer(&mut client).await;
    assert_eq!((answer.status, answer.header("upgrade")), (101, Some("lines/1")));
    assert_eq!(answer.body, "welcome got one two");
}

/// Otherwise a client could send further requests over the connection, with verified headers of its own.
#[tokio::test]
async fn no_other_http_passes_by_the_proxy() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let headers =
        "h2c\r\nconnection: http2-settings\r\nhttp2-settings: AAMAAABkAAQAoAAA\r\nconnection: close\r\n\r\n";
    let answer = exchange(proxy.address(), format!("{UPGRADE}{headers}")).await;
    assert_eq!(answer.status, 200);
    assert!(!answer.body.contains("upgrade") && !answer.body.contains("http2"), "{}", answer.body);
    // Nor does a body that the backend may take for the other protocol.
    let answer = exchange(
        proxy.address(),
        format!("{UPGRADE}websocket\r\nconnection: close\r\ncontent-length: 2\r\n\r\nhi"),
    )
    .await;
    assert!(answer.body.contains("connection: close") && !answer.body.contains("upgrade"), "{}", answer.body);
}

#[tokio::test]
async fn a_backend_may_decline_an_upgrade_and_may_not_force_one() {
    let controller = Controller::start().await;
    let declining = answering("HTTP/1.1 426 Upgrade Required\r\ncontent-length: 2\r\n\r\nno").await;
    let forcing =
        answering("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n").await;
    let proxy = start(&controller).await;
    controller.set_route("t", route(declining.address));
    controller.set_route("forcing", route(forcing.address));
    let mut client = connect(proxy.address()).await;
    client.write_all(format!("{UPGRADE}websocket\r\n\r\n").as_bytes()).await.unwrap();
    let answer = read_some(&mut client).await;
    assert!(answer.starts_with("HTTP/1.1 426") && answer.ends_with("no"), "{answer}");
    // The connection can take the next request.
    client.write_all(get_text("/t/", "").as_bytes()).await.unwrap();
    assert_eq!(read_answer(&mut client).await.status, 426);
    assert_eq!(get(proxy.address(), "/forcing/", "").await.status, 502);
}

#[tokio::test]
async fn a_stopping_proxy_finishes_requests_and_then_ends_websockets() {
    let (controller, sockets) = (Controller::start().await, websocket_echo().await);
    let backend = echo().await;
    let proxy = start_with(&[&controller], Limits { stop: Duration::from_secs(3), ..limits() }, &[]).await;
    let address = proxy.address();
    controller.set_route("sockets", route(sockets.address));
    let mut socket = open_websocket(address, "sockets").await;
    let held = tokio::spawn(async move { get(address, "/t/", "").await.status });
    until("the question", async || controller.questions("t") > 0).await;
    let stopped = tokio::spawn(async move { proxy.stop(std::future::pending()).await });
    until("no more connections", async || TcpStream::connect(address).await.is_err()).await;
    assert!(is_echoed(&mut socket, "still here").await);
    controller.set_route("t", route(backend.address));
    assert_eq!(held.await.unwrap(), 200);
    stopped.await.unwrap();
    assert!(!is_echoed(&mut socket, "hello").await);
}
