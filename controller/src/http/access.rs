//! Authorises requests by role and origin, and writes the audit log.
//!
//! Every listener goes through [`guard`], even while the controller waits for membership or disk space.

use super::args::ReadBody;
use super::authentication::{KnownTokens, Refused, find_bootstrap};
use super::browsers::{OwnOrigins, check_body};
use super::caller::Caller;
use super::cluster_name::ClusterName;
use super::endpoints::{self, Endpoint, Users};
use super::request_log::{NamedRequest, with_id};
use crate::app::{App, http_client};
use crate::error::Failure;
use crate::limits::large_requests::{may_be_large, serve_throttled};
use crate::limits::pace::Paces;
use crate::limits::transfers::is_object_path;
use crate::reporting::audit::{Act, AuditLog, shown_body};
use crate::reporting::metrics::Metrics;
use crate::secrets::ids;
use crate::server::listener::FromOwner;
use crate::settings::config::{Access, Settings};
use axum::body::HttpBody;
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_LENGTH,
    CONTENT_TYPE, EXPECT, HeaderName, WWW_AUTHENTICATE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use holdfast_api::headers::remove_connection_headers;
use holdfast_api::{AccessRole, ApiErrorKind, batch, bulk, exec};
use holdfast_client::ClientTls;
use holdfast_logging::abridged;
use serde_json::json;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Header that passes the requested path to the `--forward-auth` service.
const ORIGINAL_PATH: &str = "x-original-path";
/// The paths below `/machine` that take a join token. Their bodies hold a secret.
const JOIN_PATHS: [&str; 2] = ["/machine/join", "/machine/check"];
/// The path of machines' status reports. Not audited, since they are frequent and change nothing.
const REPORT_PATH: &str = "/machine/report";
/// Maximum length of method, path and query in the audit log. Fits the longest percent-encoded key name.
const TARGET_BYTES_MAX: usize = 8 * 1024;
/// The audited outcome of a request that got no response.
const UNKNOWN_OUTCOME: &str = "unknown: the connection ended before the response";

struct Guard {
    paces: Paces,
    own: OwnOrigins,
    rule: Rule,
    endpoints: Arc<[Endpoint]>,
    protects_metrics: bool,
    audit: AuditLog,
    metrics: Metrics,
    /// The application state, or `None` while no replica runs.
    app: Option<App>,
    cluster: Option<ClusterName>,
}

/// The access mode for `/ctrl`.
enum Rule {
    Open,
    Owner,
    Forward {
        service: reqwest::Client,
        url: reqwest::Url,
    },
    Tokens(Arc<KnownTokens>),
    /// No replica runs yet. Only the token in this file is accepted, and only to form a cluster.
    Bootstrap(Option<PathBuf>),
}

/// Throttles and authorises requests, and allows CORS for `/pub`. `app` is set if a replica runs.
pub fn guard(paths: Router, endpoints: Arc<[Endpoint]>, settings: &Settings, app: Option<&App>) -> Router {
    let rule = match (&settings.access, app) {
        (Access::Open, _) => Rule::Open,
        (Access::Owner, _) => Rule::Owner,
        (Access::Forward(url), _) => {
            Rule::Forward { service: service(settings.controllers_tls.as_ref()), url: url.clone() }
        }
        (Access::Tokens { .. }, Some(app)) => Rule::Tokens(Arc::new(KnownTokens::new(app.store.clone()))),
        (Access::Tokens { bootstrap_file: file }, None) => Rule::Bootstrap(file.clone()),
    };
    let guard = Guard {
        paces: Paces::of_this_runtime(),
        own: OwnOrigins::new(settings),
        rule,
        endpoints,
        protects_metrics: settings.protects_metrics,
        audit: AuditLog::start(settings.audit_log.clone()),
        metrics: app.map(|app| app.metrics.clone()).unwrap_or_default(),
        app: app.cloned(),
        cluster: app.and_then(ClusterName::of),
    };
    // Use a single layer, since axum clones and boxes the inner layers for every request.
    let guard = Arc::new(guard);
    paths.layer(from_fn(move |request, next| admitted(guard.clone(), request, next)))
}

