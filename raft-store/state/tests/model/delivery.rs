//! Messages arrive at the controllers and at the drones.

use super::drone::Spawned;
use super::ops::Message;
use super::sim::{LEASE, Sim};
use crate::common::{from_drone, list, register_from, report, state_of};
use holdfast_keys::{LeasePage, RenewKey, RenewOutcome, Renewer};
use holdfast_state::backends::{ActionReads, BackendReads, DroneReads, DueAction, PendingAction, Presence};
use holdfast_state::drones::{Differences, FromDrone, RegisterDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal, ReportOutcome};
use holdfast_state::log::Command;
use holdfast_tables::Table;
use holdfast_tables::codec::decode;
use holdfast_types::{BackendStatus, DroneId, FencingToken, TerminationKind};

impl Sim {
    fn session_name(&self, drone: usize, session: u64) -> String {
        format!("{}-s{session}", self.drones[drone].name)
    }

    pub fn deliver(&mut self, message: Message) -> Result<(), String> {
        match message {
            Message::Heartbeat(item) => {
                self.propose(Command::Heartbeats(vec![item]));
            }
            Message::Renew { drone, session, local_time_ms, keys } => {
                return self.renew(drone, session, local_time_ms, keys);
            }
            Message::Report { drone, session, backend_id, status, token } => {
                self.report(drone, session, &backend_id, status, token);
            }
            Message::Ack { drone, session, action_id } => {
                let drone_id = self.drones[drone].id;
                let session = self.session_name(drone, session);
                let action_ids = vec![action_id];
                self.propose(from_drone(FromDrone::AckActions {
                    drone_id: DroneId(drone_id),
                    session,
                    action_ids,
                }));
            }
            Message::Register { drone, session, incarnation, data_id, address, own_leases, digest } => {
                let name = self.drones[drone].name.clone();
                let pending = self.spawns_sent_to(drone);
                let session_name = self.session_name(drone, session);
                let register = register_from(
                    &name,
                    &incarnation,
                    &session_name,
                    true,
                    data_id.as_deref(),
                    &format!("10.0.0.{address}"),
                );
                let outcome = self.propose(match register {
                    Command::RegisterDrone(mut register) if own_leases && self.has_own_leases() => {
                        // Each restart turns the flag on or off.
                        register.condition.isolates_backends =
                            incarnation.ends_with(['1', '3', '5', '7', '9']);
                        Command::RegisterDrone(RegisterDrone { own_leases, digest: Some(digest), ..register })
                    }
                    register => register,
                });
                self.stats.refused_as_lost += u64::from(outcome == Outcome::Refused(Refusal::DeclaredLost));
                self.stats.sent_again += u64::from(pending > 0 && self.spawns_sent_to(drone) > 0);
                let record = self.replica.view().drone(DroneId(self.drones[drone].id)).unwrap();
                if record
                    .is_some_and(|it| it.session.id == session_name && it.session.is_listed && !it.is_plane())
                {
                    self.stats.resumed += 1;
                } else if let Some(machine) = self.machine(drone, session).filter(|machine| !machine.planes) {
                    let backends = machine.list();
                    self.network.push(Message::List { drone, session, backends });
                }
            }
            Message::List { drone, session, backends } => {
                let view = self.replica.view();
                let id = self.drones[drone].id;
                let name = self.session_name(drone, session);
                if view.drone(DroneId(id)).unwrap().is_some_and(|record| record.session.id == name) {
                    let differences = list(&view, id, &backends);
                    self.network.push(Message::Listed { drone, session, differences });
                }
            }
            Message::Listed { drone, session, differences } => self.listed(drone, session, differences),
            Message::End { drone, session, backend_id } => {
                let real_ms = self.real_ms;
                if let Some(machine) = self.machine(drone, session)
                    && let Some((key, token)) =
                        machine.backends.get(&backend_id).map(|backend| (backend.key, backend.token))
                {
                    machine.terminate(real_ms, &backend_id, key, token, TerminationKind::Hard);
                }
            }
            Message::Sweep(sweep) => {
                self.propose(Command::Sweep(sweep));
            }
            Message::Action { drone, session, action } => {
                return self.receive(drone, session, &action);
            }
            Message::Renewed { drone, session, local_time_ms, granted } => {
                if let Some(machine) = self.machine(drone, session) {
                    for (id, lease) in granted {
                        machine.renewed(&id, lease, local_time_ms);
                    }
                }
            }
        }
        Ok(())
    }

