//! What drones propose, and what happens to them and their backends.

use super::Generator;
use crate::common::{self, files, from_drone, heartbeat, state_of};
use holdfast_core::codec::decode;
use holdfast_core::command::{
    ActivityReport, Command, FromDrone, RegisterDrone, Renew, RenewKey, RenewRound,
};
use holdfast_core::kv::{Table, keys};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{BackendRecord, DroneRecord, Renewer};
use holdfast_types::{
    BackendState, BackendStatus, DroneCondition, Offer, TerminationKind, TerminationReason,
};

impl Generator {
    pub fn drones(&self) -> Vec<(i32, DroneRecord)> {
        self.view().drones(0, 100).unwrap()
    }

    pub fn drone(&self) -> Option<(i32, DroneRecord)> {
        self.any(&self.drones())
    }

    /// Usually a backend that holds a key.
    pub fn backend(&self) -> Option<(String, BackendRecord)> {
        let hot = self.view().key(&self.hot.0.namespace, &self.hot.0.name).unwrap();
        let id = match hot.as_ref().and_then(|it| it.backend_id()) {
            Some(id) if self.chance(50) => id.to_owned(),
            _ if self.chance(7) => String::from_utf8(self.any(&self.rows(Table::Backends))?.0).unwrap(),
            _ => keys::split_drone_backend(&self.any(&self.rows(Table::DroneBackends))?.0)?.to_owned(),
        };
        Some((id.clone(), self.view().backend(&id).unwrap()?))
    }

    pub fn condition(&self) -> DroneCondition {
        if self.level < 3 {
            return DroneCondition::default();
        }
        let problem = self.chance(3).then_some("denied");
        let files = if self.since(4, 85) {
            files::newer_condition(&self.store)
        } else {
            files::condition(&self.store, problem)
        };
        DroneCondition {
            problem: self.maybe(4, &["full"]),
            memory_bytes: self.chance(50).then_some(1 << 30),
            limits_memory: self.chance(80),
            is_short_of_memory: self.chance(8),
            isolates_backends: self.since(5, 80),
            mounts_code: self.since(5, 90),
            ..files
        }
    }

    pub fn register(&mut self, name: &str) -> Option<Outcome> {
        let known = self.view().drone_by_name("c", name).unwrap();
        let is_plane = name.starts_with('p');
        let kept = known.as_ref().filter(|_| self.chance(50));
        let backends = known
            .as_ref()
            .map(|(id, _)| self.view().drone_backends(*id, None, 999).unwrap())
            .unwrap_or_default();
        let own_leases = !is_plane && self.since(2, 90);
        let outcome = self.run(Command::RegisterDrone(RegisterDrone {
            cluster: "c".to_owned(),
            name: name.to_owned(),
            incarnation: kept.map_or_else(|| self.fresh("i"), |(_, it)| it.incarnation.clone()),
            data_id: (!is_plane).then(|| if self.chance(15) { self.fresh("disk") } else { name.to_owned() }),
            address: self.word(&["192.0.2.1", "192.0.2.1", "192.0.2.2"]),
            session: self.fresh("s"),
            controller: 1 + self.below(3),
            take_over: self.chance(80),
            offer: Offer {
                labels: self.chance(50).then(|| ("zone".to_owned(), "a".to_owned())).into_iter().collect(),
                max_backends: self.chance(15).then_some(3),
            },
            own_leases,
            digest: (own_leases && self.chance(40)).then(|| backends.iter().map(|(id, _)| id).collect()),
            condition: if is_plane { DroneCondition::default() } else { self.condition() },
            ..RegisterDrone::default()
        }))?;
        let Outcome::Registered { drone_id } = outcome else { return None };
        self.beat_at_ms = 0;
        let mut listed = Vec::new();
        for (id, _) in backends.iter().filter(|_| self.chance(70)) {
            let status = self.view().backend(id).unwrap()?.state().status();
            let status = if self.chance(15) { BackendStatus::Terminating } else { status };
            listed.push(common::listed_backend(id, Some(status)));
        }
        let differences = common::list(&self.view(), drone_id, &listed);
        self.run(common::listed(&differences))
    }

