//! Dispatches each request: to [`key_url`] if its host belongs to a key, or else by the token in its path.

mod access_log;
mod early_hints;
pub(crate) mod key_url;
mod relay;
mod response_body;

use crate::backend::Connection;
use crate::backend::forward::{Delivery, ForwardError, forward};
use crate::http::cookie_scope::KeyCookies;
use crate::http::prefix::{self, Prefix};
use crate::http::request::{self, Origin, REQUEST_ID, Refusal};
use crate::http::request_body::RequestBody;
use crate::http::response::{self, ProxyError};
use crate::http::trusted;
use crate::proxy::Proxy;
use crate::routing::route::Route;
use crate::routing::slots::InUse;
use access_log::{Record, request_id};
use holdfast_api::key_settings::belongs_to_cluster;
use holdfast_api::key_url::{host_name, is_key_host};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use key_url::named_host::{self, NamedHost};
use relay::Relay;
use response_body::{Content, ResponseBody};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The state of one request that its handlers share, whichever kind of URL it has.
pub(crate) struct RequestContext<'a> {
    proxy: &'a Arc<Proxy>,
    from: Origin,
    /// How long the request may wait for its route.
    hold: Duration,
    record: &'a mut Record,
}

type Answered = Result<Response<Content>, ProxyError>;

impl Proxy {
    /// Answers one request of a client. The guard `counted` is dropped at the end of the response.
    pub(crate) async fn answer<C>(
        self: Arc<Self>,
        request: Request<Incoming>,
        from: Origin,
        counted: C,
    ) -> Response<ResponseBody<C>> {
        let from = trusted::origin(&self.trusted_proxies, from, request.headers());
        let id = request_id(request.headers().get(REQUEST_ID));
        let (parts, body) = request.into_parts();
        let body = RequestBody::new(&parts, body, self.limits.client_silence, self.slots.lacks_connections());
        let mut record = Record::new(id, self.metrics.clone(), from.peer, &parts);
        let for_person = request::is_navigation(&parts);
        let hold = if for_person { self.limits.hold_navigation } else { self.limits.hold };
        let named = if request::named_host(&parts)
            .is_some_and(|host| is_key_host(host, &self.cluster) && !self.is_alias(host))
        {
            Ok(NamedHost::Private)
        } else if let Some(host) =
            named_host::candidate(&parts, &self.cluster).filter(|host| !self.is_alias(host))
        {
            // Box the lookup, or it would enlarge the future of every other request.
            Box::pin(named_host::find(&self, &parts, &host, hold)).await
        } else {
            Ok(NamedHost::Unknown)
        };
        let for_key = !matches!(named, Ok(NamedHost::Unknown));
        let is_displayed = for_key && key_url::navigates(&parts);
        record.for_key = named.is_ok() && for_key;
        let context = RequestContext { proxy: &self, from, hold, record: &mut record };
        let answered = match named {
            Ok(NamedHost::Unknown) => {
                let is_foreign = request::named_host(&parts).is_some_and(|host| self.is_foreign(host));
                // Route by the token in the path even if the host is outside the cluster, since its route may
                // allow that host. Return `UnknownHost` only if the token is missing or unknown.
                answer_by_token(context, parts, body).await.map_err(|own| match own {
                    ProxyError::BadRequest(Refusal::NoToken) | ProxyError::Unknown if is_foreign => {
                        ProxyError::UnknownHost
                    }
                    own => own,
                })
            }
            Ok(NamedHost::Private) => key_url::answer(context, parts, body).await,
            Ok(NamedHost::Public(route)) => named_host::answer_public(context, parts, body, route).await,
            Err(own) => Err(own),
        };
        if let Some(backend) = &record.backend {
            self.undelivered.responded(&record.key_id, backend, answered.as_ref().err().copied());
        }
        let mut response = answered.unwrap_or_else(|own| {
            // Send the error as HTML if the browser will display it, even after a form submission. With plain
            // text the browser requests the favicon, which would start the key's backend. A 503 for a form is
            // still plain text, since the HTML page reloads itself and would lose the form's data.
            let is_page = for_person || (is_displayed && own.status() != StatusCode::SERVICE_UNAVAILABLE);
            own.response(is_page, for_key).map(Content::own)
        });
        if !for_key {
            response::allow_other_origins(response.headers_mut());
        }
        record.answered(response.status());
        response::add_general_headers(response.headers_mut(), record.id.clone());
        response.map(|content| ResponseBody::new(content, record, counted))
    }

