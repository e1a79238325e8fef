//! The state transitions of a [`FilesRecord`]. Any change may arrive late or twice.

use super::{
    Collection, FilesRecord, Generation, Home, HomeState, Loss, OnLoss, Save, SaveFormat, SaveId, SaveKind,
    SaveProblem, SaveProblemKind,
};
use crate::backend::message;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// How long a stored object outlives the last retained save that needs it, so that a download can finish.
pub const COLLECTION_DELAY_MS: u64 = 60 * 60 * 1000;

/// The drone's name in a [`Loss`] if the record came from a backup and does not say where the key last ran.
const UNKNOWN_DRONE: &str = "an unknown drone";

/// A change to a [`FilesRecord`]. Each `head` or `parent` is the latest save, from [`FilesRecord::head_by`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub enum FilesChange {
    /// Lets the backend with fencing `token` write the files. With `continues`, the drone reuses its own
    /// working copy ([`super::WorkingCopyVerdict::Home`]). Otherwise it starts from the save `head`. If that
    /// discards another drone's unsaved writes, it must first have shown that it can write to the store.
    /// After a restore from a backup, it must read `head` only once the cluster has stopped waiting for
    /// drones to upload their unsaved files, since the previous writer may add a final save until then.
    Open { token: u64, head: Option<Save>, continues: bool },
    /// Commits a save whose objects are all uploaded. A final save ([`SaveKind::End`]) marks the files as
    /// fully saved. After a restore from a backup, the store may have a save that the record lacks. The drone
    /// that the record names as writer commits it this way, if it [outdates](Save::outdates) that writer.
    Commit { parent: Option<SaveId>, save: Save },
    /// Makes the calling drone the writer of the files, under a new fencing token and without starting a
    /// backend. It can then upload files left unsaved when the cluster was restored from a backup, or an
    /// intact copy of a damaged latest save.
    Reopen { head: Option<Save> },
    /// Reports that the drone with the key's unsaved changes cannot save them.
    #[serde(rename = "Trouble")]
    SaveProblem { generation: Generation, kind: SaveProblemKind, message: String },
    /// An object of the save `head` is missing or corrupt.
    Damaged { head: SaveId },
    /// Garbage collection has run up to save `anchor`. The next retained save expires in `again_in_ms`.
    Collected { anchor: SaveId, again_in_ms: Option<u64> },
    /// Replaces the files with a save that an operator supplies. The caller must hold the key as a lock,
    /// whose fencing token is in the save's id. No drone's working copy is current afterwards.
    Replace { parent: Option<SaveId>, save: Save },
    /// Reports that the drone's machine rebooted while it was the writer, so unacknowledged writes after the
    /// save `head` may be lost. Its copy still has all of `head`. The drone must send this before any change
    /// that uses the copy, and only if the record is of the store's current epoch.
    Rebooted { generation: Generation, head: Option<SaveId> },
    /// Marks the files as fully saved without a new save, since the drone's copy still equals the save
    /// `head`. The drone must first write that to its [`super::Note`] durably, or a cluster restored from a
    /// backup would treat the copy as unsaved. It must not send this once it has attempted a newer save,
    /// which may have reached the store.
    Unchanged { generation: Generation, head: SaveId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub enum Verdict {
    /// The change has been applied, by this attempt or an earlier one.
    Done,
    /// The change was based on a stale record or store epoch. The caller must reread both and decide again.
    Changed,
    /// Another drone may still upload newer files of this key. The caller must retry after a pause.
    Wait,
    /// The caller's fencing token does not hold the key, or a writer with a later token has the files.
    Fenced,
    /// The key's last drone has unsaved files that must be kept, or the caller cannot read the save format.
    Unavailable,
}

/// The backend or lock that holds the key and is requesting the change to its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holding {
    pub token: u64,
    /// The backend's `on_loss` setting. `None` for a lock.
    pub on_loss: Option<OnLoss>,
    /// How long the key's holder waits to take the files from a drone that is alive but cannot save them.
    pub claim_ms: u64,
}

