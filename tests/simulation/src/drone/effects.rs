//! What the agent asks for, and what comes of it. It follows the loop and the runtime of `drone/src`.

use super::stalls::GREETING_POLL_NS;
use super::{Directory, kill_ms};
use crate::invariants::observe;
use crate::world::{MS, Moment, World};
use holdfast_agent::{
    Boot, Content, CreateFailure, Desired, Effect, EndNote, Found, Input, Left, Observation, Record, Spawn,
    judge,
};
use holdfast_api::drone::MessageFromDrone;
use std::net::SocketAddr;

/// Longest time that a drone's disk takes, in milliseconds.
const DISK_MS_MAX: u64 = 8;
/// The same while it is busy.
const BUSY_DISK_MS_MAX: u64 = 2_000;
/// Longest time that a busy machine takes to start a process, in milliseconds.
const START_MS_MAX: u64 = 30_000;

impl World {
    pub fn carry_out(&mut self, machine: usize, start: u64, effect: Effect) {
        let drone = (machine, start);
        let disk_ms_max = if self.dice.chance(100) { BUSY_DISK_MS_MAX } else { DISK_MS_MAX };
        let hangs_ns = self.machines[machine].disk_hangs_until_ns.saturating_sub(self.now_ns());
        let disk_ns = hangs_ns + self.dice.within(1..=disk_ms_max) * MS;
        match effect {
            Effect::Send(message) => {
                self.sends(machine, &message);
                let process = self.machines[machine].process.as_ref();
                if let Some((number, _)) = process.and_then(|process| process.session) {
                    self.drone_says(number, *message);
                }
            }
            Effect::Create(spawn) => self.after(disk_ns, move |world| world.create(drone, *spawn)),
            Effect::Start { spawn, desired, .. } => {
                self.has_come(Moment::BackendStarts, machine);
                self.want(drone, &spawn.backend, desired);
                let backend = spawn.backend.clone();
                let starting = Input::Observed { backend, observation: Observation::Starting };
                self.after(0, move |world| world.drone_learns(machine, start, starting));
                let start_ms_max = if self.dice.chance(30) { START_MS_MAX } else { 60 };
                observe(|it| it.held_for_something.idle(&spawn.backend, self.now_ns()));
                let start_ms = self.dice.within(5..=start_ms_max);
                if start_ms_max == START_MS_MAX {
                    observe(|it| it.kept_keys_run.starts_slowly(&spawn.key.name, start_ms));
                }
                let starts_ns = hangs_ns + start_ms * MS;
                self.after(starts_ns, move |world| world.begin(drone, &spawn));
            }
            Effect::SetDesired { backend, desired } => {
                self.want(drone, &backend, desired);
                self.after(MS, move |world| {
                    world.tell_preparation(drone, &backend);
                    world.tell_guard(machine, start, &backend);
                });
            }
            Effect::NoteEnd { backend, note } => {
                self.after(disk_ns, move |world| world.note_end(drone, backend, &note));
            }
            Effect::Forget { backend } => {
                if let Some(directory) = self.machines[machine].directories.get_mut(&backend) {
                    (directory.journal, directory.end, directory.end_kind) = (None, None, None);
                }
            }
            Effect::Look { backend } => self.after(disk_ns, move |world| world.look(drone, backend)),
            Effect::Connect { backend, .. } => {
                self.after(disk_ns, move |world| world.reach_guard(drone, backend))
            }
            Effect::Adopt { backend, desired, .. } => {
                self.has_come(Moment::Adoption, machine);
                self.want(drone, &backend, desired);
                self.adopt(drone, &backend);
            }
            Effect::EndLeft { backend } => {
                let takes_ns = self.dice.within(1..=kill_ms(&backend)) * MS;
                self.after(takes_ns, move |world| {
                    if world.machines[machine].guards.get(&backend).is_some_and(|guard| guard.is_dead) {
                        return world.drone_learns(
                            machine,
                            start,
                            Input::LeftEnded { backend, left: Left::Unknown },
                        );
                    }
                    world.backend_is_gone(machine, &backend);
                    world.machines[machine].guards.remove(&backend);
                    world.drone_learns(machine, start, Input::LeftEnded { backend, left: Left::Nothing });
                });
            }
            Effect::Release { backend, .. } => {
                if let Some(process) = &mut self.machines[machine].process {
                    process.wanted.remove(&backend);
                }
            }
            Effect::WatchConnections { .. } => {}
            Effect::PollDraining(backends) => {
                // Simulated backends have no connections.
                let quiet = backends.into_iter().map(|(id, _)| id).collect();
                self.after(MS, move |world| {
                    world.drone_learns(machine, start, Input::DrainingPolled { quiet })
                });
            }
            Effect::KeepClusterId(id) => self.after(disk_ns, move |world| {
                let it = &mut world.machines[machine];
                let durable = !it.is_full;
                if durable {
                    it.cluster_id = Some(id);
                }
                world.drone_learns(machine, start, Input::ClusterIdKept { durable });
            }),
        }
    }

