//! Trials, rollbacks and drones' own checks in the model. `tables_agree` has the invariants of their records.

use super::sim::{Sim, key_name};
use super::templates::expect;
use super::{DRONES, KEYS};
use crate::common::key;
use crate::common::templates::{end_trial, roll_back, try_template};
use holdfast_state::backends::DroneReads;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_state::templates::{TemplateReads, VersionReads};
use holdfast_types::{DroneCondition, DroneId};
use proptest::prelude::*;

const NAME: &str = "t";

#[derive(Debug, Clone, Copy)]
pub enum VersionOp {
    Try(Option<usize>),
    EndTrial { releases: bool },
    RollBack { to: prop::sample::Index, is_stale: bool },
    Condition { drone: usize, has_problem: bool, limits_memory: bool },
}

pub fn op() -> impl Strategy<Value = VersionOp> {
    prop_oneof![
        5 => prop::option::weighted(0.3, 0..KEYS).prop_map(VersionOp::Try),
        2 => any::<bool>().prop_map(|releases| VersionOp::EndTrial { releases }),
        1 => (any::<prop::sample::Index>(), prop::bool::weighted(0.2))
            .prop_map(|(to, is_stale)| VersionOp::RollBack { to, is_stale }),
        2 => (0..DRONES, any::<bool>(), any::<bool>())
            .prop_map(|(drone, has_problem, limits_memory)| VersionOp::Condition { drone, has_problem, limits_memory }),
    ]
}

impl Sim {
    pub fn version_step(&mut self, op: VersionOp) -> Result<(), String> {
        let view = self.replica.view();
        let Some(current) = view.template(NAME).unwrap() else { return Ok(()) };
        let stored = Outcome::Stored { version: self.replica.index + 1, kept_keys: current.kept_keys };
        let (command, expected) = match op {
            // It has the ttl of the current version, so the model need not know which of them a start gets.
            VersionOp::Try(at) => {
                (try_template(NAME, current.template, at.map(|at| key(&key_name(at), "")), 0), stored)
            }
            VersionOp::EndTrial { releases } => {
                let Some(trial) = view.trial(NAME).unwrap() else { return Ok(()) };
                let ends = !releases || view.has_passed(&trial).unwrap();
                self.stats.withdrawn += u64::from(!releases);
                (end_trial(NAME, trial.version, releases), Outcome::Updated(ends))
            }
            VersionOp::RollBack { is_stale: true, .. } => (
                roll_back(NAME, current.version - 1, current.version, None),
                Outcome::Refused(Refusal::VersionChanged(current.version)),
            ),
            VersionOp::RollBack { to, .. } => {
                let versions = view.template_versions(NAME).unwrap();
                let (number, target) = &versions[to.index(versions.len())];
                self.rules.templates.get_mut(NAME).unwrap().1 = target.template.ttl_ms;
                self.stats.rolled_back += 1;
                (roll_back(NAME, current.version, *number, Some("broken")), stored)
            }
            VersionOp::Condition { drone, has_problem, limits_memory } => {
                let problem = has_problem.then(|| "full".to_owned());
                let condition = DroneCondition {
                    problem,
                    memory_bytes: Some(250),
                    limits_memory,
                    isolates_backends: view
                        .drone(DroneId(self.drones[drone].id))
                        .unwrap()
                        .is_some_and(|it| it.isolates_backends()),
                    ..DroneCondition::default()
                };
                let (drone_id, session) = (self.drones[drone].id, self.drones[drone].session_name());
                (Command::DroneCondition { drone_id: DroneId(drone_id), session, condition }, Outcome::Done)
            }
        };
        expect(&self.propose(command), &expected)
    }
}
