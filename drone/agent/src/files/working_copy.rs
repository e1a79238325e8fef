//! The state of one key's working copy on this drone, and the transitions that need no operation.

use super::backlog::{Backlog, SETBACKS_MAX};
use super::effect::FilesEffect;
use super::note::{NoteUpdate, WorkingCopyMeta};
use crate::journal::Boot;
use holdfast_types::files::Usage;
use holdfast_types::files::{FilesRecord, Generation, Here, Save, SaveId, SaveKind};
use std::time::{Duration, Instant};

/// How often a closed working copy is compared with its record.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3_600);
/// After so many saves without a commit, the working copy is judged like an inherited one.
const OWN_SAVES_MAX: usize = 1_024;

/// Who may write to the working copy. The head of the module has the diagram.
enum WorkingCopyState {
    /// Something of the note's backend may be left.
    Unverified,
    /// A backend that this process has started has the working copy.
    Lent,
    /// Nothing is left of the note's backend.
    Vacant(Box<Vacancy>),
}

/// What is true only for as long as no backend gets the working copy.
#[derive(Default)]
pub(super) struct Vacancy {
    /// Whether a file was still open for writing after the backend's end. Absent until that is checked.
    pub(super) has_stray_writer: Option<bool>,
    pub(super) final_save: FinalSave,
    /// The epoch and the record for which a close has found nothing more to do.
    pub(super) settled: Option<(u64, FilesRecord)>,
}

#[derive(Default)]
pub(super) enum FinalSave {
    /// If one is needed, it has still to be uploaded.
    #[default]
    Due,
    /// The save is in the store, and perhaps not in the log.
    Uploaded { save: Save, parent: Option<SaveId>, reuses: bool },
    /// The files exceed this limit. They are not read again until a backend or the operator has acted.
    TooLarge(String),
}

/// What one process of a drone knows of one key's files.
pub struct WorkingCopy {
    pub(super) boot: Boot,
    state: WorkingCopyState,
    /// As on the disk. Absent without a working copy.
    pub note: Option<WorkingCopyMeta>,
    /// The key's backends that this process is starting or has started, and that have not ended.
    pub backends: usize,
    pub backlog: Backlog,
    /// When the last attempt to close it has ended.
    pub compared_at: Option<Instant>,
    /// The record may be open at this drone, whatever the note says.
    pub(super) may_be_open: bool,
    last_attempt: Option<SaveId>,
    /// Of a running backend. The note's base may be older.
    pub(super) last_committed: Option<SaveId>,
    /// The saves that this process has named since it lent the working copy, or since its last commit. Absent if
    /// it has done neither, or has found another note since.
    pub(super) own_saves: Option<Vec<SaveId>>,
    /// The last backend has started on a working copy that equalled the head, and no save was uploaded since.
    pub(super) may_be_unchanged: bool,
    /// The head as of the last close.
    pub(super) closed_head: Option<Save>,
    /// The last final save has failed for this machine's sake, and not for the store's.
    pub(super) has_disk_failed: bool,
    /// The store's largest save is damaged after a take-over. The key cannot start until it is replaced.
    pub(super) awaits_operator: bool,
}

impl WorkingCopy {
    pub fn new(boot: Boot) -> Self {
        Self {
            boot,
            state: WorkingCopyState::Unverified,
            note: None,
            backends: 0,
            backlog: Backlog::default(),
            compared_at: None,
            may_be_open: false,
            last_attempt: None,
            last_committed: None,
            own_saves: None,
            may_be_unchanged: false,
            closed_head: None,
            has_disk_failed: false,
            awaits_operator: false,
        }
    }

    /// Registers a downloaded or inherited working copy. If it is open, its backend may still be writing.
    pub fn install(&mut self, note: WorkingCopyMeta, now: Instant) {
        self.own_saves = None;
        if !self.note.insert(note).is_open() {
            self.await_sync(now);
        }
    }

    /// Takes what the disk has now. A note that has not changed keeps waiting for its sync.
    pub fn refresh(&mut self, found: Option<WorkingCopyMeta>) {
        let notes = self.note.as_ref().zip(found.as_ref());
        if !notes.is_some_and(|(known, found)| known.facts == found.facts && known.backend == found.backend) {
            // This process has seen the note go back, so no later save counts as its own.
            let has_gone_back = notes.is_some_and(|(known, found)| found.facts.base < known.facts.base);
            self.own_saves = has_gone_back.then(Vec::new);
            self.last_committed.take_if(|_| has_gone_back);
            self.note = found;
        }
    }

    /// A backend gets the working copy that a start has prepared.
    pub fn lend(&mut self) {
        self.state = WorkingCopyState::Lent;
        self.own_saves = Some(Vec::new());
    }

    /// The watch over the backend that had the copy is over. `is_gone` says whether nothing of it is left.
    pub fn take_back(&mut self, is_gone: bool) {
        if is_gone {
            self.vacate();
        } else {
            self.state = WorkingCopyState::Unverified;
        }
    }

    /// Has the next close read the files and compare the record again, whatever the last one has found.
    pub fn check_again(&mut self) {
        if let WorkingCopyState::Vacant(vacancy) = &mut self.state {
            vacancy.settled = None;
            if let FinalSave::TooLarge(_) = vacancy.final_save {
                vacancy.final_save = FinalSave::Due;
            }
        }
    }

    /// The log lists the record as open or damaged at this drone. Returns whether that calls for a close.
    pub fn take_listing(&mut self, epoch: u64, record: &FilesRecord) -> bool {
        let is_news = !self.is_settled(epoch, record);
        self.may_be_open |= is_news;
        is_news
    }

