//! A model of how a cluster is formed, changed and repaired, and of Raft underneath, which a checker
//! explores.
//!
//! This crate is unpublished test code, and its items may change.
//!
//! # The question
//!
//! A replica that lost its disk has forgotten its votes and what it acknowledged. If it takes part under its
//! old id, two leaders can commit different entries at one index, and two backends of one key run. The rules
//! in the manual's section "Membership" exclude that: an id belongs to a *disk identity*, which is lost
//! exactly when the votes and the log are, and no process ever decides by itself that a cluster exists. This
//! crate asks whether these rules are enough, for every order of events within bounds; and, by breaking one
//! rule at a time, whether each is needed.
//!
//! # A state
//!
//! [`State`] holds a process at each address with its disk (identity, the durable record that names it, term,
//! vote, log, how much is applied) and its role; the answers in flight; and a history that no process knows:
//! who led each term, what was acknowledged, which acquisitions were granted and whose lease is over.
//!
//! A log entry is a membership (initial, learner added, voters changed jointly as openraft does it, member
//! removed, address changed), the blank entry of a new leader, or an acquisition or release of the one key.
//! The token of an acquisition is the index of its entry.
//!
//! # A step
//!
//! A [`RaftStep`] is an event at one process, or a request that one process sends and another handles at
//! once. *Answers* are not part of that step. A granted vote or an acknowledged append stays in flight, and
//! its candidate or leader counts it at any later moment or never. So each answer may be lost, may be late,
//! and may arrive after the disk that gave it is gone, which is the dangerous case. A crash, a lost disk or
//! an operator's command may come between any two steps. A process that takes no steps is a paused one, and a
//! pair that exchanges no requests is partitioned. A crash of a member loses its role and nothing else; from
//! then on it behaves like a candidate or leader that takes no steps until it stands again, so
//! [`RaftStep::Stand`] covers it. Only the coordinator of an init has a crash of its own.
//!
//! Every request passes the hello first, which names the cluster, the sender and the receiver with their
//! identities. A refusal that looks at the *sender* may come too late, for a connection that was accepted
//! before: the steps marked `held` pass it by, so safety is shown without these refusals. What a connection
//! says about the *receiver* cannot become wrong: a connection ends with the process, and a process keeps its
//! identity.
//!
//! # The rules
//!
//! The rules are those of `docs/internals/mechanisms.md`, "Membership". Five of them are not obvious, and
//! each has a [`Variant`] without it that violates a property. Each prevents a deadlock, or the loss of a new
//! member, despite a majority of good disks among the voters 1, 2 and 3:
//!
//! 1. **A sender's identity is compared with the applied membership.** Leader 1 appends `add 4` for disk y
//!    only locally. Leader 2 commits `add 4` for disk x and promotes it, then disk 2 is lost. Only 4 can win,
//!    and it needs 1. If 1 trusted its log, it would refuse 4 forever, and its wrong entry would never be
//!    truncated.
//! 2. **"Removed" is concluded only from applied state.** A follower that has `add 4` in its log but not
//!    applied would otherwise see a used id without a member, call it removed, and stop the new member
//!    permanently.
//! 3. **The largest id ever used is replicated state.** Otherwise id 4 is reused after `remove 4`, and a
//!    lagging replica refuses the new 4 as in rule 1.
//! 4. **A promotion must not need the promoted member's vote.** If disk 3 is lost, 4 is promoted, and disk 4
//!    is lost while the joint entry is in 1's log, then 1 needs 4 and 2 cannot beat 1's log. So a leader
//!    promotes only while min(all current voters, a majority of the new voters) respond. The second of two
//!    voters is always needed, and two disks lost within one election timeout around the promotion are not
//!    covered.
//! 5. **A learner gets only committed entries**, even when a stream ends, until the leader's log counts it as
//!    a voter. Leader 1 appends 4's promotion only locally; 2 is elected, its first entry reaches only 4, and
//!    disk 2 is lost. Now 1 needs 4, whose log is newer; 3 is behind 1; and 4 never stands, being a learner.
//!    Letting learners stand (Ongaro's thesis, 4.2.2) also holds, but is the larger change.
//!
//! An init asks all members before binding any, and starts over when repeated, or it could include a disk
//! that another init has bound. `--initial-cluster` would form two clusters if a waiting majority were
//! enough. After a restore, an old leader that wakes up can still commit an acquisition with a smaller token;
//! only the end of its lease keeps a backend from running under it.
//!
//! A leader, and only a leader, names a waiting process, and only if a committed entry records its disk.
//!
//! # The properties
//!
//! [`Violation`] lists what must not happen, each with its invariant's number: two holders of the key, a
//! token that does not grow, an acknowledged entry that a later leader lacks, a replica that truncates what
//! it applied, replicas that disagree, two leaders of one term, two clusters out of one list, a promotion
//! that stops a good majority if the disk of the promoted member is lost at once. A violation ends the path
//! that led to it.
//!
//! [`SERVES`] is the liveness property: from each state whose good disks are a majority, a fair schedule (no
//! further faults, every message arrives, processes stand for election in turn) leads to a leader that
//! commits. It is checked in each state by running that schedule, so a state that is stuck forever is found.
//! While a change is in progress, "a majority" means one of each membership that the logs of good disks hold.
//!
//! # What is left out, and why that is sound
//!
//! - *Most requests in flight.* A request is handled when it is sent; a late one of a sender that lives is
//!   the same request sent later, since nothing obliges a deposed leader to notice that it is one. What
//!   differs is the late append of a sender that has stepped down, crashed or lost its disk: the runs with
//!   [`Limits::late_request`] have one in flight at a time. A late vote request of such a candidate only
//!   raises the term of its voter.
//! - *Time.* Elections happen at any moment, so pre-vote, leader leases and timeouts only remove behaviours.
//!   Leases appear as what they guarantee: "the lease of this acquisition is over" is a step, and only then
//!   may the key be freed, or the quarantine of a restored cluster end. A lease counts from the heartbeat
//!   before its proposal, so the end of the quarantine also ends acquisitions that were proposed earlier and
//!   never committed; one that is committed later still runs nothing.
//! - *Snapshots.* A snapshot carries committed entries only; here an append carries the log from its
//!   beginning.
//! - *A late `Bind`* has the effect of one that arrived at once, because its receiver waits in between: it
//!   takes no step.
//! - *The end of a founder's own unfinished questions*, when it is bound: an operator's command that ends in
//!   a refusal.
//! - *The record of starts.* It tells a copied or set-back directory, which is outside the fault model. In
//!   the model no directory is set back, so every start knows all earlier ones, and the check passes.
//! - *The age of an answer.* A voter answers a leader that is about to promote a learner if it has its disk
//!   at that moment and knows the term. The implementation counts heartbeats that were answered within the
//!   last election timeout: a disk that is lost in that time counts as one that is lost after the promotion
//!   began.
//! - *The entries that wait for a learner.* The leader holds nothing back here, it sends again.
//! - *The refusal of a truncation, and leaders that stop counting a follower.* Truncating an applied entry is
//!   a violation here in any case.
//! - *Terms learned from refusals.* A process raises its term by standing for election.
//! - *Numbers of founders* that are exchangeable ([`Limits::symmetry`]).
//!
//! The checker compares states by a 64-bit hash. With n states the chance that two different ones are taken
//! for one is about n² / 2⁶⁵: one in a million for five million states.

