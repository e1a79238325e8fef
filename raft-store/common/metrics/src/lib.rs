//! The HTTP endpoint for a drone's or proxy's Prometheus metrics and readiness check.

use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

/// Timeout for one connection. Connections are served one at a time, so the next waits for it.
const CONNECTION_MAX: Duration = Duration::from_secs(2);
/// Pause after a failed accept, which indicates that file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// A snapshot of a program's metrics and readiness.
#[derive(Debug)]
pub struct Report {
    pub metrics: Registry,
    pub is_ready: bool,
}

/// Serves `/metrics` and `/ready`, one connection at a time, which suffices for a few scrapers.
pub async fn serve<F: Future<Output = Report>>(listener: TcpListener, report: impl Fn() -> F) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let service = service_fn(|request: Request<Incoming>| {
            let report = report();
            async move { Ok::<_, !>(response(request.uri().path(), &report.await)) }
        });
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        let ended = timeout(CONNECTION_MAX, connection).await;
        if !matches!(ended, Ok(Ok(()))) {
            tracing::debug!(?ended, "a request for metrics has failed or has taken too long");
        }
    }
}

fn response(path: &str, report: &Report) -> Response<String> {
    let mut text = String::new();
    let (status, text) = match path {
        "/metrics" => match prometheus_text::encode(&mut text, &report.metrics) {
            Ok(()) => (StatusCode::OK, text),
            Err(error) => {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("the metrics can't be written: {error}\n"))
            }
        },
        "/ready" if report.is_ready => (StatusCode::OK, "ready\n".to_owned()),
        "/ready" => (StatusCode::SERVICE_UNAVAILABLE, "not ready\n".to_owned()),
        _ => (StatusCode::NOT_FOUND, "there are /metrics and /ready\n".to_owned()),
    };
    let mut response = Response::new(text);
    *response.status_mut() = status;
    let format = HeaderValue::from_static(prometheus_text::CONTENT_TYPE);
    response.headers_mut().insert(header::CONTENT_TYPE, format);
    response
}