    /// That is checked once after each backend's end.
    pub fn needs_stray_writer_check(&self) -> bool {
        self.open_note().is_some() && self.vacancy().is_some_and(|it| it.has_stray_writer.is_none())
    }

    pub fn note_stray_writer(&mut self, is_found: bool) {
        if let WorkingCopyState::Vacant(vacancy) = &mut self.state {
            vacancy.has_stray_writer = Some(is_found);
        }
    }

    /// Names a save to sort after its parent and all earlier attempts, which may still reach the store.
    pub fn name_save(&mut self, generation: Generation, parent: Option<SaveId>, wall_ms: u64) -> SaveId {
        let previous =
            [self.last_attempt, parent].into_iter().flatten().filter(|id| id.generation == generation);
        let id = SaveId::next(generation, previous.max(), wall_ms);
        self.own_saves.take_if(|own| {
            own.push(id);
            own.len() > OWN_SAVES_MAX
        });
        *self.last_attempt.insert(id)
    }

    /// Whether `head` is a later save of this working copy that this process does not count as its own. The
    /// note was then rolled back, or the machine together with its memory.
    pub(super) fn has_forgotten(&self, head: Option<Save>) -> bool {
        let (Some(head), Some(own), Some(note)) = (head, &self.own_saves, &self.note) else { return false };
        matches!(head.kind, SaveKind::Running | SaveKind::End)
            && note.facts.opened == Some(head.id.generation)
            && Some(head.id) > note.facts.base.max(self.last_committed)
            && !own.contains(&head.id)
    }

    pub fn open_note(&self) -> Option<&WorkingCopyMeta> {
        self.note.as_ref().filter(|note| note.is_open())
    }

    /// Whether the working copy or the record has still to be closed.
    pub fn is_open(&self) -> bool {
        self.may_be_open || self.open_note().is_some()
    }

    /// Whether there is a working copy, and it needs no save.
    pub fn is_closed(&self) -> bool {
        self.note.is_some() && !self.is_open()
    }

    /// Whether it is open, and waiting for its final save can help.
    pub fn awaits_save(&self) -> bool {
        self.is_open() && !self.vacancy().is_some_and(|it| matches!(it.final_save, FinalSave::TooLarge(_)))
    }

    /// Whether starts keep setting its saves back, so that the next one has to wait for the final save.
    pub fn is_behind(&self) -> bool {
        self.awaits_save() && self.backlog.setbacks >= SETBACKS_MAX
    }

    /// Whether this is only a cache. A closed note is not enough: the log must show a closed record too.
    pub fn may_be_evicted(&self) -> bool {
        self.is_closed() && self.backends == 0 && self.settled().is_some()
    }

    /// About what an eviction would free.
    pub fn evictable(&self) -> Usage {
        match &self.closed_head {
            Some(head) if self.may_be_evicted() => Usage::of_save(head),
            _ => Usage::default(),
        }
    }

    pub fn is_due_for_comparison(&self, now: Instant) -> bool {
        self.compared_at.is_none_or(|at| now - at >= COMPARE_INTERVAL)
    }

    /// Whether this state says nothing that a new one would not.
    pub fn may_be_forgotten(&self, now: Instant) -> bool {
        self.note.is_none()
            && !self.is_open()
            && (self.settled().is_none() || self.is_due_for_comparison(now))
    }

    /// Whether a take-over must still wait for this drone to reopen the record of these unsaved files.
    pub fn delays_take_over(&self, epoch: u64) -> bool {
        // Without an open note, a start of the earlier epoch may be about to write one.
        !self.awaits_operator && self.opened().map_or(self.may_be_open, |opened| opened.epoch != epoch)
    }

    pub(super) fn here(&self) -> Here<'_> {
        Here { data_id: &self.boot.data_id, boot_id: &self.boot.id }
    }

    pub(super) fn opened(&self) -> Option<Generation> {
        self.note.as_ref()?.facts.opened
    }

    pub(super) fn vacancy(&self) -> Option<&Vacancy> {
        if let WorkingCopyState::Vacant(vacancy) = &self.state { Some(vacancy) } else { None }
    }

    /// The caller has proof that nothing is left of the note's backend.
    pub(super) fn vacate(&mut self) -> &mut Vacancy {
        match self.state {
            WorkingCopyState::Vacant(ref mut vacancy) => vacancy,
            WorkingCopyState::Unverified | WorkingCopyState::Lent => {
                self.state = WorkingCopyState::Vacant(Box::default());
                self.vacate()
            }
        }
    }

    /// Looks for the note's backend, if that may be running.
    pub(super) fn find_backend(&self) -> Vec<FilesEffect> {
        let note = if self.vacancy().is_none() { self.open_note() } else { None };
        Vec::from_iter(note.map(|note| FilesEffect::FindBackend(note.backend.clone())))
    }

    /// Requests a sync of a vacant working copy. For one from an earlier boot, a sync would come too late.
    pub(super) fn await_sync(&mut self, now: Instant) {
        if let Some(note) =
            self.note.as_mut().filter(|it| !it.facts.is_synced && it.facts.boot_id == self.boot.id)
        {
            note.unsynced_since.get_or_insert(now);
        }
    }

    pub(super) fn note_update(&self, base: Option<SaveId>, opened: Option<Generation>) -> NoteUpdate {
        NoteUpdate { base, opened, boot_id: self.boot.id.clone(), lent_to: None, is_verified: false }
    }

    pub(super) fn is_settled(&self, epoch: u64, record: &FilesRecord) -> bool {
        self.settled().is_some_and(|it| it.0 == epoch && it.1 == *record)
    }

    fn settled(&self) -> Option<&(u64, FilesRecord)> {
        self.vacancy()?.settled.as_ref()
    }
}
