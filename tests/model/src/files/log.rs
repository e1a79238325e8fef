//! The controllers: what `apply` does around [`FilesRecord::change`], and what each change means for the truth.

use std::sync::Arc;

use holdfast_types::files::{
    ChangeContext, FilesChange, FilesRecord, Generation, Handover, Holding, Home, HomeState, OnLoss,
    SaveFormat, SaveKind, SaveProblemKind, Sender, StartScope, Verdict, WorkingCopyVerdict,
};

use super::saver::Saver;
use super::state::{Caller, DRONES, Holder, Job, Link, Request, Stage, State};
use super::store::writes_of;
use super::{Files, Variant, Violation};

/// When a collection is due again if its anchor keeps a save.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

impl State {
    fn home_state(&self) -> HomeState {
        let record = &self.log.record;
        let drone = self.home().filter(|drone| record.is_open_at(self.caller(*drone).1));
        let link = drone.map(|drone| self.drones[drone].link);
        let has_returned = link.is_some_and(|link| link != Link::DeclaredLost)
            && !record.has_save_problem(SaveProblemKind::Missing);
        match link {
            _ if self.log.is_declared && !has_returned => HomeState::Declared,
            Some(Link::Heard) => HomeState::Present,
            _ => HomeState::Gone,
        }
    }

    /// Gives the key to a drone or an operator, and returns the token.
    fn hold(&mut self, drone: Option<usize>) -> Option<u64> {
        if self.log.holder.is_some() || self.log.is_restored {
            return None;
        }
        self.log.index += 1;
        let drone = drone.map(|drone| self.caller(drone));
        self.log.holder = Some(Holder { token: self.log.index, drone, is_forgotten: false });
        Some(self.log.index)
    }

    /// The drone whose start or backend holds the key.
    pub(super) fn working_holder(&self) -> Option<(usize, &Job)> {
        let Holder { token, drone, .. } = self.log.holder?;
        let (drone, _) = drone?;
        Some((drone, self.drones[drone].job.as_ref().filter(|job| job.token == Some(token))?))
    }

    pub(super) fn restore(&mut self) {
        self.log.record = self.backup.clone().unwrap_or_default();
        (self.log.is_restored, self.log.is_declared) = (true, false);
        self.log.holder = self.log.holder.map(|holder| Holder { is_forgotten: true, ..holder });
        // Until a home has noted the opening, a save that was never committed can outdate its copy.
        let record = &self.log.record;
        let copy = self.home().and_then(|home| self.drones[home].copy.as_ref());
        let is_unnoted = record.is_open && copy.is_some_and(|copy| copy.note.opened.is_none());
        let has_other_save = self.store.largest() != record.head || !self.store.in_flight.is_empty();
        // A record that was closed without a save leaves no trace in the store. Once the home has evicted its
        // copy, no one can tell that from a copy that was lost with unsaved writes.
        let may_be_evicted =
            record.is_open && copy.is_none() && record.reusable_head().is_some() && !has_other_save;
        self.truth.has_lost_copy |= record.needs_marker || (is_unnoted && has_other_save) || may_be_evicted;
        self.truth.is_unnoted_in_backup = is_unnoted;
        self.in_flight.clear();
        self.backup = None;
        self.used.take_overs += 1;
    }

    pub(super) fn take_over(&mut self) {
        self.log.epoch += 1;
        self.log.is_overdue = false;
        self.log.has_given_up = false;
        self.truth.is_overdue = [false; DRONES];
        (self.log.is_restored, self.log.awaited) = (false, [true; DRONES]);
    }

    /// A drone that is heard and reaches the store lists its notes in time.
    pub(super) fn stop_waiting(&mut self) -> Option<()> {
        let is_healthy =
            |drone: usize| self.drones[drone].link == Link::Heard && !self.drones[drone].lacks_store;
        (0..DRONES).all(|drone| !self.log.awaited[drone] || !is_healthy(drone)).then(|| {
            self.log.is_overdue = true;
            self.truth.is_overdue =
                std::array::from_fn(|drone| self.truth.is_overdue[drone] || self.log.awaited[drone]);
        })
    }

