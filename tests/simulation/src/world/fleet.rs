//! A run with a drone that is broken but alive, from the beginning or from some moment on. Healing leaves it broken. Another drone
//! of such a run has a memory limit, and the operator deploys versions (`deploys`).

use super::{MS, SECOND, World};
use crate::invariants::observe;
use clap::ValueEnum;
use holdfast_api::files_record::SaveFormat;
use holdfast_api::{DroneCondition, FilesCondition};
use holdfast_state::backends::DroneReads;
use holdfast_state::log::Command;

/// The machine that breaks.
const BROKEN: usize = 0;
/// The machine with a memory limit.
const LIMITED: usize = 1;
/// These two, and one that can take every key.
pub const MACHINES_MIN: usize = 3;
/// The memory limit of a template's backend. That of a client's backend is twice as much.
pub const TEMPLATE_BYTES: u64 = 64 << 20;
/// The `--max-memory` of [`LIMITED`].
const LIMITED_BYTES: u64 = 3 * TEMPLATE_BYTES;
/// The latest moment at which the machine breaks.
const BREAKS_NS_MAX: u64 = 90 * SECOND;
/// How long a slow failure takes, in milliseconds: longer than a start counts as a quick one.
const SLOW_MS: (u64, u64) = (11_000, 15_000);
/// How long a backend of a broken version runs, at most, in milliseconds.
const BROKEN_VERSION_MS_MAX: u64 = 3_000;
/// How often the drones' conditions are compared with their records.
const CONDITION_POLL_NS: u64 = 2 * SECOND;

/// How every start on the broken drone fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Breakage {
    /// The program cannot be started.
    AtOnce,
    /// The program never becomes ready, and exits with an error after more than 10 s.
    Slowly,
    /// The program never becomes ready, and is terminated at its ready timeout.
    TimesOut,
    /// As `at-once`, and the drone reports the problem.
    Reported,
}

impl Breakage {
    /// One of these kinds, or of all if there are none. They take turns.
    pub fn in_turn(kinds: &[Self], turn: u64) -> Self {
        let kinds = if kinds.is_empty() { Self::value_variants() } else { kinds };
        kinds[(turn % kinds.len() as u64) as usize]
    }

    /// As on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// How one backend fails without becoming ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartFailure {
    NotStarted,
    Exits { after_ns: u64 },
    TimesOut { after_ns: u64 },
}

impl World {
    pub(super) fn begin_fleet(&mut self, breakage: Breakage) {
        let at_ns = if self.dice.chance(500) { 0 } else { self.dice.below(BREAKS_NS_MAX) };
        self.at(at_ns, move |world| {
            world.note(|| format!("machine {BROKEN} breaks: {breakage:?}"));
            world.machines[BROKEN].breakage = Some(breakage);
        });
        self.after(CONDITION_POLL_NS, Self::report_conditions);
        self.deploy_versions();
    }

    /// The memory limit of a client's backend; 0 without one.
    pub(super) fn client_bytes(&self) -> u64 {
        if self.options.broken_drone.is_some() { 2 * TEMPLATE_BYTES } else { 0 }
    }

    /// What a drone's own checks find.
    pub(super) fn condition(&self, machine: usize) -> DroneCondition {
        let is_reported = self.machines[machine].breakage == Some(Breakage::Reported);
        let limits_memory = self.options.broken_drone.is_some() && machine == LIMITED;
        DroneCondition {
            problem: is_reported.then(|| "its disk is full".to_owned()),
            memory_bytes: limits_memory.then_some(LIMITED_BYTES),
            limits_memory,
            files: self.options.has_files.then(|| {
                Box::new(FilesCondition {
                    store: self.options.store_url().to_owned(),
                    format: SaveFormat::V2,
                    ..FilesCondition::default()
                })
            }),
            ..DroneCondition::default()
        }
    }

    /// Each session proposes its drone's condition while the record has another.
    pub(super) fn report_conditions(&mut self) {
        for session in self.sessions.values() {
            let Some(controller) = self.controller(session.owner) else { continue };
            let drone_id = session.drone_id;
            let condition = self.condition(session.machine);
            let record = controller.state.read(|view| view.drone(drone_id)).expect("the state can be read");
            if record.is_some_and(|record| record.scheduling().condition != condition) {
                let command = Command::DroneCondition { drone_id, session: session.name.clone(), condition };
                self.propose_and_forget(session.owner.host, command);
            }
        }
        self.after(CONDITION_POLL_NS, Self::report_conditions);
    }

    /// Decides how a backend that starts now fails, if its machine or its version is broken.
    pub(crate) fn draw_start_failure(
        &mut self,
        machine: usize,
        backend: &str,
        key: &str,
    ) -> Option<StartFailure> {
        let Some(breakage) = self.machines[machine].breakage else {
            return observe(|it| it.versions_are_tried.is_broken(backend))
                .then(|| StartFailure::Exits { after_ns: self.dice.below(BROKEN_VERSION_MS_MAX) * MS });
        };
        self.counts.starts_on_broken_drone += 1;
        if self.phase.is_some() || self.heals_since.is_some() {
            observe(|it| {
                let only_once = it.kept_keys_run.fails_on_broken_drone(key, self.now_ns());
                it.check("kept_keys_run", only_once);
            });
        }
        let after_ns = self.dice.within(SLOW_MS.0..=SLOW_MS.1) * MS;
        Some(match breakage {
            Breakage::AtOnce | Breakage::Reported => StartFailure::NotStarted,
            Breakage::Slowly => StartFailure::Exits { after_ns },
            Breakage::TimesOut => StartFailure::TimesOut { after_ns },
        })
    }
}