    /// Tells the invariants and the faults what a drone sends.
    fn sends(&mut self, machine: usize, message: &MessageFromDrone) {
        match message {
            MessageFromDrone::AckAction { action_id } => observe(|it| {
                let would_continue =
                    |backend: &str, kind| self.machines[machine].would_continue(backend, kind);
                let durable = it.intentions_survive.acknowledged(machine, action_id, would_continue);
                it.check("intentions_survive", durable);
            }),
            MessageFromDrone::RenewKeys(request) => {
                for key in &request.keys {
                    observe(|it| {
                        let ttl_ms = it.keys.timeline(&key.backend).lease.expiry_ms;
                        let needed = it.held_for_something.renewal(&key.backend, self.now_ns(), ttl_ms);
                        it.check("held_for_something", needed);
                    });
                }
                self.renewal_requested(machine);
                self.has_come(Moment::Renewal, machine);
            }
            MessageFromDrone::Backends(_) => self.has_come(Moment::List, machine),
            _ => {}
        }
    }

    fn want(&mut self, (machine, start): (usize, u64), backend: &str, desired: Desired) {
        let process = self.machines[machine].process.as_mut().filter(|process| process.start == start);
        if let Some(process) = process {
            process.wanted.insert(backend.to_owned(), desired);
        }
    }

    /// Makes a backend durable.
    fn create(&mut self, (machine, start): (usize, u64), spawn: Spawn) {
        let it = &mut self.machines[machine];
        let Some(process) = it.process.as_ref().filter(|process| process.start == start) else { return };
        let backend = spawn.backend.clone();
        let address: SocketAddr = ([10, 0, 0, machine as u8], 20_000).into();
        let result = if it.directories.contains_key(&backend) {
            Err(CreateFailure::Exists)
        } else if it.is_full {
            Err(CreateFailure::Failed { problem: "the disk is full".to_owned(), left: false })
        } else {
            let record = Record {
                boot_id: it.boot_id.clone(),
                data_id: Some(it.data_id.clone()),
                backend: backend.clone(),
                key: spawn.key,
                token: spawn.token,
                address,
                soft_boot_ms: process.clock.to_boot_ms(spawn.deadlines.soft_terminate_at),
                hard_boot_ms: process.clock.to_boot_ms(spawn.deadlines.hard_terminate_at),
                options: Default::default(),
                contained: true,
                is_container: false,
                guard_log: None,
                lease: spawn.options.lease,
                live: spawn.options.live,
            };
            let journal = Some(record.encode().expect("it is JSON"));
            it.directories.insert(backend.clone(), Directory { journal, ..Directory::default() });
            Ok(address)
        };
        self.drone_learns(machine, start, Input::Created { backend, result });
    }