    /// Returns whether `host` is an alias of the cluster, or a subdomain of one.
    fn is_alias(&self, host: &str) -> bool {
        self.aliases.read().iter().any(|alias| belongs_to_cluster(&host_name(host), alias))
    }

    /// Returns whether `host` is a DNS name that does not belong to the cluster.
    fn is_foreign(&self, host: &str) -> bool {
        if host == self.cluster {
            return false;
        }
        let name = host_name(host);
        let is_address = name.starts_with('[') || name.parse::<IpAddr>().is_ok();
        !is_address && !belongs_to_cluster(&name, &host_name(&self.cluster)) && !self.is_alias(host)
    }

    /// Forwards a request. If the connect fails, looks the route up again, since the backend may have ended.
    async fn forward(
        &self,
        token: &str,
        route: &Route,
        until: Instant,
        request: Request<RequestBody>,
    ) -> Result<(Response<Incoming>, Option<Connection>), ProxyError> {
        let mut sent =
            forward(&route.backend, request, Delivery::Repeatable, &self.limits, &self.undelivered).await;
        if let Err(ForwardError::NotConnected { request, .. }) = sent {
            self.routes().forget(token);
            let again = self.route(token, until.saturating_duration_since(Instant::now())).await?;
            if again.backend.id != route.backend.id {
                return Err(ProxyError::Ended);
            }
            sent = forward(&again.backend, *request, Delivery::Repeatable, &self.limits, &self.undelivered)
                .await;
        }
        sent.map_err(|error| error.report(&route.backend, Delivery::Repeatable))
    }
}

/// Answers a request whose host belongs to no key: `/ready`, a redirect, or a `/TOKEN/` URL.
async fn answer_by_token(context: RequestContext<'_>, mut parts: Parts, body: RequestBody) -> Answered {
    let RequestContext { proxy, from, hold, record } = context;
    if let Some(to) = prefix::redirect_under_token(&parts) {
        // Redirect with 307, which preserves the method and the body.
        return Ok(response::redirect(StatusCode::TEMPORARY_REDIRECT, to).map(Content::own));
    }
    if parts.uri.path() == "/ready" {
        return Err(if proxy.is_ready() { ProxyError::Ready } else { ProxyError::NotReady });
    }
    if parts.uri.path() == "/"
        && let Some(to) = &proxy.root_redirect
    {
        return Ok(response::redirect(StatusCode::MOVED_PERMANENTLY, to.clone()).map(Content::own));
    }
    let host = request::host(&parts).map_err(ProxyError::BadRequest)?;
    let uri = parts.uri.clone();
    let (token, target) = request::split_target(&uri).map_err(ProxyError::BadRequest)?;
    request::check_service_worker(&parts).map_err(ProxyError::BadRequest)?;
    let until = Instant::now() + hold;
    let route = proxy.route(token, hold).await?;
    if !route.allows_host(&host)
        && !proxy.aliases.read().iter().any(|alias| route.allows_host_of(alias, &host))
    {
        return Err(ProxyError::WrongHost);
    }
    record.set_route(&route);

    let cookies = KeyCookies::filter(&mut parts.headers, &route.key_id, token, uri.path());
    let (request, relay) = Relay::begin(parts, body, target, |parts, body| {
        prefix::hide_other_tokens(&mut parts.headers, token);
        request::prepare(parts, body, Some(token), &route.headers, host.clone(), record.id.clone(), from);
    });
    let in_use = InUse::new(&route, &proxy.slots).ok_or(ProxyError::Busy)?;
    let responded = proxy.forward(token, &route, until, request).await?;
    let mut response = relay.finish(proxy, &route, responded, Some(token), in_use, record).await?;
    Prefix::new(token, &host, from.is_tls, route.backend.address).add_to(response.headers_mut());
    cookies.confine(response.headers_mut());
    Ok(response)
}
