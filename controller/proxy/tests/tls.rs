//! HTTPS, and HTTP/2 with and without it.

use crate::common::*;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_api::proxy::RouteInfo;
use holdfast_proxy::Limits;
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::client::conn::http2;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Writes a new certificate and its key, and returns the certificate.
fn write_certificate(dir: &Path) -> CertificateDer<'static> {
    let made = rcgen::generate_simple_self_signed(["c.example".to_owned()]).unwrap();
    std::fs::write(dir.join("cert.pem"), made.cert.pem()).unwrap();
    std::fs::write(dir.join("key.pem"), made.signing_key.serialize_pem()).unwrap();
    made.cert.der().clone()
}

/// Connects as a client that trusts this certificate alone.
async fn connect_tls(
    proxy: &holdfast_proxy::Server,
    trusted: &CertificateDer<'static>,
    protocol: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    #[expect(deprecated, reason = "the proxy uses the same")]
    let mut config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let stream = connect(proxy.address()).await;
    TlsConnector::from(Arc::new(config)).connect("c.example".try_into().unwrap(), stream).await
}

/// A body in these parts.
struct Parts(Vec<&'static str>);

impl Body for Parts {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        Poll::Ready((!self.0.is_empty()).then(|| Ok(Frame::data(Bytes::from(self.0.remove(0))))))
    }
}

async fn text(response: Response<Incoming>) -> String {
    let mut body = response.into_body();
    let mut text = String::new();
    while let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        text += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
    }
    text
}

