//! What follows from a drone's complete list of its backends ([`crate::drones::Listing`]).

use super::commands::Listed;
use super::limits::DIGESTED_BACKENDS_MAX;
use crate::backends::{ActionRecord, BackendRecord, DroneRecord, PendingAction, Presence, SpawnTarget};
use crate::entry::{Applier, Outcome, SPAWN_SUB};
use crate::tables::codec::decode;
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{BackendStatus, TerminationKind, TerminationReason};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn listed(&mut self, listed: &Listed) -> Result<Outcome, StateError> {
        let drone_id = listed.drone_id;
        let drone = self.drone_of_session(drone_id, &listed.session)?;
        // A retry after the list took effect would mistake backends started since then for missing ones.
        let Some(mut drone) = drone.filter(|drone| !drone.session.is_listed) else {
            return Ok(Outcome::Done);
        };
        for (id, token) in &listed.absent {
            self.absent(drone_id, &drone, id, *token)?;
        }
        for id in &listed.received {
            let backend = self.view().backend(id)?.filter(|backend| backend.drone.id == drone_id);
            // What was acquired in this session is not delivered yet.
            if let Some(backend) = backend.filter(|backend| backend.token < drone.session.registered_index) {
                self.delete_action(drone_id, (backend.token, SPAWN_SUB))?;
            }
        }
        for id in &listed.ending {
            let Some(mut backend) = self.view().backend(id)?.filter(|backend| backend.drone.id == drone_id)
            else {
                continue;
            };
            let is_leaving = drone.own_leases && backend.drone.presence == Presence::Leaving;
            // The drone may ignore an order to end it as idle.
            if is_leaving && self.take_back_idle_end(&mut backend)? {
                self.put_backend(id, &mut backend);
            }
            let kill = is_leaving.then_some((TerminationKind::Hard, TerminationReason::KeyExpired));
            if let Some((kind, reason)) = kill.or(backend.termination_asked)
                && backend.state().status() != BackendStatus::Terminated
                && self.queue_terminate(id, &mut backend, kind, reason)?
            {
                self.put_backend(id, &mut backend);
            }
        }
        if listed.last {
            drone.session.is_listed = true;
            if drone.own_leases
                && drone.backends_digest.is_none()
                && drone.backend_count <= DIGESTED_BACKENDS_MAX
            {
                // Once for each incarnation. Controllers compare few lists at a time, and more slowly, which paces these scans.
                let backends = self.view().drone_backends(drone_id, None, usize::MAX)?;
                drone.backends_digest = Some(backends.into_iter().map(|(id, _)| id).collect());
            }
            self.put_drone(drone_id, &drone);
            self.actions_changed(drone_id);
        }
        Ok(Outcome::Done)
    }

    /// Handles a backend that is absent from its drone's disk: the spawn is sent again, or the backend is
    /// marked as leaving. The key stays held.
    fn absent(&mut self, drone_id: i32, drone: &DroneRecord, id: &str, token: u64) -> Result<(), StateError> {
        let Some(mut backend) = self.view().backend(id)? else { return Ok(()) };
        if backend.drone.id != drone_id
            || backend.token != token
            || token >= drone.session.registered_index
            || backend.state().status() == BackendStatus::Terminated
            || backend.drone.presence == Presence::Leaving
        {
            return Ok(());
        }
        let is_same_disk = backend.drone.data_id == drone.data_id || planted(Bug::SpawnToAnotherDisk);
        // A drone that was downgraded would take the key's timeline for the cluster's.
        let knows_lease = backend.ttl_ms.is_none() || drone.own_leases;
        if is_same_disk && knows_lease && self.spawn_again(drone_id, drone, id, &backend)? {
            return Ok(());
        }
        self.mark_leaving(id, &mut backend)?;
        if backend.drone.data_id == drone.data_id {
            self.delete_action(drone_id, (token, SPAWN_SUB))?;
        } else {
            // This drone cannot end a backend that was started from another disk, perhaps on another machine.
            self.delete_actions_of(&backend)?;
        }
        if planted(Bug::ListFreesKeys) {
            self.release(id, &mut backend)?;
        }
        self.put_backend(id, &mut backend);
        self.backend_changed(id);
        Ok(())
    }

    /// Redirects a spawn that was not delivered to the drone's present incarnation. Returns whether it could.
    fn spawn_again(
        &mut self,
        drone_id: i32,
        drone: &DroneRecord,
        id: &str,
        backend: &BackendRecord,
    ) -> Result<bool, StateError> {
        let row_key = (backend.token, SPAWN_SUB);
        let Some(bytes) = self.txn.get(Table::Actions, &row_keys::action(drone_id, row_key.0, row_key.1))?
        else {
            return Ok(false);
        };
        let mut record: ActionRecord = decode(&bytes)?;
        let PendingAction::Spawn { target, heartbeat_at_ms, lease, launch, .. } = &mut record.action else {
            return Ok(false);
        };
        // The drone may have been downgraded, or restarted without the flag.
        if launch.needs_isolation() && !drone.isolates_backends() {
            return Ok(false);
        }
        if !drone.can_fetch_code(self.view().code_store(launch)?.as_deref()) {
            return Ok(false);
        }
        // The same limit as in `due_actions`: a connect must not find a backend whose spawn is never sent.
        let is_late = self.now_ms.saturating_sub(*heartbeat_at_ms) >= lease.soft_terminate_ms;
        if backend.termination_asked.is_some() || is_late || !self.view().is_to_start(id, backend)? {
            return Ok(false);
        }
        *target = SpawnTarget::Incarnation(drone.incarnation.clone());
        self.put_action(drone_id, row_key, &record);
        Ok(true)
    }
}
