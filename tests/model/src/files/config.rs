//! The bounds of a run, its steps, the rules that it can break, and what must not happen.

use holdfast_types::files::{OnLoss, SaveKind};

/// The bounds of a run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The setting of every backend of the key.
    pub on_loss: OnLoss,
    /// Acquisitions for a backend.
    pub starts: u8,
    /// What may go wrong.
    pub faults: &'static [Fault],
    /// How often any of that happens.
    pub faults_max: u8,
    /// Restores of the controllers, each followed by a take-over.
    pub take_overs: u8,
    /// An operator's `files restore` and `files delete`.
    pub replacements: u8,
    /// Collections of objects in the store.
    pub collections: u8,
    /// Requests that write, and whose responses wait for a save. Without any, each backend makes one write when it starts.
    pub writes: u8,
    /// Captures of a running backend.
    pub captures: u8,
    /// One bit for each backend that only reads, the lowest for the first. With any, a record can be closed
    /// without a save.
    pub readers: u8,
}

/// What can go wrong at a drone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Its process is restarted, or gives up what it is doing: a spawn or a request is lost, or a start is aborted.
    Restart,
    /// Its process is restarted, and adopts the running backend.
    Reload,
    /// The guard ends a stop before the capture is complete.
    StopEnds,
    /// The key expires while the drone is still preparing the files.
    Expiry,
    /// The next change is applied, and its reply is lost.
    LostReply,
    /// The next change or upload times out, and arrives at any later time or never.
    Late,
    /// The next change is applied and answered, and may be applied once more at any later time.
    Duplicate,
    /// The machine loses power. What was not synced survives or not, the note and the data independently.
    Reboot {
        /// The latest note has reached the disk.
        keeps_note: bool,
        /// The latest data have reached the disk.
        keeps_data: bool,
    },
    /// The machine loses power after a write that was not synced, and the copy is left in a state that it
    /// never had.
    Tear,
    /// The machine comes back with an empty disk.
    DiskLost,
    /// The drone gets another data id, and its directory stays.
    NewDataId,
    /// Someone deletes the copy, and the data id stays.
    CopyDeleted,
    /// The drone deletes a closed copy to make room.
    Eviction,
    /// No controller hears from the drone until [`FilesStep::Recover`].
    Silence,
    /// The drone cannot reach the store until [`FilesStep::Recover`].
    StoreDown,
    /// An operator runs `drones lost`. The drone may be restarted by [`FilesStep::Recover`].
    DeclaredLost,
    /// An object of the head is corrupted.
    Damage,
}