/// Adds throttling, and CORS for `/pub`, to `paths`, without any authorisation.
pub fn open(paths: Router) -> Router {
    let paces = Arc::new(Paces::of_this_runtime());
    paths.layer(from_fn(move |request: Request, next: Next| {
        let paces = paces.clone();
        async move {
            paces.begin(&request).await;
            allow_any_origin(request, |request| next.run(request)).await
        }
    }))
}

async fn admitted(guard: Arc<Guard>, request: Request, next: Next) -> Response {
    guard.paces.begin(&request).await;
    let is_large = may_be_large(&request);
    let serve = |request| allow_any_origin(request, |request| authorised(&guard, request, next));
    if is_large { Box::pin(serve_throttled(request, serve)).await } else { serve(request).await }
}

fn service(tls: Option<&ClientTls>) -> reqwest::Client {
    http_client(tls, FORWARD_TIMEOUT, Some(FORWARD_TIMEOUT))
}

async fn authorised(guard: &Guard, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    if let Some(refusal) = guard.cluster.as_ref().and_then(|cluster| cluster.refusal(&parts.headers)) {
        return guard.finish(None, refusal);
    }
    let (caller, endpoint) = match authorise(guard, &parts, !body.is_end_stream()).await {
        Ok(decided) => decided,
        Err(refused) => return guard.finish(None, refused.into_response()),
    };
    // Reject a GET with a body, except for the `{}` or `null` that some HTTP libraries add.
    if endpoint.is_some() && parts.method == Method::GET && body.size_hint().lower() > "null".len() as u64 {
        let refusal = Failure::invalid("body", "is not read in a GET; give its fields as query parameters");
        return guard.finish(None, refusal.into_response());
    }
    parts.extensions.insert(caller.clone());
    if let Rule::Tokens(known) = &guard.rule {
        parts.extensions.insert(known.clone());
    }
    let role = caller.token().map(|token| token.grant.role);
    let request = Request::from_parts(parts, body);
    let named = endpoint.and(guard.app.as_ref()).and_then(|_| NamedRequest::of(&request));
    let is_audited = endpoint.is_some_and(|endpoint| endpoint.users.are_audited())
        || (caller.machine.is_some()
            && request.method() != Method::GET
            && request.uri().path() != REPORT_PATH);
    let mut response = if is_audited {
        Box::pin(audited(guard.audit.clone(), caller, request, next)).await
    } else {
        next.run(request).await
    };
    if let Some(named) = named {
        response = named.log(response);
    }
    if let Some(app) = &guard.app {
        super::add_leader_headers(app, &mut response);
    }
    guard.finish(role, response)
}

impl Guard {
    /// Counts the response in the metrics, and adds the cluster id header.
    fn finish(&self, role: Option<AccessRole>, mut response: Response) -> Response {
        if let Some(cluster) = &self.cluster {
            cluster.add_to(&mut response);
        }
        self.metrics.answered(role, response.status(), response.extensions().get().copied());
        response
    }
}

/// An administrative request's audit entry. It is written on drop, even if the client disconnects.
struct AuditGuard {
    audit: AuditLog,
    caller: Caller,
    address: Option<String>,
    what: String,
    outcome: String,
    request_id: String,
    body: ReadBody,
}

impl AuditGuard {
    fn new(audit: AuditLog, caller: Caller, request: &Parts) -> Self {
        let from = request.extensions.get::<ConnectInfo<SocketAddr>>();
        Self {
            audit,
            caller,
            address: from.map(|ConnectInfo(from)| from.ip().to_canonical().to_string()),
            what: abridged(&format!("{} {}", request.method, request.uri), TARGET_BYTES_MAX).into_owned(),
            outcome: UNKNOWN_OUTCOME.to_owned(),
            request_id: holdfast_api::request_id::of(&request.headers)
                .map_or_else(ids::request, str::to_owned),
            body: ReadBody::default(),
        }
    }
}

