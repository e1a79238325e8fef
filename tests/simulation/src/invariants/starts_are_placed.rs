//! Starts are placed by the rules: after a backend that never became ready, its key goes to another drone if a sound one can take
//! it, unless it has unsaved files on that drone. A drone's declared memory is that of its live backends, and no start exceeds its
//! limit. A drone whose clock is measured as wrong is chosen only if its controller measures most drones so.

use super::{Check, Committed};
use crate::controller::ALARM_FILES_KEY;
use crate::world::FILES_KEYS;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads, DroneRecord, is_eligible};
use holdfast_state::files::FileReads;
use holdfast_state::log::Command;
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Table, View};
use holdfast_types::DroneId;
use std::collections::BTreeMap;

/// More drones than any run has.
const DRONES_MAX: usize = 100;

/// A choice of drones for a key, on the state of whoever has made it.
pub struct Choice<'a> {
    pub rows: &'a MemState,
    pub key: &'a KeyConfig,
    pub own_ttl_ms: Option<u64>,
    pub now_ms: u64,
    /// Only heartbeats of this term count.
    pub own_term: Option<u64>,
}

impl Choice<'_> {
    /// The drone of the key's last backend, if that neither became ready nor finished its job.
    pub(super) fn failed_drone(&self) -> Option<DroneId> {
        let (_, last) = View(self.rows).last_backend(self.key).expect("the state can be read")?;
        (!last.start_succeeded()).then_some(last.drone.id)
    }

    /// The drones that are eligible and present, report no problem, and cannot be full.
    fn sound_drones(&self) -> Vec<DroneId> {
        let Some(demand) = View(self.rows).demand().expect("the state can be read") else {
            return Vec::new();
        };
        let demand = demand.with_own_ttl(self.own_ttl_ms);
        // A start that was cut short is less of a sign than the failures for which a drone is demoted.
        let last = View(self.rows).last_backend(self.key).expect("the state can be read");
        let avoids_demoted = last.is_some_and(|(_, last)| last.was_start_aborted());
        let has_files = FILES_KEYS.contains(&self.key.name.as_str()) || self.key.name == ALARM_FILES_KEY;
        let format =
            View(self.rows).files(self.key).expect("the state can be read").unwrap_or_default().format;
        let is_sound = |drone: &DroneRecord| {
            let condition = &drone.scheduling().condition;
            let heartbeat = is_eligible(drone, self.now_ms, &demand, self.own_term);
            heartbeat.is_some_and(|heartbeat| self.now_ms <= heartbeat.at_ms + 2 * demand.heartbeat_ms())
                && condition.problem.is_none()
                && !has_wrong_clock(drone)
                && !condition.limits_memory
                && (condition.files.is_some() || !has_files)
                && condition.files_format() >= format
                && (!avoids_demoted || drone.scheduling().demotions.is_empty())
        };
        drones(self.rows).into_iter().filter(|(_, drone)| is_sound(drone)).map(|(id, _)| id).collect()
    }

    /// Checks that each candidate with a wrong clock is at a controller that measures most of its drones so.
    pub(super) fn avoids_wrong_clocks(&self, candidates: &[DroneId]) -> Check {
        let Some(demand) = View(self.rows).demand().expect("the state can be read") else { return Ok(()) };
        let mut measured = drones(self.rows);
        measured.retain(|(_, drone)| {
            drone.heartbeat.is_some_and(|it| it.clock_error_ppm.is_some())
                && !demand.is_silent(drone, self.now_ms)
        });
        for (id, chosen) in
            measured.iter().filter(|(id, drone)| candidates.contains(id) && has_wrong_clock(drone))
        {
            let peers =
                measured.iter().filter(|(_, drone)| drone.session.controller == chosen.session.controller);
            if 2 * peers.clone().filter(|(_, drone)| has_wrong_clock(drone)).count() <= peers.count() {
                return Err(format!("{} may go to drone {id}, whose clock is wrong", self.key.name));
            }
        }
        Ok(())
    }

    /// The key goes back to the drone `failed`. `could_choose` tells which others were on offer.
    pub(super) fn goes_back(&self, failed: DroneId, could_choose: impl Fn(DroneId) -> bool) -> Check {
        let view = View(self.rows);
        let files = view.files(self.key).expect("the state can be read").unwrap_or_default();
        let data_id = view.drone(failed).expect("the state can be read").and_then(|drone| drone.data_id);
        if data_id.is_some_and(|data_id| files.is_open_at(&data_id)) {
            return Ok(());
        }
        let Some(sound) = self.sound_drones().into_iter().find(|id| *id != failed && could_choose(*id))
        else {
            return Ok(());
        };
        Err(format!(
            "{} has just failed on drone {failed} and goes there again, not to drone {sound}",
            self.key.name
        ))
    }
}

