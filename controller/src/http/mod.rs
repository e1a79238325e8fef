//! The HTTP API: one file for each area, all refusals through [`Failure`].
//!
//! Every controller serves every path: reads from its own replica once that has caught up, writes by a proposal that
//! the store takes to the leader. Only a few reads are forwarded as HTTP (`passed_on.rs`).

pub mod access;
mod access_tokens;
mod answers;
pub mod args;
mod backends;
mod browsers;
pub mod caller;
mod cluster;
mod connect;
pub mod console;
mod drones;
pub mod endpoints;
mod key_rules;
mod keys;
mod locks;
mod logs;
pub mod members;
pub mod metrics;
mod openapi;
mod passed_on;
pub mod ready;
mod request_log;
mod snapshot;
mod sockets;
mod sse;
mod templates;
mod tokens;
mod waited;
mod watch;

use crate::app::App;
use crate::error::{Failure, shortened};
use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use axum::routing::{MethodRouter, get};
use endpoints::{ANY, Endpoints, NONE, Users};
use holdfast_api::TerminationKind::{Hard, Soft};
use holdfast_api::http::{LEADER_HEADER, MEMBERS_HEADER};
use holdfast_api::{AccessGrant, AccessRole};

/// All paths on one listener.
pub fn router(app: App) -> Router {
    let (control, endpoints) = control().into_parts();
    let open = routed(facing_the_internet()).merge(routed(for_operators()));
    let paths = with_refusals(open.merge(control)).with_state(app.clone());
    access::guard(paths, endpoints, &app.settings, Some(&app))
}

/// The paths of `/pub` alone, for `--pub-listen`. Its answers name no leader, whose URL is not for the internet.
pub fn public_router(app: App) -> Router {
    access::open(with_refusals(routed(facing_the_internet())).with_state(app))
}

