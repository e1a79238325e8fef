//! Deliberate bugs, to see which tests notice them (`make test-planted`, `docs/internals/testing.md`).
//!
//! The code asks [`planted`] at the place where a bug is to be. Without the feature `planted` the answer is a constant, and the
//! compiler removes the bug. With it, the environment variable `PLANTED_BUG` names the one bug of a process.
//!
//! To plant another bug, add it to the list below and ask for it where it is to be. Where the simulation has code of its own in
//! place of production's, ask there too.

/// Makes the list of bugs: each has a name and says what is wrong.
macro_rules! bugs {
    ($($(#[doc = $what:literal])+ $name:ident,)+) => {
        /// What can be wrong.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $what])+ $name,)+
        }

        impl Bug {
            /// All of them, each with what is wrong.
            pub const ALL: &[(Self, &str)] = &[$((Self::$name, concat!($($what),+)),)+];
        }
    };
}

bugs! {
    // Keys.
    /// A renewal extends a key that another backend holds.
    RenewalIgnoresHolder,
    /// A lock that is held is granted again.
    LockIgnoresHolder,
    /// A renewal extends an expired key.
    RenewalRevivesKeys,
    /// A renewal extends a key whose renewal is prevented.
    RenewalIgnoresPrevention,
    /// The sweep ends keys that were renewed after its proposer looked.
    SweepTrustsItsProposer,
    /// The fencing token is a time.
    TokenFromTheClock,
    /// A key expires when its backend is killed, without time for the kill or for clocks that differ.
    ExpiryWithoutMargin,
    /// A key is free as soon as its backend begins to end.
    EndingFreesTheKey,
    /// A key is free when its drone does not list the backend.
    ListFreesKeys,
    /// After a restore keys can be acquired at once.
    NoQuarantineAfterRestore,
    /// An attempt that was given up frees its key although another attempt has handed it out.
    ReceivedLockIsWithdrawn,
    /// Stopping a lock frees its key before the program has ended.
    StopFreesTheKey,
    /// A round goes on renewing a key that its drone has stopped naming.
    RoundKeepsUnnamedKeys,
    /// A round is renewed although a key has joined or left since its proposer looked.
    RoundIgnoresChangedMembers,
    /// A key that leaves its round falls back to the expiry that it had when it joined.
    LeavingKeyLosesItsRenewals,

    // Time.
    /// Each replica applies entries by its own clock.
    ApplyReadsTheClock,
    /// A controller that leads again continues to count from the beginning of its earlier term.
    ClockOfAnEarlierTerm,
    /// The lease of a spawn that is sent late begins when it is sent.
    LateSpawnHasAWholeLease,
    /// A renewed lease begins with the answer, not with the request.
    LeaseBeginsWithTheAnswer,
    /// The deadlines of a renewal follow the cluster's timeline, although the key has its own.
    RenewalHasTheClustersLease,
    /// A restore waits for the expiry of the cluster's timeline, although a key may have had a longer one.
    QuarantineIgnoresCeiling,

    // Drones.
    /// A spawn is sent again to a drone that has lost its disk.
    SpawnToAnotherDisk,
    /// Reports of a session count although the drone has a newer one.
    OldSessionsCount,
    /// The end of a backend is acknowledged and not made durable.
    TerminateAcknowledgedEarly,
    /// A backend is reported as ended while some of its processes run.
    ExitMeansGone,
    /// A guard starts its backend although the deadline has passed.
    GuardStartsLate,
    /// A guard whose drone is dead never kills.
    GuardWithoutHardDeadline,

    // Replication.
    /// Entries are acknowledged before they are on the disk.
    LogNotSynced,
    /// A vote is given before it is on the disk.
    VoteNotSynced,
    /// A leader counts followers that have refused its entries.
    RefusalCountsAsAcknowledgement,
    /// A leader answers reads without asking a majority.
    ReadsAskNoMajority,
    /// A read takes the result of a confirmation that had begun before it arrived.
    ReadJoinsBegunConfirmation,
    /// A proposal that took too long is called not done.
    TimeoutCalledNotDone,
    /// A member that has lost its disk keeps its id.
    IdentityNotChecked,
    /// A replica that gets a snapshot lacks a table.
    SnapshotWithoutATable,

    // Files.
    /// The proxy passes a response on without waiting for a save.
    ResponseDoesNotWait,
    /// A response is released by a save whose capture began before the response.
    SaveBeginsTooEarly,
    /// A running backend is not stopped for a capture.
    CaptureWithoutStop,
    /// A save of an earlier token is committed and becomes the head.
    CommitIgnoresToken,
    /// Under `always`, the proxy passes the bytes of an upgraded connection on without waiting for a save.
    TunnelDoesNotWait,
    /// A key goes back to the current version although it has served with a later one.
    KeysFollowRollbacks,
    /// Only the changes of a version on trial are undone.
    OnlyTrialsAreUndone,

    // The built-in store.
    /// A save is committed although only one controller has it.
    CommitOnOneCopy,
    /// A replica takes a manifest, and confirms the save, without the packs that it needs.
    ManifestBeforePacks,
    /// An emptied directory keeps its id, and the index up to which it was complete.
    EmptyDiskIsComplete,
    /// The voters change without waiting for the replicas of the remaining ones.
    RemovalDoesNotWait,

    // Finding changed files.
    /// Opening a watched file does not make it a candidate.
    OpenIsNoEvent,
    /// A file that is open for writing is left to its watch.
    WatchWithoutLease,
    /// The stamp of a file that may be mapped is trusted although its dirty pages were not written back.
    TrustWithoutWriteback,
    /// A stamp is trusted although it is less than a tick old.
    TrustFreshStamp,
    /// The stamp of a file is trusted although a direct write may be in flight.
    TrustDuringDirectIo,
    /// A stamp lacks the change time, so a write whose modification time is set back goes unnoticed.
    StampWithoutCtime,
    /// An overflow of the queue of events is ignored.
    OverflowIsIgnored,
    /// An inode for which no watch is left counts as watched.
    FailedWatchCounts,
    /// A capture relies on the events that it has read before the stop.
    NoDrainInStop,
    /// The patterns of `exclude` are not applied again below a directory that was renamed.
    RenameKeepsExclusions,

    // Alarms.
    /// A backend that has lost its key can still change the key's alarm.
    AlarmIgnoresHolder,
    /// An alarm counts as done when its backend has crashed or was terminated.
    AnyExitEndsAnAlarm,
    /// A backend ends an alarm that was set from outside during its run.
    RunEndsANewerAlarm,
    /// An alarm is forgotten before the files of the backend that ended it are saved.
    AlarmEndsUnsaved,

    // Tenants.
    /// A template is started for a key outside its namespaces.
    StartIgnoresNamespaces,
    /// An access token's revocation also voids what others have issued.
    RevocationIgnoresIssuer,

    // Machines.
    /// A machine gets roles that its join token does not have.
    JoinIgnoresRoles,
    /// A join token admits more controllers than it was made for.
    JoinTokenIsNotUsedUp,
    /// The access tokens of a removed machine stay valid.
    RemovalKeepsTokens,

    // Planted without knowing the suites.
    /// A drone that has restarted gets deadlines from a heartbeat of its earlier incarnation.
    HeartbeatSurvivesRestart,
    /// A retried lock request gets its first response although the key is no longer held under that token.
    LostLockIsReplayed,
    /// The record of a backend whose key has expired is never deleted.
    LostBackendsStayForever,
    /// A leader that does not know how long there was none trusts heartbeats of earlier terms.
    UnknownOutageIsShort,
    /// A backend whose guard has died is reported as ended although a process of it may be left.
    UnknownRemainsAreNothing,
    /// A hard end that comes while a soft one is being made durable is acknowledged with it.
    SoftNoteCoversHardEnd,
    /// A guard ignores renewals during a grace period, and kills at the old hard deadline.
    GraceIgnoresRenewals,
    /// A drone renews a key although its guard does not answer.
    RenewsWithoutGuard,
    /// A drone of Plane's gets an unacknowledged spawn again on the same session, without an entry.
    PlaneSpawnResentUnrecorded,
}

/// Whether this process has that bug.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn planted(_bug: Bug) -> bool {
    false
}

#[cfg(feature = "planted")]
pub use chosen::{plant, planted};

#[cfg(feature = "planted")]
mod chosen {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static CHOSEN: Cell<Option<Bug>> = Cell::new(of_environment());
    }

    fn of_environment() -> Option<Bug> {
        let name = std::env::var("PLANTED_BUG").ok().filter(|name| !name.is_empty())?;
        let found = Bug::ALL.iter().find(|(bug, _)| format!("{bug:?}") == name);
        assert!(found.is_some(), "there is no bug {name:?} to plant");
        found.map(|(bug, _)| *bug)
    }

    /// Whether this process has that bug.
    pub fn planted(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }

    /// Gives this thread a bug, or none.
    pub fn plant(bug: Option<Bug>) {
        CHOSEN.set(bug);
    }
}

/// The wall clock in milliseconds, for bugs that read it where no clock may be read.
pub fn wall_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