    pub(super) fn declare_lost(&mut self, drone: usize) {
        if std::mem::take(&mut self.log.awaited[drone]) {
            self.log.has_given_up = true;
            self.truth.is_writer_lost |= self.is_writer(drone);
            self.truth.has_lost_copy = true;
        }
        self.log.is_declared |= self.log.record.is_open && self.home() == Some(drone);
        self.log
            .holder
            .take_if(|holder| !holder.is_forgotten && holder.drone.is_some_and(|it| it.0 == drone));
        (self.drones[drone].link, self.drones[drone].job) = (Link::DeclaredLost, None);
    }
}

impl Files {
    /// `is_home_fit`: the home has room for the key, and its last start has not failed there.
    pub(super) fn may_place(&self, state: &State, drone: usize, is_home_fit: bool) -> bool {
        let record = &state.log.record;
        match record.start_scope(self.limits.on_loss, state.home_state(), is_home_fit, !is_home_fit) {
            StartScope::Anywhere => true,
            StartScope::OnlyAtHome => record.is_open_at(state.caller(drone).1),
            // Only a drone can see whether the store has outdated a record from a backup.
            StartScope::Unavailable => !record.is_current(state.log.epoch),
        }
    }

    /// The spawn arrives at once, and aborts a save. One that arrives late is a start that takes its first step late.
    pub(super) fn acquire(&self, state: &mut State, drone: usize) -> Option<()> {
        let is_busy = state.drones[drone].job.as_ref().is_some_and(|job| job.token.is_some());
        let is_allowed = self.may_place(state, drone, true) || self.may_place(state, drone, false);
        if is_busy || !is_allowed || !state.reaches_log(drone) {
            return None;
        }
        state.drones[drone].job = Some(Job::new(Some(state.hold(Some(drone))?)));
        state.used.starts += 1;
        Some(())
    }

    pub(super) fn replace(&self, state: &mut State, kind: SaveKind) -> Option<()> {
        let generation = Generation { epoch: state.log.epoch, token: state.hold(None)? };
        let parent = state.head().map(|head| head.id);
        let from = match kind {
            SaveKind::Restore => Some(state.store.get(state.store.kept_by(parent?)?)?),
            _ => None,
        };
        let manifest = state.store.copy(generation, kind, parent, from);
        state.store.put(manifest);
        let change = FilesChange::Replace { parent, save: manifest.save };
        state.in_flight.push(Request { caller: None, epoch: state.log.epoch, change });
        state.used.replacements += 1;
        Some(())
    }

    pub(super) fn mark(&self, state: &mut State) -> Option<()> {
        let record = &state.log.record;
        let anchor = record.collection.filter(|_| record.is_current(state.log.epoch))?.anchor;
        let root = if self.breaks(Variant::CollectsByLargest) { state.store.largest()?.id } else { anchor };
        let needed = state.store.needed_by(root);
        let ids = state.store.manifests.iter().map(|it| it.save.id);
        state.marked = Some((anchor, ids.filter(|id| *id < root && !needed.contains(id)).collect()));
        state.used.collections += 1;
        Some(())
    }

    pub(super) fn sweep(&self, state: &mut State) -> Option<()> {
        let (anchor, marked) = state.marked.take()?;
        state.store.manifests.retain(|it| !marked.contains(&it.save.id));
        let change =
            FilesChange::Collected { anchor, again_in_ms: state.store.kept_by(anchor).map(|_| DAY_MS) };
        self.apply(state, &Request { caller: Some(state.caller(0)), epoch: state.log.epoch, change });
        Some(())
    }

