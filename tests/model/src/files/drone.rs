//! What a drone does with a key's files, one step at a time. Any other event may come between two steps.

use std::sync::Arc;

use holdfast_types::files::{
    FilesChange, FilesRecord, Generation, Handover, Note, Save, SaveKind, SaveProblemKind, Verdict,
    WorkingCopyVerdict,
};

use super::state::{Directory, Job, Request, Stage, State};
use super::store::{Manifest, writes_of};
use super::{Fault, Files, Milestone, Variant, Violation};

fn save_problem(generation: Generation, kind: SaveProblemKind) -> Stage {
    Stage::Send(FilesChange::SaveProblem { generation, kind, message: String::new() })
}

/// One step of one drone. A method that returns `None` ends the job.
pub(super) struct Worker<'a> {
    pub model: &'a Files,
    pub state: &'a mut State,
    pub drone: usize,
    /// What goes wrong with the step's request. The step takes it if it has such a request.
    pub fault: Option<Fault>,
}

impl Worker<'_> {
    /// Returns `None` if the fault does not apply to the step.
    pub fn work(mut self) -> Option<()> {
        let mut job = self.state.drones[self.drone].job.take().unwrap_or(Job::new(None));
        self.state.drones[self.drone].job = self.advance(&mut job).map(|next| match next {
            Stage::Read => Job::new(job.token),
            next => Job { next, ..job },
        });
        self.fault.is_none().then_some(())
    }

    pub fn copy(&mut self) -> Option<&mut Directory> {
        self.state.drones[self.drone].copy.as_mut()
    }

    fn store(&self) -> Option<()> {
        (!self.state.drones[self.drone].lacks_store).then_some(())
    }

    fn advance(&mut self, job: &mut Job) -> Option<Stage> {
        let parent = job.head.map(|head| head.id);
        match job.next.clone() {
            Stage::Read => self.read(job),
            Stage::CheckStore { record, is_settled } => {
                self.store()?;
                let largest =
                    self.state.store.largest().filter(|_| !self.model.breaks(Variant::NoStoreCheck));
                job.head = record.head_by(job.epoch, largest);
                self.state.truth.saved |= writes_of(job.head);
                let copy_verdict =
                    self.model.copy_verdict(self.state, self.drone, &record, job.head, job.epoch);
                let is_early =
                    job.token.is_some() && !is_settled && copy_verdict != Some(WorkingCopyVerdict::Home);
                if is_early { Some(Stage::Read) } else { self.decide(job, &record) }
            }
            Stage::Download => self.download(job),
            Stage::Send(change) => self.send(job, change),
            Stage::OpenNote { generation, needs_marker } => {
                self.write_note(Some(generation), job.head, false)?;
                let stays_synced = job.token.is_none() || self.model.breaks(Variant::StaysSynced);
                let is_durable = !self.model.breaks(Variant::NoteNotDurable);
                let copy = self.copy()?;
                Arc::make_mut(&mut copy.note).is_synced &= stays_synced;
                if is_durable {
                    copy.synced_note = Some(copy.note.clone());
                }
                Some(match job.token {
                    None => Stage::Save { generation, reuses: false },
                    Some(_) if needs_marker && !self.model.breaks(Variant::NoMarker) => {
                        Stage::Marker(generation)
                    }
                    Some(_) => Stage::Run,
                })
            }
            Stage::Marker(generation) => {
                self.store()?;
                let store = &self.state.store;
                let from = if let Some(id) = parent { Some(store.get(id)?) } else { None };
                self.upload(store.copy(generation, SaveKind::Resume, parent, from))
            }
            Stage::Save { generation, .. } if self.store().is_none() => {
                Some(save_problem(generation, SaveProblemKind::Failing))
            }
            Stage::Save { generation, reuses } => {
                let Directory { writes, is_torn, .. } = *self.copy()?;
                self.state.forbid(Violation::Torn, is_torn);
                self.upload(self.state.store.capture(generation, parent, writes, reuses))
            }
            Stage::Rebase(save) => {
                let is_marker = save.kind == SaveKind::Resume;
                self.write_note(is_marker.then_some(save.id.generation), Some(save), false)?;
                job.head = Some(save);
                is_marker.then_some(Stage::Run)
            }
            Stage::Run => self.run(job),
            Stage::End => None,
        }
    }

    fn read(&mut self, job: &mut Job) -> Option<Stage> {
        if !self.state.reaches_log(self.drone) {
            return if job.token.is_some() { Some(Stage::Read) } else { self.save_without_log() };
        }
        let record = self.state.log.record.clone();
        let has_work = job.token.is_some()
            || record.is_open_at(self.state.caller(self.drone).1)
            || self.copy().is_some_and(|copy| copy.note.opened.is_some() || record.is_damaged);
        (job.epoch, job.head) = has_work.then_some((self.state.log.epoch, record.head))?;
        if record.is_current(job.epoch) {
            return self.decide(job, &record);
        }
        let is_settled = self.model.handover(self.state) != Handover::Pending
            || self.model.breaks(Variant::ChecksStoreEarly);
        Some(Stage::CheckStore { record, is_settled })
    }

    /// Uploads under the note's generation, and commits nothing.
    fn save_without_log(&mut self) -> Option<Stage> {
        self.store()?;
        let here = self.state.here(self.drone);
        let copy = self.copy()?.clone();
        let Note { data_id, boot_id, base, opened, .. } = &*copy.note;
        let generation = opened.filter(|_| data_id == here.data_id && boot_id == here.boot_id)?;
        let store = &self.state.store;
        // A repeated upload would differ only in its name, and leave the states without bound.
        if !store.manifests.iter().chain(&store.in_flight).any(|it| it.save.closes(generation)) {
            self.upload(store.capture(generation, *base, copy.writes, true));
        }
        None
    }

    /// Deals with a copy that was in use at a power loss. Returns `None` if there is none, or if it differs
    /// from the head.
    fn check_after_reboot(&mut self, job: &Job, record: &FilesRecord) -> Option<Option<Stage>> {
        let here = self.state.here(self.drone);
        let is_trusted = self.model.breaks(Variant::TrustsUnsynced);
        let copy = self.copy().filter(|copy| !is_trusted && copy.note.needs_comparison(job.head, here))?;
        let is_equal = !copy.is_torn && copy.writes == writes_of(job.head);
        let is_home = record.is_current(job.epoch) && record.is_open_at(here.data_id);
        if self.store().is_none() {
            let reports = is_home && job.token.is_none();
            return Some(reports.then(|| save_problem(record.generation, SaveProblemKind::Failing)));
        }
        if !is_equal && !self.model.breaks(Variant::NoComparison) {
            return None;
        }
        if is_home && self.must_report_reboot(record) {
            let rebooted = FilesChange::Rebooted { generation: record.generation, head: record.head_id() };
            return Some(Some(Stage::Send(rebooted)));
        }
        Arc::make_mut(&mut self.copy()?.note).is_synced = true;
        let opened = if record.is_current(job.epoch) { None } else { self.copy()?.note.opened };
        self.write_note(opened, job.head, true)?;
        Some(Some(Stage::Read))
    }

    fn decide(&mut self, job: &mut Job, record: &FilesRecord) -> Option<Stage> {
        if let Some(next) = self.check_after_reboot(job, record) {
            return next;
        }
        let copy_verdict = self.model.copy_verdict(self.state, self.drone, record, job.head, job.epoch);
        let here = self.state.here(self.drone);
        let is_torn = self.copy().is_some_and(|copy| copy.note.needs_comparison(job.head, here));
        if copy_verdict == Some(WorkingCopyVerdict::Unsaved) && is_torn && !record.is_current(job.epoch) {
            self.request(job.epoch, FilesChange::Reopen { head: job.head });
            return job.token.map(|_| Stage::Read);
        }
        match copy_verdict {
            Some(WorkingCopyVerdict::Outdated) => self.state.delete_copy(self.drone),
            // What is set aside is never looked at again.
            Some(WorkingCopyVerdict::Unsaved) => {
                self.state.drones[self.drone].copy = None;
                // A backup may still name it as the home.
                self.state.truth.has_lost_copy |= self.state.backup.is_some();
            }
            _ => {}
        }
        let is_current = record.is_current(job.epoch);
        if is_current && copy_verdict == Some(WorkingCopyVerdict::Home) && self.must_report_reboot(record) {
            let generation = record.generation;
            let head = record.head_id();
            return Some(Stage::Send(FilesChange::Rebooted { generation, head }));
        }
        let is_open_here = record.is_open_at(self.state.caller(self.drone).1);
        let outdating = job.head.filter(|head| !is_current && head.outdates(record.generation));
        let is_missing = is_open_here
            && outdating.is_none()
            && !matches!(copy_verdict, Some(WorkingCopyVerdict::Home | WorkingCopyVerdict::Equal));
        let reopen = Stage::Send(FilesChange::Reopen { head: job.head });
        if is_open_here
            && outdating.is_none()
            && job.head == record.head
            && let Some(head) = record.reusable_head()
        {
            let unchanged = FilesChange::Unchanged { generation: record.generation, head };
            if copy_verdict == Some(WorkingCopyVerdict::Equal) {
                let reopens = self.model.breaks(Variant::ReopensUnchanged);
                return Some(if reopens { reopen } else { Stage::Send(unchanged) });
            }
            if job.token.is_none()
                && is_current
                && copy_verdict == Some(WorkingCopyVerdict::Home)
                && self.is_unchanged(job)?
            {
                if !self.model.breaks(Variant::UnchangedBeforeNote) {
                    self.write_note(None, job.head, true)?;
                }
                return Some(Stage::Send(unchanged));
            }
        }
        match (job.token, copy_verdict) {
            (Some(token), Some(WorkingCopyVerdict::Home | WorkingCopyVerdict::Equal)) => {
                self.open(job, token, copy_verdict == Some(WorkingCopyVerdict::Home))
            }
            _ if is_missing && !self.model.breaks(Variant::NoMissing) => {
                Some(save_problem(record.generation, SaveProblemKind::Missing))
            }
            (Some(_), _) => Some(Stage::Download),
            (None, Some(WorkingCopyVerdict::Home)) if !is_current => Some(reopen),
            (None, Some(WorkingCopyVerdict::Home)) => {
                Some(Stage::Save { generation: record.generation, reuses: !record.is_damaged })
            }
            (None, Some(WorkingCopyVerdict::Equal)) if self.copy()?.note.opened.is_some() => {
                self.write_note(None, job.head, false)?;
                None
            }
            (None, Some(WorkingCopyVerdict::Equal))
                if record.is_damaged && (is_current || self.model.breaks(Variant::HealsOldRecord)) =>
            {
                Some(reopen)
            }
            (None, _) => {
                let save = outdating.filter(|_| is_open_here && !self.model.breaks(Variant::NoCatchUp))?;
                Some(Stage::Send(FilesChange::Commit { parent: record.head_id(), save }))
            }
        }
    }

    /// Whether the copy equals the head, and no later save was attempted.
    fn is_unchanged(&mut self, job: &Job) -> Option<bool> {
        let store = &self.state.store;
        let is_head_largest = store.largest() == job.head && store.in_flight.is_empty();
        Some(is_head_largest && self.copy()?.writes == writes_of(job.head))
    }

    fn must_report_reboot(&mut self, record: &FilesRecord) -> bool {
        let boot_id = self.state.here(self.drone).boot_id;
        self.copy().is_some_and(|copy| copy.note.opened.is_some() && copy.note.boot_id != boot_id)
            && record.abandoned < record.generation
            && !self.model.breaks(Variant::NoRebooted)
    }

    fn download(&mut self, job: &mut Job) -> Option<Stage> {
        self.store()?;
        let base = job.head.map(|head| head.id);
        if let Some(head) = base.filter(|id| !self.state.store.can_download(*id)) {
            return Some(Stage::Send(FilesChange::Damaged { head }));
        }
        let here = self.state.here(self.drone);
        let data_id = here.data_id.to_owned();
        let boot_id = here.boot_id.to_owned();
        let note = Arc::new(Note { data_id, boot_id, base, opened: None, is_synced: false });
        let writes = writes_of(job.head);
        self.state.drones[self.drone].copy =
            Some(Directory { note, writes, is_torn: false, synced_note: None, synced_writes: None });
        self.open(job, job.token?, false)
    }

    fn open(&mut self, job: &mut Job, token: u64, continues: bool) -> Option<Stage> {
        if self.model.has_responses() && (!continues || self.model.breaks(Variant::TrustsUnsavedStart)) {
            job.saver.saved = Some(self.copy()?.writes);
        }
        if self.model.breaks(Variant::NoteBeforeEntry) {
            self.write_note(Some(Generation { epoch: job.epoch, token }), job.head, true)?;
        }
        Some(Stage::Send(FilesChange::Open { token, head: job.head, continues }))
    }

    pub fn write_note(
        &mut self,
        opened: Option<Generation>,
        base: Option<Save>,
        is_durable: bool,
    ) -> Option<()> {
        let here = self.state.here(self.drone);
        let base = base.map(|save| save.id);
        let copy = self.copy()?;
        let is_synced = copy.note.is_synced;
        let data_id = here.data_id.to_owned();
        let boot_id = here.boot_id.to_owned();
        copy.note = Arc::new(Note { data_id, boot_id, base, opened, is_synced });
        if is_durable {
            copy.synced_note = Some(copy.note.clone());
        }
        Some(())
    }

    fn upload(&mut self, manifest: Manifest) -> Option<Stage> {
        if self.fault.take_if(|fault| *fault == Fault::Late).is_some() {
            self.state.store.in_flight.push(manifest);
            return None;
        }
        self.state.store.put(manifest);
        Some(Stage::Send(FilesChange::Commit { parent: manifest.parent, save: manifest.save }))
    }

    /// Returns `None` if no reply comes.
    pub fn request(&mut self, epoch: u64, change: FilesChange) -> Option<Verdict> {
        if !self.state.reaches_log(self.drone) {
            return None;
        }
        let request = Request { caller: Some(self.state.caller(self.drone)), epoch, change };
        let fault = self.fault.take();
        if matches!(fault, Some(Fault::Late | Fault::Duplicate)) {
            self.state.in_flight.push(request.clone());
        }
        if fault == Some(Fault::Late) {
            return None;
        }
        let verdict = self.model.apply(self.state, &request);
        (fault != Some(Fault::LostReply)).then_some(verdict)
    }

    fn send(&mut self, job: &Job, change: FilesChange) -> Option<Stage> {
        let again = job.token.map(|_| Stage::Read);
        let Some(verdict) = self.request(job.epoch, change.clone()) else { return again };
        let FilesRecord { generation, needs_marker, .. } = *self.state.log.record;
        match (verdict, change) {
            (Verdict::Changed | Verdict::Wait, _) | (Verdict::Fenced, FilesChange::SaveProblem { .. }) => {
                again
            }
            (Verdict::Fenced | Verdict::Unavailable, _) => None,
            (_, FilesChange::Open { .. } | FilesChange::Reopen { .. }) => {
                Some(Stage::OpenNote { generation, needs_marker })
            }
            // A save of an earlier epoch was not made of this copy.
            (_, FilesChange::Commit { save, .. }) if save.id.generation.epoch == job.epoch => {
                Some(Stage::Rebase(save))
            }
            (_, FilesChange::Rebooted { .. }) => {
                let is_running = job.head.is_some_and(|head| head.kind == SaveKind::Running);
                self.state.reached = is_running.then_some(Milestone::Rebooted);
                Some(Stage::Read)
            }
            (_, FilesChange::SaveProblem { .. }) => job.token.map(|_| Stage::Download),
            (_, FilesChange::Unchanged { .. }) => again,
            _ => None,
        }
    }

    /// The lease keeps a backend from running without its key.
    fn run(&mut self, job: &Job) -> Option<Stage> {
        let token = self.state.log.holder.map(|holder| holder.token).filter(|it| Some(*it) == job.token)?;
        let only_reads = self.model.limits.readers & (1 << self.state.truth.runs) != 0;
        let write = if self.model.has_responses() || only_reads { 0 } else { 1 << self.state.truth.runs };
        let copy = self.copy()?;
        let found = copy.writes;
        let is_torn = copy.is_torn;
        copy.writes |= write;
        let truth = &mut self.state.truth;
        let is_right = truth.at_least & !found == 0 && found & !truth.at_most == 0;
        (truth.at_least, truth.at_most, truth.runs) = (found | write, found | write, truth.runs + 1);
        truth.writer = Some((self.drone, Generation { epoch: job.epoch, token }));
        truth.is_writer_lost = false;
        let acknowledged = truth.acknowledged;
        if acknowledged != 0 {
            let has_resumed = job.head.is_some_and(|head| head.kind == SaveKind::Resume);
            let moved = (self.drone > 0).then_some(Milestone::Moved);
            self.state.reached = has_resumed.then_some(Milestone::Resumed).or(moved);
        }
        self.state.forbid(Violation::LostWrite, acknowledged & !found != 0);
        self.state.forbid(Violation::Torn, is_torn);
        self.state.forbid(Violation::WrongFiles, !is_right);
        Some(Stage::End)
    }
}

