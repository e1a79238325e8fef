//! Keys with files: their store, the clients that write to them, and the messages between their drones and controllers.

use super::registration::DRONE_CLUSTER;
use super::{MS, SECOND, World, later};
use crate::controller::{Connect, are_writes_saved, connect, files_command, files_key, respond_to_query};
use crate::invariants::{WriteIds, observe};
use crate::runtime::{SimRuntime, spawn_in};
use holdfast_api::files_record::{FilesChange, Save, SaveId};
use holdfast_api::files_socket::FilesReply;
use holdfast_state::backends::BackendReads;
use holdfast_state::files::FilesAction;
use openraft::async_runtime::AsyncRuntime;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;

/// The keys with files. Their responses wait for a save, and they go on from the last save after a loss.
pub const FILES_KEYS: [&str; 2] = ["files-0", "files-1"];
/// The default of the proxy's `--save-timeout`.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause between two requests for one key, and the same within a burst, whose requests share saves.
const PAUSES_NS_MAX: (u64, u64) = (4 * SECOND, 40 * MS);
/// Longest request to the store, and the same while the store is slow.
const REQUESTS_NS_MAX: (u64, u64) = (40 * MS, 4 * SECOND);
/// Longest time for which the store stays as it is. An outage may outlast the claim to a failing home.
const STORE_STATE_NS_MAX: u64 = 90 * SECOND;

#[derive(Default)]
pub struct Files {
    /// The saves of each key, whether they were committed or not. With the built-in store, the hosts' copies
    /// say which can be read.
    pub saves: BTreeMap<&'static str, BTreeMap<SaveId, (Save, WriteIds)>>,
    is_slow: bool,
    /// The machines that cannot reach the store.
    cut_off: Vec<usize>,
    /// When each key's newest acknowledged write was made, in real time.
    acknowledged_ns: BTreeMap<&'static str, u64>,
}

impl World {
    pub(super) fn use_files(&mut self) {
        for key in FILES_KEYS {
            self.after(5 * SECOND, move |world| world.request_with_files(key));
        }
        if self.deploys_on_files() {
            self.after(5 * SECOND, Self::try_versions_on_files);
            self.undo_trials();
        }
        self.disturb_store();
        if self.options.has_built_in_store {
            self.disturb_copies();
        }
        self.report_conditions();
    }

    fn disturb_store(&mut self) {
        let permille = self.dice.pick(&[0, 0, 0, 400, 1000]).unwrap_or(0);
        self.files.cut_off = (0..self.machines.len()).filter(|_| self.dice.chance(permille)).collect();
        self.files.is_slow = self.dice.chance(250);
        let cut_off = self.files.cut_off.clone();
        let is_slow = self.files.is_slow;
        self.note(|| {
            format!("while faults last, machines {cut_off:?} lack the store; it is slow: {is_slow}")
        });
        let lasts_ns = self.dice.below(STORE_STATE_NS_MAX);
        self.after(lasts_ns, Self::disturb_store);
    }

    /// How long a machine's request to the store takes, and whether it succeeds.
    pub fn draw_store_request(&mut self, machine: usize) -> (Duration, bool) {
        let has_healed = self.heals_since.is_some();
        let ns_max = if self.files.is_slow && !has_healed { REQUESTS_NS_MAX.1 } else { REQUESTS_NS_MAX.0 };
        (Duration::from_nanos(self.dice.below(ns_max)), has_healed || !self.files.cut_off.contains(&machine))
    }

