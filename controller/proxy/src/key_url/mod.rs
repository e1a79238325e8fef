//! Requests to a key's own origin, `LABEL.KEY_DOMAIN`. They go to whichever backend holds the key, and start one if none does.
//!
//! Invariants:
//!
//! 1. A token is looked up only after [`Access::read`] has accepted where the request comes from.
//! 2. A backend never gets the token, and cannot set the cookie.
//! 3. A request is written to at most one connection. Until then it can wait for the key's next backend.
//! 4. A request gives up after [`BACKENDS_MAX`] backends, since it may have started each of them.

mod access;
mod responses;

pub(crate) use access::{Access, navigates};

use crate::access_log::Record;
use crate::backend::InUse;
use crate::backend_request::{Delivery, ForwardError, forward};
use crate::body::Content;
use crate::cookie;
use crate::interim_responses::Relay;
use crate::prefix::hide_other_tokens;
use crate::proxy::Proxy;
use crate::request::{self, Origin};
use crate::request_body::RequestBody;
use crate::response::Own;
use crate::route::Route;
use crate::route_table::{Found, Valid};
use access::Via;
use bytes::Bytes;
use holdfast_api::backoff::{Backoff, jittered};
use hyper::Response;
use hyper::http::request::Parts;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Pauses between attempts to connect to a backend that the controllers still take for ready.
const BACKOFF: Backoff = Backoff::from_ms(50, 1_000);
/// Most backends that one request tries to connect to.
const BACKENDS_MAX: usize = 4;

pub(crate) async fn answer(
    proxy: &Arc<Proxy>,
    mut parts: Parts,
    body: RequestBody,
    from: Origin,
    hold: Duration,
    record: &mut Record,
) -> Result<Response<Content>, Own> {
    let host = request::host(&parts).map_err(Own::BadRequest)?;
    let access = Access::read(&parts, host.to_str().unwrap_or_default(), from.is_tls)?;
    if let Via::Exchange { replaces } = &access.via {
        return Ok(exchange(proxy, &access, replaces.as_deref(), hold).await?.map(Content::own));
    }
    let (question, until) = (access.question(&access.token, true), Instant::now() + hold);
    let left = || until.saturating_duration_since(Instant::now());
    let mut tried = 0;
    let mut route = next_route(proxy, &question, until, None, &mut tried).await?;
    cookie::hide(&mut parts.headers);
    hide_other_tokens(&mut parts.headers, "");
    let (mut request, relay) = Relay::begin(parts, body, access.target, |parts, body| {
        request::prepare(parts, body, None, &route, host, record.id.clone(), from);
    });
    let mut backoff = BACKOFF;
    loop {
        let backend = &route.backend;
        record.set_backend(&backend.id);
        let in_use = InUse::new(backend.clone(), &proxy.places).ok_or(Own::Busy)?;
        let delivery = Delivery::Once { connect_within: left() };
        request = match forward(backend, request, delivery, &proxy.limits).await {
            Ok(responded) => {
                let mut response = relay.finish(proxy, &route, responded, None, in_use, record).await?;
                responses::isolate(&mut response, &access.via);
                return Ok(response);
            }
            Err(ForwardError::NotConnected { request, .. }) => *request,
            Err(error) => return Err(error.report(backend, delivery)),
        };
        let pause = jittered(backoff.next_pause(), rand::random()).min(left());
        let _ = timeout(pause, backend.ending().cancelled()).await;
        drop(in_use);
        if left().is_zero() {
            return Err(Own::NotReplaced);
        }
        // Once this backend is ending, asking for the route starts one more.
        if tried + usize::from(backend.ending().is_cancelled()) > BACKENDS_MAX {
            return Err(Own::Exited);
        }
        route = next_route(proxy, &question, until, Some(backend.id.as_str()), &mut tried).await?;
        // The token is the same, so the names of these headers are too.
        for (name, value) in &route.headers {
            request.headers_mut().insert(name, value.clone());
        }
    }
}

/// Waits for the key's backend. `tried` counts each one other than `last`, also those that exit before they can be routed to.
async fn next_route(
    proxy: &Proxy,
    question: &str,
    until: Instant,
    last: Option<&str>,
    tried: &mut usize,
) -> Result<Arc<Route>, Own> {
    loop {
        let routed = proxy.route(question, until.saturating_duration_since(Instant::now())).await;
        *tried += usize::from(!routed.as_ref().is_ok_and(|route| Some(route.backend.id.as_str()) == last));
        if !matches!(routed, Err(Own::Exited)) || *tried >= BACKENDS_MAX {
            return routed;
        }
    }
}

/// Exchanges the token of a navigation for the cookie. This starts nothing.
async fn exchange(
    proxy: &Proxy,
    access: &Access,
    replaces: Option<&str>,
    hold: Duration,
) -> Result<Response<Bytes>, Own> {
    let new = check(proxy, access, &access.token, hold).await?;
    if let Some(old) = replaces {
        match check(proxy, access, old, hold).await {
            Ok(old) if old.user != new.user => {
                return Ok(responses::confirmation(old.user.as_deref(), new.user.as_deref()));
            }
            // The old token may still be valid.
            Err(own) if own.status().is_server_error() => return Err(own),
            Ok(_) | Err(_) => {}
        }
    }
    responses::exchanged(access, new.expires_in_ms)
}

async fn check(proxy: &Proxy, access: &Access, token: &str, hold: Duration) -> Result<Valid, Own> {
    match proxy.look_up(&access.question(token, false), hold).await? {
        Found::Valid(valid) => Ok(valid),
        Found::Route(_) => Err(Own::Gone),
    }
}
