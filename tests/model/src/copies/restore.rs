//! A model of `holdfast restore`, for one key with three saves on three machines.
//!
//! A run begins after the disaster, with any distribution of the saves over the controllers' copies, a
//! drone and the backup. Machine 0 runs the command, which can be interrupted after each step. The other
//! machines act at any time. The command's steps are modelled by hand; only [`have_all_saves`] is real.
//!
//! The operator is honest: a machine that is confirmed to be off stays off. How the directories come to
//! their saves and notes is left to [`super::Copies`], and a drone's open copies to [`crate::files`].

use holdfast_types::files::{RecordedVoters, have_all_saves};
use stateright::{Model, Property};

use crate::Explored;
use crate::scenarios::Scenario;

/// Saves are numbered from 1 in the order of their ids, and 0 stands for none. All are acknowledged.
const LAST_SAVE: u8 = 3;
const DELETION: u8 = 2;
/// The time of each save by its writer's clock. The last writer's was behind.
const WALL_TIME: [u8; 4] = [0, 20, 30, 10];

const EXCLUSIVE: &str = "no old lease outlasts the quarantine";
const NEWEST: &str = "the key gets the newest complete save that has survived";
const CONSENT: &str = "the key loses a save only with consent, and a known loss is listed";
const KEPT: &str = "a repeated command keeps what the new cluster has acknowledged";

/// A broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    IgnoresRunningController,
    TakesUnreachableForOff,
    DoesNotWait,
    IgnoresBackup,
    IgnoresDrone,
    NewestByTime,
    SkipsDeletion,
    TakesIncompleteSave,
    CountsHalfCopied,
    AsksOnlyForKnownLoss,
    KeepsNoJournal,
}

/// The model, with at most one broken rule and the property that this must violate.
#[derive(Clone, Debug)]
pub struct Restore(Option<(Flaw, &'static str)>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum MachineState {
    /// Its old controller runs.
    Running,
    /// The same, out of the first machine's reach.
    CutOff,
    Stopped,
    Joined,
    Lost,
}

/// The command's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Fence,
    MakeCluster,
    Start,
    Wait,
    Gather,
    Consent,
    TakeOver,
    Finish,
    Done,
}

/// An event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// The command takes its next step, with the operator's consent if it asks.
    Command,
    /// The command is killed, and run again.
    Interrupt,
    /// The operator stops a machine's old controller, switches it off if it is cut off, or lets it join.
    Operate(usize),
    /// The other two controllers renew a lease of the old cluster.
    RenewOld,
    /// The new cluster acknowledges a write.
    Write,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RestoreState {
    machines: [MachineState; 3],
    /// The newest complete save in each copy.
    copies: [u8; 3],
    /// Copy 1 was copied only in part, and may have the manifest of the last save without its packs.
    is_half_copied: bool,
    /// The closed copy of the drone on machine 1.
    drone: u8,
    backup: u8,
    /// The head in the state that is restored.
    recorded: u8,
    phase: Phase,
    has_journal: bool,
    has_started: bool,
    /// The save that the operator has agreed to go on from. The command keeps it only in memory.
    consent: Option<u8>,
    is_owned: bool,
    has_written: bool,
    violated: Option<&'static str>,
}

impl RestoreState {
    fn joined(&self) -> impl Iterator<Item = usize> {
        (0..3).filter(|machine| self.machines[*machine] == MachineState::Joined)
    }

    fn newest_surviving(&self) -> u8 {
        let survivors = (0..3).filter(|machine| self.machines[*machine] != MachineState::Lost);
        let on_machine = |machine: usize| self.copies[machine].max([0, self.drone, 0][machine]);
        survivors.map(on_machine).fold(self.backup, u8::max)
    }
}

impl Restore {
    fn has(&self, flaw: Flaw) -> bool {
        self.0.is_some_and(|(it, _)| it == flaw)
    }

    fn require(&self, state: &mut RestoreState, property: &'static str, holds: bool) {
        if !holds && self.0.is_none_or(|(_, watched)| watched == property) {
            state.violated = Some(property);
        }
    }

