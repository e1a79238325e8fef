//! The runs of the model of files, and the bounds of each.

use holdfast_types::files::OnLoss;

use super::Fault::{
    CopyDeleted, Damage, DeclaredLost, DiskLost, Duplicate, Eviction, Expiry, Late, LostReply, NewDataId,
    Reload, Restart, Silence, StopEnds, StoreDown, Tear,
};
use super::{Fault, Files, Limits, Variant, Violation};
use crate::scenarios::Scenario;

const LOSES_ALL: Fault = Fault::Reboot { keeps_note: false, keeps_data: false };
const LOSES_DATA: Fault = Fault::Reboot { keeps_note: true, keeps_data: false };
const LOSES_NOTE: Fault = Fault::Reboot { keeps_note: false, keeps_data: true };

const MESSAGES: &[Fault] = &[Restart, Expiry, LostReply, Late, Duplicate];
const REBOOTS: &[Fault] = &[LOSES_ALL, LOSES_DATA, LOSES_NOTE, Tear, Late];
const DISKS: &[Fault] = &[DiskLost, NewDataId, CopyDeleted, Eviction, LostReply, Late];
const HOMES: &[Fault] = &[Silence, StoreDown, DeclaredLost, Late];
const LATE_HOMES: &[Fault] = &[Silence, StoreDown, DeclaredLost];
const SAVE_PROBLEMS: &[Fault] = &[StoreDown, Late, CopyDeleted];
const DAMAGE: &[Fault] = &[Damage, Eviction, Restart, Duplicate];
const SAVER: &[Fault] = &[Reload, StopEnds, LostReply, Late, Duplicate];
const POWER: &[Fault] = &[LOSES_ALL, LOSES_DATA, LOSES_NOTE, Tear];
const LOSSES: &[Fault] = &[DiskLost, Silence, StoreDown, DeclaredLost];
const ALL: &[Fault] = &[
    Reload,
    StopEnds,
    Restart,
    Expiry,
    LostReply,
    Late,
    Duplicate,
    LOSES_ALL,
    LOSES_DATA,
    LOSES_NOTE,
    Tear,
    DiskLost,
    NewDataId,
    CopyDeleted,
    Eviction,
    Silence,
    StoreDown,
    DeclaredLost,
    Damage,
];

const REPLACED_TWICE: Limits = Limits { replacements: 2, collections: 2, ..Limits::new(2, 0, &[]) };
/// A write, a read, a write elsewhere that is not saved, and a start that must find it.
const READ_AND_RESTORED: Limits = Limits { readers: 0b10, take_overs: 1, ..Limits::new(4, 0, &[]) };
const READ_AND_EVICTED: Limits = Limits { readers: 0b10, take_overs: 1, ..Limits::new(3, 1, &[Eviction]) };

impl Limits {
    /// So many starts and faults, for a key that resumes.
    const fn new(starts: u8, faults_max: u8, faults: &'static [Fault]) -> Self {
        Self {
            on_loss: OnLoss::Resume,
            starts,
            faults,
            faults_max,
            take_overs: 0,
            replacements: 0,
            collections: 0,
            writes: 0,
            captures: 0,
            readers: 0,
        }
    }

    /// So many writes whose responses wait, and captures of running backends.
    fn saving(self, writes: u8, captures: u8) -> Self {
        Self { writes, captures, ..self }
    }

    /// The second backend only reads.
    fn reading(self) -> Self {
        Self { readers: 0b10, ..self }
    }

    fn waiting(self) -> Self {
        Self { on_loss: OnLoss::Wait, ..self }
    }

    fn restored(self) -> Self {
        Self { take_overs: self.take_overs + 1, ..self }
    }

    fn replaced(self) -> Self {
        Self { replacements: self.replacements + 1, ..self }
    }

    fn collected(self) -> Self {
        Self { collections: self.collections + 1, ..self }
    }
}

/// All scenarios.
pub fn all() -> Vec<Scenario<Files>> {
    [quick(), long(), variants()].concat()
}