impl Files {
    fn copy_verdict(
        &self,
        state: &State,
        drone: usize,
        record: &FilesRecord,
        head: Option<Save>,
        epoch: u64,
    ) -> Option<WorkingCopyVerdict> {
        let mut note = state.drones[drone].copy.as_ref()?.note.clone();
        if self.breaks(Variant::TrustsUnsynced) {
            Arc::make_mut(&mut note).is_synced = true;
        }
        Some(note.copy_verdict(record, head, epoch, state.here(drone)))
    }

    pub(super) fn listed(&self, state: &mut State, drone: usize) -> Option<()> {
        let record = &state.log.record;
        let epoch = state.log.epoch;
        let is_behind = |job: &Job| job.next != Stage::Read && job.epoch != epoch;
        let may_open = state.drones[drone].job.as_ref().is_some_and(is_behind);
        let is_open = state.drones[drone].copy.as_ref().is_some_and(|copy| copy.note.opened.is_some());
        let must_reopen = is_open
            && !record.is_current(epoch)
            && (state.drones[drone].lacks_store
                || self.copy_verdict(state, drone, record, state.head(), epoch)
                    == Some(WorkingCopyVerdict::Home)
                || state.drones[drone]
                    .copy
                    .as_ref()
                    .is_some_and(|copy| copy.note.needs_comparison(state.head(), state.here(drone))));
        if must_reopen || (may_open && !self.breaks(Variant::ListsDuringStart)) || !state.reaches_log(drone) {
            return None;
        }
        state.log.awaited[drone] = false;
        if state.log.is_overdue && !self.breaks(Variant::ForgetsLateListing) {
            state.log.late_token = state.log.index;
        }
        Some(())
    }
}
