//! Uploads through real sockets, to a server that reads slowly.

use holdfast_files::{ObjectName, Store};
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

const PIECE_BYTES: usize = 4_000;
/// The client's send buffer takes all of it at once. Without progress, a duplicate is due after 2.4 s.
const OBJECT_BYTES: usize = 50 * PIECE_BYTES;

/// Its small receive buffer makes it acknowledge little more than it has read.
fn listen() -> TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(PIECE_BYTES as u32).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.listen(8).unwrap()
}

async fn upload_to(listener: &TcpListener) {
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let variables = [
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let store = Store::open_with("s3://bucket/files", variables).unwrap();
    let name = ObjectName::parse(&format!("{0:020}-{0:020}-{0:020}.1", 1)).unwrap();
    store.key("", "k").put(name, vec![vec![7u8; OBJECT_BYTES].into()]).await.unwrap();
}

/// Accepts a connection, and reads the head of its request.
async fn accept(listener: &TcpListener) -> BufReader<TcpStream> {
    let mut stream = BufReader::with_capacity(PIECE_BYTES, listener.accept().await.unwrap().0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
    }
    stream
}

#[tokio::test]
async fn an_upload_that_is_read_slowly_is_sent_once() {
    let listener = listen();
    let serve = async {
        let mut stream = accept(&listener).await;
        let mut piece = [0; PIECE_BYTES];
        for _ in 0..OBJECT_BYTES / PIECE_BYTES {
            stream.read_exact(&mut piece).await.unwrap();
            sleep(Duration::from_millis(80)).await;
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\netag: \"e\"\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    };
    tokio::join!(upload_to(&listener), serve);
    assert!(timeout(Duration::from_millis(50), listener.accept()).await.is_err(), "it was duplicated");
}

#[tokio::test]
async fn a_cancelled_upload_sends_no_more() {
    let listener = listen();
    let mut stream = tokio::select! {
        () = upload_to(&listener) => panic!("it got no response"),
        stream = accept(&listener) => stream,
    };
    // Reading would let the kernel send the rest before the client has closed its socket.
    sleep(Duration::from_millis(200)).await;
    let mut body = Vec::new();
    let error = stream.read_to_end(&mut body).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert!(body.len() < OBJECT_BYTES);
}
