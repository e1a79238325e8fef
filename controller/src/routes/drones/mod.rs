//! Routes that list drones, drain them, and declare them lost.

mod silence;
pub mod sockets;

use crate::app::{App, Consistency};
use crate::drones::clock_census::ClockCensus;
use crate::error::{Failure, shortened};
use crate::files::status::unsaved_on;
use crate::health::drone_state::{KnownStores, any_problem, demotions, drone_state, is_opening_store};
use crate::http::args::{PathArgs, QueryArgs, Write, bad_cursor, encode_cursor};
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Replayable, Updated, scan, update};
use axum::Json;
use axum::extract::State;
use holdfast_api::http::{
    ClusterState, DrainRequest, DrainResult, DroneInfo, DronePage, DroneState, LostRequest, NodeName,
    NodeState,
};
use holdfast_api::names::{check_cluster, check_drone_name};
use holdfast_api::schemas::ClusterName;
use holdfast_state::backends::{Demand, DroneReads, DroneRecord, DroneRows, is_eligible};
use holdfast_state::entry::{Drained, Refusal};
use holdfast_state::files::FileReads;
use holdfast_state::log::Command;
use holdfast_state::proxies::{ConnectedProxy, PROXIES_KEEP_MS, ProxiesRecord, ProxyReads};
use holdfast_tables::{ReadState, View};
use holdfast_types::DroneId;
use std::collections::BTreeMap;
use utoipa::PartialSchema;

const SCAN_DRONES: usize = 1000;
const PAGE_READS_MAX: usize = 10_000;

/// Returns true if the drone could get backends if it were not draining.
fn is_fresh(drone: &DroneRecord, now_ms: u64, demand: &Demand) -> bool {
    let undrained = DroneRecord { draining: false, stopping: false, ..drone.clone() };
    is_eligible(&undrained, now_ms, demand, None).is_some()
}

/// Returns the requirements on drones, such as heartbeat age. Uses defaults until the cluster is formed.
pub fn demand<R: ReadState>(view: &View<R>) -> Result<Demand, Failure> {
    Ok(view.demand()?.unwrap_or(Demand::new(Default::default(), 0)))
}

fn state(drone: DroneRecord, now_ms: u64, demand: &Demand, stores: &KnownStores) -> DroneState {
    let heard_at_ms = drone.heartbeat.map_or(drone.registered_at_ms, |heartbeat| heartbeat.at_ms);
    let age_s = i64::try_from(now_ms.saturating_sub(heard_at_ms) / 1000).unwrap_or(i64::MAX);
    DroneState {
        ready: is_fresh(&drone, now_ms, demand) && !is_opening_store(&drone, now_ms, stores),
        draining: drone.draining || drone.stopping,
        drain_deadline: drone.drain_deadline_ms,
        last_heartbeat_age: age_s,
        backend_count: drone.backend_count,
        node: NodeState {
            name: NodeName::Drone(drone.name),
            plane_version: drone.session.version,
            plane_hash: drone.session.git_hash,
            controller: App::controller_name(drone.session.controller),
            // Controllers record no heartbeats of their own, so report the age of the drone's instead.
            controller_heartbeat_age: age_s,
        },
    }
}

pub fn info(
    id: DroneId,
    drone: DroneRecord,
    lost: bool,
    now_ms: u64,
    demand: &Demand,
    clocks: &ClockCensus,
    stores: &KnownStores,
) -> DroneInfo {
    let state = drone_state(&drone, now_ms, demand, clocks, stores);
    let scheduling = drone.scheduling();
    DroneInfo {
        id: id.0,
        lost,
        ready: state == "ready",
        state: Some(state.to_owned()),
        problem: any_problem(&drone, clocks),
        demotions: demotions(&drone),
        memory_bytes: scheduling.condition.memory_bytes,
        declared_memory_bytes: scheduling.declared_bytes,
        short_of_memory: scheduling.condition.is_short_of_memory,
        isolates_backends: drone.isolates_backends(),
        unsaved_files: None,
        offer: drone.offer,
        draining: drone.draining || drone.stopping,
        stopping: drone.stopping,
        drain_deadline: drone.drain_deadline_ms,
        backend_count: drone.backend_count,
        clock_error_ppm: drone.heartbeat.and_then(|heartbeat| heartbeat.clock_error_ppm),
        last_heartbeat_age_ms: drone.heartbeat.map(|heartbeat| now_ms.saturating_sub(heartbeat.at_ms)),
        name: drone.name,
        cluster: drone.cluster,
        pool: drone.pool,
        incarnation: drone.incarnation,
        version: drone.session.version,
    }
}

