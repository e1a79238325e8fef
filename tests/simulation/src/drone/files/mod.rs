//! A drone's copies of keys' files. Each key has one task in the drone's process, which prepares the copy for a backend, saves it
//! while the backend runs, and closes the record afterwards. A start cancels the task and begins another, but what the cancelled one
//! has proposed may still be applied.

mod effects;
mod operations;

use crate::controller::ALARM_FILES_KEY;
use crate::dice::Dice;
use crate::invariants::{WriteIds, observe};
use crate::runtime::{self, Clock, EXACT_PPM, Process};
use crate::world::{FILES_KEYS, Job, World};
use effects::{KeyTask, now};
use holdfast_agent::files::{WorkingCopy, WorkingCopyMeta};
use holdfast_agent::{Boot, Input, Observation, Spawn};
use std::sync::Arc;
use tokio::sync::Notify;

/// A key's directory on a drone's disk.
pub struct FilesCopy {
    pub note: WorkingCopyMeta,
    pub writes: WriteIds,
    /// Those of them that are sure to survive a power loss.
    synced: WriteIds,
}

impl FilesCopy {
    /// The kernel may have written any part of what was not synced, and that can destroy what was.
    pub(super) fn lose_power(&mut self, dice: &mut Dice) {
        let is_torn = self.writes != self.synced && dice.chance(300);
        self.writes.retain(|write| (self.synced.contains(write) && !is_torn) || dice.chance(300));
        self.synced.clone_from(&self.writes);
    }
}

/// A key's state and task in a drone's process.
pub struct KeySlot {
    copy: WorkingCopy,
    task: Option<Process>,
    /// The backend for which the copy is being prepared.
    prepares: Option<String>,
    /// The token of the backend that is being saved while it runs.
    saves: Option<u64>,
    /// The responses to jobs that wait for the next save pass.
    jobs: Vec<Job>,
    /// Those that wait for the present pass.
    pass: Vec<Job>,
    job_arrived: Arc<Notify>,
}

impl KeySlot {
    fn new(copy: WorkingCopy) -> Self {
        let (task, prepares, saves, jobs, pass, job_arrived) = Default::default();
        Self { copy, task, prepares, saves, jobs, pass, job_arrived }
    }

    pub(super) fn cancel(&self) {
        self.task.into_iter().for_each(runtime::kill);
    }

    /// The waiting jobs join the pass. Returns whether that has any.
    fn take_jobs(&mut self) -> bool {
        self.pass.append(&mut self.jobs);
        !self.pass.is_empty()
    }

    fn stop_saving(&mut self) {
        self.saves = None;
        self.jobs.clear();
        self.pass.clear();
    }
}

impl World {
    /// Begins the task of a key, in place of the one that it has. `spawn` is the backend that is to start.
    pub(super) fn keep_files(&mut self, (machine, start): (usize, u64), key: &str, spawn: Option<&Spawn>) {
        let Some(key) = FILES_KEYS.into_iter().chain([ALARM_FILES_KEY]).find(|it| *it == key) else { return };
        let it = &mut self.machines[machine];
        // A process begins with what the disk has.
        let mut copy = WorkingCopy::new(Boot { id: it.boot_id.clone(), data_id: it.data_id.clone() });
        it.copies.get(key).into_iter().for_each(|found| copy.install(found.note.clone(), now()));
        let Some(drone) = it.drone(start) else { return };
        let task = runtime::new_process(Clock { offset_ns: 0, speed_ppm: EXACT_PPM });
        let prepares = spawn.map(|spawn| spawn.backend.clone());
        let slot = drone.files.entry(key).or_insert_with(|| KeySlot::new(copy));
        slot.task.replace(task).into_iter().for_each(runtime::kill);
        slot.stop_saving();
        if let Some(backend) = std::mem::replace(&mut slot.prepares, prepares) {
            // That backend has lost the key.
            self.give_up_start((machine, start), backend);
        }
        let backend = spawn.map(|spawn| (spawn.backend.clone(), spawn.token));
        let store_url = self.options.store_url();
        runtime::spawn_in(task, KeyTask { machine, start, key, store_url }.run(backend));
        if let Some(spawn) = spawn {
            // Its key is renewed for as long as the preparation takes.
            observe(|it| it.held_for_something.runs(&spawn.backend));
            self.tell_preparation((machine, start), &spawn.backend);
        }
    }

    /// While a backend's files are prepared, the runtime acknowledges its renewals, and gives up if it is to end.
    pub(super) fn tell_preparation(&mut self, (machine, start): (usize, u64), backend: &str) {
        let Some(drone) = self.machines[machine].drone(start) else { return };
        let slot = drone.files.iter().find(|(_, slot)| slot.prepares.as_deref() == Some(backend));
        let Some(((key, _), desired)) = slot.zip(drone.wanted.get(backend)) else { return };
        if desired.end.is_some() {
            let key = *key;
            return self.keep_files((machine, start), key, None);
        }
        let observation = Observation::Holds(desired.update(drone.clock).hard_boot_ms);
        self.observe_later((machine, start), backend.to_owned(), observation);
    }

    fn give_up_start(&mut self, drone: (usize, u64), backend: String) {
        observe(|it| it.held_for_something.idle(&backend, self.now_ns()));
        self.observe_later(drone, backend, Observation::Gone);
    }

    fn observe_later(&mut self, (machine, start): (usize, u64), backend: String, observation: Observation) {
        self.after(0, move |world| {
            world.drone_learns(machine, start, Input::Observed { backend, observation })
        });
    }

    /// `respond` is called once a save pass that begins later has succeeded. It is dropped if no such backend
    /// is being saved here.
    pub fn save_job_arrives(&mut self, machine: usize, key: &str, token: u64, respond: Job) {
        let drone = self.machines[machine].process.as_mut().filter(|drone| drone.session.is_some());
        if let Some(slot) =
            drone.and_then(|drone| drone.files.get_mut(key)).filter(|it| it.saves == Some(token))
        {
            slot.jobs.push(respond);
            slot.job_arrived.notify_one();
        }
    }
}