pub mod capture;
pub mod cli;
mod config;
pub mod copies;
pub mod files;
mod formation;
mod keys;
pub mod leases;
pub mod levels;
mod membership;
mod properties;
mod raft;
mod recovery;
mod run;
pub mod scenarios;
mod state;
pub mod successors;
mod symmetry;

use std::sync::Arc;

use stateright::{Model, Property};

pub use config::{Limits, RaftStep, Start, Variant};
pub use properties::{ADDED_LEADS, GRANTED_AFTER_LOSS, SECOND_LEADER, SERVES, Violation};
pub use run::{Explored, Outcome, check};
pub use state::State;
use state::{Cluster, ClusterId, MemberId, Slot};

/// The model: the protocol with its variants, within bounds.
#[derive(Clone, Debug)]
pub struct Holdfast {
    /// The bounds.
    pub limits: Limits,
    /// The rules that are broken.
    pub variants: Vec<Variant>,
    /// Only this violation is looked for: a run passes the others by, to see what they lead to.
    pub watch: Option<Violation>,
    /// Steps that have been taken before the run begins.
    pub script: Vec<RaftStep>,
}

impl Holdfast {
    /// The protocol within these bounds.
    pub fn new(limits: Limits) -> Holdfast {
        Holdfast { limits, variants: Vec::new(), watch: None, script: Vec::new() }
    }

