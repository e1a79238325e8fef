//! The steps around forwarding that all routes share: upgrades, early hints and waiting for file saves.

use crate::backend::Connection;
use crate::closing;
use crate::dispatch::access_log::Record;
use crate::dispatch::early_hints::EarlyHints;
use crate::dispatch::response_body::{BackendBody, Content};
use crate::http::request;
use crate::http::request_body::RequestBody;
use crate::http::response::{self, ProxyError};
use crate::proxy::Proxy;
use crate::routing::route::Route;
use crate::routing::slots::InUse;
use crate::saves::gate::Gate;
use crate::saves::held_body::{HeldBody, Pace};
use crate::saves::held_stream::HeldUpgrade;
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::{request::Parts, uri::PathAndQuery};
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode, Uri};
use std::future::poll_fn;
use std::sync::Arc;

/// The state kept from a forwarded request until its response arrives.
pub(crate) struct Relay {
    method: Method,
    client: Option<OnUpgrade>,
    hints: EarlyHints,
}

impl Relay {
    /// Builds the request for the backend. `prepare` rewrites its headers.
    pub(crate) fn begin(
        mut parts: Parts,
        body: RequestBody,
        target: PathAndQuery,
        prepare: impl FnOnce(&mut Parts, &RequestBody),
    ) -> (Request<RequestBody>, Self) {
        // Never upgrade a request with a body, since `forward` sends it with `Connection: close`.
        let protocol = if body.is_end_stream() { request::upgrade(&parts) } else { None };
        let client = protocol.is_some().then(|| parts.extensions.remove::<OnUpgrade>()).flatten();
        prepare(&mut parts, &body);
        if let Some(protocol) = protocol {
            add_upgrade(&mut parts.headers, protocol);
        }
        parts.uri = Uri::from(target);
        let method = parts.method.clone();
        let mut request = Request::from_parts(parts, body);
        let hints = EarlyHints::collect(&mut request);
        (request, Self { method, client, hints })
    }

    /// Builds the client's response, after saving the backend's files if needed. `token` is from the URL.
    pub(crate) async fn finish(
        self,
        proxy: &Arc<Proxy>,
        route: &Route,
        (response, connection): (Response<Incoming>, Option<Connection>),
        token: Option<&str>,
        in_use: InUse,
        record: &Record,
    ) -> Result<Response<Content>, ProxyError> {
        let (mut parts, body) = response.into_parts();
        let protocol = parts.headers.get(header::UPGRADE).cloned();
        self.hints.add_to(&mut parts.headers);
        response::prepare(&mut parts, &self.method, token, &in_use.backend.id);
        let is_read = matches!(self.method, Method::GET | Method::HEAD | Method::OPTIONS);
        let waits = route.saves_always || !is_read;
        let mut response = if parts.status == StatusCode::SWITCHING_PROTOCOLS {
            let backend = parts.extensions.remove::<OnUpgrade>();
            let (Some(client), Some(backend), Some(protocol)) = (self.client, backend, protocol) else {
                tracing::info!(id = ?record.id, backend = in_use.backend.id, "unrequested protocol upgrade");
                return Err(ProxyError::Invalid);
            };
            let mut gate = if waits { new_gate(proxy, route) } else { None };
            if let Some(gate) = &mut gate {
                gate.cover();
                unless_revoked(poll_fn(|cx| gate.poll_save(cx).map_err(ProxyError::from))).await?;
            }
            let is_websocket = protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
            add_upgrade(&mut parts.headers, protocol);
            let gate = if route.saves_always { gate } else { None };
            let mut response = Response::new(Content::own(""));
            if gate.is_some() {
                response.extensions_mut().insert(HeldUpgrade);
            }
            proxy.spawn_tunnel(client, backend, is_websocket, gate, in_use);
            response
        } else {
            let body = BackendBody::new(body, connection, in_use);
            let gate = if waits { new_gate(proxy, route) } else { None };
            let pace = if route.saves_always { Pace::Prompt } else { Pace::Batched };
            Response::new(match gate {
                // Box this future, or it would enlarge the future of every other request.
                Some(gate) => Content::Held(Box::new(
                    unless_revoked(Box::pin(HeldBody::hold_head(body, *gate, pace))).await?,
                )),
                None => Content::Backend(body),
            })
        };
        *response.status_mut() = parts.status;
        *response.headers_mut() = parts.headers;
        Ok(response)
    }
}

/// Returns a buffer that holds a response until the backend's files are saved, if the route requires that.
fn new_gate<T>(proxy: &Proxy, route: &Route) -> Option<Box<Gate<T>>> {
    let writer = route.writer.clone()?;
    Some(Box::new(Gate::new(proxy.saves.clone(), writer, route.backend.clone())))
}

/// Awaits a response head that is `held` for a file save, but fails if the request's token is revoked.
async fn unless_revoked<T>(held: impl Future<Output = Result<T, ProxyError>>) -> Result<T, ProxyError> {
    tokio::select! {
        held = held => held,
        () = closing::closed() => Err(ProxyError::NotSaved),
    }
}

fn add_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
}