impl Drop for AuditGuard {
    fn drop(&mut self) {
        // Omit bodies that may hold secrets: those of certain paths, and all invalid ones.
        let has_secrets = ["/ctrl/templates/", "/ctrl/key/env", "/ctrl/certificates"]
            .iter()
            .chain(&JOIN_PATHS)
            .any(|path| self.what.contains(path));
        let is_invalid = self.outcome == format!("{:?}", ApiErrorKind::InvalidRequest);
        let body = if has_secrets || is_invalid { None } else { self.body.0.get() };
        // Omit the query of a refused request: it may hold a token's secret in place of its name.
        let is_refused = !["ok", UNKNOWN_OUTCOME].contains(&self.outcome.as_str());
        let what = self.what.split_once('?').filter(|_| is_refused).map_or(&*self.what, |(path, _)| path);
        self.audit.record(&Act {
            who: self.caller.name(),
            address: self.address.as_deref(),
            what,
            outcome: &self.outcome,
            request_id: &self.request_id,
            body: shown_body(body.map_or(&[], |body| body.as_ref())),
        });
    }
}

async fn audited(audit: AuditLog, caller: Caller, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let mut act = AuditGuard::new(audit, caller, &parts);
    parts.extensions.insert(act.body.clone());
    let response = next.run(Request::from_parts(parts, body)).await;
    let refused = response.extensions().get::<ApiErrorKind>();
    act.outcome = refused.map_or_else(|| "ok".to_owned(), |kind| format!("{kind:?}"));
    with_id(response, &act.request_id)
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        match self {
            // Omit the body's `kind` field: Plane's client detects a 401 only if it cannot parse the body.
            Self::Unauthorized(message) => {
                let body =
                    json!({"id": ids::error_id(), "code": ApiErrorKind::Unauthorized, "message": message});
                let headers = [(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))];
                (StatusCode::UNAUTHORIZED, headers, Json(body)).into_response()
            }
            Self::Recorded(failure, request_id) => with_id(failure.into_response(), &request_id),
            Self::Other(failure) => failure.into_response(),
        }
    }
}

fn below_ctrl(path: &str) -> Option<&str> {
    match path.strip_prefix("/ctrl")? {
        "" => Some("/"),
        rest => rest.starts_with('/').then_some(rest),
    }
}

