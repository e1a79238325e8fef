//! Every part of the response to a write waits for a save that was asked for after it arrived.

use crate::common::http2::{self, DATA, END_STREAM, HEADERS, RST_STREAM};
use crate::common::*;
use crate::saves::{SavingProxy, asked, assert_held, assert_not_saved, respond};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};

pub const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: x-sum\r\n\r\n";
pub const EVENT: &str = "6\r\nstored\r\n";
pub const END: &str = "0\r\n\r\n";

/// A site whose backend is the test itself.
pub struct Stage {
    pub site: SavingProxy,
    requests: mpsc::Receiver<TcpStream>,
    saves: usize,
    _backend: Backend,
}

impl Stage {
    async fn start(flags: &[&str]) -> Self {
        Self::start_in_mode(false, flags).await
    }

    pub async fn start_in_mode(saves_always: bool, flags: &[&str]) -> Self {
        let (sender, requests) = mpsc::channel(1);
        let backend = Backend::start(move |mut stream| {
            let sender = sender.clone();
            async move {
                stream.set_nodelay(true).unwrap();
                read_head(&mut stream).await.unwrap();
                sender.send(stream).await.unwrap();
            }
        })
        .await;
        let site = SavingProxy::start_in_mode(&backend, saves_always, flags).await;
        Self { site, requests, saves: 0, _backend: backend }
    }

    /// Responds to the next request with this text, and returns the backend's side of its connection.
    pub async fn begin(&mut self, text: &str) -> TcpStream {
        let mut backend = timeout(WAIT_MAX, self.requests.recv()).await.unwrap().unwrap();
        write(&mut backend, text).await;
        backend
    }

    /// Waits until the proxy asks for one more save, and returns the id.
    pub async fn next_save(&mut self) -> u64 {
        self.saves += 1;
        asked(&self.site.controller, self.saves).await
    }

    /// Checks that the client gets nothing before the next save has this outcome.
    pub async fn finish_save(&mut self, client: &mut TcpStream, saved: bool) {
        let id = self.next_save().await;
        assert_held(client).await;
        respond(&self.site.controller, id, saved);
    }

    /// Sends a request whose response begins with `head`. Returns the client once it has that, and the
    /// backend.
    pub async fn open(&mut self, request: &str, head: &str) -> (TcpStream, TcpStream) {
        let mut client = connect(self.site.proxy.address()).await;
        write(&mut client, request).await;
        let backend = self.begin(head).await;
        self.finish_save(&mut client, true).await;
        timeout(WAIT_MAX, read_head(&mut client)).await.unwrap().unwrap();
        (client, backend)
    }
}

fn post(headers: &str) -> String {
    format!("POST /t/ HTTP/1.1\r\nhost: {CLUSTER}\r\nte: trailers\r\n{headers}\r\n")
}

pub async fn write(stream: &mut TcpStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

pub async fn assert_gets(client: &mut TcpStream, text: &str) {
    let mut bytes = vec![0; text.len()];
    timeout(WAIT_MAX, client.read_exact(&mut bytes)).await.unwrap().unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes), text);
}

#[tokio::test]
async fn each_piece_the_trailers_and_the_end_wait_for_a_save_of_their_own() {
    let mut stage = Stage::start(&[]).await;
    for (head, pieces) in [
        ("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 9\r\n\r\n", ["first", "last"]),
        (CHUNKED, [EVENT, END]),
        (CHUNKED, [EVENT, "0\r\nx-sum: 1\r\n\r\n"]),
    ] {
        let (mut client, mut backend) = stage.open(&post(""), head).await;
        for piece in pieces {
            write(&mut backend, piece).await;
            stage.finish_save(&mut client, true).await;
            assert_gets(&mut client, piece).await;
        }
        // The proxy must not take this connection for the next request.
        backend.shutdown().await.unwrap();
        assert_eq!(read_some(&mut backend).await, "");
    }
}