    pub(super) fn apply(&self, state: &mut State, request: &Request) -> Verdict {
        if state.log.is_restored || request.epoch != state.log.epoch {
            return Verdict::Changed;
        }
        if request.caller.is_some_and(|caller| !is_permitted(state, caller, &request.change)) {
            return Verdict::Fenced;
        }
        let mut record = FilesRecord::clone(&state.log.record);
        let verdict = record.change(&request.change, &self.change_context(state, request));
        let verdict = self.break_rule(&state.log.record, &request.change, &mut record).unwrap_or(verdict);
        // No decision reads the last loss, and without it more states are equal.
        if record.loss.take().is_some() && !matches!(request.change, FilesChange::Replace { .. }) {
            self.judge_loss(state);
        }
        if record != *state.log.record {
            judge_change(state, &request.change, &record);
            state.log.is_declared &= record.is_open && record.generation == state.log.record.generation;
            state.log.index = state.log.index.max(record.generation.token);
            state.log.record = Arc::new(record);
        }
        verdict
    }

    /// Redoes a change by a broken rule, if the variant has one for it.
    fn break_rule(
        &self,
        before: &FilesRecord,
        change: &FilesChange,
        after: &mut FilesRecord,
    ) -> Option<Verdict> {
        match (self.variant?, change) {
            (Variant::NoFence, FilesChange::Commit { save, .. }) if Some(save.id) > before.head_id() => {
                after.head = Some(*save);
            }
            (Variant::CommitIgnoresToken, FilesChange::Commit { save, .. })
                if save.id.generation != before.generation =>
            {
                after.head = Some(*save);
            }
            (Variant::ForgetsMissing, FilesChange::SaveProblem { generation, kind, .. })
                if *generation == before.generation =>
            {
                after.save_problem.as_mut()?.kind = *kind
            }
            (Variant::RepeatsOpen, FilesChange::Open { token, .. })
                if before.is_open && *token == before.generation.token => {}
            (Variant::ContinuesOnMissing, FilesChange::Open { token, continues: true, .. })
                if before.has_save_problem(SaveProblemKind::Missing) =>
            {
                (after.generation.token, after.save_problem) = (*token, None);
            }
            (Variant::KeepsOldSaveProblem, FilesChange::Reopen { .. }) if after != before => {
                after.save_problem = before.save_problem.clone();
            }
            (Variant::KeepsOldAnchor, FilesChange::Replace { .. }) if after != before => {
                after.collection = before.collection.or(after.collection);
            }
            _ => return None,
        }
        Some(Verdict::Done)
    }

    pub(super) fn handover(&self, state: &State) -> Handover {
        let is_awaited = state.log.awaited != [false; DRONES];
        let is_early_start = state.log.holder.is_some_and(|holder| holder.token <= state.log.late_token);
        match () {
            () if is_awaited && self.breaks(Variant::NoWaitForNotes) => Handover::Unchecked,
            () if is_awaited && !state.log.is_overdue => Handover::Pending,
            () if self.breaks(Variant::ForgetsLateHomes) => Handover::Unchecked,
            () if is_awaited || is_early_start => Handover::Overdue,
            () if state.log.has_given_up => Handover::GivenUp,
            () => Handover::Complete,
        }
    }

    fn change_context(&self, state: &State, request: &Request) -> ChangeContext {
        let caller = request.caller.filter(|caller| *caller == state.caller(caller.0));
        let holder = state.log.holder.filter(|holder| !holder.is_forgotten);
        // Without a ttl a claim succeeds at any moment, which covers every length of its wait.
        let holding =
            holder.filter(|holder| holder.drone.is_none() || holder.drone == caller).map(|holder| Holding {
                token: holder.token,
                on_loss: holder.drone.map(|_| self.limits.on_loss),
                claim_ms: 0,
            });
        ChangeContext {
            now_ms: 0,
            index: state.log.index + 1,
            epoch: state.log.epoch,
            handover: self.handover(state),
            caller: caller.map(|(_, data_id)| Home { data_id: data_id.to_owned(), ..Home::default() }),
            caller_format: if self.limits.readers == 0 { SaveFormat::V1 } else { SaveFormat::V2 },
            is_held: holder.is_some(),
            holding,
            home: state.home_state(),
        }
    }