/// Returns up to `limit` drones after id `after`, optionally of one `cluster`, and the next cursor.
fn page<R: ReadState>(
    view: &View<R>,
    cluster: Option<&str>,
    mut after: DroneId,
    limit: usize,
    reads_max: usize,
) -> Result<(DroneRows, Option<DroneId>), Failure> {
    let mut found = Vec::new();
    let mut reads = 0;
    loop {
        let rows = view.drones(after, SCAN_DRONES)?;
        let last_scan = rows.len() < SCAN_DRONES;
        for (id, drone) in rows {
            if cluster.is_none_or(|cluster| drone.cluster == cluster) {
                if found.len() == limit {
                    return Ok((found, Some(after)));
                }
                found.push((id, drone));
            }
            after = id;
            reads += 1;
        }
        if last_scan {
            return Ok((found, None));
        }
        if reads >= reads_max {
            return Ok((found, Some(after)));
        }
    }
}

/// Merges the controllers' lists of the proxies of `cluster`. For a proxy in two lists, the newer wins.
fn proxies(mut lists: Vec<(u64, ProxiesRecord)>, cluster: &str, now_ms: u64) -> Vec<NodeState> {
    lists.retain(|(_, list)| now_ms.saturating_sub(list.at_ms) <= PROXIES_KEEP_MS);
    lists.sort_by_key(|(_, list)| list.at_ms);
    let mut found = BTreeMap::new();
    for (controller, list) in lists {
        let age_s = i64::try_from(now_ms.saturating_sub(list.at_ms) / 1000).unwrap_or(i64::MAX);
        for ConnectedProxy { name, version, git_hash, .. } in
            list.proxies.into_iter().filter(|proxy| proxy.cluster == cluster)
        {
            let node = NodeState {
                name: NodeName::Proxy(name.clone()),
                plane_version: version,
                plane_hash: git_hash,
                controller: App::controller_name(controller),
                controller_heartbeat_age: age_s,
            };
            found.insert(name, node);
        }
    }
    found.into_values().collect()
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/drones", "listDrones", "List the drones")
            .query("cluster", ClusterName::schema(), "Filter by cluster.")
            .paged()
            .answers::<DronePage>("Sorted by id.")
            .serve(Users::ReadersOfAll, list),
        Operation::get(
            "/ctrl/c/{cluster}/state",
            "getClusterState",
            "Get the drones and proxies of a cluster",
        )
        .of_cluster()
        .reads()
        .answers::<ClusterState>("The state in Plane's format.")
        .serve(Users::ReadersOfAll, cluster_state),
        Operation::post(
            "/ctrl/c/{cluster}/d/{drone}/drain",
            "drainDrone",
            "Stop scheduling backends on a drone",
        )
        .of_drone()
        .optional_body::<DrainRequest>()
        .answers::<DrainResult>(UPDATED)
        .recorded()
        .serve(Users::Admins, drain),
        Operation::post(
            "/ctrl/c/{cluster}/d/{drone}/lost",
            "declareDroneLost",
            "Declare that a drone's machine is dead",
        )
        .about(
            "Frees its keys, after waiting up to 5 s to see that the drone sends no heartbeats. If the machine is only \
             cut off, each of its keys can get a second backend.",
        )
        .of_drone()
        .optional_body::<LostRequest>()
        .answers::<DrainResult>(UPDATED)
        .recorded()
        .refuses(409, "`ChangeUnsafe`: the drone is still being heard from, or now has a different incarnation.")
        .serve(Users::Admins, lost),
    ]
}