#[tokio::test]
async fn after_a_no_the_client_gets_neither_the_piece_nor_the_end() {
    let mut stage = Stage::start(&["--metrics-listen=127.0.0.1:0"]).await;
    for piece in [EVENT, END] {
        let (mut client, mut backend) = stage.open(&post(""), CHUNKED).await;
        write(&mut backend, piece).await;
        stage.finish_save(&mut client, false).await;
        assert_eq!(read_some(&mut client).await, "");
    }
    let metrics = get(stage.site.proxy.metrics_address().unwrap(), "/metrics", "").await.body;
    assert!(metrics.contains("holdfast_proxy_save_failures_total 2\n"), "{metrics}");
}

#[tokio::test]
async fn a_piece_does_not_wait_forever() {
    let mut stage = Stage::start(&["--save-timeout=2s"]).await;
    let (mut client, mut backend) = stage.open(&post(""), CHUNKED).await;
    write(&mut backend, EVENT).await;
    assert_eq!(read_some(&mut client).await, "");
    assert_eq!(read_some(&mut backend).await, "");
}

#[tokio::test]
async fn a_piece_is_not_released_by_a_save_that_was_asked_for_before_it() {
    let mut stage = Stage::start(&[]).await;
    let mut client = stage.site.send("POST").await;
    let mut backend = stage.begin(CHUNKED).await;
    let id = stage.next_save().await;
    write(&mut backend, EVENT).await;
    assert_held(&mut client).await;
    respond(&stage.site.controller, id, true);
    read_head(&mut client).await.unwrap();
    stage.finish_save(&mut client, true).await;
    assert_gets(&mut client, EVENT).await;
}

#[tokio::test]
async fn what_a_backend_sent_before_it_broke_off_arrives_once_it_is_saved_and_without_an_end() {
    let mut stage = Stage::start(&[]).await;
    let (mut client, mut backend) = stage.open(&post(""), CHUNKED).await;
    write(&mut backend, EVENT).await;
    drop(backend);
    assert_held(&mut client).await;
    assert_eq!(stage.site.confirm_until_end(&mut client).await.head, "6\nstored");
}

