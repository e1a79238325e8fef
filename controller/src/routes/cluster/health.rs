//! GET `/ctrl/health`: gathers the facts for the [verdict](crate::health).

use super::{own_view, write_pauses};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::facts::Fleet;
use crate::health::machines::Survey;
use crate::health::members::Members;
use crate::health::{backups, certificates, clocks, copies, fleet, unreadable, verdict, visits, writes};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::forwarding::forward;
use crate::http::operation::{Operation, Route};
use crate::reporting::certificates::CertificateVerdict;
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use futures::future::join_all;
use holdfast_api::health::{Finding, FindingKind, Health};
use holdfast_api::http::ClusterInfo;
use holdfast_api::time::WallTime;
use holdfast_raft_store::ReadPoint;
use holdfast_state::files::BackupReads;
use std::time::Duration;
use tokio::time::timeout;

const CONFIRM_DEADLINE: Duration = Duration::from_secs(2);
const VIEW_DEADLINE: Duration = Duration::from_secs(1);
const VIEW_BYTES_MAX: usize = 1 << 20;
const FLEET_DEADLINE: Duration = Duration::from_secs(3);
/// How long a metrics scrape waits for the health verdict. Short, so that the other metrics are not late.
const SCRAPE_DEADLINE: Duration = Duration::from_millis(500);
/// How long a new leader needs to hear from the other members.
const NEW_LEADER_MS: u64 = 3_000;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/health", "getClusterHealth", "Check whether the cluster is healthy")
            .about("Needs no leader. A token that may not list drones gets the verdict on the controllers alone.")
            .answers::<Health>("The verdict, healthy or not. In a large cluster, that on drones and keys may be a minute old.")
            .serve(Users::All, health),
    ]
}

async fn health(State(app): State<App>, caller: Caller, headers: HeaderMap) -> Result<Json<Health>, Failure> {
    let own = own_view(&app, Consistency::Local).await?;
    let reached = reached_members(&app, &own);
    let others = join_all(reached.iter().map(|id| view_of(&app, *id, &headers)));
    let confirmed = async {
        if own.leader.is_some() { app.store.linearizable(CONFIRM_DEADLINE).await.ok() } else { None }
    };
    let files = async { if own.key_store_only { None } else { app.copies.status().await } };
    let (others, point, files) = tokio::join!(others, Box::pin(confirmed), files);
    // Drop reports from other clusters. Keep those without a cluster id, from members that just joined.
    let others = others
        .into_iter()
        .flatten()
        .filter(|view| view.cluster_id.is_none() || view.cluster_id == own.cluster_id)
        .collect();
    let (members, point) = judge_members(&app, own, others, point);
    let pauses = writes::history(&write_pauses(&app)?, WallTime::now());
    let may_list = caller.token().is_none_or(|token| Users::ReadersOfAll.include(&token.grant));
    let sees_all = may_list && !caller.is_restricted();
    let files = if point.is_some() { files.map(|status| copies::judge(&status, sees_all)) } else { None };
    let fleet = if sees_all {
        judge_fleet(&app, point, &reached, FLEET_DEADLINE).await.map(|(health, _)| health)
    } else {
        let note = Finding::of(
            FindingKind::ControllersOnly,
            "only the controllers are checked, because this access token may not see the rest",
        );
        Some(Health::new(Vec::new(), vec![note]))
    };
    Ok(Json(verdict([members].into_iter().chain(files).chain(fleet).chain([pauses]))))
}

/// Judges health for a metrics scrape. Omits the other controllers' views, since Prometheus scrapes them too.
pub async fn for_scrape(app: &App) -> Option<(Health, Option<CertificateVerdict>)> {
    let own = own_view(app, Consistency::Local).await.ok()?;
    let reached = reached_members(app, &own);
    let point = own.leader.map(|_| app.store.local());
    let files = app.copies.polled_status().filter(|_| !own.key_store_only);
    let (members, point) = judge_members(app, own, Vec::new(), point);
    let sees_all = false;
    let files = point.as_ref().and(files).map(|status| copies::judge(&status, sees_all));
    let (fleet, certificates) = judge_fleet(app, point, &reached, SCRAPE_DEADLINE).await.unzip();
    Some((verdict([members].into_iter().chain(files).chain(fleet)), certificates.flatten()))
}

/// Returns the other members that currently respond. Asking the rest would only delay the health check.
fn reached_members(app: &App, own: &ClusterInfo) -> Vec<u64> {
    own.round_trips.iter().map(|trip| trip.member).filter(|id| *id != app.store.id()).collect()
}

async fn view_of(app: &App, member: u64, headers: &HeaderMap) -> Option<ClusterInfo> {
    let uri = Uri::from_static("/ctrl/cluster?consistency=local");
    let response = forward(app, member, &uri, headers, VIEW_DEADLINE).await.ok()??;
    let body = axum::body::to_bytes(response.into_body(), VIEW_BYTES_MAX);
    let body = timeout(VIEW_DEADLINE, body).await.ok()?.ok()?;
    serde_json::from_slice::<ClusterInfo>(&body).ok().filter(|view| view.answered_by == Some(member))
}

/// Judges the members' health. Also returns `point` for judging the drones, or `None` while writes fail,
/// since heartbeats are then not recorded and all drones would look silent.
fn judge_members(
    app: &App,
    own: ClusterInfo,
    others: Vec<ClusterInfo>,
    point: Option<ReadPoint>,
) -> (Health, Option<ReadPoint>) {
    let is_serving = point.is_some();
    let failure = writes::failure(app.writes.silence()).filter(|_| is_serving);
    let point = point.filter(|_| failure.is_none());
    let is_settled = app.leaders.shown().changes.first().is_some_and(|change| change.age_ms > NEW_LEADER_MS);
    let members = Members { own, others, is_serving, is_settled }.judge();
    (verdict([Health::new(Vec::from_iter(failure), Vec::new()), members]), point)
}

/// Judges the fleet. Returns `None` without a fresh read, since a stale state makes all drones look silent.
async fn judge_fleet(
    app: &App,
    point: Option<ReadPoint>,
    others: &[u64],
    wait: Duration,
) -> Option<(Health, Option<CertificateVerdict>)> {
    let point = point?;
    // The state of the backups is a single row and cheap to judge, so its verdict is not cached.
    let backups =
        point.view.backups().map_or_else(unreadable, |record| backups::judge(record, WallTime::now()));
    let members = app.store.status().members;
    let reports = app.machine_reports.clone();
    let judge = move || {
        let ReadPoint { view, now_ms, .. } = &point;
        let facts = Fleet::read(view, *now_ms, WallTime::now().wall_ms());
        let machines = Survey { view, now_ms: *now_ms, members: &members, reports: &reports }.judge();
        let parts = facts.and_then(|facts| Ok([fleet::judge(&facts), machines?]));
        parts.map_or_else(unreadable, verdict)
    };
    let of_proxies = async {
        let failed = visits::gather(app, others, wait.min(VIEW_DEADLINE)).await;
        let clocks = clocks::judge(failed.iter().filter_map(|member| member.leader_clock));
        (verdict([visits::judge(&failed), clocks]), certificates::judge(app, &failed, wait / 2).await)
    };
    let (fleet, (visits, certificates)) = tokio::join!(app.fleet_health.get(wait, judge), of_proxies);
    let fleet = fleet.unwrap_or_else(|| unreadable("it takes too long"));
    let of_certificates = certificates.as_ref().map(|it| it.health.clone());
    Some((verdict([fleet, backups, visits].into_iter().chain(of_certificates)), certificates))
}