async fn cluster_state(
    State(app): State<App>,
    PathArgs(cluster): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<ClusterState>, Failure> {
    check_cluster("cluster", &cluster)?;
    let point = app.read(query.consistency()?).await?;
    let state = scan(move || {
        let demand = &demand(&point.view)?;
        // Read all drones, since Plane's format has no paging.
        let (rows, _) = page(&point.view, Some(&cluster), DroneId(0), usize::MAX, usize::MAX)?;
        let stores = &point.view.files_stores()?;
        let drones = rows.into_iter().map(|(_, drone)| state(drone, point.now_ms, demand, stores)).collect();
        Ok(ClusterState { drones, proxies: proxies(point.view.proxies()?, &cluster, point.now_ms) })
    });
    Ok(Json(state.await?))
}

async fn list(State(app): State<App>, query: QueryArgs) -> Result<Json<DronePage>, Failure> {
    let cluster = query.text("cluster")?.map(str::to_owned);
    if let Some(cluster) = &cluster {
        check_cluster("cluster", cluster)?;
    }
    let limit = query.limit()?;
    let after = query.cursor()?.map_or(Ok(0), |text| text.parse()).map(DroneId).map_err(|_| bad_cursor())?;
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let demand = &demand(&point.view)?;
        let (rows, next) = page(&point.view, cluster.as_deref(), after, limit, PAGE_READS_MAX)?;
        let clocks = &ClockCensus::read(&point.view, point.now_ms)?;
        let stores = &point.view.files_stores()?;
        let row = |(id, drone): (DroneId, DroneRecord)| {
            let is_lost = point.view.is_declared_lost(&drone)?;
            let unsaved_files = unsaved_on(&point.view, (id, &drone), point.now_ms)?;
            Ok(DroneInfo { unsaved_files, ..info(id, drone, is_lost, point.now_ms, demand, clocks, stores) })
        };
        let drones = rows.into_iter().map(row).collect::<Result<_, Failure>>()?;
        Ok(DronePage { drones, next_cursor: next.map(|id| encode_cursor(&id.to_string())) })
    });
    Ok(Json(page.await?))
}

fn check_drone(cluster: &str, drone: &str) -> Result<(), Failure> {
    if check_cluster("cluster", cluster).is_ok() && check_drone_name("drone", drone).is_ok() {
        return Ok(());
    }
    let drone = shortened(drone);
    let cluster = shortened(cluster);
    Err(Failure::not_found(format!("there is no drone {drone:?} in cluster {cluster:?}")))
}

pub async fn drain(
    State(app): State<App>,
    PathArgs((cluster, drone)): PathArgs<(String, String)>,
    write: Write,
) -> Updated {
    // The body is optional, since Plane's client sends none.
    let request: DrainRequest = write.optional_json()?;
    request.check()?;
    check_drone(&cluster, &drone)?;
    let draining = !request.undo;
    let deadline_in_ms = request.deadline_ms;
    let command = Command::Drain { cluster: cluster.clone(), drone: drone.clone(), draining, deadline_in_ms };
    let answer = app.propose(command, write.idempotency).await?;
    let Drained { updated, remaining } = answer.outcome.reply()?;
    // Count keys with unsaved files after the backends, so that a backend ending in between is not missed.
    let point = app.read_back().await?;
    let unsaved = scan(move || match point.view.drone_by_name(&cluster, &drone)? {
        Some((id, drone)) => Ok(unsaved_on(&point.view, (id, &drone), point.now_ms)?),
        None => Ok(None),
    });
    let remaining = Some(remaining + unsaved.await?.unwrap_or(0));
    Ok(Replayable { body: Json(DrainResult { updated, remaining }), replayed: answer.replayed })
}

/// Declares a drone's machine dead on the operator's word, or undoes that.
async fn lost(
    State(app): State<App>,
    PathArgs((cluster, drone)): PathArgs<(String, String)>,
    write: Write,
) -> Updated {
    let request: LostRequest = write.optional_json()?;
    check_drone(&cluster, &drone)?;
    let undo = request.undo;
    let done = if undo {
        update(&app, Command::UndoDroneLost { cluster: cluster.clone(), drone: drone.clone() }, write).await
    } else {
        declare_lost(&app, cluster.clone(), drone.clone(), request.incarnation, write).await
    };
    let outcome = match &done {
        Ok(done) => format!("updated: {}", done.body.updated),
        Err(failure) => failure.to_string(),
    };
    tracing::info!(target: "holdfast::audit", cluster, drone, undo, %outcome, "asked to declare a drone lost");
    done
}