#[tokio::test]
async fn over_http2_a_piece_waits_and_a_no_resets_the_stream() {
    let mut stage = Stage::start(&[]).await;
    let mut client = http2::Client::connect(&stage.site.proxy).await;
    let request = [http2::request(1, CLUSTER, "/t/", Some(0)), http2::frame(DATA, END_STREAM, 1, &[])];
    client.send(&request.concat()).await;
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
async fn a_client_of_http_1_0_can_tell_a_dropped_body_from_a_complete_one() {
    let mut stage = Stage::start(&[]).await;
    for (saved, end) in [(false, Err(ErrorKind::ConnectionReset)), (true, Ok(0))] {
        let (mut client, mut backend) = stage.open(&post("").replace("1.1", "1.0"), CHUNKED).await;
        write(&mut backend, END).await;
        backend.shutdown().await.unwrap();
        stage.finish_save(&mut client, saved).await;
        let read = timeout(WAIT_MAX, client.read(&mut [0])).await.unwrap();
        assert_eq!(read.map_err(|error| error.kind()), end);
    }
}

#[tokio::test]
async fn no_interim_response_of_the_backend_passes_ahead_of_a_save() {
    let mut stage = Stage::start(&[]).await;
    let mut client = stage.site.send("POST").await;
    let interim = "HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </row/1>\r\n\r\n";
    let mut backend = stage.begin(interim).await;
    assert_held(&mut client).await;
    write(&mut backend, "HTTP/1.1 204 No Content\r\n\r\n").await;
    stage.finish_save(&mut client, true).await;
    let response = read_answer(&mut client).await;
    assert!(response.status == 204 && response.header("link").is_some(), "{response:?}");
}

#[tokio::test]
async fn the_101_of_a_write_waits_and_that_of_a_read_does_not() {
    const SWITCH: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n";
    let mut stage = Stage::start(&[]).await;
    let request = post("connection: upgrade\r\nupgrade: tcp\r\n");
    let (mut client, mut backend) = stage.open(&request, SWITCH).await;
    write(&mut backend, "tunnel").await;
    assert_gets(&mut client, "tunnel").await;

    let mut client = connect(stage.site.proxy.address()).await;
    write(&mut client, &request).await;
    let _backend = stage.begin(SWITCH).await;
    stage.finish_save(&mut client, false).await;
    client.shutdown().await.unwrap();
    assert_not_saved(&read_answer(&mut client).await);

    let mut client = connect(stage.site.proxy.address()).await;
    write(&mut client, &request.replace("POST", "GET")).await;
    let _backend = stage.begin(SWITCH).await;
    assert_gets(&mut client, "HTTP/1.1 101").await;
}

#[tokio::test]
async fn megabytes_are_read_during_one_save_and_leave_with_the_next() {
    let body = "0123456789".repeat(300_000);
    let mut stage = Stage::start(&[]).await;
    let mut client = stage.site.send("POST").await;
    let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    let mut backend = stage.begin(&head).await;
    let id = stage.next_save().await;
    timeout(WAIT_MAX, write(&mut backend, &body)).await.expect("the proxy reads ahead");
    // The proxy closes the connection when it has read all of it.
    assert_eq!(read_some(&mut backend).await, "");
    assert_held(&mut client).await;
    respond(&stage.site.controller, id, true);
    read_head(&mut client).await.unwrap();
    stage.finish_save(&mut client, true).await;
    let mut received = String::new();
    timeout(WAIT_MAX, client.read_to_string(&mut received)).await.unwrap().unwrap();
    assert!(received == body);
}

#[tokio::test]
async fn a_backend_that_never_stops_sending_is_read_only_so_far_ahead() {
    let is_blocked = Arc::new(Notify::new());
    let blocked = is_blocked.clone();
    let backend = Backend::start(move |mut stream| {
        let blocked = blocked.clone();
        async move {
            read_head(&mut stream).await.unwrap();
            write(&mut stream, "HTTP/1.1 200 OK\r\n\r\n").await;
            let block = vec![b'x'; 64 * 1024];
            loop {
                match timeout(Duration::from_millis(200), stream.write(&block)).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(_)) => return,
                    Err(_) => blocked.notify_one(),
                }
            }
        }
    })
    .await;
    let site = SavingProxy::start(&backend, &[]).await;
    let mut client = site.send("POST").await;
    timeout(WAIT_MAX, is_blocked.notified()).await.expect("the proxy stops reading");
    let saves = async {
        for number in 1..=3 {
            respond(&site.controller, asked(&site.controller, number).await, number < 3);
        }
    };
    let (response, ()) = tokio::join!(read_answer(&mut client), saves);
    // The first save releases little more than the head, and the second what was read during the first.
    assert!(response.status == 200 && response.body.len() < 5 << 20, "{}", response.body.len());
}

#[tokio::test]
async fn a_trickle_of_pieces_asks_for_at_most_twenty_saves_a_second() {
    const PIECES: usize = 100;
    let mut stage = Stage::start(&[]).await;
    let began = Instant::now();
    let mut client = stage.site.send("POST").await;
    let mut backend = stage.begin(CHUNKED).await;
    let (response, ()) = tokio::join!(stage.site.confirm_until_end(&mut client), async {
        for _ in 0..PIECES {
            write(&mut backend, EVENT).await;
            sleep(Duration::from_millis(5)).await;
        }
        write(&mut backend, END).await;
    });
    assert_eq!(response.body, EVENT.repeat(PIECES) + END);
    // The head, the first piece and the end do not pause.
    let saves = stage.site.controller.save_requests().len();
    assert!(saves as u128 <= 3 + began.elapsed().as_millis() / 50, "{saves} in {:?}", began.elapsed());
}