/// Authorises a request, which happens nowhere else. Returns the caller and the `/ctrl` endpoint.
async fn authorise<'a>(
    guard: &'a Guard,
    request: &Parts,
    has_body: bool,
) -> Result<(Caller, Option<&'a Endpoint>), Refused> {
    let path = request.uri.path();
    let below = match below_ctrl(path) {
        Some(below) => below,
        None if path == "/metrics" && guard.protects_metrics => path,
        None if let (true, Rule::Tokens(known)) = (path.starts_with("/machine/"), &guard.rule) => {
            let machine = Box::pin(known.find_machine(&request.headers, JOIN_PATHS.contains(&path))).await?;
            return Ok((machine.into(), None));
        }
        None => return Ok((Caller::default(), None)),
    };
    guard.own.check_origin(&request.headers)?;
    // The readiness probe needs no token and accepts any `Host`.
    if below == "/ready" {
        return Ok((Caller::default(), None));
    }
    let is_metrics = path == "/metrics";
    let endpoint = if is_metrics { Ok(None) } else { endpoints::find(&guard.endpoints, request) };
    let users = match &endpoint {
        Ok(Some(endpoint)) => endpoint.users,
        // Require a token for metrics, except before the replica runs, since tokens cannot be looked up then.
        _ if is_metrics && !matches!(guard.rule, Rule::Bootstrap(_)) => Users::ReadersOfAll,
        // Any caller may learn that a path or method does not exist.
        _ => Users::All,
    };
    let caller = match &guard.rule {
        Rule::Owner if request.extensions.get::<FromOwner>().is_none() => {
            let message = "this controller serves only the user who runs it: connect as that user, or run a controller \
                           with --auth tokens";
            return Err(Failure::forbidden(message).into());
        }
        Rule::Open | Rule::Owner => {
            guard.own.check_host(request)?;
            Caller::default()
        }
        Rule::Forward { .. } if path == batch::PATH => {
            let message = "the --forward-auth service decides by path, so each call must use its plain route";
            return Err(Failure::forbidden(message).into());
        }
        Rule::Forward { service, url } => {
            Box::pin(ask(service, url, &request.method, forwarded(&request.headers, below))).await?;
            // Show templates' secrets only to callers that may download a backup, which contains them anyway.
            let shows_templates = below.starts_with("/templates")
                && (matches!(request.method, Method::GET | Method::HEAD) || below.ends_with("/rollback"));
            let mut caller = Caller::without_secrets();
            if shows_templates {
                match Box::pin(ask(service, url, &Method::GET, forwarded(&request.headers, "/snapshot")))
                    .await
                {
                    Ok(()) => caller = Caller::default(),
                    Err(Refused::Unauthorized(_)) => {}
                    Err(unavailable) => return Err(unavailable),
                }
            }
            caller
        }
        Rule::Tokens(known) => {
            let token = known.find(&request.headers, users).await?;
            if let Err(failure) = users.check_role(&token.grant, &request.method, path) {
                if !users.are_audited() {
                    return Err(failure.into());
                }
                let mut act = AuditGuard::new(guard.audit.clone(), token.into(), request);
                act.outcome = format!("{:?}", failure.kind);
                return Err(Refused::Recorded(failure, act.request_id.clone()));
            }
            token.into()
        }
        // Require no token for paths open to all roles: without a replica, they only say why none is running.
        Rule::Bootstrap(_) if users == Users::All => Caller::default(),
        Rule::Bootstrap(file) => find_bootstrap(&request.headers, file.as_deref()).await?.into(),
    };
    let endpoint = endpoint?;
    if let Some(endpoint) = endpoint {
        endpoint.check_caller(&caller)?;
        endpoint.parameters.check(&request.uri)?;
    } else if users != Users::All {
        caller.check_template(None)?;
    }
    // Exempt uploads of store objects from the JSON content-type check, since browsers preflight every PUT.
    let is_object = request.method == Method::PUT && is_object_path(path);
    // Exempt binary exec input from the JSON check, since its content type also forces a CORS preflight.
    let is_bulk = endpoint.is_some_and(|endpoint| endpoint.path == exec::INPUT_PATH)
        && request.headers.get(CONTENT_TYPE).is_some_and(|declared| declared == bulk::MEDIA_TYPE);
    if has_body && !is_object && !is_bulk {
        check_body(&request.headers)?;
    }
    Ok((caller, endpoint))
}

/// Asks the `--forward-auth` service whether to allow a request.
async fn ask(
    service: &reqwest::Client,
    url: &reqwest::Url,
    method: &Method,
    headers: HeaderMap,
) -> Result<(), Refused> {
    let ask = || service.request(method.clone(), url.clone()).headers(headers.clone()).send();
    let mut asked = ask().await;
    // Retry once, since the service may have closed a pooled connection.
    if asked.as_ref().is_err_and(|error| !error.is_connect() && !error.is_timeout()) {
        asked = ask().await;
    }
    match asked {
        Ok(answer) if answer.status().is_success() => Ok(()),
        Ok(_) => Err(Refused::Unauthorized("the --forward-auth service denied this request")),
        Err(error) => {
            let error = error.without_url();
            tracing::warn!(%error, "the service of --forward-auth did not answer");
            let message = "the --forward-auth service is unavailable; nothing was done";
            let failure = Failure::internal(message);
            Err(Failure { status: Some(StatusCode::BAD_GATEWAY), ..failure }.into())
        }
    }
}

fn forwarded(headers: &HeaderMap, path: &str) -> HeaderMap {
    let is_reserved = |name: &HeaderName| {
        // Ignore punctuation, since CGI and WSGI treat `x_original_path` as the same header.
        let letters = name.as_str().bytes().filter(u8::is_ascii_alphanumeric);
        letters.eq(ORIGINAL_PATH.bytes().filter(u8::is_ascii_alphanumeric))
    };
    let kept = headers.iter().filter(|(name, _)| !is_reserved(name));
    let mut forwarded: HeaderMap = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    remove_connection_headers(&mut forwarded);
    // The service gets no body, so remove the headers that announce one.
    forwarded.remove(CONTENT_LENGTH);
    forwarded.remove(EXPECT);
    if let Ok(path) = HeaderValue::from_bytes(path.as_bytes()) {
        forwarded.insert(ORIGINAL_PATH, path);
    }
    forwarded
}