fn holds((name, limits): (&'static str, Limits)) -> Scenario<Files> {
    Scenario { name, model: Files { limits, variant: None, watched: None }, violates: None }
}

/// The runs of `make test-long`.
pub fn quick() -> Vec<Scenario<Files>> {
    let runs = [
        ("files: messages", Limits::new(3, 2, MESSAGES)),
        ("files: reboots", Limits::new(2, 2, REBOOTS)),
        ("files: disks", Limits::new(2, 2, DISKS)),
        ("files: disks, wait", Limits::new(2, 2, DISKS).waiting()),
        ("files: homes", Limits::new(2, 2, HOMES)),
        ("files: homes, wait", Limits::new(2, 2, HOMES).waiting()),
        ("files: save problems", Limits::new(2, 3, SAVE_PROBLEMS)),
        ("files: damage", Limits::new(3, 2, DAMAGE)),
        ("files: replace", Limits::new(2, 1, ALL).replaced()),
        ("files: collect", Limits::new(3, 0, &[]).replaced().collected().collected()),
        ("files: collect, 2 replacements", REPLACED_TWICE),
        ("files: take-over", Limits::new(3, 0, &[]).restored()),
        ("files: take-over, wait", Limits::new(2, 1, &[Restart, Eviction, DiskLost]).restored().waiting()),
        ("files: take-over, lost copy", Limits::new(3, 1, &[CopyDeleted]).restored()),
        ("files: take-over, late home", Limits::new(2, 1, LATE_HOMES).restored()),
        ("files: take-over, late home, wait", Limits::new(2, 1, LATE_HOMES).restored().waiting()),
        ("files: take-over, power loss", Limits::new(2, 1, &[LOSES_DATA, Tear]).restored().waiting()),
        ("files: take-over, replace", Limits::new(2, 0, &[]).restored().replaced()),
        ("readers: retries", Limits::new(3, 1, MESSAGES).reading()),
        ("readers: crashes", Limits::new(3, 1, REBOOTS).reading()),
        ("readers: a new cluster", READ_AND_RESTORED),
        ("readers: a new cluster, eviction", READ_AND_EVICTED),
        ("readers: a new cluster, eviction, wait", READ_AND_EVICTED.waiting()),
        ("saves: no fault", Limits::new(3, 0, &[]).saving(2, 2)),
        ("saves: the saver fails", Limits::new(2, 1, SAVER).saving(2, 2)),
        ("saves: stops", Limits::new(2, 1, &[StopEnds]).saving(3, 1)),
        ("saves: power loss", Limits::new(2, 1, POWER).saving(2, 1)),
        ("saves: lost home", Limits::new(2, 1, LOSSES).saving(2, 1)),
        ("saves: an operator", Limits::new(2, 1, &[DiskLost]).saving(1, 1).replaced()),
        ("saves: old backup", Limits::new(2, 1, &[DiskLost]).saving(1, 1).restored()),
    ];
    runs.map(holds).into()
}

fn long() -> Vec<Scenario<Files>> {
    let runs = [
        ("readers: a new cluster, messages", Limits { faults: MESSAGES, faults_max: 1, ..READ_AND_RESTORED }),
        ("readers: a new cluster, homes", Limits { faults: LATE_HOMES, faults_max: 1, ..READ_AND_RESTORED }),
        ("readers: a new cluster, disks", Limits { faults: DISKS, faults_max: 1, ..READ_AND_RESTORED }),
        ("files: long, any 2 faults", Limits::new(2, 2, ALL)),
        ("files: long, wait, any 2 faults", Limits::new(2, 2, ALL).waiting()),
        ("files: long, 4 starts", Limits::new(4, 1, ALL)),
        ("files: long, messages", Limits::new(3, 3, MESSAGES)),
        ("files: long, reboots", Limits::new(3, 2, REBOOTS)),
        ("files: long, collect", Limits::new(2, 1, ALL).replaced().collected()),
        ("files: long, take-over, any fault", Limits::new(2, 1, ALL).restored()),
        ("files: long, take-over, wait", Limits::new(2, 1, ALL).restored().waiting()),
        ("files: long, take-over, homes", Limits::new(3, 1, LATE_HOMES).restored()),
        ("files: long, take-over, messages", Limits::new(3, 1, MESSAGES).restored()),
        ("files: long, take-over, 2 faults", Limits::new(2, 2, ALL).restored()),
        ("files: long, take-over, replace", Limits::new(3, 0, &[]).restored().replaced()),
        ("files: long, take-over, collect", Limits::new(3, 0, &[]).restored().collected()),
        ("files: long, 2 take-overs", Limits::new(3, 0, &[]).restored().restored()),
        ("saves: long, any fault", Limits::new(2, 1, ALL).saving(2, 2)),
        ("saves: long, wait", Limits::new(2, 1, ALL).saving(1, 2).waiting()),
        ("saves: long, 3 starts", Limits::new(3, 1, &[Late, DiskLost, LOSES_DATA]).saving(2, 1)),
        ("saves: long, 2 faults", Limits::new(2, 2, &[Late, Reload, CopyDeleted, LOSES_DATA]).saving(1, 2)),
        ("saves: long, collect", Limits::new(2, 0, &[]).saving(2, 2).replaced().collected()),
        ("saves: long, take-over", Limits::new(2, 1, &[Late, Silence, LOSES_DATA]).saving(1, 1).restored()),
        ("saves: long, take-over, replace", Limits::new(2, 0, &[]).saving(1, 1).restored().replaced()),
    ];
    runs.map(holds).into()
}

/// Each broken rule, within bounds that show what it breaks.
pub fn variants() -> Vec<Scenario<Files>> {
    use Variant::*;
    use Violation::*;
    let one = |fault| Limits::new(3, 1, fault);
    let calm = Limits::new(3, 0, &[]);
    let saving = |faults, writes| Limits::new(2, 1, faults).saving(writes, 1);
    let runs = [
        ("files: note before the entry", NoteBeforeEntry, WrongFiles, one(&[Restart]).restored()),
        (
            "files: note not durable",
            NoteNotDurable,
            UnsavedDeleted,
            Limits::new(2, 2, &[LOSES_NOTE, NewDataId]),
        ),
        ("readers: entry before the note", UnchangedBeforeNote, WrongFiles, READ_AND_RESTORED),
        ("readers: reopens a closed copy", ReopensUnchanged, WrongFiles, READ_AND_RESTORED),
        ("files: no marker", NoMarker, WrongFiles, one(&[Silence]).restored()),
        (
            "files: no report of a missing copy",
            NoMissing,
            WrongFiles,
            Limits::new(3, 2, &[CopyDeleted, Restart]),
        ),
        ("files: trusts an unsynced copy", TrustsUnsynced, Torn, one(&[LOSES_DATA])),
        ("files: stays synced", StaysSynced, Torn, one(&[Tear])),
        ("files: no comparison after a reboot", NoComparison, Torn, one(&[Tear])),
        ("files: syncs an earlier boot", SyncsEarlierBoot, Torn, one(&[LOSES_DATA])),
        ("files: no check against the store", NoStoreCheck, WrongFiles, calm.restored()),
        ("files: no wait for notes", NoWaitForNotes, WrongFiles, calm.restored()),
        ("files: forgets late homes", ForgetsLateHomes, WrongFiles, one(&[Silence]).restored().waiting()),
        (
            "files: forgets a late listing",
            ForgetsLateListing,
            WrongFiles,
            Limits::new(2, 1, LATE_HOMES).restored(),
        ),
        ("files: checks the store early", ChecksStoreEarly, WrongFiles, calm.restored()),
        ("files: lists during a start", ListsDuringStart, WrongFiles, calm.restored()),
        ("files: heals an old record", HealsOldRecord, WrongFiles, Limits::new(4, 1, &[Damage]).restored()),
        ("files: no catch-up", NoCatchUp, Stuck, calm.restored()),
        ("files: evicts unasked", EvictsUnasked, Stuck, Limits::new(2, 2, &[Restart, Eviction]).waiting()),
        ("files: evicts an open copy", EvictsOpenCopy, UnsavedDeleted, one(&[Eviction])),
        ("files: no fence", NoFence, LateSave, one(&[Late])),
        ("files: collects by the largest", CollectsByLargest, Collected, calm.replaced().collected()),
        ("files: forgets a missing copy", ForgetsMissing, WrongFiles, Limits::new(2, 4, SAVE_PROBLEMS)),
        ("files: repeats an open", RepeatsOpen, WrongFiles, Limits::new(2, 2, &[LostReply, CopyDeleted])),
        (
            "files: continues on a missing copy",
            ContinuesOnMissing,
            WrongFiles,
            Limits::new(2, 2, SAVE_PROBLEMS),
        ),
        (
            "files: keeps an old save problem",
            KeepsOldSaveProblem,
            NeedlessLoss,
            one(&[CopyDeleted]).restored(),
        ),
        ("files: keeps the old anchor", KeepsOldAnchor, Collected, REPLACED_TWICE),
        ("saves: a response does not wait", ResponseDoesNotWait, LostWrite, saving(&[DiskLost], 1)),
        ("saves: a save begins too early", SaveBeginsTooEarly, LostWrite, saving(&[DiskLost], 2)),
        ("saves: a capture without a stop", CaptureWithoutStop, TornCapture, calm.saving(3, 1)),
        ("saves: trusts an ended stop", TrustsEndedStop, TornCapture, saving(&[StopEnds], 3)),
        ("saves: a commit ignores the token", CommitIgnoresToken, LostWrite, one(&[Late]).saving(2, 1)),
        ("saves: no report of a reboot", NoRebooted, LostWrite, saving(&[LOSES_DATA], 1)),
        ("saves: stays synced", StaysSynced, LostWrite, saving(&[LOSES_DATA], 1)),
        ("saves: syncs a running backend's copy", SyncsRunningCopy, Torn, saving(&[Tear], 1)),
        ("saves: trusts the last capture", TrustsLastCapture, LostWrite, saving(&[Silence], 1)),
        ("saves: trusts an unsaved start", TrustsUnsavedStart, LostWrite, one(&[DiskLost]).saving(1, 0)),
        (
            "saves: trusts an adopted backend",
            TrustsAdopted,
            LostWrite,
            Limits::new(2, 2, &[Reload, DiskLost]).saving(1, 0),
        ),
    ];
    let breaks = |(name, variant, violation, limits): (_, _, Violation, _)| Scenario {
        name,
        model: Files { limits, variant: Some(variant), watched: Some(violation) },
        violates: Some(violation.property()),
    };
    runs.map(breaks).into()
}