    /// A key with files that has acknowledged no write that was made since faults ended.
    pub(super) fn key_without_writes(&self) -> Option<&'static str> {
        let is_stuck = |key: &&str| self.files.acknowledged_ns.get(key).copied() < self.heals_since;
        FILES_KEYS.into_iter().find(is_stuck).filter(|_| self.options.has_files)
    }

    /// A client writes to the key's backend, or connects if none runs.
    fn request_with_files(&mut self, key: &'static str) {
        let pause_ns_max = if self.dice.chance(400) { PAUSES_NS_MAX.1 } else { PAUSES_NS_MAX.0 };
        let pause_ns = self.dice.below(pause_ns_max);
        self.after(pause_ns, move |world| world.request_with_files(key));
        let host = self.dice.index(self.hosts.len());
        if let Some(backend) = observe(|it| it.exclusion.running(key).map(str::to_owned)) {
            self.write(host, key, &backend);
            if self.dice.chance(300) {
                self.end_some(key, &backend);
            }
            return;
        }
        if self.starts_from_template(host, key) {
            return;
        }
        let request = Connect {
            key: key.to_owned(),
            tag: String::new(),
            cluster: DRONE_CLUSTER.to_owned(),
            wait: Duration::from_secs(2),
            lifetime_limit_seconds: None,
            ttl_ms: self.formation.draw_ttl_ms(&mut self.dice),
            memory_bytes: 0,
            ranks_drones: self.options.ranks_drones,
        };
        let Some(running) = &self.hosts[host].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        spawn_in(running.process, async move { drop(connect(&controller, &request).await) });
    }

    /// The backend makes a write, and its response waits in a proxy that asks this host.
    fn write(&mut self, host: usize, key: &'static str, backend: &str) {
        let write = self.number();
        let made_ns = self.now_ns();
        // A backend whose data directory is lost writes to files that no one will read.
        let mut copies = self.machines.iter_mut().filter_map(|machine| machine.copies.get_mut(key));
        if let Some(copy) = copies.find(|copy| copy.note.backend == backend) {
            copy.writes.insert(write);
        }
        let token = observe(|it| it.files_follow_their_key.written(key, write));
        self.note(|| format!("{backend} of {key} makes write {write}"));
        let Some(running) = &self.hosts[host].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        // No proxy routes to a backend before it is ready, so a trial has made this write by itself, as a
        // migration does.
        let record = controller.state.read(|view| view.backend(backend)).expect("the state can be read");
        if self.deploys_on_files() && !record.is_some_and(|it| it.was_ready()) {
            return;
        }
        let waits = self.options.responses_wait;
        spawn_in(running.process, async move {
            let saved = SimRuntime::timeout(SAVE_TIMEOUT, are_writes_saved(&controller, key, token));
            if waits && !matches!(saved.await, Ok(true)) {
                return later(|world| world.counts.writes_in_doubt += 1);
            }
            later(move |world| {
                world.note(|| format!("write {write} of {key} is acknowledged"));
                world.counts.writes_acknowledged += 1;
                let newest_ns = world.files.acknowledged_ns.entry(key).or_default();
                *newest_ns = made_ns.max(*newest_ns);
                observe(|it| {
                    let is_saved = it.files_follow_their_key.acknowledged(key, write);
                    it.check("files_follow_their_key", is_saved);
                });
            });
        });
    }

    /// Has something happen when a message has crossed the network, unless the message is lost.
    pub(super) fn on_arrival(&mut self, from: usize, to: usize, job: impl FnOnce(&mut World) + 'static) {
        if let Some(trip_ns) = self.net.trip(&mut self.dice, from, to) {
            self.after(trip_ns, job);
        }
    }

    /// A controller asks a key's home for a save. `done` is dropped if that fails.
    pub fn send_save_job(
        &mut self,
        host: usize,
        data_id: &str,
        key: &'static str,
        token: u64,
        done: oneshot::Sender<()>,
    ) {
        let Some(machine) = self.machines.iter().position(|it| it.data_id == data_id) else { return };
        let place = self.hosts.len() + machine;
        self.on_arrival(host, place, move |world| {
            let respond = move |world: &mut World| {
                world.on_arrival(place, host, move |_| done.send(()).unwrap_or_default());
            };
            world.save_job_arrives(machine, key, token, Box::new(respond));
        });
    }

    /// A drone asks the controller of its session to change a key's record, or to read it. `reply` is dropped if that fails.
    pub fn send_files_query(
        &mut self,
        machine: usize,
        key: &'static str,
        change: Option<FilesChange>,
        reply: oneshot::Sender<FilesReply>,
    ) {
        let session = self.machines[machine].process.as_ref().and_then(|drone| drone.session);
        let session = session.and_then(|(number, _)| self.sessions.get(&number));
        let Some(session) = session.filter(|session| session.is_usable()) else { return };
        let owner = session.owner;
        let place = self.hosts.len() + machine;
        let drone = Some((session.drone_id, self.machines[machine].data_id.clone()));
        let store = self.options.store_url();
        let change = change
            .map(|change| files_command(store, FilesAction::Change { key: files_key(key), drone, change }));
        self.on_arrival(place, owner.host, move |world| {
            change.iter().for_each(|change| world.repeat_late(change));
            let Some(controller) = world.controller(owner) else { return };
            let Some(running) = &world.hosts[owner.host].running else { return };
            spawn_in(running.process, async move {
                let Some(response) = respond_to_query(&controller, key, change).await else { return };
                later(move |world| world.on_arrival(owner.host, place, move |_| drop(reply.send(response))));
            });
        });
    }
}
