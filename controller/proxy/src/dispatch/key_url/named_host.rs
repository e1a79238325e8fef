//! Requests to a key's host name. A public host name needs no token; a private one works like a key URL.

use super::{KeyRoute, deliver, responses};
use crate::dispatch::{Answered, RequestContext};
use crate::http::request::{self, Refusal};
use crate::http::request_body::RequestBody;
use crate::http::response::ProxyError;
use crate::proxy::Proxy;
use crate::routing::route_table::Found;
use holdfast_api::key_settings::{belongs_to_cluster, is_host_name};
use holdfast_api::key_url::{Question, Verb, host_name, is_key_host};
use hyper::http::request::Parts;
use std::time::Duration;
use tokio::time::Instant;

/// How long a request for `/ready` waits for the lookup of its host name. Unless the host turns out to be a
/// key's, the proxy answers the request itself, since a load balancer's health check can use any host name.
const READY_WAIT: Duration = Duration::from_millis(500);

pub(crate) enum NamedHost {
    Unknown,
    Private,
    Public(KeyRoute),
}

/// Returns the request's host, if it could be a key's host name.
pub(crate) fn candidate(parts: &Parts, cluster: &str) -> Option<String> {
    let named = request::named_host(parts).filter(|named| *named != cluster)?;
    Some(host_name(named)).filter(|host| is_host_name(host) && !belongs_to_cluster(host, &host_name(cluster)))
}

/// Looks up the key that owns `host`. If the host is public, starts the key's backend and waits for it.
pub(crate) async fn find(
    proxy: &Proxy,
    parts: &Parts,
    host: &str,
    hold: Duration,
) -> Result<NamedHost, ProxyError> {
    let is_connected = proxy.routes().is_connected;
    if proxy.private_hosts.has(host, is_connected) {
        return Ok(NamedHost::Private);
    }
    let question = |verb| Question { verb, host, token: "" }.to_string();
    if parts.uri.path() == "/ready" {
        let is_keys = proxy.is_ready()
            && matches!(
                proxy.look_up(&question(Verb::Check), READY_WAIT).await,
                Ok(Found::Valid(_)) | Err(ProxyError::NoToken)
            );
        if !is_keys {
            return Ok(NamedHost::Unknown);
        }
    }
    let found = match KeyRoute::find(proxy, question(Verb::Start), Instant::now() + hold).await {
        Ok(route) => NamedHost::Public(route),
        Err(ProxyError::NoToken) => NamedHost::Private,
        Err(ProxyError::Unknown) => NamedHost::Unknown,
        Err(own) => return Err(own),
    };
    proxy.private_hosts.set(host, matches!(found, NamedHost::Private));
    Ok(found)
}

/// Serves a tokenless request to `LABEL.KEY_DOMAIN` if that is a key's public host name, or else refuses it.
pub(super) async fn answer_without_token(
    context: RequestContext<'_>,
    parts: Parts,
    body: RequestBody,
) -> Answered {
    let RequestContext { proxy, hold, .. } = context;
    let host = candidate(&parts, &proxy.cluster).filter(|host| is_key_host(host, &proxy.cluster));
    let host = host.ok_or(ProxyError::NoToken)?;
    let found = find(proxy, &parts, &host, hold).await?;
    let NamedHost::Public(route) = found else { return Err(ProxyError::NoToken) };
    answer_public(context, parts, body, route).await
}

/// Forwards a request to a public host. The application has its own login, so only the proxy's own headers
/// and cookies are protected.
pub(crate) async fn answer_public(
    context: RequestContext<'_>,
    parts: Parts,
    body: RequestBody,
    route: KeyRoute,
) -> Answered {
    let host = request::host(&parts).map_err(ProxyError::BadRequest)?;
    let target = parts.uri.path_and_query().cloned();
    let target = target.filter(|it| it.path().starts_with('/') && !request::leads_above_root(it.path()));
    let target = target.ok_or(ProxyError::BadRequest(Refusal::AboveRoot))?;
    let (mut response, _) = deliver(context, parts, body, route, host, target).await?;
    responses::protect_cookies(response.headers_mut());
    Ok(response)
}
