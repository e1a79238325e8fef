//! A model of the built-in store: the controllers' copies, the log, and one upload at a time.
//!
//! # The question
//!
//! Does a committed save survive the loss of a minority of the copies, while the voters change, the copies
//! collect, and the controllers are restored? [`Violation`] lists the properties, and each [`Variant`] shows
//! that a rule is needed.
//!
//! The decisions are the real [`holdfast_types::files::Voters`] and
//! [`holdfast_types::files::have_all_saves`]. A silent controller, or one whose directory fails and stays
//! stale, is one that takes no steps.
//!
//! # The rules that are not obvious
//!
//! 1. **A change of the voters waits for the previous one**, even if it was first asked for earlier.
//!    Otherwise 2 and 3 are both asked for, a save commits on 1 alone, and both are promoted without it.
//! 2. **A majority of the present voters has noted them before they change again.** So a copy notes the
//!    voters before it publishes an index. Otherwise 1 still believes that it is the only voter when 2 and 3
//!    commit a save, and a take-over trusts 1 alone.
//! 3. **The directories of a take-over note the new epoch before it is claimed.** Otherwise one of them and a
//!    directory that was left out are still a majority of the old voters at the next restore.
//! 4. **A cursor belongs to one log.** The log of a restored cluster uses the same indexes again.
//! 5. **A save is lost only if the directories that were on record before the first question all lack it.**
//!    Otherwise it moves to a copy that has already responded, and the emptied source responds last.
//! 6. **A member that knows of a later save does not respond that it lacks the earlier one**, which it may
//!    have collected.
//! 7. **A directory has caught up only once it is on record and has skipped no lost save.** Until it is on
//!    record, its predecessor's confirmations still count.
//! 8. **A directory that replaces another confirms no save until enough other voters have noted it**: those
//!    that have not, with its predecessor, must be no majority. Otherwise a save commits on it and a second
//!    copy, and a take-over that is given the *replaced* directory and the third misses the save.
//!
//! One case does not hold, and a long run shows it. Two of three directories are replaced at once, and one
//! successor is the other's witness. A take-over that is given just the two *replaced* directories misses the
//! later saves.
//!
//! # What is left out
//!
//! - *Raft.* The log is atomic. A member that lags catches up in one step, and the leader does not lag.
//! - *Time.* A collection is due at once, and keeps no history.
//! - *Damage*, `--accept-loss`, moves between stores, and the records of keys, which [`crate::files`] checks.
//! - *Faults during a take-over*, which is one step here: it lists exactly the directories that it has
//!   counted. [`restore`] has the command around it, with interruptions, losses and the other sources.
//! - *Clusters that go on beside their restore*, which [`lineage`] has.

mod config;
mod follower;
pub mod lineage;
mod membership;
pub mod restore;
mod saves;
pub mod scenarios;
mod state;
mod take_over;

use stateright::{Model, Property};

use crate::Explored;
pub use config::{CopiesStep, Fault, Limits, Variant, Violation};
pub use state::State;
use state::{MEMBERS, bits};

/// The model: the protocol within bounds, with at most one broken rule.
#[derive(Clone, Debug)]
pub struct Copies {
    /// The bounds.
    pub limits: Limits,
    /// The rule that is broken.
    pub variant: Option<Variant>,
    /// The only violation that is looked for; `None` for all.
    pub watched: Option<Violation>,
}

impl Copies {
    fn breaks(&self, variant: Variant) -> bool {
        self.variant == Some(variant)
    }

    fn forbid(&self, state: &mut State, violation: Violation, has_happened: bool) {
        if has_happened && self.watched.is_none_or(|watched| watched == violation) {
            state.violation.get_or_insert(violation);
        }
    }

    /// Returns `None` if the step is not possible.
    fn take(&self, state: &mut State, step: CopiesStep) -> Option<()> {
        match step {
            CopiesStep::Upload { key, is_full } => state.begin_upload(key, is_full)?,
            CopiesStep::Pack { member, save } => state.take_pack(member, save)?,
            CopiesStep::Manifest { member, save } => self.take_manifest(state, member, save)?,
            CopiesStep::Commit => self.commit(state)?,
            CopiesStep::Collect { member, key } => self.collect(state, member, key)?,
            CopiesStep::Apply(member) => state.apply(member),
            CopiesStep::Scan(member) => self.scan(state, member)?,
            CopiesStep::Lacks { caller, member } => self.respond_lacking(state, caller, member)?,
            CopiesStep::Note(member) => state.note(member),
            CopiesStep::Fail(member, fault) => self.fail(state, member, fault),
            CopiesStep::Record(member) => state.record_directory(member)?,
            CopiesStep::Ask(member) => state.wanted[member] = Some(state.log.index),
            CopiesStep::EnterJoint(member) => self.enter_joint(state, member)?,
            CopiesStep::LeaveJoint => state.leave_joint(),
            CopiesStep::TakeOver(found) => self.take_over(state, found)?,
        }
        Some(())
    }