async fn asks_by_http2(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let (mut client, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    // At once on one connection.
    let answers = ["/t/a", "/t/b", "/gone/"].map(|path| {
        let request =
            Request::get(format!("http://{CLUSTER}{path}")).header("cookie", "a=1").header("cookie", "b=2");
        client.send_request(request.body(Parts(Vec::new())).unwrap())
    });
    for (answer, (status, seen)) in answers.into_iter().zip([
        (200, "GET /a HTTP/1.1"),
        (200, "GET /b HTTP/1.1"),
        (410, "this session has ended, or has failed to start; its status URL says why"),
    ]) {
        let answer = answer.await.unwrap();
        assert_eq!((answer.status().as_u16(), answer.version()), (status, Version::HTTP_2));
        let text = text(answer).await;
        assert_eq!(text.lines().next().unwrap(), seen);
        assert!(
            status != 200 || text.contains("cookie: a=1; b=2\r\n") && text.contains("host: c.example:81\r\n")
        );
    }
    let request = Request::post(format!("http://{CLUSTER}/t/")).header("content-length", "8");
    let answer = client.send_request(request.body(Parts(vec!["one ", "body"])).unwrap()).await.unwrap();
    assert!(text(answer).await.ends_with("one body"));
    let elsewhere = Request::get("http://other.example/t/").body(Parts(Vec::new())).unwrap();
    assert_eq!(client.send_request(elsewhere).await.unwrap().status(), 403);
}

#[tokio::test]
async fn http2_is_spoken_with_and_without_tls() {
    let (controller, backend) = (Controller::start().await, echo().await);
    controller.set_route("t", route(backend.address));
    controller.set_route("gone", None);
    asks_by_http2(connect(start(&controller).await.address()).await).await;
}

#[tokio::test]
async fn http2_keeps_a_length_of_zero_and_trailers() {
    let empty = answering("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
    let summed =
        answering("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx-sum: 7\r\n\r\n").await;
    let (controller, proxy) = start_for(&empty, limits()).await;
    controller.set_route(
        "summed",
        route(summed.address).map(|route| RouteInfo { backend_id: "ba-2".into(), ..route }),
    );
    let io = TokioIo::new(connect(proxy.address()).await);
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let mut ask = |path| {
        client.send_request(Request::get(format!("http://{CLUSTER}{path}")).body(String::new()).unwrap())
    };
    assert_eq!(ask("/t/").await.unwrap().headers()["content-length"], "0");
    let mut body = ask("/summed/").await.unwrap().into_body();
    let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap().unwrap();
    assert_eq!(frame.trailers_ref().unwrap()["x-sum"], "7");
}

#[tokio::test]
async fn a_client_can_close_its_sending_side_of_tls() {
    let dir = tempfile::tempdir().unwrap();
    let certificate = write_certificate(dir.path());
    let (controller, backend) = (Controller::start().await, echo().await);
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let proxy = start_with(
        &[&controller],
        limits(),
        &["--tls-cert", &file("cert.pem"), "--tls-key", &file("key.pem")],
    )
    .await;
    let mut client = connect_tls(&proxy, &certificate, "http/1.1").await.unwrap();
    client.write_all(get_text("/t/", "").replace("close", "keep-alive").as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_some(&mut client).await, "H");
    controller.set_route("t", route(backend.address));
    assert!(read_answer(&mut client).await.head.starts_with("TTP/1.1 200 OK\n"));
}

/// A connection of HTTP/2 brings many requests at once, each of which needs a connection to its backend.
#[tokio::test]
async fn requests_above_the_bound_are_refused_on_one_connection_too() {
    let controller = Controller::start().await;
    let reached = Arc::new(AtomicUsize::new(0));
    let count = reached.clone();
    let hanging = Backend::start(move |mut stream| {
        let reached = count.clone();
        async move {
            read_some(&mut stream).await;
            reached.fetch_add(1, Ordering::Relaxed);
            read_some(&mut stream).await;
        }
    })
    .await;
    let proxy = start_with(&[&controller], Limits { connections: 3, ..limits() }, &[]).await;
    controller.set_route("hanging", route(hanging.address));
    let io = TokioIo::new(connect(proxy.address()).await);
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let mut ask = |path| {
        let request = Request::get(format!("http://{CLUSTER}{path}")).body(Parts(Vec::new())).unwrap();
        client.send_request(request)
    };
    let first = ask("/hanging/");
    until("the first request", async || reached.load(Ordering::Relaxed) == 1).await;
    for path in ["/hanging/", "/held/"] {
        let mut answers: FuturesUnordered<_> = (0..4).map(|_| ask(path)).collect();
        let refused = answers.next().await.unwrap().unwrap();
        assert_eq!(refused.status(), 503, "{path}");
    }
    drop(first);
}

/// Its body fills the window of its stream and stays there.
#[tokio::test]
async fn an_upload_that_waits_for_its_backend_holds_up_no_other() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let proxy = start(&controller).await;
    controller.set_route("t", route(backend.address));
    let io = TokioIo::new(connect(proxy.address()).await);
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let part: &'static str = "x".repeat(16 * 1024).leak();
    let mut upload = |path, parts: usize| {
        let length = parts * part.len();
        let request = Request::post(format!("http://{CLUSTER}{path}")).header("content-length", length);
        client.send_request(request.body(Parts(vec![part; parts])).unwrap())
    };
    let held = upload("/held/", 32);
    until("the question", async || controller.questions("held") > 0).await;
    let answer = tokio::time::timeout(WAIT_MAX, upload("/t/", 16)).await.expect("an answer").unwrap();
    assert!(text(answer).await.ends_with(part));
    controller.set_route("held", route(backend.address));
    assert_eq!(held.await.unwrap().status(), 200);
}

/// Silence is no reason to end a connection while a request on it waits for its backend.
#[tokio::test]
async fn an_http2_connection_ends_when_it_has_not_been_used_for_long() {
    let (controller, backend) = (Controller::start().await, echo().await);
    let head = Duration::from_millis(1_500);
    let proxy = start_with(&[&controller], Limits { head, ..limits() }, &[]).await;
    let io = TokioIo::new(connect(proxy.address()).await);
    let (mut client, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    let connection = tokio::spawn(connection);
    let request = Request::get(format!("http://{CLUSTER}/t/")).body(Parts(Vec::new())).unwrap();
    let answer = client.send_request(request);
    until("the question", async || controller.questions("t") > 0).await;
    // These end after the time that the other one must outlast: without the rest of the preface, and after it.
    for begun in ["PRI * HTTP/2.0", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\u{4}\0\0\0\0\0"] {
        exchange(proxy.address(), begun).await;
    }
    controller.set_route("t", route(backend.address));
    let answer = answer.await.unwrap();
    assert_eq!(answer.status(), 200);
    text(answer).await;
    assert!(tokio::time::timeout(WAIT_MAX, connection).await.is_ok(), "it stays open");
}

#[tokio::test]
async fn a_certificate_is_replaced_while_connections_stay_open() {
    let dir = tempfile::tempdir().unwrap();
    let old = write_certificate(dir.path());
    let (controller, backend) = (Controller::start().await, echo().await);
    controller.set_route("t", route(backend.address));
    controller.set_route("gone", None);
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let flags = ["--tls-cert", &file("cert.pem"), "--tls-key", &file("key.pem")];
    let proxy = start_with(&[&controller], limits(), &flags).await;
    asks_by_http2(connect_tls(&proxy, &old, "h2").await.unwrap()).await;
    let mut open = connect_tls(&proxy, &old, "http/1.1").await.unwrap();

    let new = write_certificate(dir.path());
    let reload = || proxy.certificates().iter().for_each(|it| it.reload(holdfast_tls::Reread::IfChanged));
    reload();
    assert!(connect_tls(&proxy, &old, "http/1.1").await.is_err());
    connect_tls(&proxy, &new, "http/1.1").await.unwrap();
    std::fs::write(file("key.pem"), "no key").unwrap();
    reload();
    connect_tls(&proxy, &new, "http/1.1").await.unwrap();

    open.write_all(get_text("/t/", "").as_bytes()).await.unwrap();
    let answer = read_answer(&mut open).await;
    assert!(answer.status == 200 && answer.body.contains("x-forwarded-proto: https"), "{answer:?}");
    // What is not TLS ends that connection alone.
    assert_eq!(get(proxy.address(), "/t/", "").await.status, 0);
}