    pub fn beat(&mut self) {
        if self.now_ms - self.beat_at_ms < 2_500 {
            return;
        }
        self.beat_at_ms = self.now_ms;
        let local_ms = (self.now_ms % 1_000_000_000).cast_signed();
        let heard = self.drones().into_iter().filter(|(id, _)| Some(*id) != self.silent);
        self.run(Command::Heartbeats(
            heard.map(|(id, it)| heartbeat(id, &it.session.id, local_ms)).collect(),
        ));
    }

    /// The rounds of a renewer, as a proposer would renew them that is sometimes out of date.
    pub fn rounds(&self, renewer: Renewer) -> Vec<RenewRound> {
        let rounds = self.view().rounds(renewer).unwrap().rounds.into_iter().map(|round| {
            let members = self.view().members(renewer, round.own_ttl_ms).unwrap();
            let leave: Vec<_> =
                members.iter().filter(|_| self.chance(12)).map(|it| it.id.as_str().to_owned()).collect();
            let members = round.members - leave.len() as u32 + u32::from(self.chance(4));
            RenewRound { own_ttl_ms: round.own_ttl_ms, serial: self.nearly(round.serial), leave, members }
        });
        rounds.collect()
    }

    fn renewals(&self, drone_id: i32) -> Vec<FromDrone> {
        let rounds = self.rounds(drone_id.into());
        let percent = if rounds.is_empty() { 92 } else { 50 };
        let mut held = self.view().drone_backends(drone_id, None, 999).unwrap();
        held.retain(|_| self.chance(percent));
        held.extend(self.backend().filter(|_| self.chance(10)).map(|(id, it)| (id, it.token)));
        held.extend(self.chance(2).then(|| ("unknown".to_owned(), 1)));
        let keys: Vec<_> = held
            .into_iter()
            .map(|(id, token)| RenewKey { id, token: self.chance(80).then(|| self.nearly(token)) })
            .collect();
        let mut commands: Vec<_> =
            rounds.into_iter().map(|round| FromDrone::RenewRound { drone_id, round }).collect();
        if !keys.is_empty() {
            let renew = Renew { drone_id, keys };
            commands.push(if self.since(3, 60) {
                FromDrone::RenewAndJoin(renew)
            } else {
                FromDrone::Renew(renew)
            });
        }
        commands
    }

    /// What the leader and the drones do regularly.
    pub fn keep_running(&mut self) {
        if self.now_ms - self.renewed_at_ms < 14_000 {
            return;
        }
        self.renewed_at_ms = self.now_ms;
        self.beat();
        for name in ["d1", "d2", "d3", "p1"] {
            let known = self.view().drone_by_name("c", name).unwrap().map(|(_, it)| it);
            let is_down = |it: DroneRecord| {
                it.stopping || it.session.id.is_empty() || self.view().is_declared_lost(&it).unwrap()
            };
            if known.is_none_or(is_down) && self.chance(60) {
                self.register(name);
            }
        }
        let sweep = self.view().due_sweep(self.now_ms).unwrap().filter(|_| self.chance(65));
        let heard = self.drones().into_iter().filter(|(id, _)| Some(*id) != self.silent);
        let batch: Vec<_> = heard.flat_map(|(id, _)| self.renewals(id)).collect();
        if !batch.is_empty() {
            self.run(Command::Batch(batch));
        }
        if self.chance(60) {
            self.renew_locks();
        }
        sweep.and_then(|sweep| self.run(sweep));
        if self.view().has_time_limits_due(self.now_ms).unwrap() {
            self.run(Command::EnforceTimeLimits);
        }
        self.settle_cluster();
    }

