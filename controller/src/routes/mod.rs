//! The HTTP API: a folder for each feature, in which each route is described beside its handler.
//!
//! Every controller serves every path. It reads from its own replica once that has caught up, and writes by a
//! proposal to the leader. Only a few reads are [forwarded](crate::http::forwarding) as HTTP.

mod access;
mod backends;
mod batch;
mod certificates;
pub mod cluster;
mod drones;
mod files;
mod hosts;
mod keys;
mod known_keys;
pub mod locks;
mod machines;
mod openapi;
mod spawn_fields;
mod templates;

use crate::app::App;
use crate::console;
use crate::http::access::{guard, open};
use crate::http::operation::{Route, router_of};
use crate::http::with_refusals;
use axum::Router;
use axum::http::Method;
use cluster::{clock, health, members, metrics, reach, ready, snapshot};
use holdfast_api::AccessRole;

pub fn router(app: App) -> Router {
    let (paths, endpoints) = router_of(routes());
    let paths = with_refusals(paths).with_state(app.clone());
    guard(paths, endpoints, &app.settings, Some(&app))
}

/// Builds the router for `--pub-listen`, which serves only `/pub` and does not reveal the leader's URL.
pub fn public_router(app: App) -> Router {
    let (paths, _) = router_of(routes().filter(|route| route.path().starts_with("/pub/")));
    open(with_refusals(paths).with_state(app))
}

/// Returns all routes, grouped by their sections in the API reference.
fn sections() -> [(&'static str, Vec<Route>); 14] {
    let of = |files: &[fn() -> Vec<Route>]| files.iter().flat_map(|routes| routes()).collect();
    [
        (
            "Backends",
            of(&[
                backends::connect::routes,
                backends::routes,
                backends::status_stream::routes,
                backends::logs::routes,
                backends::probe::routes,
            ]),
        ),
        (
            "Keys",
            of(&[
                keys::routes,
                keys::stop::routes,
                known_keys::routes,
                keys::output::routes,
                keys::watch::routes,
            ]),
        ),
        ("Variables and host names", of(&[keys::env::routes, hosts::routes])),
        ("Certificates", certificates::routes()),
        ("Commands in a backend", keys::exec::routes()),
        (
            "Templates and kept keys",
            of(&[
                templates::routes,
                templates::versions::routes,
                templates::code::routes,
                templates::code_objects::routes,
                keys::rules::routes,
                keys::alarms::routes,
            ]),
        ),
        (
            "Files",
            of(&[
                files::routes,
                files::jobs::routes,
                files::checkpoints::routes,
                files::copies::routes,
                files::backups::routes,
                files::objects::routes,
            ]),
        ),
        ("Keys without drones", of(&[locks::routes, batch::routes])),
        ("Drones", drones::routes()),
        (
            "Controllers",
            of(&[
                health::routes,
                cluster::routes,
                clock::routes,
                reach::routes,
                members::routes,
                snapshot::routes,
            ]),
        ),
        ("Access tokens", access::routes()),
        ("Machines", of(&[machines::admin::routes, machines::join::routes, machines::own::routes])),
        ("This process", of(&[ready::routes, metrics::routes, openapi::routes, console::routes])),
        ("Sockets", drones::sockets::routes()),
    ]
}

fn routes() -> impl Iterator<Item = Route> {
    sections().into_iter().flat_map(|(_, routes)| routes)
}

pub fn endpoint_roles() -> Vec<(Method, &'static str, Vec<AccessRole>)> {
    let (_, endpoints) = router_of(routes());
    endpoints
        .iter()
        .map(|endpoint| (endpoint.method.clone(), endpoint.path, endpoint.users.roles()))
        .collect()
}