/// One event. A number is that of a drone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilesStep {
    /// The key is acquired for a backend on the drone.
    Acquire(usize),
    /// The drone takes its next step, or looks for something to do.
    Work(usize),
    /// The drone's backend makes a write, and its response begins to wait.
    Write(usize),
    /// The controller's job for the response at this position arrives at the home.
    Ask(usize),
    /// The saver of the drone's backend takes its next step.
    Save(usize),
    /// The drone says that it has dealt with its notes of earlier epochs.
    Listed(usize),
    /// The drone syncs its file system.
    Sync(usize),
    /// The drone reaches the controllers and the store again.
    Recover(usize),
    /// Something goes wrong at the drone.
    Fail(usize, Fault),
    /// The key is released, or expires.
    Free,
    /// The change in flight at this position is applied.
    Deliver(usize),
    /// The upload in flight at this position reaches the store.
    Arrive(usize),
    /// An operator locks the key and writes a manifest of this kind. The change that commits it is then in flight.
    Replace(SaveKind),
    /// The controllers are backed up. Without this step their backup has no record of the key.
    Backup,
    /// The controllers are restored from the backup.
    Restore,
    /// The restored cluster takes the store over.
    TakeOver,
    /// The time runs out for the drones that have not listed their notes, and cannot.
    StopWaiting,
    /// The time for which the present saves are kept as history runs out.
    Age,
    /// A drone decides which objects to delete.
    Mark,
    /// It deletes them.
    Sweep,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Variant {
    /// The note names a generation before the log has granted it.
    NoteBeforeEntry,
    /// The program starts before the note is durable.
    NoteNotDurable,
    /// The program starts after a loss without a save of the new generation.
    NoMarker,
    /// A home downloads the head in place of its copy without reporting that copy missing.
    NoMissing,
    /// A copy counts as synced although it is not.
    TrustsUnsynced,
    /// A note stays synced when a backend gets its copy.
    StaysSynced,
    /// A sync also marks the copy of a running backend.
    SyncsRunningCopy,
    /// After a reboot a copy is taken to equal the head without a comparison.
    NoComparison,
    /// A sync also marks a note of an earlier boot.
    SyncsEarlierBoot,
    /// A record from a backup is not checked against the store.
    NoStoreCheck,
    /// Starts after a take-over do not wait for the drones' notes.
    NoWaitForNotes,
    /// Once the wait after a take-over has ended, a key goes on as if every drone had listed its notes.
    ForgetsLateHomes,
    /// A start that has read the store before a late drone listed its notes goes on as if that drone had been
    /// in time.
    ForgetsLateListing,
    /// A start builds on what the store had before the drones had listed their notes.
    ChecksStoreEarly,
    /// A drone says that it has listed its notes while a start from before the take-over is in progress.
    ListsDuringStart,
    /// A record is closed without a save before its copy's note is.
    UnchangedBeforeNote,
    /// The home of an open record from a backup saves its closed copy, although the key may have run
    /// elsewhere since.
    ReopensUnchanged,
    /// A drone reopens a damaged record that is not current.
    HealsOldRecord,
    /// The home of an open record from a backup does not pass on the save that outdates it.
    NoCatchUp,
    /// A drone evicts a closed copy without asking the log.
    EvictsUnasked,
    /// A drone evicts an open copy.
    EvictsOpenCopy,
    /// The log commits any save that is larger than the head.
    NoFence,
    /// A collection keeps what the largest save needs, and not what the anchor needs.
    CollectsByLargest,
    /// A late report of a failed save replaces that of a missing copy.
    ForgetsMissing,
    /// A repeated `Open` succeeds although the copy has gone missing since the first.
    RepeatsOpen,
    /// An `Open` continues on a copy that was reported missing.
    ContinuesOnMissing,
    /// A reopened record keeps the problem that it had in the backup.
    KeepsOldSaveProblem,
    /// A restore leaves the anchor of the next collection as it is.
    KeepsOldAnchor,
    /// A response is released without a save.
    ResponseDoesNotWait,
    /// A job joins a round that began before it arrived.
    SaveBeginsTooEarly,
    /// A backend is not stopped for a capture.
    CaptureWithoutStop,
    /// A capture counts although the guard has ended the stop.
    TrustsEndedStop,
    /// A save of an earlier token is committed and becomes the head.
    CommitIgnoresToken,
    /// A drone uses its open copy after a reboot without telling the log.
    NoRebooted,
    /// A saver looks for changes since its last capture, although that may not be committed.
    TrustsLastCapture,
    /// A saver takes the files that its backend starts on for saved.
    TrustsUnsavedStart,
    /// A saver takes the files of a backend that it adopts for saved.
    TrustsAdopted,
}

/// What must not happen. A violation ends the path that led to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// A backend starts without a write that it must have, or with one that was given up.
    WrongFiles,
    /// A backend starts on, or a save is made of, a copy that a power loss has left incomplete.
    Torn,
    /// A key that waits for its home goes on although no operator has said so.
    LossWithoutOperator,
    /// A home is given up although it is heard, can save, and has its copy.
    NeedlessLoss,
    /// A save becomes the head after a backend of a later generation has started.
    LateSave,
    /// A drone deletes a copy with a write that no save has.
    UnsavedDeleted,
    /// An object that the head or its history needs is deleted.
    Collected,
    /// With everything healthy the key cannot start, or its record cannot close.
    Stuck,
    /// A backend starts without a write whose response was released.
    LostWrite,
    /// A capture has a write and lacks an earlier one, so no crash could have left it.
    TornCapture,
}

impl Violation {
    /// The name of the property that it violates.
    pub fn property(self) -> &'static str {
        match self {
            Self::WrongFiles => "a backend starts with the files that the previous one left",
            Self::Torn => "a torn copy is never used",
            Self::LossWithoutOperator => "only an operator gives up the home of a key that waits",
            Self::NeedlessLoss => "a healthy home is never given up",
            Self::LateSave => "a late save never changes the head",
            Self::UnsavedDeleted => "a copy with unsaved writes is never deleted",
            Self::Collected => "the head and its history are never collected",
            Self::Stuck => "the key can start and its record can close",
            Self::LostWrite => "every later backend finds an acknowledged write",
            Self::TornCapture => "a capture is what a crash could have left",
        }
    }
}

/// What a run with responses must reach, so that no property holds vacuously.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Milestone {
    OwnSave,
    Unchanged,
    ClosingSave,
    SuccessorsSave,
    Moved,
    Resumed,
    Rebooted,
}

impl Milestone {
    pub(super) fn property(self) -> &'static str {
        match self {
            Self::OwnSave => "reached: a save of the running backend releases a response",
            Self::Unchanged => "reached: a round without changes releases a response",
            Self::ClosingSave => "reached: the save after the backend's end releases a response",
            Self::SuccessorsSave => "reached: a successor's save releases a response",
            Self::Moved => "reached: a backend finds an acknowledged write on the second drone",
            Self::Resumed => "reached: a backend finds an acknowledged write after a loss",
            Self::Rebooted => "reached: a copy that was saved while its backend ran is used after a reboot",
        }
    }
}