/// Whether the last heartbeat has a measurement beyond the tolerance. The simulation measures either 0 or 20 %.
pub fn has_wrong_clock(drone: &DroneRecord) -> bool {
    drone.heartbeat.and_then(|heartbeat| heartbeat.clock_error_ppm).is_some_and(|ppm| ppm != 0)
}

fn drones(rows: &MemState) -> Vec<(DroneId, DroneRecord)> {
    View(rows).drones(DroneId(0), DRONES_MAX).expect("the state can be read")
}

/// The backends that have not terminated.
pub(super) fn live_backends(rows: &MemState) -> impl Iterator<Item = BackendRecord> {
    rows.rows()
        .filter(|((table, _), _)| *table == Table::Backends)
        .map(|(_, value)| decode::<BackendRecord>(value).expect("the state can be read"))
        .filter(|backend| backend.state().status() != BackendStatus::Terminated)
}

/// An entry has scheduled this backend.
pub(super) fn scheduled(committed: &Committed<'_>, backend: &BackendRecord) -> Check {
    let view = View(committed.rows);
    let drone_id = backend.drone.id;
    let Some(start) = &backend.start else { return Ok(()) };
    if let Some(drone) = view.drone(drone_id).expect("the state can be read")
        && let scheduling = drone.scheduling()
        && scheduling.condition.limits_memory
        && start.memory_bytes > 0
        && scheduling.condition.memory_bytes.is_some_and(|limit| scheduling.declared_bytes > limit)
    {
        return Err(format!("{} exceeds the memory of drone {drone_id}: {scheduling:?}", backend.key.name));
    }
    let previous = start.previous.as_ref().and_then(|id| view.backend(id).expect("the state can be read"));
    if previous.is_none_or(|previous| previous.start_succeeded() || previous.drone.id != drone_id) {
        return Ok(());
    }
    let candidates = match committed.proposal.map(|proposal| &proposal.command) {
        Some(Command::Start(start)) => Some(&start.candidates),
        Some(Command::Acquire(acquire)) => acquire.spawn.as_ref().map(|spawn| &spawn.candidates),
        _ => None,
    };
    let choice = Choice {
        rows: committed.rows,
        key: &backend.key,
        own_ttl_ms: backend.ttl_ms,
        now_ms: committed.cluster_time_ms,
        own_term: Some(committed.entry.log_id.leader_id.term),
    };
    choice.goes_back(drone_id, |id| candidates.is_some_and(|candidates| candidates.contains(&id)))
}

pub(super) fn memory_adds_up(rows: &MemState) -> Check {
    let mut sums = BTreeMap::<DroneId, u64>::new();
    for backend in live_backends(rows) {
        *sums.entry(backend.drone.id).or_default() += backend.start.map_or(0, |start| start.memory_bytes);
    }
    for (id, drone) in drones(rows) {
        let declared = drone.scheduling().declared_bytes;
        let sum = sums.get(&id).copied().unwrap_or(0);
        if declared != sum {
            return Err(format!(
                "drone {id} has {declared} declared bytes, and its live backends have {sum}"
            ));
        }
    }
    Ok(())
}