/// Handles CORS, so that scripts of any origin can use `/pub`.
async fn allow_any_origin<F: Future<Output = Response>>(
    request: Request,
    next: impl FnOnce(Request) -> F,
) -> Response {
    if !request.uri().path().starts_with("/pub/") {
        return next(request).await;
    }
    let is_preflight = request.method() == Method::OPTIONS;
    let mut response = if is_preflight { StatusCode::OK.into_response() } else { next(request).await };
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    if is_preflight {
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET,POST"));
        let allowed = "content-type,authorization,last-event-id";
        headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(allowed));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::listener::{Limits, serve};
    use axum::routing::get;
    use holdfast_tls::{ServerFiles, ServerTls};
    use std::time::SystemTime;
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    #[test]
    fn only_what_is_below_ctrl_must_be_allowed() {
        for (path, below) in [
            ("/ctrl/status", Some("/status")),
            ("/ctrl/c/x:1/proxy-socket", Some("/c/x:1/proxy-socket")),
            ("/ctrl/ready/", Some("/ready/")),
            ("/ctrl//ready", Some("//ready")),
            ("/ctrl", Some("/")),
            ("/ctrl/ready", Some("/ready")),
            ("/ctrlx", None),
            ("/metrics", None),
            ("/pub/health", None),
        ] {
            assert_eq!(below_ctrl(path), below, "{path}");
        }
    }

    #[test]
    fn headers_of_the_connection_and_of_the_body_are_not_forwarded() {
        let headers = [
            ("authorization", "Bearer x"),
            ("host", "h"),
            ("connection", "Upgrade, x-own"),
            ("upgrade", "websocket"),
            ("x-own", "1"),
            ("content-length", "5"),
            ("transfer-encoding", "chunked"),
            ("x-original-path", "/forged"),
            ("x_original_path", "/forged"),
            ("sec-websocket-key", "k"),
        ];
        let headers = headers
            .into_iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let forwarded = forwarded(&headers.collect(), "/status");
        let mut left: Vec<_> =
            forwarded.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        left.sort_unstable();
        let expected: [(&str, &[u8]); 4] = [
            ("authorization", b"Bearer x"),
            ("host", b"h"),
            ("sec-websocket-key", b"k"),
            ("x-original-path", b"/status"),
        ];
        assert_eq!(left, expected);
    }

    /// The service gets the callers' access tokens.
    #[tokio::test]
    async fn the_service_is_asked_over_tls_if_its_certificate_is_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let until = SystemTime::now() + Duration::from_secs(600);
        let (authority, ca) = holdfast_tls::authority::Authority::create(until).unwrap();
        let issued = authority.issue(&["127.0.0.1"], until).unwrap();
        let [ca, certificate, key] = [ca.certificate, issued.certificate, issued.key].map(|text| {
            let path = dir.path().join(ids::error_id());
            std::fs::write(&path, text).unwrap();
            path
        });
        let tls = ServerTls::load(ServerFiles { certificate, key, client_ca: None }, &[b"http/1.1"]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/", listener.local_addr().unwrap()).parse().unwrap();
        let limits = Limits { connections: 2, idle: FORWARD_TIMEOUT };
        let router = Router::new().route("/", get(|| async {}));
        tokio::spawn(serve(listener, Some(tls), router, limits, CancellationToken::new()));
        for (ca, is_allowed) in [(Some(ca.as_path()), true), (None, false)] {
            let service = service(Some(&ClientTls::new(ca, None).unwrap()));
            let answer = ask(&service, &url, &Method::GET, HeaderMap::new()).await;
            assert_eq!(answer.is_ok(), is_allowed, "{ca:?}");
        }
    }
}