    fn member_steps(&self, state: &State, member: usize, steps: &mut Vec<CopiesStep>) {
        let limits = &self.limits;
        let controller = &state.controllers[member];
        let manifests = state.directory(member).manifests;
        for save in bits(state.aimed_at(member) & !manifests) {
            steps.push(CopiesStep::Manifest { member, save });
            if limits.has_packs {
                steps.extend(bits(state.saves[save].packs).map(|save| CopiesStep::Pack { member, save }));
            }
        }
        if limits.collects {
            steps.extend((0..limits.keys).map(|key| CopiesStep::Collect { member, key }));
        }
        if limits.finds_losses && controller.job.is_some() {
            steps.extend(state.running().map(|other| CopiesStep::Lacks { caller: member, member: other }));
        }
        steps.extend((controller.applied != state.log).then_some(CopiesStep::Apply(member)));
        steps.extend((limits.followers & 1 << member != 0).then_some(CopiesStep::Scan(member)));
        steps.extend(limits.notes_early.then_some(CopiesStep::Note(member)));
        steps.extend((!state.is_on_record(member)).then_some(CopiesStep::Record(member)));
        if state.faults < limits.faults_max && limits.fragile & 1 << member != 0 {
            steps.extend(limits.faults.iter().map(|fault| CopiesStep::Fail(member, *fault)));
        }
    }

    /// Whether a run has done all that its bounds allow, which shows that it is not vacuous.
    fn is_exhausted(&self, state: &State) -> bool {
        let limits = &self.limits;
        let has_changed = state.log.voters.sets == [limits.voters ^ limits.changes, 0];
        state.saves.len() == limits.saves
            && state.upload.is_none()
            && state.faults == limits.faults_max
            && if limits.take_overs > 0 { state.take_overs == limits.take_overs } else { has_changed }
    }
}

impl Explored for Copies {
    const STATES_MAX: usize = 40_000_000;
}

impl Model for Copies {
    type State = State;
    type Action = CopiesStep;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(&self.limits)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<CopiesStep>) {
        let limits = &self.limits;
        if state.violation.is_some() || (state.take_overs > 0 && state.take_overs == limits.take_overs) {
            return;
        }
        // The keys are alike, so the first save is of the first one.
        let keys = if state.saves.len() < limits.saves { limits.keys.min(state.saves.len() + 1) } else { 0 };
        for key in 0..keys {
            steps.push(CopiesStep::Upload { key, is_full: true });
            steps.extend(limits.has_packs.then_some(CopiesStep::Upload { key, is_full: false }));
        }
        steps.extend(state.upload.map(|_| CopiesStep::Commit));
        for member in state.running() {
            self.member_steps(state, member, steps);
        }
        let [voters, joint] = state.log.voters.sets;
        let unchanged = limits.changes & !(voters ^ limits.voters);
        if joint == 0 && state.take_overs == 0 {
            for member in bits(unchanged) {
                let is_asked = state.wanted[member].is_some();
                steps.push(if is_asked { CopiesStep::EnterJoint(member) } else { CopiesStep::Ask(member) });
            }
        }
        steps.extend((joint != 0).then_some(CopiesStep::LeaveJoint));
        if limits.take_overs > 0 {
            let surviving = self.surviving(state);
            let choices = (1..=surviving).filter(|it| it & !surviving == 0 && bits(*it).count() <= MEMBERS);
            steps.extend(choices.map(CopiesStep::TakeOver));
        }
    }

    fn next_state(&self, state: &State, step: CopiesStep) -> Option<State> {
        let mut next = state.clone();
        self.take(&mut next, step)?;
        for member in (0..MEMBERS).filter(|member| self.limits.lagging & 1 << member == 0) {
            next.apply(member);
        }
        if next == *state {
            return None;
        }
        next.watch_losses();
        let is_gone = next.gone != 0 && !next.has_lost_too_many;
        self.forbid(&mut next, Violation::Gone, is_gone);
        let is_untrue = next.running().any(|member| !next.is_as_complete_as_published(member));
        self.forbid(&mut next, Violation::UntrueIndex, is_untrue);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        macro_rules! never {
            ($($violation:ident),*) => {
                vec![$(Property::always(Violation::$violation.property(), |_, state: &State| {
                    state.violation != Some(Violation::$violation)
                })),*]
            };
        }
        let mut properties = never![TooFewCopies, Gone, UntrueIndex, MissedSave, Collected];
        properties.push(Property::sometimes("reached: the end of the bounds", Self::is_exhausted));
        properties
    }
}
