//! Classifies drones for the health verdict, metrics, listings and template warnings.

use crate::drones::clock_census::ClockCensus;
use crate::drones::launch_needs::may_mount;
use holdfast_api::drone::{MOUNT_BASE_LABEL, MOUNT_BASE_UNKNOWN};
use holdfast_api::lease::HEARTBEAT_MS_MAX;
use holdfast_state::backends::{Demand, DroneReads, DroneRecord, is_eligible};
use holdfast_state::files::FilesStoreRecord;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use std::collections::{BTreeMap, BTreeSet};

/// How long a silent drone without backends stays listed.
pub const DRONE_SHOWN_MS: u64 = 10 * 60 * 1000;
/// How long a newly connected drone may take to claim a new file store for this cluster.
pub const CLAIM_MS_MAX: u64 = 15_000;

/// The cluster's records of its file stores, each with the store's URL.
pub type KnownStores = [(String, FilesStoreRecord)];

pub const DRONE_STATES: [&str; 6] = ["ready", "silent", "draining", "failing", "full", "connecting"];

pub fn drone_state(
    drone: &DroneRecord,
    now_ms: u64,
    demand: &Demand,
    clocks: &ClockCensus,
    stores: &KnownStores,
) -> &'static str {
    if demand.is_silent(drone, now_ms) {
        "silent"
    } else if drone.draining || drone.stopping {
        "draining"
    } else if drone_problem(drone, clocks).is_some() {
        "failing"
    } else if has_missed_heartbeats(drone, now_ms) || is_opening_store(drone, now_ms, stores) {
        "connecting"
    } else if is_eligible(drone, now_ms, demand, None).is_some() {
        "ready"
    } else if !drone.offer.has_room(drone.backend_count) {
        "full"
    } else {
        "connecting"
    }
}

/// Returns true if the drone has missed three heartbeats. It then gets no new backends, although it does not
/// count as silent yet.
pub fn has_missed_heartbeats(drone: &DroneRecord, now_ms: u64) -> bool {
    !drone.is_plane() && now_ms.saturating_sub(drone.heard_at_ms()) > 3 * HEARTBEAT_MS_MAX
}

/// Returns true while the drone is making this cluster the owner of a new file store, which uploads require.
/// Returns false once that fails or times out, since the drone can still run keys without files.
pub fn is_opening_store(drone: &DroneRecord, now_ms: u64, stores: &KnownStores) -> bool {
    drone.scheduling().condition.files.as_ref().is_some_and(|files| {
        files.problem.is_none()
            && now_ms.saturating_sub(drone.registered_at_ms) <= CLAIM_MS_MAX
            && stores.iter().all(|(url, _)| *url != files.store)
    })
}

/// Returns true if a drained drone has disconnected without backends. This is normal when its machine leaves
/// the cluster, since the drone's token is revoked before it can report that it is stopping.
pub fn has_left(drone: &DroneRecord, now_ms: u64) -> bool {
    drone.draining && drone.backend_count == 0 && has_missed_heartbeats(drone, now_ms)
}

/// Returns the [`drone_problem`], or else any problem with the drone's store.
pub fn any_problem(drone: &DroneRecord, clocks: &ClockCensus) -> Option<String> {
    let of_files = drone.scheduling().condition.files.as_ref().and_then(|files| files.problem.as_ref());
    drone_problem(drone, clocks)
        .or(of_files.map(|problem| format!("it cannot use its store for files: {problem}")))
}

pub fn drone_problem(drone: &DroneRecord, clocks: &ClockCensus) -> Option<String> {
    if let Some(ppm) = clocks.fault_ppm(drone) {
        let percent = ppm.abs() / 10_000;
        let direction = if ppm > 0 { "faster" } else { "slower" };
        let member = drone.session.controller;
        return Some(format!(
            "its clock runs {percent} % {direction} than that of controller {member}, so it gets no new keys"
        ));
    }
    let loopback = "it offers its backends at a loopback address, which proxies on other machines cannot reach; set its --ip";
    drone
        .scheduling()
        .condition
        .problem
        .clone()
        .or_else(|| drone.offers_only_loopback().then(|| loopback.to_owned()))
}

/// Describes the workloads for which the drone is demoted, and so ranks lower in placement.
pub fn demotions(drone: &DroneRecord) -> Vec<String> {
    let each = drone.scheduling().demotions.iter().map(|demotion| match demotion.namespace.as_str() {
        "" => demotion.workload.to_string(),
        namespace => format!("{} in namespace {namespace:?}", demotion.workload),
    });
    each.collect()
}

/// Returns the identifier of the storage behind the drone's `--mount-base`.
pub fn mount_base(drone: &DroneRecord) -> Option<&str> {
    drone.offer.labels.get(MOUNT_BASE_LABEL).map(String::as_str)
}

/// Returns true if `drones` have different mount bases, or one's base is unusable.
pub fn mount_bases_differ<'a>(drones: impl Iterator<Item = &'a DroneRecord>) -> bool {
    let bases: BTreeSet<_> = drones.filter(|drone| may_mount(drone)).map(mount_base).collect();
    bases.len() > 1 || bases.into_iter().flatten().any(|base| base.starts_with(MOUNT_BASE_UNKNOWN))
}

/// Returns the drones that have backends, or were seen recently and have not stopped on purpose.
pub fn shown_drones<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
) -> Result<BTreeMap<DroneId, DroneRecord>, StateError> {
    let ceiling_ms = view.cluster()?.map_or(0, |cluster| cluster.ceiling_ms());
    let mut drones = BTreeMap::new();
    view.each_recent_drone(now_ms.saturating_sub(DRONE_SHOWN_MS.max(ceiling_ms)), |id, drone| {
        let is_gone = drone.stopping || now_ms.saturating_sub(drone.heard_at_ms()) > DRONE_SHOWN_MS;
        if drone.backend_count > 0 || !(is_gone || has_left(&drone, now_ms)) {
            drones.insert(id, drone);
        }
    })?;
    Ok(drones)
}
