//! Chooses a drone for a start, and demotes drones where a workload failed although it works elsewhere.

use super::limits::CANDIDATES_MAX;
use super::ranks::{Need, Rank};
use crate::backends::{
    BackendRecord, Demand, DroneReads, DroneRecord, HeartbeatRecord, Spawn, drone_of_session, is_eligible,
    put_drone,
};
use crate::entry::Context;
use holdfast_tables::StateError;
use holdfast_types::{DroneCondition, DroneId};

pub(crate) struct Chosen {
    pub(crate) drone_id: DroneId,
    pub(crate) drone: DroneRecord,
    pub(crate) heartbeat: HeartbeatRecord,
}

/// Chooses the eligible candidate with the best rank, then the fewest backends, then the earliest position.
/// Below format level 3, `need` is `None` and all ranks are equal.
pub(super) fn choose_drone(
    cx: &Context,
    spawn: &Spawn,
    demand: &Demand,
    need: Option<&Need>,
) -> Result<Option<Chosen>, StateError> {
    let own_term = cx.platform.own_term_only.then_some(cx.at.term);
    let mut suitable = Vec::new();
    for &drone_id in spawn.candidates.iter().take(CANDIDATES_MAX) {
        let Some(drone) = cx.view().drone(drone_id)? else { continue };
        if drone.cluster != spawn.cluster || drone.pool != spawn.pool || !drone.offer.has(&spawn.labels) {
            continue;
        }
        let rank = need.map_or(Some(Rank::default()), |need| need.rank(drone_id, &drone, cx.now_ms));
        if let Some((rank, heartbeat)) = rank.zip(is_eligible(&drone, cx.now_ms, demand, own_term)) {
            suitable.push(((rank, drone.backend_count), Chosen { drone_id, drone, heartbeat }));
        }
    }
    Ok(suitable.into_iter().min_by_key(|(order, _)| *order).map(|(_, chosen)| chosen))
}

/// Handles a `backend` that became ready, which shows that its workload works. Drones where the key just
/// failed are therefore ranked lower for that workload, and the backend's own drone loses any such penalty.
pub(crate) fn record_start_success(cx: &mut Context, backend: &BackendRecord) -> Result<(), StateError> {
    let Some(start) = &backend.start else { return Ok(()) };
    let namespace = &backend.key.namespace;
    let workload = &start.workload;
    let now_ms = cx.now_ms;
    let mut own = cx.view().known_drone(backend.drone.id)?;
    if own.scheduling().demotion(namespace, workload).is_some() {
        own.change_scheduling(|scheduling| scheduling.demotions.retain(|it| !it.is_for(namespace, workload)));
        put_drone(cx, backend.drone.id, &own);
    }
    for &drone_id in start.suspects.iter().filter(|id| **id != backend.drone.id) {
        if let Some(mut drone) = cx.view().drone(drone_id)? {
            drone.change_scheduling(|scheduling| scheduling.demote(namespace, workload, now_ms));
            put_drone(cx, drone_id, &drone);
        }
    }
    Ok(())
}

pub(crate) fn record_condition(
    cx: &mut Context,
    drone_id: DroneId,
    session: &str,
    condition: &DroneCondition,
) -> Result<(), StateError> {
    if let Some(mut drone) = drone_of_session(cx, drone_id, session)? {
        drone.change_scheduling(|scheduling| scheduling.condition = condition.clone());
        put_drone(cx, drone_id, &drone);
    }
    Ok(())
}