    fn newest(&self, saves: impl Iterator<Item = u8>) -> u8 {
        let rank =
            |save: &u8| if self.has(Flaw::NewestByTime) { WALL_TIME[usize::from(*save)] } else { *save };
        saves.filter(|save| *save != DELETION || !self.has(Flaw::SkipsDeletion)).max_by_key(rank).unwrap_or(0)
    }

    /// The save that the take-over would choose, and whether that needs consent.
    fn plan(&self, state: &RestoreState) -> (u8, bool) {
        let noted = |machine: usize| {
            let was_complete = machine != 1 || !state.is_half_copied || self.has(Flaw::CountsHalfCopied);
            let sets = vec![vec![Some(0), Some(1), Some(2)]];
            (machine as u64, Some(RecordedVoters { epoch: 1, index: 1, sets, was_complete }))
        };
        let are_too_few = !have_all_saves(&Vec::from_iter(state.joined().map(noted)));
        let mut save = self.newest(state.joined().map(|machine| state.copies[machine]));
        if state.is_half_copied && self.has(Flaw::TakesIncompleteSave) {
            save = LAST_SAVE;
        }
        (save, save < state.recorded || (are_too_few && !self.has(Flaw::AsksOnlyForKnownLoss)))
    }

    /// Returns the next phase, or `None` if the command refuses or waits.
    fn command(&self, state: &mut RestoreState) -> Option<Phase> {
        let any_is = |wanted| state.machines.contains(&wanted);
        Some(match state.phase {
            Phase::Fence if state.has_journal => Phase::Start,
            Phase::Fence if any_is(MachineState::Running) && !self.has(Flaw::IgnoresRunningController) => {
                return None;
            }
            Phase::Fence if any_is(MachineState::CutOff) && !self.has(Flaw::TakesUnreachableForOff) => {
                return None;
            }
            Phase::Fence => Phase::MakeCluster,
            Phase::MakeCluster => {
                self.require(state, KEPT, !state.has_written);
                state.has_journal = !self.has(Flaw::KeepsNoJournal);
                Phase::Start
            }
            Phase::Start => {
                state.has_started = true;
                Phase::Wait
            }
            Phase::Wait if any_is(MachineState::Stopped) && !self.has(Flaw::DoesNotWait) => return None,
            Phase::Wait if state.is_owned => Phase::Finish,
            Phase::Wait => Phase::Gather,
            Phase::Gather => {
                if !self.has(Flaw::IgnoresBackup) {
                    state.copies[0] = self.newest([state.copies[0], state.backup].into_iter());
                }
                let (_, may_lose) = self.plan(state);
                if may_lose && state.machines[1] == MachineState::Joined && !self.has(Flaw::IgnoresDrone) {
                    state.copies[0] = self.newest([state.copies[0], state.drone].into_iter());
                }
                Phase::Consent
            }
            Phase::Consent => {
                let (save, may_lose) = self.plan(state);
                state.consent = may_lose.then_some(save);
                Phase::TakeOver
            }
            Phase::TakeOver => {
                let (save, _) = self.plan(state);
                self.require(state, NEWEST, save == state.newest_surviving());
                self.require(state, CONSENT, save == LAST_SAVE || state.consent == Some(save));
                state.is_owned = true;
                Phase::Finish
            }
            Phase::Finish => Phase::Done,
            Phase::Done => return None,
        })
    }
}

impl Explored for Restore {}

impl Model for Restore {
    type State = RestoreState;
    type Action = RestoreStep;

    fn init_states(&self) -> Vec<RestoreState> {
        use MachineState::{CutOff, Joined, Running};
        // A majority had the last save. Copy 1 may have lost it since.
        let copies = [([1, 3, 3], false), ([2, 3, 3], false), ([3, 1, 3], false), ([1, 0, 3], true)];
        let machines = [[Running, Running], [Running, CutOff], [CutOff, Running], [CutOff, CutOff]];
        let mut states = Vec::new();
        for (copies, is_half_copied) in copies {
            for [second, third] in machines {
                states.extend((0..4 * 4 * 4).map(|digits| RestoreState {
                    machines: [Joined, second, third],
                    copies,
                    is_half_copied,
                    drone: digits % 4,
                    backup: digits / 4 % 4,
                    recorded: digits / 16,
                    phase: Phase::Fence,
                    has_journal: false,
                    has_started: false,
                    consent: None,
                    is_owned: false,
                    has_written: false,
                    violated: None,
                }));
            }
        }
        states
    }

