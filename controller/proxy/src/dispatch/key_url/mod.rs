//! Requests to a key's origin, `LABEL.KEY_DOMAIN`. They go to the key's backend, starting one if needed.
//!
//! Invariants:
//!
//! 1. A token's route is looked up only after [`Access::read`] has accepted the request's sender.
//! 2. A backend never gets the token, and cannot set the cookie.
//! 3. A request is written to at most one connection. Until then it can wait for the key's next backend.
//! 4. A request gives up after [`BACKENDS_MAX`] backends, since it may have started each of them.

mod access;
mod exchange;
pub(crate) mod named_host;
mod pages;
mod responses;
mod sender;

pub(crate) use access::Access;
pub(crate) use sender::navigates;

use crate::backend::forward::{Delivery, ForwardError, forward};
use crate::dispatch::relay::Relay;
use crate::dispatch::response_body::Content;
use crate::dispatch::{Answered, RequestContext};
use crate::http::cookie;
use crate::http::location::keep_on_proxy;
use crate::http::prefix::hide_other_tokens;
use crate::http::request;
use crate::http::request_body::RequestBody;
use crate::http::response::ProxyError;
use crate::proxy::Proxy;
use crate::routing::route::Route;
use crate::routing::slots::InUse;
use access::Action;
use exchange::Exchange;
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_api::delivery::DeliveryStep;
use hyper::Response;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// Backoff between attempts to connect to a backend that the controllers still consider ready.
const BACKOFF: Backoff = Backoff::from_ms(50, 1_000);
const BACKENDS_MAX: usize = 4;

pub(crate) async fn answer(context: RequestContext<'_>, mut parts: Parts, body: RequestBody) -> Answered {
    let RequestContext { proxy, from, hold, .. } = context;
    let host = request::host(&parts).map_err(ProxyError::BadRequest)?;
    let access = match Access::read(&parts, host.to_str().unwrap_or_default(), from.is_tls) {
        Err(ProxyError::NoToken) => {
            return Box::pin(named_host::answer_without_token(context, parts, body)).await;
        }
        access => access?,
    };
    let until = Instant::now() + hold;
    let exchange = Exchange { proxy, parts: &parts, access: &access, until };
    // Box this future, or it would enlarge the future of every other request.
    if !matches!(access.action, Action::Bearer | Action::Cookie)
        && let Some(response) = Box::pin(exchange.respond()).await?
    {
        return Ok(response.map(Content::own));
    }
    let found = KeyRoute::find(proxy, access.question(&access.token, access.verb), until).await?;
    if !found.route.allowed_origins.is_empty() && navigates(&parts) && !sender::is_for_tab(&parts) {
        responses::make_unconditional(&mut parts.headers);
    }
    let (mut response, route) = deliver(context, parts, body, found, host, access.target.clone()).await?;
    responses::isolate(&mut response, &access, &route.allowed_origins);
    Ok(response)
}

/// The route to a key's backend, and the state needed to look up a new route if that backend is unreachable.
pub(crate) struct KeyRoute {
    question: String,
    route: Arc<Route>,
    tried: usize,
    until: Instant,
}

impl KeyRoute {
    async fn find(proxy: &Proxy, question: String, until: Instant) -> Result<Self, ProxyError> {
        let mut tried = 0;
        let route = next_route(proxy, &question, until, None, &mut tried).await?;
        Ok(Self { question, route, tried, until })
    }
}

/// Forwards the request to the first backend that accepts it. Returns the response and that backend's route.
async fn deliver(
    RequestContext { proxy, from, record, .. }: RequestContext<'_>,
    mut parts: Parts,
    body: RequestBody,
    KeyRoute { question, mut route, mut tried, until }: KeyRoute,
    host: HeaderValue,
    target: PathAndQuery,
) -> Result<(Response<Content>, Arc<Route>), ProxyError> {
    let left = || until.saturating_duration_since(Instant::now());
    cookie::hide(&mut parts.headers);
    hide_other_tokens(&mut parts.headers, "");
    let (mut request, relay) = Relay::begin(parts, body, target, |parts, body| {
        request::prepare(parts, body, None, &route.headers, host.clone(), record.id.clone(), from);
    });
    let mut backoff = BACKOFF;
    loop {
        let backend = &route.backend;
        record.set_route(&route);
        let in_use = InUse::new(&route, &proxy.slots).ok_or(ProxyError::Busy)?;
        let delivery = Delivery::Once { connect_within: left() };
        request = match forward(backend, request, delivery, &proxy.limits, &proxy.undelivered).await {
            Ok(responded) => {
                let mut response = relay.finish(proxy, &route, responded, None, in_use, record).await?;
                keep_on_proxy(response.headers_mut(), &host, backend.address);
                return Ok((response, Arc::clone(&route)));
            }
            Err(ForwardError::NotConnected { request, .. }) => *request,
            Err(error) => return Err(error.report(backend, delivery)),
        };
        let pause = jittered(backoff.next_pause(), rand::random()).min(left());
        let _ = timeout(pause, backend.ending().cancelled()).await;
        drop(in_use);
        if left().is_zero() {
            return Err(ProxyError::NotReplaced);
        }
        // Enforce `BACKENDS_MAX`. If this backend is ending, count the replacement that a lookup may start.
        if tried + usize::from(backend.ending().is_cancelled()) > BACKENDS_MAX {
            return Err(ProxyError::Exited);
        }
        route = next_route(proxy, &question, until, Some(backend.id.as_str()), &mut tried).await?;
        // Replace the headers that the old route added. Both routes are for one token, so the names match.
        for (name, value) in &route.headers {
            request.headers_mut().insert(name, value.clone());
        }
    }
}

/// Waits for the route to the key's backend, retrying if the backend exits while it starts. Each lookup adds
/// one to `tried`, the request's count of backends, unless it finds `last`, the backend that was just tried.
async fn next_route(
    proxy: &Proxy,
    question: &str,
    until: Instant,
    last: Option<&str>,
    tried: &mut usize,
) -> Result<Arc<Route>, ProxyError> {
    let pending = proxy.undelivered.begin(DeliveryStep::Route, question, ProxyError::Starting);
    loop {
        let routed = proxy.route(question, until.saturating_duration_since(Instant::now())).await;
        *tried += usize::from(!routed.as_ref().is_ok_and(|route| Some(route.backend.id.as_str()) == last));
        if !matches!(routed, Err(ProxyError::Exited)) || *tried >= BACKENDS_MAX {
            pending.end(routed.as_ref().err().copied());
            return routed;
        }
    }
}
