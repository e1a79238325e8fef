//! A model of the format level: the number that says which commands and layouts every member understands.
//!
//! A member that meets a level which its program does not know stops. If voters stop, the cluster may stop. So before the
//! level is raised, all members are asked whether they know it. Meanwhile members change, and the command that raises it may
//! be late. This model has three voters and one more process, programs of two versions, and the entries that are appended
//! and not applied yet. It asks whether a voter ever runs a program that does not know the level in force.
//!
//! The rules are those of `raft-store/state/src/cluster/format_level.rs`, repeated here since one program cannot be
//! two versions. The test `the_level_is_raised_only_if_all_members_know_it_and_never_lowered` checks the original.
//!
//! The level changes no rule of a lease, and what a lower level lacks is refused on all replicas alike. So this model needs
//! no leases, and theirs needs no levels.

use stateright::{Model, Property};

use crate::Explored;
use crate::scenarios::Scenario;
use crate::state::{Set, bit};

/// The processes; the last one is no member at first.
const PROCESSES: u8 = 4;
const JOINING: u8 = PROCESSES - 1;
/// The most entries that are appended and not applied.
const LOG_MAX: usize = 3;

/// The property.
pub const KNOWN: &str = "10: every voter knows the level in force";
/// Reached when the level is raised while the fourth process votes.
pub const RAISED: &str = "reached: the level is raised for four voters";

/// An entry that changes the level or the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Entry {
    /// Raises the level, if no member is missing in this set.
    Raise(Set),
    /// Adds the fourth process as a learner.
    Add,
    /// Makes it a voter.
    Promote,
}

/// One state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The processes whose program knows the new level.
    upgraded: Set,
    members: Set,
    voters: Set,
    is_raised: bool,
    /// Appended by the leader, in this order.
    log: Vec<Entry>,
    /// A command that raises the level is on its way, and names these members.
    raise: Option<Set>,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LevelStep {
    /// A process is started again with the new version.
    Upgrade(u8),
    /// A process goes back to the earlier version. An operator does that only while the level is not being raised.
    GoBack(u8),
    /// The leader asks all members, which all know the new level.
    Ask,
    /// The command arrives; `again`: it was repeated, and arrives once more.
    Propose {
        /// Whether it arrives once more.
        again: bool,
    },
    /// The leader appends a change of the members.
    Change(Entry),
    /// The first entry is committed and applied.
    Apply,
    /// The leader changes, and the last entry is truncated.
    Truncate,
}

/// The model.
#[derive(Clone, Debug)]
pub struct Levels {
    /// Broken: the level is raised although a member was added after the others were asked.
    pub ignores_members: bool,
}

impl Levels {
    fn step(&self, state: &State, step: LevelStep) -> Option<State> {
        let mut next = state.clone();
        match step {
            LevelStep::Upgrade(process) => next.upgraded |= bit(process),
            LevelStep::GoBack(process) => {
                let is_raising = next.log.iter().any(|entry| matches!(entry, Entry::Raise(_)));
                if next.is_raised || is_raising || next.raise.is_some() {
                    return None;
                }
                next.upgraded &= !bit(process);
            }
            LevelStep::Ask if next.members & !next.upgraded == 0 => next.raise = Some(next.members),
            LevelStep::Ask => return None,
            LevelStep::Propose { again } => {
                next.log.push(Entry::Raise(next.raise?));
                next.raise = next.raise.filter(|_| again);
            }
            LevelStep::Change(change) => {
                // The hello of a process that does not know the level in force is refused, so it cannot catch up either.
                let is_welcome = !next.is_raised || next.upgraded & bit(JOINING) != 0;
                // One change of the members at a time.
                let is_changing = next.log.iter().any(|entry| !matches!(entry, Entry::Raise(_)));
                let is_next = match change {
                    Entry::Add => next.members & bit(JOINING) == 0,
                    _ => next.members & bit(JOINING) != 0 && next.voters & bit(JOINING) == 0,
                };
                if !is_welcome || is_changing || !is_next {
                    return None;
                }
                next.log.push(change);
            }
            LevelStep::Apply if next.log.is_empty() => return None,
            LevelStep::Apply => match next.log.remove(0) {
                Entry::Raise(asked) => next.is_raised |= self.ignores_members || next.members & !asked == 0,
                Entry::Add => next.members |= bit(JOINING),
                Entry::Promote => next.voters |= bit(JOINING),
            },
            LevelStep::Truncate => {
                next.log.pop()?;
            }
        }
        (next.log.len() <= LOG_MAX).then_some(next)
    }
}

impl Explored for Levels {}

impl Model for Levels {
    type State = State;
    type Action = LevelStep;

    fn init_states(&self) -> Vec<State> {
        let founders = bit(JOINING) - 1;
        vec![State {
            upgraded: 0,
            members: founders,
            voters: founders,
            is_raised: false,
            log: Vec::new(),
            raise: None,
        }]
    }

    fn actions(&self, _: &State, steps: &mut Vec<LevelStep>) {
        steps.extend(
            (0..PROCESSES).flat_map(|process| [LevelStep::Upgrade(process), LevelStep::GoBack(process)]),
        );
        steps.extend([false, true].map(|again| LevelStep::Propose { again }));
        steps.extend([Entry::Add, Entry::Promote].map(LevelStep::Change));
        steps.extend([LevelStep::Ask, LevelStep::Apply, LevelStep::Truncate]);
    }

    fn next_state(&self, state: &State, step: LevelStep) -> Option<State> {
        self.step(state, step).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Levels>> {
        vec![
            Property::always(KNOWN, |_, state: &State| {
                !state.is_raised || state.voters & !state.upgraded == 0
            }),
            Property::sometimes(RAISED, |_, state: &State| {
                state.is_raised && state.voters & bit(JOINING) != 0
            }),
        ]
    }
}

/// The rule, and the rule without its check of the members.
pub fn scenarios() -> Vec<Scenario<Levels>> {
    vec![
        Scenario { name: "levels: raise", model: Levels { ignores_members: false }, violates: None },
        Scenario {
            name: "levels: raise without a look at the members",
            model: Levels { ignores_members: true },
            violates: Some(KNOWN),
        },
    ]
}