/// The state of the wait in which a cluster restored from a backup lets drones upload their unsaved files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    /// Some drones have not handed over their unsaved files, and the deadline has not passed.
    Pending,
    /// Some drones have missed the deadline to hand over unsaved files, and may have writes of any key.
    Overdue,
    /// Every known drone has uploaded its unsaved files. So if a key's backend still has no final save, it
    /// ran on a drone that the restored cluster does not know.
    Complete,
    /// Every known drone has handed over its files, except for drones that an operator has given up.
    GivenUp,
    /// The deadline for drones to upload their unsaved files has passed. Which drones have done so is
    /// unknown, because the cluster's data format level is too low to record that.
    Unchecked,
}

/// The facts from the rest of the state that are needed to apply a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeContext {
    pub now_ms: u64,
    pub index: u64,
    pub epoch: u64,
    pub handover: Handover,
    /// The requesting drone, which may become the key's home drone. `None` for an operator.
    pub caller: Option<Home>,
    /// The newest save format that the drone reads or, for an operator, that the format level allows.
    pub caller_format: SaveFormat,
    pub is_held: bool,
    pub holding: Option<Holding>,
    pub home: HomeState,
}

impl FilesChange {
    pub fn new_head(&self) -> Option<Save> {
        match *self {
            Self::Commit { save, .. } | Self::Replace { save, .. } => Some(save),
            Self::Open { head, .. } | Self::Reopen { head } => head,
            Self::SaveProblem { .. }
            | Self::Damaged { .. }
            | Self::Collected { .. }
            | Self::Rebooted { .. }
            | Self::Unchanged { .. } => None,
        }
    }
}

impl FilesRecord {
    /// Records that saves newer than `head` may be lost, so that the key's current or next backend is warned.
    pub fn note_lost_saves(&mut self, head: Option<Save>, now_ms: u64) {
        if !self.needs_marker {
            self.loss = Some(Loss { at_ms: now_ms, drone: UNKNOWN_DRONE.to_owned(), resumed_from: head });
            self.needs_marker = true;
        }
    }

    /// Points the record at a new `store`, which has the latest save. The record advances to the store epoch
    /// `epoch` only if it is of `from_epoch`. A drone with unsaved writes keeps them, and saves to `store`.
    pub fn move_to(&mut self, store: &str, from_epoch: u64, epoch: u64, now_ms: u64) {
        if self.is_current(from_epoch) {
            self.generation.epoch = epoch;
        }
        store.clone_into(&mut self.store);
        let at_ms = now_ms.saturating_add(COLLECTION_DELAY_MS);
        self.collection = self.head_id().map(|anchor| Collection { at_ms, anchor });
        if !self.is_open {
            self.home = None;
            return;
        }
        if self.abandoned.epoch == from_epoch {
            // Carry `abandoned` into the new epoch, so that responses held for the lost writes still fail.
            self.abandoned.epoch = epoch;
        }
        if !self.has_save_problem(SaveProblemKind::Missing) {
            // Replace any failure to save to the old store with `Pending`, so that another drone cannot take
            // the key because of that failure.
            let message = message(&format!("the key has moved, and is saved once its drone uses {store}"));
            self.save_problem =
                Some(SaveProblem { kind: SaveProblemKind::Pending, message, since_ms: now_ms, claim: None });
        }
    }