    fn judge_loss(&self, state: &mut State) {
        let record = state.log.record.clone();
        let epoch = state.log.epoch;
        state.forbid(
            Violation::LossWithoutOperator,
            self.limits.on_loss == OnLoss::Wait && !state.log.is_declared && !state.log.has_given_up,
        );
        // A record from a backup may name another drone than the one that has the files, so only a late
        // writer is excused.
        if !record.is_current(epoch) {
            state.truth.is_writer_lost |=
                state.truth.writer.is_some_and(|(writer, _)| state.truth.is_overdue[writer]);
            return;
        }
        let has_copy = state.home().is_some_and(|home| {
            state.drones[home].copy.as_ref().is_some_and(|copy| {
                copy.note.opened.is_some()
                    && copy.note.copy_verdict(&record, record.head, epoch, state.here(home))
                        == WorkingCopyVerdict::Home
            })
        });
        let is_healthy =
            state.home_state() == HomeState::Present && !record.has_save_problem(SaveProblemKind::Failing);
        state.forbid(Violation::NeedlessLoss, has_copy && is_healthy);
        state.truth.at_least = state.truth.committed;
    }
}

/// What a controller checks before it proposes a drone's change. An operator's changes have no caller here.
fn is_permitted(state: &State, caller: Caller, change: &FilesChange) -> bool {
    let sender = Sender {
        data_id: caller.1,
        holds_key: state.log.holder.is_some_and(|it| !it.is_forgotten && it.drone == Some(caller)),
        // For a drone that returns after it was declared lost, the operator repeats the take-over.
        may_bring_files: state.log.awaited[caller.0] || state.log.has_given_up,
        has_job: false,
    };
    change.is_permitted(&state.log.record, state.log.epoch, sender)
}

/// Updates the truth for a change that turns the state's record into `after`.
fn judge_change(state: &mut State, change: &FilesChange, after: &FilesRecord) {
    let before = state.log.record.clone();
    let writes = writes_of(after.head);
    let is_new = |generation| state.truth.writer.is_none_or(|(_, last)| last <= generation);
    let is_newest = after.head.is_none_or(|head| is_new(head.id.generation));
    let was_current = before.is_current(state.log.epoch);
    let is_current = after.is_current(state.log.epoch);
    let truth = &mut state.truth;
    truth.saved |= writes;
    // After a take-over, a deletion can become the head without its own commit.
    if after.head != before.head && after.head.is_some_and(|head| head.kind == SaveKind::Delete) {
        truth.saved |= (1 << truth.runs.max(state.used.writes)) - 1;
    }
    match change {
        FilesChange::Replace { .. } => {
            truth.acknowledged &= writes;
            (truth.at_least, truth.at_most, truth.committed) = (writes, writes, writes);
        }
        FilesChange::Commit { save, .. } if is_current => {
            truth.committed = writes;
            if matches!(save.kind, SaveKind::End | SaveKind::Running) {
                truth.at_least |= writes;
            }
            state.forbid(Violation::LateSave, !is_newest);
        }
        _ if is_current && !was_current => {
            let is_operators =
                after.head.is_some_and(|it| matches!(it.kind, SaveKind::Restore | SaveKind::Delete));
            if is_operators && is_newest {
                // Without the log no one can tell that an operator's manifest was never committed.
                (truth.at_least, truth.at_most, truth.committed) = (writes, writes, writes);
            } else if truth.is_writer_lost {
                truth.at_least = if is_operators { writes & truth.committed } else { truth.committed };
            }
            if is_operators && (is_newest || truth.is_writer_lost) {
                truth.acknowledged &= writes;
            }
            if is_operators {
                (truth.at_most, truth.committed) = (truth.at_most | writes, writes & truth.committed);
            }
        }
        _ => {}
    }
}

impl Job {
    pub(super) fn new(token: Option<u64>) -> Self {
        Self { token, epoch: 0, head: None, next: Stage::Read, saver: Saver::default() }
    }
}