    /// The runtime begins to start a backend.
    fn begin(&mut self, (machine, start): (usize, u64), spawn: &Spawn) {
        let process = self.machines[machine].process.as_ref().filter(|process| process.start == start);
        let Some(process) = process else { return };
        // A process that is paused has not forked yet.
        if process.deferred.is_some() {
            let spawn = spawn.clone();
            return self.as_drone((machine, start), move |world| world.begin((machine, start), &spawn));
        }
        if spawn.options.files.is_some() {
            return self.keep_files((machine, start), &spawn.key.name, Some(spawn));
        }
        self.start_if_wanted((machine, start), &spawn.backend, &spawn.key.name, spawn.token);
    }

    /// The runtime starts a guard, if the backend is still wanted.
    pub(super) fn start_if_wanted(
        &mut self,
        (machine, start): (usize, u64),
        backend: &str,
        key: &str,
        token: u64,
    ) {
        let Some(process) = self.machines[machine].drone(start) else { return };
        let Some(desired) = process.wanted.get(backend).copied() else { return };
        if desired.end.is_some() {
            let gone = Input::Observed { backend: backend.to_owned(), observation: Observation::Gone };
            return self.drone_learns(machine, start, gone);
        }
        self.start_guard((machine, start), backend, key.to_owned(), token, desired);
    }

    fn note_end(&mut self, (machine, start): (usize, u64), backend: String, note: &EndNote) {
        let it = &mut self.machines[machine];
        if it.process.as_ref().is_none_or(|process| process.start != start) {
            return;
        }
        let is_full = it.is_full;
        let noted = it.directories.get_mut(&backend).filter(|_| !is_full).map(|directory| {
            directory.end = Some(note.encode().expect("it is JSON"));
            directory.end_kind = Some(note.kind);
            note.kind
        });
        self.drone_learns(machine, start, Input::EndNoted { backend, kind: noted });
    }

    fn look(&mut self, (machine, start): (usize, u64), backend: String) {
        let it = &self.machines[machine];
        let directory = it.directories.get(&backend).cloned().unwrap_or_default();
        let content = |bytes: Option<Vec<u8>>| bytes.map_or(Content::None, Content::Bytes);
        let found = Found {
            journal: content(directory.journal),
            guarded: it.is_guarded(&backend),
            outcome: content(directory.outcome),
            end: content(directory.end),
        };
        let boot = Boot { id: it.boot_id.clone(), data_id: it.data_id.clone() };
        let judged = Some(Box::new(judge(&backend, &found, &boot)));
        self.drone_learns(machine, start, Input::Looked { backend, judged });
    }

    fn reach_guard(&mut self, (machine, start): (usize, u64), backend: String) {
        let it = &self.machines[machine];
        if it.process.as_ref().is_none_or(|process| process.start != start) {
            return;
        }
        let input = match it.guards.get(&backend) {
            Some(guard) if guard.stall.is_some() => {
                return self
                    .after(GREETING_POLL_NS, move |world| world.reach_guard((machine, start), backend));
            }
            Some(guard) => Input::Greeted { backend, told: guard.told },
            None => Input::GuardEnded { backend },
        };
        self.drone_learns(machine, start, input);
    }

    /// The guard of an earlier drone's backend takes orders from this one, and repeats its reports.
    fn adopt(&mut self, (machine, start): (usize, u64), backend: &str) {
        let Some(guard) = self.machines[machine].guards.get_mut(backend) else {
            // It has ended since it greeted.
            let gone = Input::Observed { backend: backend.to_owned(), observation: Observation::Gone };
            return self.after(MS, move |world| world.drone_learns(machine, start, gone));
        };
        guard.drone = Some(start);
        self.counts.adoptions += 1;
        let reports: Vec<Observation> =
            self.machines[machine].guards[backend].reports.iter().filter_map(Observation::of).collect();
        for observation in reports {
            let backend = backend.to_owned();
            self.after(MS, move |world| {
                world.drone_learns(machine, start, Input::Observed { backend, observation });
            });
        }
        // The earlier drone may have ended before the backend answered.
        self.await_ready(machine, backend);
    }
}