    /// Applies `change`. The record may change even if the verdict is not [`Verdict::Done`].
    pub fn change(&mut self, change: &FilesChange, now: &ChangeContext) -> Verdict {
        let is_home = now.caller.as_ref().is_some_and(|caller| self.is_open_at(&caller.data_id));
        match *change {
            FilesChange::Open { token, head, continues } => self.open(token, head, continues, is_home, now),
            FilesChange::Commit { save, .. } | FilesChange::Replace { save, .. }
                if self.head == Some(save) =>
            {
                Verdict::Done
            }
            FilesChange::Commit { save, .. } if !self.is_current(now.epoch) => {
                if !is_home || !save.outdates(self.generation) || Some(save.id) < self.head_id() {
                    return Verdict::Fenced;
                }
                // Keep the old epoch: it shows that the record is from a backup, and that other drones may
                // upload newer files.
                (self.head, self.is_open, self.needs_marker, self.save_problem) =
                    (Some(save), false, false, None);
                self.raise_format(now);
                Verdict::Done
            }
            FilesChange::Commit { parent, save } => {
                if !is_home || save.id.generation != self.generation {
                    return Verdict::Fenced;
                }
                if parent != self.head_id() || Some(save.id) <= parent {
                    return Verdict::Changed;
                }
                self.is_open = save.kind != SaveKind::End;
                self.is_damaged &= save.kind == SaveKind::Resume;
                self.set_head(save, now);
                Verdict::Done
            }
            FilesChange::Replace { parent, save } => self.replace(parent, save, now),
            FilesChange::Reopen { head } => {
                let heals = self.is_damaged && !self.is_open && !now.is_held;
                if now.caller.is_none()
                    || (self.is_current(now.epoch) && !heals)
                    || !self.follows(head.map(|it| it.id), now)
                {
                    return Verdict::Changed;
                }
                self.open_at(now.index, head, now);
                Verdict::Done
            }
            FilesChange::SaveProblem { generation, kind, message: ref text } => {
                if !is_home || generation != self.generation {
                    return Verdict::Fenced;
                }
                // Never overwrite `Missing`, which says that the drone lost its working copy. Otherwise a
                // copy that it downloads later could be taken for the one with the unsaved writes.
                if self.has_save_problem(SaveProblemKind::Missing) {
                    return Verdict::Done;
                }
                let (since_ms, claim) =
                    self.save_problem.as_ref().map_or((now.now_ms, None), |it| (it.since_ms, it.claim));
                let claim = if kind == SaveProblemKind::Failing { claim } else { None };
                self.save_problem = Some(SaveProblem { kind, message: message(text), since_ms, claim });
                Verdict::Done
            }
            FilesChange::Rebooted { generation, head } => {
                if !is_home || generation != self.generation || head != self.head_id() {
                    return Verdict::Changed;
                }
                self.abandoned = generation;
                Verdict::Done
            }
            FilesChange::Unchanged { generation, .. } if generation == self.generation && !self.is_open => {
                Verdict::Done
            }
            FilesChange::Unchanged { generation, head } => {
                if !is_home || generation != self.generation {
                    return Verdict::Fenced;
                }
                if self.reusable_head() != Some(head) {
                    return Verdict::Changed;
                }
                // Mark the files as saved. If the record is from a backup, keep its old store epoch, which
                // shows that other drones may still upload newer files.
                self.is_open = false;
                self.save_problem = None;
                Verdict::Done
            }
            FilesChange::Damaged { head } => {
                self.is_damaged |= self.head_id() == Some(head);
                Verdict::Done
            }
            FilesChange::Collected { anchor, again_in_ms } => {
                if self.collection.is_some_and(|due| due.anchor == anchor) {
                    let is_idle = self.head_id() == Some(anchor);
                    let in_ms = if is_idle { again_in_ms } else { Some(0) };
                    self.collection = match (in_ms, self.head_id()) {
                        (Some(in_ms), Some(anchor)) if self.is_current(now.epoch) => Some(Collection {
                            at_ms: now.now_ms.saturating_add(in_ms.max(COLLECTION_DELAY_MS)),
                            anchor,
                        }),
                        _ => None,
                    };
                }
                Verdict::Done
            }
        }
    }

