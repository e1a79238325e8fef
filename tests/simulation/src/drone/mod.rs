//! The machines of drones: the real agent and the real timelines of guards, on simulated disks, processes and sessions.

mod discovery;
mod effects;
mod files;
mod guard;
mod process;
mod renewal_wait;
mod stalls;

pub use files::FilesCopy;
pub use guard::Guard;
pub use process::DroneProcess;

use crate::invariants::observe;
use crate::runtime::Clock;
use crate::world::{Breakage, MACHINES_MIN, SECOND, World};
use holdfast_api::TerminationKind;
use std::collections::BTreeMap;

/// What is on a drone's disk of one backend.
#[derive(Debug, Default, Clone)]
pub struct Directory {
    pub journal: Option<Vec<u8>>,
    pub end: Option<Vec<u8>>,
    /// The kind of end that `end` records.
    pub end_kind: Option<TerminationKind>,
    pub outcome: Option<Vec<u8>>,
}

/// A machine with a drone.
pub struct Machine {
    pub name: String,
    pub clock: Clock,
    pub boot_id: String,
    /// Wall clock minus `CLOCK_BOOTTIME`, as the next drone reads it, in milliseconds.
    pub wall_ms: i64,
    pub data_id: String,
    pub cluster_id: Option<String>,
    pub directories: BTreeMap<String, Directory>,
    /// Its copies of keys' files, by key.
    pub copies: BTreeMap<&'static str, FilesCopy>,
    /// It has no power, so its drone cannot be started.
    pub is_off: bool,
    /// How every start fails, once it is broken.
    pub breakage: Option<Breakage>,
    /// Nothing can be written.
    pub is_full: bool,
    /// Until when whatever needs the disk waits, in real time.
    pub disk_hangs_until_ns: u64,
    pub guards: BTreeMap<String, Guard>,
    pub process: Option<DroneProcess>,
}

impl Machine {
    fn is_guarded(&self, backend: &str) -> bool {
        self.guards.get(backend).is_some_and(|guard| !guard.is_dead)
    }

    /// Whether the next drone would adopt a backend without knowing that it is to end in this way.
    fn would_continue(&self, backend: &str, kind: TerminationKind) -> bool {
        self.is_guarded(backend) && self.directories.get(backend).is_some_and(|it| it.end_kind < Some(kind))
    }

    /// `CLOCK_BOOTTIME` in milliseconds.
    pub fn boot_ms(&self, now_ns: u64) -> i64 {
        self.clock.boot_ms(now_ns)
    }
}

/// How long the kill of a backend may take, in real time.
fn kill_ms(backend: &str) -> u64 {
    observe(|it| it.keys.timeline(backend)).kill_ms()
}

impl World {
    pub(crate) fn make_machines(&mut self) {
        let count = self.dice.within(2..=4) as usize;
        let has_broken_drone = self.options.broken_drone.is_some();
        let count = if has_broken_drone { count.max(MACHINES_MIN) } else { count };
        for machine in 0..count {
            let clock = self.random_clock();
            self.machines.push(Machine {
                name: format!("dr-{machine}"),
                clock,
                boot_id: format!("boot-{machine}-0"),
                wall_ms: 1_700_000_000_000,
                data_id: format!("data-{machine}-0"),
                cluster_id: None,
                directories: BTreeMap::new(),
                copies: BTreeMap::new(),
                is_off: false,
                breakage: None,
                is_full: false,
                disk_hangs_until_ns: 0,
                guards: BTreeMap::new(),
                process: None,
            });
            self.after(3 * SECOND, move |world| world.start_drone(machine));
        }
    }

    /// The machine loses power and starts again: nothing that ran is left. The drone has to be started.
    pub fn reboot(&mut self, machine: usize) {
        self.kill_drone(machine);
        let backends: Vec<String> = self.machines[machine].guards.keys().cloned().collect();
        for backend in backends {
            self.backend_is_gone(machine, &backend);
            self.machines[machine].guards.remove(&backend);
        }
        let (now_ns, number) = (self.now_ns(), self.number());
        let it = &mut self.machines[machine];
        it.boot_id = format!("boot-{machine}-{number}");
        it.copies.values_mut().for_each(|copy| copy.lose_power(&mut self.dice));
        // `CLOCK_BOOTTIME` begins at 0.
        it.clock.offset_ns = -(Clock { offset_ns: 0, ..it.clock }.shows(now_ns) as i64);
        self.note(|| format!("machine {machine} has lost power"));
    }

    /// The machine's clock runs at another speed from now on.
    pub fn change_clock(&mut self, machine: usize, speed_ppm: u64) {
        let now_ns = self.now_ns();
        let it = &mut self.machines[machine];
        it.clock = it.clock.at_speed(speed_ppm, now_ns);
        self.note(|| format!("the clock of machine {machine} runs at {speed_ppm} ppm"));
        // What waits for the clock waits for another moment now.
        let backends: Vec<String> = self.machines[machine].guards.keys().cloned().collect();
        for backend in backends {
            self.wake_guard(machine, &backend);
        }
        if let Some(start) = self.machines[machine].process.as_ref().map(|drone| drone.start) {
            self.wake_drone(machine, start);
        }
    }

    /// The drone's data directory is lost. Guards hold their deadlines without it.
    pub fn lose_data(&mut self, machine: usize) {
        self.kill_drone(machine);
        let number = self.number();
        let it = &mut self.machines[machine];
        it.directories.clear();
        it.copies.clear();
        it.data_id = format!("data-{machine}-{number}");
        it.cluster_id = None;
        self.note(|| format!("drone {machine} has lost its data directory"));
    }
}
