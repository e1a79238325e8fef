//! Sends a request to its backend, over a connection that waits for one or over a new one.
//!
//! A request with a body has a connection of its own, which the backend is asked to close. Many simple servers do not read a
//! body that they do not expect, and would take it for the next request: with verified headers that the client has written.

use crate::backend::{Backend, Connection};
use crate::limits::Limits;
use crate::request_body::{BodyError, RequestBody};
use crate::response::Own;
use crate::socket::Socket;
use futures::future::OptionFuture;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use std::error::Error as _;
use std::pin::pin;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Largest head of a response, and most bytes of a body that are read ahead of the client.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// The backend has seen nothing of the request, which is returned.
    #[error("cannot connect: {error}")]
    NotConnected { error: std::io::Error, request: Box<Request<RequestBody>> },
    #[error("no connection within {0:?}")]
    ConnectTimedOut(Duration),
    #[error("no response within {0:?}")]
    ResponseTimedOut(Duration),
    #[error("{0}")]
    Http(#[from] hyper::Error),
}

impl ForwardError {
    /// What the client gets.
    pub(crate) fn response(&self) -> Own {
        match self {
            Self::NotConnected { .. } | Self::ConnectTimedOut(_) => Own::Unreachable,
            Self::ResponseTimedOut(_) => Own::TimedOut,
            Self::Http(error) => {
                let mut cause = error.source();
                while let Some(error) = cause {
                    if let Some(BodyError::TooSlow(_)) = error.downcast_ref() {
                        return Own::SlowBody;
                    }
                    cause = error.source();
                }
                Own::Invalid
            }
        }
    }
}

/// Returns the head of the response, and the connection if it can take the next request after the end of the body.
pub(crate) async fn forward(
    backend: &Backend,
    mut request: Request<RequestBody>,
    limits: &Limits,
) -> Result<(Response<Incoming>, Option<Connection>), ForwardError> {
    let has_body = !request.body().is_end_stream();
    if has_body {
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let is_repeatable = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    while !has_body && let Some(mut connection) = backend.take_connection(is_repeatable) {
        let copy = is_repeatable.then(|| copy(&request));
        match answer(connection.try_send_request(request), None, limits).await? {
            Ok(response) => return Ok((response, Some(connection))),
            Err(mut error) => {
                // The backend has closed the connection at this moment.
                let has_ended = error.error().is_incomplete_message() || error.error().is_canceled();
                request = match (error.take_message(), copy) {
                    (Some(request), _) => request,
                    (None, Some(copy)) if has_ended => copy,
                    _ => return Err(error.into_error().into()),
                };
            }
        }
    }
    let progress = request.body_mut().watch_progress();
    let mut socket = match timeout(limits.connect, TcpStream::connect(backend.address)).await {
        Ok(Ok(stream)) => Socket::new(stream, limits),
        Ok(Err(error)) => return Err(ForwardError::NotConnected { error, request: Box::new(request) }),
        Err(_) => return Err(ForwardError::ConnectTimedOut(limits.connect)),
    };
    socket.ignores_reset = has_body;
    let mut builder = http1::Builder::new();
    let (mut connection, driver) =
        builder.max_buf_size(BUFFER_BYTES_MAX).handshake(TokioIo::new(socket)).await?;
    // Its errors reach the request that they concern. If the request is given up, it would first wait to send the rest.
    let driver = AbortOnDropHandle::new(tokio::spawn(driver.with_upgrades()));
    let sent = answer(connection.try_send_request(request), progress.as_deref(), limits).await?;
    let response = sent.map_err(|error| error.into_error())?;
    drop(driver.detach());
    Ok((response, Some(connection).filter(|_| !has_body)))
}

/// Waits for the head of the response. The backend's time begins again with each part of the request's body that it takes.
async fn answer<T>(
    response: impl Future<Output = T>,
    progress: Option<&Notify>,
    limits: &Limits,
) -> Result<T, ForwardError> {
    let mut response = pin!(response);
    loop {
        tokio::select! {
            biased;
            response = &mut response => return Ok(response),
            Some(()) = OptionFuture::from(progress.map(Notify::notified)) => {}
            () = sleep(limits.response) => return Err(ForwardError::ResponseTimedOut(limits.response)),
        }
    }
}

/// The same request, which has no body.
fn copy(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}