    fn open(
        &mut self,
        token: u64,
        head: Option<Save>,
        continues: bool,
        is_home: bool,
        now: &ChangeContext,
    ) -> Verdict {
        let generation = Generation { epoch: now.epoch, token };
        let Some(Holding { on_loss: Some(on_loss), claim_ms, .. }) =
            now.holding.filter(|it| it.token == token)
        else {
            return Verdict::Fenced;
        };
        if self.format > now.caller_format {
            return Verdict::Unavailable;
        }
        if self.generation >= generation {
            // A retry of an applied `Open` succeeds, unless the drone has since lost its working copy. The
            // retry then fails, because only an `Open` with a later fencing token can record that data loss.
            let is_repeated =
                self.generation == generation && is_home && !self.has_save_problem(SaveProblemKind::Missing);
            return if is_repeated { Verdict::Done } else { Verdict::Fenced };
        }
        let is_current = self.is_current(now.epoch);
        if !self.follows(head.map(|it| it.id), now) || (continues && is_current && !is_home) {
            return Verdict::Changed;
        }
        if is_current && continues && self.has_save_problem(SaveProblemKind::Missing) {
            // The drone has reported its working copy as missing, so refuse to start from it, even if this
            // request was sent before the report. A copy that reappears must be saved before the key starts.
            return Verdict::Unavailable;
        }
        let leaves_home =
            self.is_open && !continues && !head.is_some_and(|head| head.outdates(self.generation));
        let mut has_unknown_home = false;
        if !is_current && !continues {
            let is_unfinished = !leaves_home && head.is_some_and(|head| head.is_intermediate());
            has_unknown_home = match now.handover {
                Handover::Pending => return Verdict::Wait,
                Handover::Overdue => true,
                Handover::Complete => is_unfinished,
                // A drone that an operator declared lost may have had unsaved writes of any key. With
                // `OnLoss::Wait`, record that as a data loss if the key has a save.
                Handover::GivenUp => is_unfinished || (on_loss == OnLoss::Wait && head.is_some()),
                Handover::Unchecked => false,
            };
            if has_unknown_home && on_loss == OnLoss::Wait && now.handover != Handover::GivenUp {
                return Verdict::Unavailable;
            }
        }
        if leaves_home && !self.may_resume(on_loss, now.home) {
            if now.home == HomeState::Present && self.save_problem.is_none() && is_current && !is_home {
                // Another drone became the writer since this start was scheduled. Wait for its save.
                return Verdict::Wait;
            }
            if !self.may_be_claimed(on_loss) {
                return Verdict::Unavailable;
            }
            let Some(save_problem) = &mut self.save_problem else { return Verdict::Unavailable };
            let (_, since_ms) =
                save_problem.claim.filter(|(by, _)| *by == token).unwrap_or((token, now.now_ms));
            save_problem.claim = Some((token, since_ms));
            if now.now_ms < since_ms.saturating_add(claim_ms) {
                return Verdict::Wait;
            }
        }
        if leaves_home || has_unknown_home {
            let drone = match self.home.take() {
                Some(home) if leaves_home => home.drone,
                _ => UNKNOWN_DRONE.to_owned(),
            };
            self.loss = Some(Loss { at_ms: now.now_ms, drone, resumed_from: head });
            (self.abandoned, self.needs_marker) = (self.generation, true);
        }
        // Keep the save problem if the same working copy continues, since its drone may still fail to save.
        self.save_problem.take_if(|_| !continues);
        self.open_at(token, head, now);
        Verdict::Done
    }

    fn replace(&mut self, parent: Option<SaveId>, save: Save, now: &ChangeContext) -> Verdict {
        let lock = now.holding.filter(|holding| holding.on_loss.is_none());
        let generation = lock.map(|lock| Generation { epoch: now.epoch, token: lock.token });
        if generation != Some(save.id.generation) || self.generation >= save.id.generation {
            return Verdict::Fenced;
        }
        if self.format > now.caller_format {
            return Verdict::Unavailable;
        }
        if !self.follows(parent, now) {
            return Verdict::Changed;
        }
        if parent != self.head_id() {
            self.raise_format(now);
        }
        if self.is_open {
            self.abandoned = self.generation;
            if save.kind == SaveKind::Restore && self.is_current(now.epoch) {
                let drone = self.home.take().unwrap_or_default().drone;
                self.loss = Some(Loss { at_ms: now.now_ms, drone, resumed_from: Some(save) });
            }
        }
        self.enter(save.id.generation);
        (self.is_open, self.is_damaged, self.home) = (false, false, None);
        // Cancel the pending garbage collection, which could delete old objects that a restored save reuses.
        self.collection = None;
        self.set_head(save, now);
        Verdict::Done
    }

