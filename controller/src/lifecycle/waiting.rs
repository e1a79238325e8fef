//! Runs a controller that is not yet a member: it accepts `cluster init`, or uses `--join` to be added.

use crate::error::Failure;
use crate::http::access;
use crate::http::args::Write;
use crate::http::caller::Caller;
use crate::http::endpoints::{Endpoint, Users};
use crate::http::operation::router_of;
use crate::lifecycle::initial_cluster;
use crate::lifecycle::join::ask_until_admitted;
use crate::lifecycle::not_serving;
use crate::routes::cluster::members::init_operation;
use crate::routes::cluster::metrics::Scrape;
use crate::server::listener::{self, Limits};
use crate::settings::config::Settings;
use axum::Json;
use axum::Router;
use axum::extract::State;
use holdfast_api::http::{InitCluster, InitResult, NewMember};
use holdfast_raft_store::{InitError, InitRequest, Waiting, WeakWaiting};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How long requests in flight may take to finish once this controller is a member.
const FINISH_DEADLINE: Duration = Duration::from_secs(2);

/// Waits until this controller is a member. Returns false on `stop`, or an error if the disk fails.
pub async fn wait(
    waiting: &Waiting,
    settings: &Settings,
    listener: TcpListener,
    stop: impl Future<Output = ()>,
) -> Result<bool, String> {
    let finish = CancellationToken::new();
    let (router, endpoints) = router(&waiting.downgrade());
    let router = access::guard(router, endpoints, settings, None);
    let tls = settings.tls.api.clone();
    let mut server =
        std::pin::pin!(listener::serve(listener, tls, router, Limits::of_process(), finish.clone()));
    let named = tokio::select! {
        () = &mut server => return Ok(false),
        () = waiting.named() => Ok(true),
        reason = waiting.failed() => Err(reason),
        () = stop => Ok(false),
        () = ask_until_admitted(settings) => Ok(false),
        never = initial_cluster::form(waiting, settings) => match never {},
    };
    finish.cancel();
    // Drain requests, so that the caller of `cluster init` gets its response.
    let _ = tokio::time::timeout(FINISH_DEADLINE, server).await;
    named
}

/// The reason for refusing requests between becoming a member and serving.
const STARTING: &str = "this controller has just become a member of a cluster and is starting; try again";

/// Builds the router. `waiting` is weak, so that a stalled request cannot keep the data directory open.
fn router(waiting: &WeakWaiting) -> (Router, Arc<[Endpoint]>) {
    let why = waiting.clone();
    let metrics = |scrape: &mut Scrape, why: &str| {
        let help = "Whether this controller waits to become a member of a cluster, and for what";
        scrape.reason("waiting", help, Some(why));
    };
    let (init, endpoints) = router_of([init_operation().serve(Users::Admins, init)]);
    let reason = move || why.upgrade().map_or_else(|| STARTING.to_owned(), |waiting| waiting.reason());
    (init.with_state(waiting.clone()).merge(not_serving::router(reason, metrics)), endpoints)
}

/// Forms a cluster. The caller's access token becomes the cluster's first token.
async fn init(
    State(waiting): State<WeakWaiting>,
    caller: Caller,
    write: Write,
) -> Result<Json<InitResult>, Failure> {
    let InitCluster { members, lease, max_ttl_ms, .. } = write.json()?;
    let admin_digest = caller.token().map(|token| token.digest.clone());
    let lease = lease.unwrap_or_default();
    let request = InitRequest { members, lease, max_ttl_ms, admin_digest };
    let waiting = waiting.upgrade().ok_or(InitError::Busy)?;
    // Spawn a task, so that the init continues if the caller disconnects.
    let forming = tokio::spawn(async move { waiting.init(&request).await });
    let formed = forming.await.map_err(|error| Failure::internal(format!("the init failed: {error}")))??;
    let members = formed.members.into_iter().map(|(id, peer_addr)| NewMember { id, peer_addr }).collect();
    Ok(Json(InitResult { cluster_id: formed.cluster_id, members }))
}