    pub fn drone_step(&mut self) -> Option<Outcome> {
        let (drone_id, record) = self.drone()?;
        let cluster = "c".to_owned();
        let drone = if self.chance(4) { "unknown".to_owned() } else { record.name.clone() };
        let session = if self.chance(6) { "old".to_owned() } else { record.session.id };
        self.request(match self.below(16) {
            0..=3 => return self.register(&record.name),
            4..=7 => {
                let deadline_in_ms = self.chance(50).then(|| self.pick(&[0, 10_000, 90_000]));
                Command::Drain {
                    cluster,
                    drone,
                    draining: !record.draining && self.chance(25),
                    deadline_in_ms,
                }
            }
            8 => {
                let incarnation = if self.chance(25) { "old".to_owned() } else { record.incarnation };
                Command::DeclareDroneLost { cluster, drone, incarnation }
            }
            9 => Command::UndoDroneLost { cluster, drone: "p1".to_owned() },
            10 if self.chance(40) => from_drone(FromDrone::Stopping { drone_id, session }),
            11 | 12 => Command::DroneCondition { drone_id, session, condition: self.condition() },
            13 => Command::Batch(self.renewals(drone_id)),
            _ => {
                let rows = self
                    .rows(Table::Actions)
                    .into_iter()
                    .filter(|(row, _)| row[..4] == keys::drone(drone_id));
                let ids = rows.filter_map(|(row, _)| keys::split_action(&row)).filter(|_| self.chance(70));
                let action_ids = ids.map(|(index, sub)| keys::action_id(index, sub)).collect();
                from_drone(FromDrone::AckActions { drone_id, session, action_ids })
            }
        })
    }

    pub fn report(&mut self, id: &str, state: BackendState) -> Option<Outcome> {
        let backend = self.view().backend(id).unwrap()?;
        let drone = self.view().drone(backend.drone.id).unwrap()?;
        let session = if self.chance(3) { "old".to_owned() } else { drone.session.id };
        let id = if self.chance(1) { "unknown" } else { id };
        let token = self.chance(60).then(|| self.nearly(backend.token));
        self.run(common::report(backend.drone.id, &session, id, state, token))
    }

    pub fn end(&mut self, id: &str, exit_code: i32) -> Option<Outcome> {
        let backend = self.view().backend(id).unwrap()?;
        let (termination, reason) = backend.termination_asked.unzip();
        let last_status = backend.state().status();
        let exit_code = Some(exit_code);
        self.report(
            id,
            BackendState::Terminated {
                last_status,
                termination,
                reason,
                exit_code,
                signal: None,
                message: None,
            },
        )
    }

    pub fn backend_step(&mut self) -> Option<Outcome> {
        let Some((id, backend)) = self.backend() else { return self.acquire() };
        let backend_id = if self.chance(4) { "unknown".to_owned() } else { id.clone() };
        self.request(match self.below(18) {
            0..=4 => return self.report(&id, state_of(BackendStatus::Ready)),
            5 | 6 => return self.report(&id, state_of(self.pick(&BackendStatus::ALL))),
            7..=9 => return self.end(&id, self.pick(&[0, 1])),
            10 => return self.report(&id, BackendState::lost(backend.state().status())),
            11 | 12 => {
                let kind = self.pick(&[TerminationKind::Soft, TerminationKind::Hard]);
                Command::Terminate { backend_id, kind, reason: TerminationReason::External }
            }
            13 => Command::RevokeTokens { backend_id, user: self.name("user", 2) },
            14 => Command::KeepAlives(vec![backend_id]),
            _ => {
                let drone: DroneRecord = decode(
                    &self
                        .rows(Table::Drones)
                        .into_iter()
                        .find(|(row, _)| *row == keys::drone(backend.drone.id))?
                        .1,
                )
                .unwrap();
                let idle_ms = self.chance(60).then(|| self.pick(&[0, 5_000, 40_000]));
                from_drone(FromDrone::Activity {
                    drone_id: backend.drone.id,
                    incarnation: drone.incarnation,
                    activity_id: self.index.cast_signed() - self.pick(&[0, 0, 0, 500]),
                    items: vec![ActivityReport {
                        backend_id,
                        token: Some(self.nearly(backend.token)),
                        idle_ms,
                    }],
                })
            }
        })
    }
}