    /// Returns true if starting from the save `head` would discard no save that this record knows of.
    fn follows(&self, head: Option<SaveId>, now: &ChangeContext) -> bool {
        if self.is_current(now.epoch) { head == self.head_id() } else { head >= self.head_id() }
    }

    fn enter(&mut self, generation: Generation) {
        if !self.is_current(generation.epoch) {
            // The record may be from a backup, and then cannot show whether earlier backends' writes were
            // saved. Mark them all as possibly lost.
            self.abandoned = Generation { token: generation.token.saturating_sub(1), ..generation };
            (self.collection, self.save_problem) = (None, None);
        }
        self.generation = generation;
    }

    fn open_at(&mut self, token: u64, head: Option<Save>, now: &ChangeContext) {
        self.enter(Generation { epoch: now.epoch, token });
        (self.head, self.home, self.is_open) = (head, now.caller.clone(), true);
        self.raise_format(now);
    }

    /// Raises the record's save format to the newest that the requesting drone reads. That format may be used
    /// by the saves that this drone will write, or by saves newer than the backup that it found in the store.
    fn raise_format(&mut self, now: &ChangeContext) {
        self.format = self.format.max(now.caller_format);
    }

    fn set_head(&mut self, save: Save, now: &ChangeContext) {
        (self.head, self.needs_marker, self.save_problem) = (Some(save), false, None);
        let at_ms = now.now_ms.saturating_add(COLLECTION_DELAY_MS);
        self.collection.take_if(|due| due.at_ms > at_ms);
        self.collection.get_or_insert(Collection { at_ms, anchor: save.id });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{Here, Note, WorkingCopyVerdict, Writes};

    fn save(token: u64, kind: SaveKind) -> Save {
        let id = SaveId { generation: Generation { epoch: 1, token }, sequence: 0 };
        Save { id, kind, as_of_ms: 0, bytes: 0, files: 0 }
    }

    /// The backend with this token asks, on the drone with this data id.
    fn asks(data_id: &str, epoch: u64, token: u64) -> ChangeContext {
        ChangeContext {
            now_ms: 0,
            index: token,
            epoch,
            handover: Handover::Complete,
            caller: Some(Home { data_id: data_id.to_owned(), ..Home::default() }),
            caller_format: SaveFormat::V1,
            is_held: true,
            holding: Some(Holding { token, on_loss: Some(OnLoss::Resume), claim_ms: 0 }),
            home: HomeState::Present,
        }
    }

    const OPEN: FilesChange = FilesChange::Open { token: 5, head: None, continues: false };

    /// A record that is open at `a` under token 5 of epoch 1.
    fn open() -> FilesRecord {
        let mut record = FilesRecord::default();
        assert_eq!(record.change(&OPEN, &asks("a", 1, 5)), Verdict::Done);
        record
    }

    fn report(record: &mut FilesRecord, kind: SaveProblemKind) {
        let save_problem =
            FilesChange::SaveProblem { generation: record.generation, kind, message: String::new() };
        assert_eq!(record.change(&save_problem, &asks("a", 1, 5)), Verdict::Done);
    }

    fn commit(record: &mut FilesRecord, token: u64, kind: SaveKind) -> Verdict {
        let parent = record.head_id();
        let mut save = save(token, kind);
        save.id = SaveId::next(save.id.generation, parent, 0);
        record.change(&FilesChange::Commit { parent, save }, &asks("a", 1, token))
    }

    #[test]
    fn writes_are_saved_by_the_backends_end_or_by_a_successor_on_the_same_copy() {
        let mut record = open();
        assert_eq!(commit(&mut record, 5, SaveKind::Running), Verdict::Done);
        assert_eq!(
            (record.writes_of(5, 1), record.writes_of(7, 1)),
            (Writes::AtHome { token: 5 }, Writes::Unknown)
        );
        let mut closed = record.clone();
        commit(&mut closed, 5, SaveKind::End);
        assert_eq!((closed.writes_of(5, 1), closed.writes_of(5, 2)), (Writes::Saved, Writes::Lost));
        record.change(&FilesChange::Open { token: 7, head: record.head, continues: true }, &asks("a", 1, 7));
        assert_eq!(record.writes_of(5, 1), Writes::AtHome { token: 7 });
        assert_eq!(commit(&mut record, 5, SaveKind::Running), Verdict::Fenced);
        commit(&mut record, 7, SaveKind::Running);
        assert_eq!(record.writes_of(5, 1), Writes::Saved);
    }

    #[test]
    fn no_later_save_acknowledges_writes_after_a_loss_a_reboot_or_a_take_over() {
        let mut lost = open();
        let mut rebooted = open();
        let mut taken = open();
        let elsewhere = ChangeContext { home: HomeState::Gone, ..asks("b", 1, 7) };
        lost.change(&FilesChange::Open { token: 7, head: None, continues: false }, &elsewhere);
        lost.change(&FilesChange::Commit { parent: None, save: save(7, SaveKind::Resume) }, &elsewhere);
        rebooted
            .change(&FilesChange::Rebooted { generation: rebooted.generation, head: None }, &asks("a", 1, 5));
        assert_eq!(commit(&mut rebooted, 5, SaveKind::End), Verdict::Done);
        taken.change(&FilesChange::Reopen { head: None }, &asks("b", 2, 9));
        assert_eq!(
            [lost.writes_of(5, 1), rebooted.writes_of(5, 1), taken.writes_of(5, 2)],
            [Writes::Lost; 3]
        );
    }

    #[test]
    fn a_claim_lapses_once_the_home_can_write_to_the_store() {
        let mut record = open();
        let claim = |record: &mut FilesRecord, now_ms| {
            let holding = Some(Holding { token: 7, on_loss: Some(OnLoss::Resume), claim_ms: 10 });
            let open = FilesChange::Open { token: 7, head: None, continues: false };
            record.change(&open, &ChangeContext { now_ms, holding, ..asks("b", 1, 7) })
        };
        assert_eq!(claim(&mut record, 0), Verdict::Wait);
        report(&mut record, SaveProblemKind::Failing);
        assert_eq!(claim(&mut record, 0), Verdict::Wait);
        report(&mut record, SaveProblemKind::Pending);
        assert_eq!(claim(&mut record, 10), Verdict::Unavailable);
        report(&mut record, SaveProblemKind::Failing);
        assert_eq!(claim(&mut record, 20), Verdict::Wait);
        assert_eq!(claim(&mut record, 30), Verdict::Done);
    }

    #[test]
    fn a_late_report_of_a_failed_save_leaves_a_copy_missing() {
        let mut record = open();
        report(&mut record, SaveProblemKind::Missing);
        report(&mut record, SaveProblemKind::Failing);
        assert!(record.has_save_problem(SaveProblemKind::Missing));
    }

    #[test]
    fn an_open_is_not_repeated_once_the_copy_is_missing() {
        let mut record = open();
        assert_eq!(record.change(&OPEN, &asks("a", 1, 5)), Verdict::Done);
        report(&mut record, SaveProblemKind::Missing);
        assert_eq!(record.change(&OPEN, &asks("a", 1, 5)), Verdict::Fenced);
    }

    #[test]
    fn a_late_open_does_not_continue_on_a_copy_that_is_missing() {
        let mut record = open();
        report(&mut record, SaveProblemKind::Missing);
        let continues = FilesChange::Open { token: 7, head: None, continues: true };
        assert_eq!(record.change(&continues, &asks("a", 1, 7)), Verdict::Unavailable);
        assert!(record.has_save_problem(SaveProblemKind::Missing));
    }

    #[test]
    fn a_closed_copy_is_the_home_of_an_open_record_from_a_backup_unless_the_store_outdates_that() {
        let here = Here { data_id: "a", boot_id: "1" };
        let copy_verdict = |head: Option<Save>| {
            let base = head.map(|head| head.id);
            let note =
                Note { data_id: "a".into(), boot_id: "1".into(), base, opened: None, is_synced: false };
            note.copy_verdict(&open(), head, 2, here)
        };
        assert_eq!(copy_verdict(None), WorkingCopyVerdict::Home);
        assert_eq!(copy_verdict(Some(save(5, SaveKind::End))), WorkingCopyVerdict::Equal);
    }

    #[test]
    fn a_copy_that_was_closed_before_a_late_reopen_is_the_home() {
        let mut record = FilesRecord::default();
        let base = Some(save(5, SaveKind::End).id);
        assert_eq!(record.change(&FilesChange::Reopen { head: None }, &asks("a", 2, 9)), Verdict::Done);
        let note = Note { data_id: "a".into(), boot_id: "1".into(), base, opened: None, is_synced: false };
        assert_eq!(
            note.copy_verdict(&record, None, 2, Here { data_id: "a", boot_id: "1" }),
            WorkingCopyVerdict::Home
        );
    }

    #[test]
    fn a_new_epoch_forgets_the_save_problem_of_the_home_in_the_backup() {
        let mut record = open();
        report(&mut record, SaveProblemKind::Missing);
        assert_eq!(record.change(&FilesChange::Reopen { head: None }, &asks("b", 2, 9)), Verdict::Done);
        assert_eq!(record.save_problem, None);
    }

    #[test]
    fn a_record_from_a_backup_is_closed_by_a_save_that_outdates_it_and_can_still_be_reopened() {
        let mut record = open();
        let commit = |token, kind| FilesChange::Commit { parent: None, save: save(token, kind) };
        assert_eq!(record.change(&commit(5, SaveKind::Resume), &asks("a", 2, 9)), Verdict::Fenced);
        assert_eq!(record.change(&commit(5, SaveKind::End), &asks("b", 2, 9)), Verdict::Fenced);
        assert_eq!(record.change(&commit(5, SaveKind::End), &asks("a", 2, 9)), Verdict::Done);
        assert!(!record.is_open && !record.is_current(2));
        let reopen = FilesChange::Reopen { head: record.head };
        assert_eq!(record.change(&reopen, &asks("b", 2, 9)), Verdict::Done);
    }

    #[test]
    fn after_a_take_over_a_key_whose_home_may_be_missing_records_a_loss_or_waits() {
        let start = |handover, kind, on_loss| {
            let holding = Some(Holding { token: 7, on_loss: Some(on_loss), claim_ms: 0 });
            let open = FilesChange::Open { token: 7, head: Some(save(5, kind)), continues: false };
            let mut record = FilesRecord::default();
            let verdict = record.change(&open, &ChangeContext { handover, holding, ..asks("b", 2, 7) });
            assert_eq!(record.needs_marker, record.loss.is_some());
            (verdict, record.loss.is_some())
        };
        let clean = (Verdict::Done, false);
        let loss = (Verdict::Done, true);
        let waits = (Verdict::Unavailable, false);
        for (handover, kind, resuming, waiting) in [
            (Handover::Overdue, SaveKind::End, loss, waits),
            (Handover::Complete, SaveKind::End, clean, clean),
            (Handover::Complete, SaveKind::Running, loss, waits),
            (Handover::GivenUp, SaveKind::End, clean, loss),
            (Handover::GivenUp, SaveKind::Running, loss, loss),
            (Handover::Unchecked, SaveKind::Running, clean, clean),
        ] {
            let found = [OnLoss::Resume, OnLoss::Wait].map(|on_loss| start(handover, kind, on_loss));
            assert_eq!(found, [resuming, waiting], "{handover:?} {kind:?}");
        }
    }

    fn reading_v2(context: ChangeContext) -> ChangeContext {
        ChangeContext { caller_format: SaveFormat::V2, ..context }
    }

    fn with_lock(epoch: u64, token: u64) -> ChangeContext {
        ChangeContext {
            holding: Some(Holding { token, on_loss: None, claim_ms: 0 }),
            ..asks("b", epoch, token)
        }
    }

    #[test]
    fn once_a_newer_drone_has_opened_the_record_an_older_one_neither_opens_nor_replaces_it() {
        let mut record = open();
        commit(&mut record, 5, SaveKind::End);
        assert_eq!(record.format, SaveFormat::V1);
        let open = FilesChange::Open { token: 7, head: record.head, continues: false };
        assert_eq!(record.change(&open, &reading_v2(asks("a", 1, 7))), Verdict::Done);
        assert_eq!(commit(&mut record, 7, SaveKind::End), Verdict::Done);

        let delete = FilesChange::Replace { parent: record.head_id(), save: save(9, SaveKind::Delete) };
        assert_eq!(record.change(&delete, &with_lock(1, 9)), Verdict::Unavailable);
        assert_eq!(record.change(&delete, &reading_v2(with_lock(1, 9))), Verdict::Done);
        let open = FilesChange::Open { token: 11, head: record.head, continues: false };
        assert_eq!(record.change(&open, &asks("b", 1, 11)), Verdict::Unavailable);
    }

    #[test]
    fn saves_that_a_record_from_a_backup_learns_of_raise_its_format() {
        let found = save(6, SaveKind::End);
        let id = SaveId { generation: Generation { epoch: 2, token: 9 }, sequence: 0 };
        let restore =
            |parent| FilesChange::Replace { parent, save: Save { id, ..save(9, SaveKind::Restore) } };
        for (change, context, format) in [
            (FilesChange::Commit { parent: None, save: found }, asks("a", 2, 9), SaveFormat::V2),
            (FilesChange::Reopen { head: Some(found) }, asks("b", 2, 9), SaveFormat::V2),
            (restore(Some(found.id)), with_lock(2, 9), SaveFormat::V2),
            (restore(None), with_lock(2, 9), SaveFormat::V1),
        ] {
            let mut record = open();
            assert_eq!(record.change(&change, &reading_v2(context)), Verdict::Done);
            assert_eq!(record.format, format, "{change:?}");
        }
    }

    #[test]
    fn a_restore_over_unsaved_files_is_a_loss() {
        let mut record = open();
        let restore = save(7, SaveKind::Restore);
        let holding = Some(Holding { token: 7, on_loss: None, claim_ms: 0 });
        let operator = ChangeContext { caller: None, holding, ..asks("a", 1, 7) };
        record.change(&FilesChange::Replace { parent: None, save: restore }, &operator);
        assert_eq!(record.loss.and_then(|loss| loss.resumed_from), Some(restore));
    }

    #[test]
    fn a_restore_becomes_the_anchor_of_the_next_collection() {
        let mut record = open();
        let end = save(5, SaveKind::End);
        let restore = save(7, SaveKind::Restore);
        record.change(&FilesChange::Commit { parent: None, save: end }, &asks("a", 1, 5));
        let holding = Some(Holding { token: 7, on_loss: None, claim_ms: 0 });
        let operator = ChangeContext { caller: None, holding, ..asks("a", 1, 7) };
        let replace = FilesChange::Replace { parent: Some(end.id), save: restore };
        assert_eq!(record.change(&replace, &operator), Verdict::Done);
        assert_eq!(record.collection.map(|due| due.anchor), Some(restore.id));
    }
}