/// Declares the drone lost, repeating the command until all its backends' keys are free.
async fn declare_lost(
    app: &App,
    cluster: String,
    drone: String,
    incarnation: Option<String>,
    write: Write,
) -> Updated {
    let incarnation = match incarnation {
        Some(incarnation) => incarnation,
        None => {
            let point = app.read(Consistency::Linearizable).await?;
            let known = point.view.drone_by_name(&cluster, &drone)?;
            known.ok_or_else(|| Refusal::NoSuchDrone(drone.clone()))?.1.incarnation
        }
    };
    silence::confirm(app, &cluster, &drone, &incarnation, write.idempotency.as_ref()).await?;
    // Only the first proposal has the idempotency key. A retry replays that one, and makes later ones anew.
    let mut idempotency = write.idempotency;
    let mut any_updated = false;
    let mut any_replayed = false;
    let command = Command::DeclareDroneLost {
        cluster: cluster.clone(),
        drone: drone.clone(),
        incarnation: incarnation.clone(),
    };
    loop {
        let answer = app.propose(command.clone(), idempotency.take()).await?;
        let Drained { updated, remaining } = answer.outcome.reply()?;
        any_updated |= updated;
        any_replayed |= answer.replayed;
        if remaining == 0 || (answer.replayed && !is_lost(app, &cluster, &drone, &incarnation).await?) {
            let result = DrainResult { updated: any_updated, remaining: Some(0) };
            return Ok(Replayable { body: Json(result), replayed: any_replayed });
        }
    }
}

/// Returns true if the drone process `incarnation` is recorded as lost. If a retried request to declare it
/// lost gets false, a new drone has its name, which is possible only once all of its keys were freed.
async fn is_lost(app: &App, cluster: &str, drone: &str, incarnation: &str) -> Result<bool, Failure> {
    let point = app.read(Consistency::Linearizable).await?;
    Ok(point.view.lost_drone(cluster, drone)?.is_some_and(|lost| lost.names(incarnation)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_state::backends::DroneSession;
    use serde_json::json;

    #[test]
    fn a_proxy_is_shown_with_its_newest_controller_while_that_is_alive() {
        let proxy = |cluster: &str, name: &str| ConnectedProxy {
            cluster: cluster.into(),
            name: name.into(),
            version: "0.5.6".into(),
            git_hash: "abc".into(),
        };
        let list = |at_ms, proxies| ProxiesRecord { at_ms, proxies };
        let lists = vec![
            (1, list(12_000, vec![proxy("c:1", "px-a"), proxy("other:1", "px-b")])),
            (2, list(11_000, vec![proxy("c:1", "px-a")])),
            (3, list(1_000, vec![proxy("c:1", "px-old")])),
        ];
        assert_eq!(
            serde_json::to_value(proxies(lists, "c:1", 1_001 + PROXIES_KEEP_MS)).unwrap(),
            json!([{"name": {"Proxy": "px-a"}, "plane_version": "0.5.6", "plane_hash": "abc",
                    "controller": "controller-1", "controller_heartbeat_age": 19}])
        );
    }

    #[test]
    fn a_drones_state_has_planes_shape_with_ages_in_seconds() {
        let demand = &Demand::new(Default::default(), 2);
        let drone = DroneRecord {
            session: DroneSession {
                controller: 2,
                version: "1.0".into(),
                git_hash: "abc".into(),
                is_listed: true,
                ..DroneSession::default()
            },
            draining: true,
            backend_count: 3,
            heartbeat: Some(test_records::heartbeat(10_000, 1)),
            ..test_records::drone()
        };
        assert_eq!(
            serde_json::to_value(state(drone.clone(), 12_999, demand, &[])).unwrap(),
            json!({"ready": true, "draining": true, "last_heartbeat_age": 2, "backend_count": 3,
                   "node": {"name": {"Drone": "dr-a"}, "plane_version": "1.0", "plane_hash": "abc",
                            "controller": "controller-2", "controller_heartbeat_age": 2}})
        );
        assert!(
            !info(DroneId(1), drone.clone(), false, 12_999, demand, &ClockCensus::default(), &[]).ready,
            "draining"
        );
        assert!(!state(drone.clone(), 40_000, demand, &[]).ready, "it has missed ten heartbeats");
        let leaving = DroneRecord { draining: false, stopping: true, drain_deadline_ms: Some(7), ..drone };
        let shown = info(DroneId(1), leaving.clone(), false, 12_999, demand, &ClockCensus::default(), &[]);
        assert!(shown.draining && shown.stopping && !shown.ready && shown.drain_deadline == Some(7));
        let shown = state(leaving, 12_999, demand, &[]);
        assert!(shown.draining && shown.ready && shown.drain_deadline == Some(7));
    }
}