    fn actions(&self, state: &RestoreState, steps: &mut Vec<RestoreStep>) {
        use RestoreStep::{Command, Interrupt, Operate, RenewOld, Write};
        if state.violated.is_none() && state.phase != Phase::Done {
            steps.extend([Command, Interrupt, Operate(1), Operate(2), RenewOld, Write]);
        }
    }

    fn next_state(&self, state: &RestoreState, step: RestoreStep) -> Option<RestoreState> {
        use MachineState::{CutOff, Joined, Lost, Running, Stopped};
        let mut next = state.clone();
        match step {
            RestoreStep::Command => next.phase = self.command(&mut next)?,
            RestoreStep::Interrupt => {
                next.phase = Phase::Fence;
                next.consent = None;
            }
            RestoreStep::Operate(machine) => {
                next.machines[machine] = match state.machines[machine] {
                    Running => Stopped,
                    CutOff => Lost,
                    Stopped if state.has_started => Joined,
                    _ => return None,
                }
            }
            // The quarantine is as long as a lease, so it covers just the renewals from before the start.
            RestoreStep::RenewOld => {
                let has_majority = state.machines[1..].iter().all(|it| matches!(it, Running | CutOff));
                self.require(&mut next, EXCLUSIVE, !(has_majority && state.has_started));
            }
            RestoreStep::Write => next.has_written = state.is_owned,
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(EXCLUSIVE, |_, state| state.violated != Some(EXCLUSIVE)),
            Property::<Self>::always(NEWEST, |_, state| state.violated != Some(NEWEST)),
            Property::<Self>::always(CONSENT, |_, state| state.violated != Some(CONSENT)),
            Property::<Self>::always(KEPT, |_, state| state.violated != Some(KEPT)),
            Property::<Self>::sometimes("reached: a restore with a loss", |_, state| {
                state.phase == Phase::Done && state.consent.is_some_and(|save| save < LAST_SAVE)
            }),
            Property::<Self>::sometimes("reached: a restore that needs no consent", |_, state| {
                state.phase == Phase::TakeOver && state.consent.is_none()
            }),
        ]
    }
}

/// The command, and each broken rule.
pub fn scenarios() -> Vec<Scenario<Restore>> {
    let flawed = [
        ("restore: ignores a running controller", Flaw::IgnoresRunningController, EXCLUSIVE),
        ("restore: takes unreachable for off", Flaw::TakesUnreachableForOff, EXCLUSIVE),
        ("restore: does not wait for survivors", Flaw::DoesNotWait, NEWEST),
        ("restore: ignores the backup", Flaw::IgnoresBackup, NEWEST),
        ("restore: ignores the drone", Flaw::IgnoresDrone, NEWEST),
        ("restore: newest by time", Flaw::NewestByTime, NEWEST),
        ("restore: skips a deletion", Flaw::SkipsDeletion, NEWEST),
        ("restore: takes an incomplete save", Flaw::TakesIncompleteSave, NEWEST),
        ("restore: counts a half-copied directory", Flaw::CountsHalfCopied, CONSENT),
        ("restore: asks only for a known loss", Flaw::AsksOnlyForKnownLoss, CONSENT),
        ("restore: keeps no journal", Flaw::KeepsNoJournal, KEPT),
    ];
    let flawed = flawed.map(|(name, flaw, property)| Scenario {
        name,
        model: Restore(Some((flaw, property))),
        violates: Some(property),
    });
    [Scenario { name: "restore", model: Restore(None), violates: None }].into_iter().chain(flawed).collect()
}