/// Paths that need no permission. They are lists, so that a test can compare them with the OpenAPI document.
type OpenPaths = Vec<(&'static str, MethodRouter<App>)>;

fn routed(paths: OpenPaths) -> Router<App> {
    paths.into_iter().fold(Router::new(), |router, (path, handler)| router.route(path, handler))
}

fn facing_the_internet() -> OpenPaths {
    vec![
        ("/pub/health", get(cluster::health)),
        ("/pub/b/{backend}/status", get(backends::status)),
        ("/pub/b/{backend}/status-stream", get(sse::status_stream)),
    ]
}

fn for_operators() -> OpenPaths {
    vec![("/", get(console::page)), ("/ctrl/ready", get(ready::ready)), ("/metrics", get(metrics::metrics))]
}

/// Paths for operators, for services that connect users, and for drones, proxies and DNS servers.
fn control() -> Endpoints<App> {
    use Users::{Admins, All, Connectors, Drones, Proxies, Readers, ReadersOfAll};
    const GET: Method = Method::GET;
    const POST: Method = Method::POST;
    const DELETE: Method = Method::DELETE;
    let terminate = |kind| move |app, caller, id, write| backends::terminate(app, caller, id, write, kind);
    let set_renewal = |allow| move |app, write| keys::set_renewal(app, write, allow);
    Endpoints::new()
        .add(GET, "/ctrl/status", All, ANY, cluster::status)
        .add(GET, "/ctrl/openapi.json", All, NONE, openapi::openapi)
        .add(GET, "/ctrl/cluster", All, Some(&["consistency", "from"]), cluster::cluster)
        .add(GET, "/ctrl/cluster/leaders", All, NONE, cluster::leaders)
        .add(POST, "/ctrl/cluster/init", Admins, NONE, members::init)
        .add(POST, "/ctrl/cluster/members", Admins, NONE, members::set)
        .add(DELETE, "/ctrl/cluster/members/{id}", Admins, NONE, members::remove)
        .add(POST, "/ctrl/cluster/checksum", Admins, NONE, cluster::accept_checksum)
        .add(POST, "/ctrl/cluster/format-level", Admins, NONE, cluster::raise_format_level)
        .add(POST, "/ctrl/cluster/transfer-leader", Admins, NONE, cluster::transfer_leader)
        .add(GET, "/ctrl/snapshot", Admins, Some(&["consistency"]), snapshot::snapshot)
        .add(GET, "/ctrl/access", All, NONE, caller::access)
        .add(GET, "/ctrl/tokens", Admins, Some(&["limit", "cursor", "consistency"]), tokens::list)
        .add(POST, "/ctrl/tokens", Admins, NONE, tokens::create)
        .add(DELETE, "/ctrl/tokens", Admins, Some(&["name"]), tokens::revoke)
        .add(POST, "/ctrl/connect", Connectors, ANY, connect::connect)
        .add(
            GET,
            "/ctrl/backends",
            Readers,
            Some(&["prefix", "limit", "cursor", "consistency"]),
            backends::list,
        )
        .add(POST, "/ctrl/b/{backend}/soft-terminate", Connectors, ANY, terminate(Soft))
        .add(POST, "/ctrl/b/{backend}/hard-terminate", Connectors, ANY, terminate(Hard))
        .add(GET, "/ctrl/b/{backend}/logs", Connectors, Some(&["tail", "follow"]), logs::logs)
        .add(POST, "/ctrl/b/revoke", Admins, ANY, backends::revoke)
        .add(POST, "/ctrl/revoke", Admins, ANY, backends::revoke_for_plane)
        .add(
            GET,
            "/ctrl/keys",
            Readers,
            Some(&["namespace", "prefix", "limit", "cursor", "consistency"]),
            keys::list,
        )
        .add(
            GET,
            "/ctrl/keys/watch",
            Readers,
            Some(&["namespace", "prefix", "from", "renewals"]),
            watch::watch,
        )
        .add(GET, "/ctrl/key", Readers, Some(&["name", "namespace", "consistency"]), keys::show)
        .add(DELETE, "/ctrl/key", Admins, Some(&["name", "namespace"]), keys::revoke)
        .add(POST, "/ctrl/key/acquire", Connectors, NONE, locks::acquire)
        .add(POST, "/ctrl/key/renew", Connectors, NONE, locks::renew)
        .add(POST, "/ctrl/key/release", Connectors, NONE, locks::release)
        .add(POST, "/ctrl/key/withdraw", Connectors, NONE, locks::withdraw)
        .add(POST, "/ctrl/key/prevent-renewal", Admins, NONE, set_renewal(false))
        .add(POST, "/ctrl/key/allow-renewal", Admins, NONE, set_renewal(true))
        .add(POST, "/ctrl/key/revoke", Admins, NONE, key_rules::revoke)
        .add(POST, "/ctrl/key/keep", Admins, NONE, key_rules::keep)
        .add(POST, "/ctrl/key/unkeep", Admins, NONE, key_rules::unkeep)
        .add(
            GET,
            "/ctrl/keys/kept",
            ReadersOfAll,
            Some(&["template", "limit", "cursor", "consistency"]),
            key_rules::list,
        )
        .add(GET, "/ctrl/templates", Readers, Some(&["limit", "cursor", "consistency"]), templates::list)
        .add(GET, "/ctrl/templates/{name}", Readers, Some(&["consistency"]), templates::show)
        .add(Method::PUT, "/ctrl/templates/{name}", Admins, NONE, templates::put)
        .add(DELETE, "/ctrl/templates/{name}", Admins, NONE, templates::delete)
        .add(
            GET,
            "/ctrl/drones",
            ReadersOfAll,
            Some(&["cluster", "limit", "cursor", "consistency"]),
            drones::list,
        )
        .add(GET, "/ctrl/c/{cluster}/state", ReadersOfAll, ANY, drones::cluster_state)
        .add(POST, "/ctrl/c/{cluster}/d/{drone}/drain", Admins, ANY, drones::drain)
        .add(POST, "/ctrl/c/{cluster}/d/{drone}/lost", Admins, NONE, drones::lost)
        .add(GET, "/ctrl/c/{cluster}/drone-socket", Drones, ANY, sockets::drone)
        .add(GET, "/ctrl/c/{cluster}/proxy-socket", Proxies, ANY, sockets::proxy)
        .add(GET, "/ctrl/dns-socket", Proxies, ANY, sockets::dns_server)
}

/// Method, path, and the roles that may use it.
pub fn endpoint_roles() -> Vec<(Method, &'static str, Vec<AccessRole>)> {
    let (_, endpoints) = control().into_parts();
    let roles = |users: Users| {
        let includes =
            |role: &AccessRole| users.include(&AccessGrant { role: *role, drone: None, namespace: None });
        AccessRole::ALL.into_iter().filter(includes).collect()
    };
    endpoints.iter().map(|endpoint| (endpoint.method.clone(), endpoint.path, roles(endpoint.users))).collect()
}

fn with_refusals(paths: Router<App>) -> Router<App> {
    paths.fallback(unknown_path).method_not_allowed_fallback(wrong_method)
}

async fn unknown_path(uri: Uri) -> Failure {
    Failure::not_found(format!("there is no path {:?}", shortened(uri.path())))
}

async fn wrong_method(request: Request) -> Failure {
    no_such_method(&request.into_parts().0)
}

fn no_such_method(request: &Parts) -> Failure {
    let (method, path) = (shortened(request.method.as_str()), shortened(request.uri.path()));
    Failure::invalid_with(
        StatusCode::METHOD_NOT_ALLOWED,
        format!("{path:?} does not allow the method {method}"),
    )
}

/// Names the leader in a response, as far as this replica knows it.
fn name_leader(app: &App, response: &mut Response) {
    let url = app.store.leader().borrow().as_ref().and_then(|leader| leader.url.clone());
    if let Some(value) = url.and_then(|url| HeaderValue::try_from(url).ok()) {
        response.headers_mut().insert(LEADER_HEADER, value);
        let members = HeaderValue::from(app.store.membership_index());
        response.headers_mut().insert(MEMBERS_HEADER, members);
    }
}