    fn renew(
        &mut self,
        drone: usize,
        session: u64,
        local_time_ms: i64,
        keys: Vec<RenewKey>,
    ) -> Result<(), String> {
        let drone_id = self.drones[drone].id;
        let indexed_at_ms = |sim: &Self| {
            let row_key = Renewer::Drone(DroneId(drone_id)).page(&keys.first()?.id);
            let (_, bytes) =
                sim.replica.state.rows().find(|(row, _)| row.0 == Table::LeasePages && row.1 == row_key)?;
            decode::<LeasePage>(bytes).unwrap().indexed_at_ms
        };
        let before_ms = indexed_at_ms(self);
        let outcome = self
            .propose(from_drone(FromDrone::Renew(Renew { drone_id: DroneId(drone_id), keys: keys.clone() })));
        // `tables_agree` checks that no page is indexed too late.
        self.stats.pages_filed_earlier += u64::from(indexed_at_ms(self) < before_ms);
        let Outcome::Renewed(outcomes) = outcome else { return Err(format!("renewal: {outcome:?}")) };
        let now_ms = self.now_ms();
        let mut granted = Vec::new();
        for (item, outcome) in keys.into_iter().zip(outcomes) {
            let held = self.model.values_mut().find(|held| {
                held.backend_id == item.id
                    && held.drone == drone
                    && item.token.is_none_or(|token| token == FencingToken(held.token))
                    && held.expires_at_ms > now_ms
            });
            let presence = self.replica.view().backend(&item.id).unwrap().map(|b| b.drone.presence);
            let held = held.filter(|_| presence != Some(Presence::Leaving));
            match (outcome, held) {
                (_, Some(held)) if held.allow_renew && outcome.granted(&LEASE) == Some(held.lease()) => {
                    let lease = held.lease();
                    self.stats.renewed += 1;
                    self.stats.renewed_shorter += u64::from(lease.expiry_ms < LEASE.expiry_ms);
                    self.stats.renewed_longer += u64::from(lease.expiry_ms > LEASE.expiry_ms);
                    held.expires_at_ms = held.expires_at_ms.max(now_ms + lease.expiry_ms);
                    held.extended_real_ms = self.real_ms;
                    granted.push((item.id, lease));
                }
                (RenewOutcome::Prevented, Some(held)) if !held.allow_renew => {}
                (RenewOutcome::NotHolder | RenewOutcome::Unknown, None) => self.stats.renewals_refused += 1,
                (outcome, held) => {
                    return Err(format!("invariant 4: {item:?} was {outcome:?} with {held:?}"));
                }
            }
        }
        self.network.push(Message::Renewed { drone, session, local_time_ms, granted });
        Ok(())
    }

    /// Spawns of a drone that its present session may be sent.
    fn spawns_sent_to(&self, drone: usize) -> usize {
        let view = self.replica.view();
        let id = self.drones[drone].id;
        let Some(record) = view.drone(DroneId(id)).unwrap() else { return 0 };
        let due = view.due_actions(DroneId(id), &record.session.id, None, self.now_ms(), 100).unwrap();
        due.iter().filter(|due| matches!(due.record.action, PendingAction::Spawn { .. })).count()
    }

