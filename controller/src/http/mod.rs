//! The HTTP API: one file for each area, all refusals through [`Failure`].
//!
//! Every controller serves every path: reads from its own replica once that has caught up, writes by a proposal that
//! the store takes to the leader. Only a few requests are forwarded as HTTP (`passed_on.rs`).

pub mod access;
mod alarms;
mod answers;
pub mod args;
mod authentication;
mod backends;
mod browsers;
pub mod caller;
mod clock;
mod cluster;
mod connect;
pub mod console;
mod drones;
pub mod endpoints;
mod files;
mod files_jobs;
mod health;
mod key_rules;
mod keys;
mod locks;
mod logs;
mod machines;
pub mod members;
pub mod metrics;
mod openapi;
pub mod operation;
mod passed_on;
mod prefix_search;
pub mod ready;
mod request_log;
mod snapshot;
mod spelling;
mod sse;
mod template_drones;
mod template_fields;
mod template_origins;
mod template_schema;
mod template_versions;
mod templates;
mod token_admin;
mod upgrades;
mod waited;
mod watch;

use crate::app::App;
use crate::error::{Failure, shortened};
use axum::Router;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use holdfast_api::AccessRole;
use holdfast_api::http::{LEADER_HEADER, MEMBERS_HEADER};
use operation::{Route, router_of};

/// All paths on one listener.
pub fn router(app: App) -> Router {
    let (paths, endpoints) = router_of(routes());
    let paths = with_refusals(paths).with_state(app.clone());
    access::guard(paths, endpoints, &app.settings, Some(&app))
}

/// The paths of `/pub` alone, for `--pub-listen`. Its answers name no leader, whose URL is not for the internet.
pub fn public_router(app: App) -> Router {
    let (paths, _) = router_of(routes().filter(|route| route.path().starts_with("/pub/")));
    access::open(with_refusals(paths).with_state(app))
}

/// All routes, under the titles of their sections in the reference.
fn sections() -> [(&'static str, Vec<Route>); 11] {
    let of = |files: &[fn() -> Vec<Route>]| files.iter().flat_map(|routes| routes()).collect();
    [
        ("Backends", of(&[connect::routes, backends::routes, sse::routes, logs::routes])),
        ("Keys", of(&[keys::routes, watch::routes])),
        (
            "Templates and kept keys",
            of(&[templates::routes, template_versions::routes, key_rules::routes, alarms::routes]),
        ),
        ("Files", of(&[files::routes, files_jobs::routes])),
        ("Keys without drones", locks::routes()),
        ("Drones", drones::routes()),
        (
            "Controllers",
            of(&[health::routes, cluster::routes, clock::routes, members::routes, snapshot::routes]),
        ),
        ("Access tokens", of(&[caller::routes, token_admin::routes])),
        ("Machines", of(&[machines::admin_routes, machines::join_routes, machines::own_routes])),
        ("This process", of(&[ready::routes, metrics::routes, openapi::routes, console::routes])),
        ("Sockets", upgrades::routes()),
    ]
}

fn routes() -> impl Iterator<Item = Route> {
    sections().into_iter().flat_map(|(_, routes)| routes)
}

/// Method, path, and the roles that may use it.
pub fn endpoint_roles() -> Vec<(Method, &'static str, Vec<AccessRole>)> {
    let (_, endpoints) = router_of(routes());
    endpoints
        .iter()
        .map(|endpoint| (endpoint.method.clone(), endpoint.path, endpoint.users.roles()))
        .collect()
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