    /// The protocol with one rule broken.
    pub fn with(mut self, variant: Variant) -> Holdfast {
        self.variants.push(variant);
        self
    }

    /// Looks only for this violation.
    pub fn watching(mut self, violation: Violation) -> Holdfast {
        self.watch = Some(violation);
        self
    }

    /// Begins after these steps.
    pub fn after(mut self, script: Vec<RaftStep>) -> Holdfast {
        self.script = script;
        self
    }

    fn is(&self, variant: Variant) -> bool {
        self.variants.contains(&variant)
    }

    /// Notes a violation that a step has found.
    fn check(&self, next: &mut State, holds: bool, violation: Violation) {
        if !holds && self.watch.is_none_or(|watched| watched == violation) {
            next.violate(violation);
        }
    }

    fn prune(&self, state: &mut State) {
        state.prune(self.limits.adds);
    }

    fn cluster_mut<'a>(&self, state: &'a mut State, cluster: ClusterId) -> Option<&'a mut Cluster> {
        state.clusters.get_mut(usize::from(cluster)).map(Arc::make_mut)
    }

    /// The state after a step, or none if the step is not possible.
    pub fn step(&self, state: &State, step: RaftStep) -> Option<State> {
        match step {
            RaftStep::Crash(slot) => self.crash(state, slot),
            RaftStep::Lose(slot) => self.lose(state, slot),
            RaftStep::Stand(slot) => self.stand(state, slot),
            RaftStep::AskVote { from, id, held } => self.ask_vote(state, from, id, held),
            RaftStep::Lead(slot) => self.lead(state, slot),
            RaftStep::Append { from, id, len, held } => self.append(state, from, id, len, held),
            RaftStep::SendLate { from, id } => self.send_late(state, from, id),
            RaftStep::DeliverLate => self.deliver_late(state),
            RaftStep::Commit(slot) => self.commit(state, slot),
            RaftStep::Acquire(slot) => self.acquire(state, slot),
            RaftStep::LeaseEnds(number) => self.lease_ends(state, number),
            RaftStep::Release(slot) => self.release(state, slot),
            RaftStep::Add { leader, slot } => self.add(state, leader, slot),
            RaftStep::Bind { from, id } => self.bind(state, from, id),
            RaftStep::Promote { leader, id } => self.promote(state, leader, id),
            RaftStep::Remove { leader, id } => self.remove(state, leader, id),
            RaftStep::Finish(slot) => self.finish(state, slot),
            RaftStep::Relocate { from, to } => self.relocate(state, from, to),
            RaftStep::Move { leader, id, slot } => self.move_member(state, leader, id, slot),
            RaftStep::Ask { init, slot } => self.ask(state, init, slot),
            RaftStep::Name { init } => self.name(state, init),
            RaftStep::BindFounder { init, slot } => self.bind_founder(state, init, slot),
            RaftStep::Initialise { init } => self.initialise(state, init),
            RaftStep::InitialiseSelf(slot) => self.initialise_self(state, slot),
            RaftStep::Restore(slot) => self.restore(state, slot),
            RaftStep::QuarantineEnds(cluster) => self.quarantine_ends(state, cluster),
        }
    }

    /// Every step that might be possible; [`Holdfast::step`] decides.
    fn steps(&self, state: &State, steps: &mut Vec<RaftStep>) {
        let slots = 0..state.slots.len() as Slot;
        for (slot, process) in state.processes() {
            if process.asked.is_some() {
                steps.push(RaftStep::Crash(slot));
            }
            steps.extend([RaftStep::Lose(slot), RaftStep::Stand(slot), RaftStep::Lead(slot)]);
            steps.extend([
                RaftStep::Commit(slot),
                RaftStep::Acquire(slot),
                RaftStep::Release(slot),
                RaftStep::Finish(slot),
            ]);
            if self.limits.restores > 0 {
                steps.push(RaftStep::Restore(slot));
            }
            if self.limits.moves {
                steps.extend(slots.clone().map(|to| RaftStep::Relocate { from: slot, to }));
            }
            if self.is(Variant::EveryoneInitialises) {
                steps.push(RaftStep::InitialiseSelf(slot));
            }
            if process.role == state::Role::Follower {
                continue;
            }
            if self.limits.adds {
                steps.extend(slots.clone().map(|other| RaftStep::Add { leader: slot, slot: other }));
            }
            let members = process.effective().into_iter().flat_map(|m| m.members());
            for id in members.map(|(id, _)| id) {
                self.steps_to(slot, id, process.log.len() as u8, steps);
            }
        }
        steps.push(RaftStep::DeliverLate);
        for number in 0..state.acquires {
            steps.push(RaftStep::LeaseEnds(number));
        }
        for cluster in 1..state.clusters.len() as ClusterId {
            steps.push(RaftStep::QuarantineEnds(cluster));
        }
        if !self.is(Variant::EveryoneInitialises) {
            for (at, (_, list)) in self.inits().iter().enumerate() {
                let init = at as u8 + 1;
                steps.extend([RaftStep::Name { init }, RaftStep::Initialise { init }]);
                for slot in list.iter().copied() {
                    steps.extend([RaftStep::Ask { init, slot }, RaftStep::BindFounder { init, slot }]);
                }
            }
        }
    }

    /// The steps of a candidate or leader that concern one member.
    fn steps_to(&self, from: Slot, id: MemberId, len: u8, steps: &mut Vec<RaftStep>) {
        for held in [false, true] {
            steps.push(RaftStep::AskVote { from, id, held });
            let shortest = if self.limits.partial_appends { 1 } else { len };
            steps.extend((shortest..=len).map(|len| RaftStep::Append { from, id, len, held }));
        }
        steps.extend([RaftStep::Bind { from, id }, RaftStep::SendLate { from, id }]);
        if self.limits.changes > 0 {
            steps.extend([RaftStep::Promote { leader: from, id }, RaftStep::Remove { leader: from, id }]);
        }
        if self.limits.moves {
            let slots = 0..self.limits.slots;
            steps.extend(slots.map(|slot| RaftStep::Move { leader: from, id, slot }));
        }
    }
}

impl Explored for Holdfast {
    fn script(&self) -> Vec<RaftStep> {
        self.script.clone()
    }
}

impl Model for Holdfast {
    type State = State;
    type Action = RaftStep;

    fn init_states(&self) -> Vec<State> {
        let mut state = self.start();
        for (at, step) in self.script.iter().enumerate() {
            match self.step(&state, *step) {
                Some(next) => state = next,
                None => panic!("step {at} of the script, {step:?}, is not possible in {state:?}"),
            }
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<RaftStep>) {
        if state.violations.is_empty() {
            self.steps(state, actions);
        }
    }

    fn next_state(&self, state: &State, step: RaftStep) -> Option<State> {
        self.step(state, step).map(|next| self.representative(next)).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Holdfast>> {
        properties::properties(self)
    }
}
