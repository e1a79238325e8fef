//! The state of one key's working copy on this drone, and its simple transitions.

use super::backlog::{Backlog, SETBACKS_MAX};
use super::effect::FilesEffect;
use super::note::{NoteUpdate, WorkingCopyMeta};
use crate::journal::Boot;
use holdfast_types::files::Usage;
use holdfast_types::files::{FilesRecord, Generation, Here, Save, SaveId, SaveKind};
use std::time::{Duration, Instant};

/// How often an unused, saved working copy is compared with the key's record in the Raft log.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3_600);
/// After this many save attempts without a commit, their ids are forgotten, as if the drone had restarted.
const OWN_SAVES_MAX: usize = 1_024;

/// Who may write to the working copy. The parent module has the state diagram.
#[derive(Default)]
enum WorkingCopyState {
    /// The backend that last had the working copy may still have processes.
    #[default]
    Unverified,
    /// A backend that this process has started is using the working copy.
    Lent,
    /// The backend that last had the working copy is gone.
    Vacant(Box<Vacancy>),
}

/// Facts that hold only until the next backend gets the working copy.
#[derive(Default)]
pub(super) struct Vacancy {
    /// Whether a file was still open for writing after the backend's end. `None` until checked.
    pub(super) has_stray_writer: Option<bool>,
    pub(super) final_save: FinalSave,
    /// The store's epoch and the key's files record when the copy was last saved or found to need no save.
    pub(super) settled: Option<(u64, FilesRecord)>,
}

#[derive(Default)]
pub(super) enum FinalSave {
    /// The final save, if one is needed, has not been uploaded yet.
    #[default]
    Due,
    /// The save is in the store, but may not be committed.
    Uploaded { save: Save, parent: Option<SaveId>, reuses: bool },
    /// The files exceed the named limit. They are reread only after another backend ran, or on request.
    TooLarge(String),
}

#[derive(Default)]
pub struct WorkingCopy {
    pub(super) boot: Boot,
    state: WorkingCopyState,
    /// The working copy's metadata file as it is on disk, or `None` without a working copy.
    pub note: Option<WorkingCopyMeta>,
    /// The number of the key's backends that this process is starting or running.
    pub backends: usize,
    pub backlog: Backlog,
    /// When the last attempt to close the working copy ended.
    pub compared_at: Option<Instant>,
    /// The Raft log may show unsaved files of the key on this drone, whatever the local metadata says.
    pub(super) may_be_open: bool,
    last_attempt: Option<SaveId>,
    /// The last committed save of a running backend. The metadata file may still name an older one.
    pub(super) last_committed: Option<SaveId>,
    /// The save ids that this process has allocated since it gave the copy to a backend or last committed.
    /// `None` if it has done neither, or if the copy's metadata file has been replaced since.
    pub(super) own_saves: Option<Vec<SaveId>>,
    /// True if the last backend started on files equal to the last save, and no save was uploaded since.
    pub(super) may_be_unchanged: bool,
    /// The key's last save at the time when the working copy was last closed.
    pub(super) closed_head: Option<Save>,
    /// The last final save failed because of this machine's disk, not the store.
    pub(super) has_disk_failed: bool,
    /// The key cannot start until its newest save, a damaged one from the store's former owner, is replaced.
    pub(super) awaits_operator: bool,
}

impl WorkingCopy {
    pub fn new(boot: Boot) -> Self {
        Self { boot, ..Self::default() }
    }

    /// Registers a downloaded or inherited working copy. If it is open, its backend may still be writing.
    pub fn install(&mut self, note: WorkingCopyMeta, now: Instant) {
        self.own_saves = None;
        if !self.note.insert(note).is_open() {
            self.await_sync(now);
        }
    }

    /// Caches the metadata `found` on disk. If it is unchanged, keeps the old value and its wait for a sync.
    pub fn refresh(&mut self, found: Option<WorkingCopyMeta>) {
        let notes = self.note.as_ref().zip(found.as_ref());
        if !notes.is_some_and(|(known, found)| known.facts == found.facts && known.backend == found.backend) {
            // If the metadata file was rolled back, forget this process's saves: the copy may lack them.
            let has_gone_back = notes.is_some_and(|(known, found)| found.facts.base < known.facts.base);
            self.own_saves = has_gone_back.then(Vec::new);
            self.last_committed.take_if(|_| has_gone_back);
            self.note = found;
        }
    }

    pub fn lend(&mut self) {
        self.state = WorkingCopyState::Lent;
        self.own_saves = Some(Vec::new());
    }

    /// Takes the copy back when its backend's supervision ends. `is_gone` means that no process is left.
    pub fn take_back(&mut self, is_gone: bool) {
        if is_gone {
            self.vacate();
        } else {
            self.state = WorkingCopyState::Unverified;
        }
    }

