//! Sends a request to its backend, over a pooled or a new connection.
//!
//! A request with a body gets its own connection, which the backend is asked to close. This prevents request
//! smuggling: many servers would parse an unread body as the next request, with forged `x-verified-…`
//! headers.

use crate::backend::{Backend, Connection};
use crate::closing;
use crate::http::request_body::{BodyError, RequestBody};
use crate::http::response::ProxyError;
use crate::limits::Limits;
use crate::socket::Socket;
use crate::undelivered::Undelivered;
use futures::future::OptionFuture;
use holdfast_api::delivery::DeliveryStep;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use std::error::Error as _;
use std::io;
use std::pin::pin;
use std::thread;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a response head, and of the body bytes that are read ahead of the client.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Whether a request may be sent to a backend more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// A read-only request is resent if the backend closes the pooled connection just as it is sent.
    Repeatable,
    /// The request is sent at most once, and never to a terminating backend. If no connection opens in time,
    /// `ForwardError::NotConnected` returns the unsent request to the caller.
    Once { connect_within: Duration },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// No byte of the request reached the backend. The request is returned for a retry.
    #[error("cannot connect: {error}")]
    NotConnected { error: io::Error, request: Box<Request<RequestBody>> },
    #[error("no connection within {0:?}")]
    ConnectTimedOut(Duration),
    #[error("no response within {0:?}")]
    ResponseTimedOut(Duration),
    #[error("the token was revoked")]
    Revoked,
    #[error("{0}")]
    Http(#[from] hyper::Error),
}

impl ForwardError {
    /// Logs the error, and converts it to the error response for the client.
    pub(crate) fn report(&self, backend: &Backend, delivery: Delivery) -> ProxyError {
        tracing::info!(backend = backend.id, address = %backend.address, error = %self, "no response");
        match self {
            Self::NotConnected { .. } | Self::ConnectTimedOut(_) => ProxyError::Unreachable,
            Self::ResponseTimedOut(_) => ProxyError::TimedOut,
            // Report a revoked token as an interruption: a 410 would imply that the request was never sent.
            Self::Revoked => ProxyError::Interrupted,
            Self::Http(error) => {
                let mut cause = error.source();
                while let Some(error) = cause {
                    if let Some(BodyError::TooSlow(_)) = error.downcast_ref() {
                        return ProxyError::SlowBody;
                    }
                    cause = error.source();
                }
                let is_cut_off = delivery != Delivery::Repeatable || backend.ended.is_cancelled();
                if is_cut_off && !error.is_parse() { ProxyError::Interrupted } else { ProxyError::Invalid }
            }
        }
    }
}

/// Forwards `request`. Returns the response, and the connection if it can be reused after the body.
pub(crate) async fn forward(
    backend: &Backend,
    mut request: Request<RequestBody>,
    delivery: Delivery,
    limits: &Limits,
    undelivered: &Undelivered,
) -> Result<(Response<Incoming>, Option<Connection>), ForwardError> {
    let has_body = !request.body().is_end_stream();
    if has_body {
        request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    let is_once = delivery != Delivery::Repeatable;
    let is_repeatable = !is_once && matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    let take =
        || if is_once { backend.take_fresh_connection() } else { backend.take_connection(is_repeatable) };
    while !has_body && let Some(mut connection) = take() {
        let copy = is_repeatable.then(|| copy(&request));
        match answer(connection.sender.try_send_request(request), None, limits).await? {
            Ok(response) => return Ok((response, Some(connection))),
            Err(mut error) => {
                // Retry if the backend closed the pooled connection just as the request was sent.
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
    let pending = undelivered.begin(DeliveryStep::Connection, &backend.id, ProxyError::Unreachable);
    let connected = connect(backend, delivery, limits).await;
    let has_failed = connected.is_err() && !backend.ending().is_cancelled();
    pending.end(has_failed.then_some(ProxyError::Unreachable));
    let mut socket = match connected {
        Ok(stream) => Socket::new(stream, limits).until(backend.ended.clone()),
        Err(error) if error.kind() == io::ErrorKind::TimedOut && !is_once => {
            return Err(ForwardError::ConnectTimedOut(limits.connect));
        }
        Err(error) => return Err(ForwardError::NotConnected { error, request: Box::new(request) }),
    };
    socket.ignores_reset = has_body;
    let mut builder = http1::Builder::new();
    let (sender, driver) = builder.max_buf_size(BUFFER_BYTES_MAX).handshake(TokioIo::new(socket)).await?;
    let mut connection = Connection { sender, worker: thread::current().id() };
    // Abort the connection task if the request is dropped, or it would wait to send the rest of the body.
    let driver = driver.with_upgrades();
    let driver = AbortOnDropHandle::new(match has_body.then(closing::holder).flatten() {
        // Cancel the connection if the token is revoked, since an upload can outlast its response.
        Some(holder) => {
            tokio::spawn(async move { holder.closed.run_until_cancelled(driver).await.unwrap_or(Ok(())) })
        }
        None => tokio::spawn(driver),
    });
    let sent = answer(connection.sender.try_send_request(request), progress.as_deref(), limits).await?;
    let response = sent.map_err(|mut error| match error.take_message().map(Box::new) {
        Some(request) if is_once => {
            ForwardError::NotConnected { error: io::Error::other(error.into_error()), request }
        }
        _ => error.into_error().into(),
    })?;
    drop(driver.detach());
    Ok((response, (!has_body).then_some(connection)))
}

async fn connect(backend: &Backend, delivery: Delivery, limits: &Limits) -> io::Result<TcpStream> {
    let (within, gone) = match delivery {
        Delivery::Repeatable => (limits.connect, backend.ended.clone()),
        Delivery::Once { connect_within } => (limits.connect.min(connect_within), backend.ending()),
    };
    tokio::select! {
        biased;
        () = gone.cancelled() => Err(io::Error::other("the backend is ending or has ended")),
        connected = timeout(within, TcpStream::connect(backend.address)) => connected?,
    }
}

/// Waits for the response head. The timeout restarts whenever the backend reads part of the request body.
async fn answer<T>(
    response: impl Future<Output = T>,
    progress: Option<&Notify>,
    limits: &Limits,
) -> Result<T, ForwardError> {
    let mut response = pin!(response);
    loop {
        tokio::select! {
            biased;
            () = closing::closed() => return Err(ForwardError::Revoked),
            response = &mut response => return Ok(response),
            Some(()) = OptionFuture::from(progress.map(Notify::notified)) => {}
            () = sleep(limits.response) => return Err(ForwardError::ResponseTimedOut(limits.response)),
        }
    }
}

/// Clones a request that has no body.
fn copy(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}