    fn report(&mut self, drone: usize, session: u64, backend_id: &str, status: BackendStatus, token: u64) {
        let before = self.replica.view().backend(backend_id).unwrap();
        let id = self.drones[drone].id;
        let name = self.session_name(drone, session);
        let Outcome::Reported(outcomes) =
            self.propose(report(id, &name, backend_id, state_of(status), Some(token)))
        else {
            return;
        };
        if outcomes.is_empty() {
            self.stats.old_reports += 1;
            return;
        }
        let ended = status == BackendStatus::Terminated;
        self.stats.ended_as_reported += u64::from(outcomes == [ReportOutcome::Ended]);
        if !ended && outcomes.iter().any(|outcome| outcome.is_foreign()) {
            self.network.push(Message::End { drone, session, backend_id: backend_id.to_owned() });
        }
        let held = self.model.iter().find(|(_, held)| held.backend_id == backend_id);
        let (Some((&at, held)), Some(before), true) = (held, before, ended) else { return };
        let data_id = self.replica.view().drone(DroneId(id)).unwrap().and_then(|drone| drone.data_id);
        if before.drone.data_id != data_id {
            self.stats.foreign_ends += 1;
        } else if before.drone.spawn_repeated {
            self.stats.kept_for_second += u64::from(outcomes == [ReportOutcome::Recorded]);
        } else {
            self.stats.released += 1;
            self.gone.entry(at).or_default().insert(held.token);
            self.model.remove(&at);
        }
    }

    /// The entries of a list are applied, and backends that hold no key are ordered to end.
    fn listed(&mut self, drone: usize, session: u64, differences: Differences) {
        let id = self.drones[drone].id;
        let leaving = |sim: &Self| {
            let (backends, _) = sim.replica.view().backends("", None, 10_000).unwrap();
            backends.iter().filter(|(_, backend)| backend.drone.presence == Presence::Leaving).count() as u64
        };
        let leaving_before = leaving(self);
        let listed_before = self.is_listed(id);
        let ending: usize = differences.entries.iter().map(|entry| entry.ending.len()).sum();
        for entry in differences.entries {
            self.propose(from_drone(FromDrone::Listed(entry)));
        }
        if !listed_before && self.is_listed(id) {
            self.stats.listed += 1;
            self.stats.asked_again += ending as u64;
            self.stats.leaving_by_list += leaving(self) - leaving_before;
            self.stats.sent_again += u64::from(self.spawns_sent_to(drone) > 0);
            self.stats.ended_as_listed += differences.not_held.len() as u64;
            for backend_id in differences.not_held {
                self.network.push(Message::End { drone, session, backend_id });
            }
        }
    }

    fn is_listed(&self, id: i32) -> bool {
        self.replica.view().drone(DroneId(id)).unwrap().is_some_and(|drone| drone.session.is_listed)
    }

    fn receive(&mut self, drone: usize, session: u64, due: &DueAction) -> Result<(), String> {
        let id = &due.record.backend_id;
        let key: usize = due.backend.key.name[1..].parse().map_err(|_| "a key that no one asked for")?;
        let real_ms = self.real_ms;
        let Some(machine) = self.machine(drone, session) else { return Ok(()) };
        let mut spawned = None;
        match &due.record.action {
            PendingAction::Spawn { lease, token, .. } => {
                let from_ms = due.lease_from_ms.ok_or("a spawn without its time")?;
                if *lease != LEASE && machine.planes {
                    return Err(format!("{id} has its own timeline and is sent to Plane's drone"));
                }
                spawned = Some(machine.spawn(real_ms, id, key, token.0, *lease, from_ms));
            }
            PendingAction::Terminate { kind, .. } => {
                machine.terminate(real_ms, id, key, due.backend.token.0, *kind);
            }
        }
        let said = machine.backends.get(id).map(|backend| (backend.status, backend.token));
        self.network.push(Message::Ack { drone, session, action_id: due.action_id.clone() });
        if let Some((status, token)) = said {
            let backend_id = id.clone();
            self.network.push(Message::Report { drone, session, backend_id, status, token });
        }
        match spawned {
            Some(Spawned::Started | Spawned::StartedAgain) => {
                self.stats.started += 1;
                self.stats.started_again += u64::from(spawned == Some(Spawned::StartedAgain));
                if self.gone.get(&key).is_some_and(|gone| !gone.is_empty()) {
                    self.stats.successors += 1;
                }
            }
            Some(Spawned::Late) => self.stats.late_spawns += 1,
            Some(Spawned::Known) | None => {}
        }
        Ok(())
    }
}
