//! Waits for the parts of a dev cluster to become ready. The callers apply the timeouts.

use super::control::{ControlConnection, Welcome, dev_is_busy};
use super::plan::{Plan, are_default};
use crate::common::{CliError, failed};
use backon::Retryable;
use futures::TryStreamExt;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::DroneInfo;
use holdfast_client::{Client, DroneFilter};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(super) const READY_POLL: Duration = Duration::from_millis(50);
/// Minimum wait for `holdfast dev`'s first message, even with `--timeout 0s`. It normally comes far sooner.
const WELCOME_WAIT_MIN: Duration = Duration::from_secs(1);
const COPIES_WAIT_MAX: Duration = Duration::from_secs(10);

/// If these controllers belong to a `holdfast dev`, waits until its drones, proxy and store are ready too.
/// Returns how many of `controller_urls` are in use: a dev cluster may use only some of the default URLs.
pub(crate) async fn await_dev_cluster(controller_urls: &[String], until: Instant) -> Result<usize, CliError> {
    // Ignore an untrusted peer: another user could bind the socket's name to make a health check fail.
    let dev = ControlConnection::find(controller_urls).await.filter(ControlConnection::is_trusted);
    let Some(mut dev) = dev else { return Ok(controller_urls.len()) };
    let until = until.max(Instant::now() + WELCOME_WAIT_MIN);
    match timeout_at(until, dev.receive::<Result<Welcome, String>>()).await {
        Ok(Some(Ok(welcome))) if are_default(controller_urls) => Ok(welcome.controller_urls.len()),
        Ok(Some(_)) => Ok(controller_urls.len()),
        Ok(None) => Err(failed!("`holdfast dev` has stopped; its output says why")),
        Err(_) => Err(dev_is_busy()),
    }
}

/// Forms the cluster, unless the data directories already belong to one. Retries until all members respond.
pub(super) async fn formed(client: &Client, plan: &Plan) {
    let Some(first) = plan.controllers.first() else { return };
    let init = plan.init();
    let _ = (|| client.init_cluster_at(&first.url, &init))
        .retry(std::iter::repeat(READY_POLL))
        .when(|error| error.kind() != Some(ApiErrorKind::AlreadyInitialised))
        .notify(|error, _| tracing::debug!(%error, "the cluster is not formed yet"))
        .await;
}

pub(super) async fn controller_ready(client: &Client, url: &str) {
    poll(async || matches!(client.ready_at(url).await, Ok(true))).await;
}

/// Waits for the proxy, the drones and the built-in store, which a first command may need.
pub(super) async fn serving(client: &Client, plan: &Plan) {
    // An open port is enough, because the proxy holds requests until it has a controller.
    poll(async || TcpStream::connect(plan.proxy.listen).await.is_ok()).await;
    poll(async || {
        let known = drones(client, &plan.cluster).await;
        plan.drones.iter().all(|drone| known.iter().any(|it| it.name == drone.name && it.ready))
    })
    .await;
    copies_complete(client).await;
}

/// Waits until each controller has checked its replica of the built-in store after starting. Gives up
/// silently after `COPIES_WAIT_MAX`: the cluster serves meanwhile, although it is not healthy.
pub(super) async fn copies_complete(client: &Client) {
    let are_complete = async || {
        let status = client.files_status().await;
        status.is_ok_and(|status| !status.in_use || status.controllers.iter().all(|copy| copy.complete))
    };
    let _ = timeout(COPIES_WAIT_MAX, poll(are_complete)).await;
}

/// Waits until the drone is ready in a new process, that is, with an `incarnation` id other than `old`.
pub(super) async fn drone_replaced(client: &Client, cluster: &str, name: &str, old: Option<&str>) {
    let is_new =
        |drone: &DroneInfo| drone.name == name && drone.ready && Some(drone.incarnation.as_str()) != old;
    poll(async || drones(client, cluster).await.iter().any(is_new)).await;
}

pub(super) async fn drones(client: &Client, cluster: &str) -> Vec<DroneInfo> {
    let filter = DroneFilter { cluster: Some(cluster.to_owned()), page_rows: None };
    let mut drones: Vec<DroneInfo> = client.list_drones(filter).try_collect().await.unwrap_or_default();
    drones.retain(|drone| drone.cluster == cluster);
    drones
}

async fn poll(holds: impl AsyncFn() -> bool) {
    while !holds().await {
        sleep(READY_POLL).await;
    }
}