    /// Makes the next attempt at the final save recheck the files, even if they were saved or too large.
    pub fn invalidate_close(&mut self) {
        if let WorkingCopyState::Vacant(vacancy) = &mut self.state {
            vacancy.settled = None;
            if let FinalSave::TooLarge(_) = vacancy.final_save {
                vacancy.final_save = FinalSave::Due;
            }
        }
    }

    /// Handles a key for which the Raft log shows unsaved or damaged files on this drone. Returns true if the
    /// drone must check and save them again, because `epoch` or `record` changed since it last did.
    pub fn handle_listed(&mut self, epoch: u64, record: &FilesRecord) -> bool {
        let is_news = !self.is_settled(epoch, record);
        self.may_be_open |= is_news;
        is_news
    }

    /// Returns true if the check for files still open for writing, done once after each backend, is due.
    pub fn needs_stray_writer_check(&self) -> bool {
        self.open_note().is_some() && self.vacancy().is_some_and(|it| it.has_stray_writer.is_none())
    }

    pub fn note_stray_writer(&mut self, is_found: bool) {
        if let WorkingCopyState::Vacant(vacancy) = &mut self.state {
            vacancy.has_stray_writer = Some(is_found);
        }
    }

    /// Allocates a save id that sorts after its parent and all earlier attempts, which may be in flight.
    pub fn next_save_id(&mut self, generation: Generation, parent: Option<SaveId>, wall_ms: u64) -> SaveId {
        let previous =
            [self.last_attempt, parent].into_iter().flatten().filter(|id| id.generation == generation);
        let id = SaveId::next(generation, previous.max(), wall_ms);
        self.own_saves.take_if(|own| {
            own.push(id);
            own.len() > OWN_SAVES_MAX
        });
        *self.last_attempt.insert(id)
    }

    /// Returns true if the store's save `head` came from this working copy, but this process has no memory of
    /// making it. That proves a rollback of the copy's metadata, or of the whole machine from a snapshot.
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

    /// Returns true if the copy's metadata, or possibly the Raft log, does not yet show the files as saved.
    pub fn is_open(&self) -> bool {
        self.may_be_open || self.open_note().is_some()
    }

    /// Returns true if a working copy exists and needs no save.
    pub fn is_closed(&self) -> bool {
        self.note.is_some() && !self.is_open()
    }

    /// Returns true if the copy is open and not too large to be saved.
    pub fn awaits_save(&self) -> bool {
        self.is_open() && !self.vacancy().is_some_and(|it| matches!(it.final_save, FinalSave::TooLarge(_)))
    }

    /// Returns true if restarts keep interrupting saves, so that the next start must wait for the final save.
    pub fn is_behind(&self) -> bool {
        self.awaits_save() && self.backlog.setbacks >= SETBACKS_MAX
    }

    /// Returns true if the copy is unused, and both its metadata and the Raft log show it as fully saved.
    pub fn may_be_evicted(&self) -> bool {
        self.is_closed() && self.backends == 0 && self.settled().is_some()
    }

    /// Estimates the space that evicting the copy would free.
    pub fn evictable(&self) -> Usage {
        match &self.closed_head {
            Some(head) if self.may_be_evicted() => Usage::of_save(head),
            _ => Usage::default(),
        }
    }

    pub fn is_due_for_comparison(&self, now: Instant) -> bool {
        self.compared_at.is_none_or(|at| now - at >= COMPARE_INTERVAL)
    }

    /// Returns true if this entry can be dropped, because it holds nothing that a new one would lack.
    pub fn may_be_forgotten(&self, now: Instant) -> bool {
        self.note.is_none()
            && !self.is_open()
            && (self.settled().is_none() || self.is_due_for_comparison(now))
    }

    /// Returns true if this drone may have unsaved files from before the store got its new owner, in `epoch`.
    /// That cluster must wait until the drone has reported them.
    pub fn delays_take_over(&self, epoch: u64) -> bool {
        // A copy marked as saved counts if `may_be_open`: a start from before `epoch` may be about to use it.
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

    /// Marks the copy as unused. The caller must have proof that its last backend is gone.
    pub(super) fn vacate(&mut self) -> &mut Vacancy {
        match self.state {
            WorkingCopyState::Vacant(ref mut vacancy) => vacancy,
            WorkingCopyState::Unverified | WorkingCopyState::Lent => {
                self.state = WorkingCopyState::Vacant(Box::default());
                self.vacate()
            }
        }
    }

    /// Returns the effect that looks for the copy's last backend, if that may still be running.
    pub(super) fn find_backend(&self) -> Vec<FilesEffect> {
        let note = if self.vacancy().is_none() { self.open_note() } else { None };
        Vec::from_iter(note.map(|note| FilesEffect::FindBackend(note.backend.clone())))
    }

    /// Marks an unused working copy as needing a disk sync, unless it is synced or is from an earlier boot.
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
