//! The bounds of a run, the rules that a variant breaks, and the steps.

use holdfast_types::LeaseConfig;

use super::state::{BACKENDS, BackendNumber, Drone, HostNumber};

/// A rule that is replaced by a worse one, to see that the checker notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Variant {
    /// A new leader compares expiries with its wall clock, which is ahead of the earlier leader's.
    ExpiresByWallClock,
    /// A new leader counts from the latest stamp that it has ever seen, also if that entry was truncated.
    CountsFromTruncatedStamp,
    /// A renewal extends the key whatever backend and token hold it.
    RenewsWithoutToken,
    /// A drone counts a renewed lease from the answer instead of the request.
    CountsFromAnswer,
    /// A spawn that is sent to a restarted drone has the deadlines of the first sending.
    ResendsOldDeadlines,
    /// A spawn is sent again to a drone that has another disk.
    ResendsToAnotherDisk,
    /// What a drone does not list loses its key.
    ListFreesKeys,
    /// A report counts whatever session it was sent on.
    ReportsOfAnySession,
    /// A registration is proposed again when its outcome is unknown. The run begins with such a first attempt in flight.
    RegistersTwice,
    /// A leader applies and answers before a majority has the entry.
    AnswersUncommitted,
    /// The deadlines of a renewal follow the lease that the session has cached, while the expiry follows the key.
    RenewsWithFormedLease,
    /// A restore waits for the expiry that the cluster was formed with, and not for its ceiling.
    QuarantineOfFormedExpiry,
    /// A restore forgets the wait that was left when the backup was made.
    ForgetsWaitInBackup,
    /// The same incarnation resumes without a list, whatever backends it has.
    ResumesWithAnyDigest,
}

/// What every timeline of a ttl leaves for a kill.
const OWN_KILL_MS_MIN: u64 = 1_000;

/// The bounds of a run.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Real time between two ticks.
    pub tick_ms: u32,
    /// The timeline that the cluster is formed with.
    pub lease: LeaseConfig,
    /// The ttl that each acquisition chooses. The ceiling is the longest one.
    pub ttls_ms: [Option<u64>; BACKENDS],
    /// The rate of each drone's clock, in thousandths of real time.
    pub drone_rates_permille: [u32; 2],
    /// The rates of the leaders' clocks, taken in turn, in thousandths of real time.
    pub leader_rates_permille: [u32; 2],
    /// How many times the key is acquired; at most 3.
    pub acquires: u8,
    /// How many times the leader changes.
    pub leader_changes: u8,
    /// How many leaders lose their disks. Each loss also counts as a leader change.
    pub lost_disks: u8,
    /// How many times a drone is started again.
    pub restarts: u8,
    /// Whether a restart may happen on another machine, with an empty disk, while the first one continues.
    pub other_machines: bool,
    /// How many times a drone opens another session without a restart.
    pub reconnects: u8,
    /// How many messages are in flight at a time. All others are handled when they are sent.
    pub in_flight: usize,
    /// Whether a drone may refuse a spawn that is in time.
    pub refusals: bool,
    /// How many times the cluster is restored from a backup after the first acquisition. The new cluster's ceiling is its
    /// expiry, so later acquisitions must choose no longer ttl.
    pub restores: u8,
}

impl Limits {
    pub(crate) fn has_own_timelines(&self) -> bool {
        self.ttls_ms.iter().any(Option::is_some)
    }

    pub(crate) fn ttl_ms(&self, backend: BackendNumber) -> Option<u64> {
        self.ttls_ms[usize::from(backend)]
    }

    /// The timeline that the key has while this backend holds it.
    pub(crate) fn lease_of(&self, backend: BackendNumber) -> LeaseConfig {
        self.lease.or_ttl(self.ttl_ms(backend))
    }

    /// How long the kill of this backend takes, in real time.
    pub(crate) fn kill_ms(&self, backend: BackendNumber) -> u64 {
        self.lease_of(backend).kill_ms().max(self.ttl_ms(backend).map_or(0, |_| OWN_KILL_MS_MIN))
    }

    /// The timeline whose expiry is the ceiling.
    pub(crate) fn longest(&self) -> LeaseConfig {
        let own = self.ttls_ms.into_iter().flatten().filter(|ttl_ms| *ttl_ms > self.lease.expiry_ms);
        self.lease.or_ttl(own.max())
    }
}

/// How a request reaches the log, and its answer the drone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Way {
    /// It is committed at once, and its answer arrives.
    AtOnce,
    /// It stays in flight.
    Late,
    /// It is committed at once, and its answer stays in flight.
    AnswerLate,
    /// The leader that is cut off appends it to its log.
    Uncommitted,
}

/// One step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseStep {
    /// A tick passes, and what is overdue ends.
    Tick,
    /// A client connects, and the key is free or expired: a new backend is scheduled on the drone.
    Acquire { drone: Drone, way: Way },
    /// The controller of the drone's session sends a spawn that is due.
    Spawn { drone: Drone, backend: BackendNumber, way: Way },
    /// The same, and the drone refuses it, for example because its disk is full.
    Refuse { drone: Drone, backend: BackendNumber },
    /// The drone process asks to renew the key of a backend.
    Renew { host: HostNumber, backend: BackendNumber, way: Way },
    /// The drone process reports the state of a backend.
    Report { host: HostNumber, backend: BackendNumber, way: Way },
    /// A backend ends by itself, and its drone reports that.
    Exit { host: HostNumber, backend: BackendNumber, way: Way },
    /// The drone process dies and is started again. Its backends continue under their guards.
    Restart(HostNumber),
    /// A drone of the same name is started on another machine. The first one does not notice.
    StartElsewhere(HostNumber),
    /// The drone process opens another session.
    Reconnect(HostNumber),
    /// The drone's session is registered.
    Register { host: HostNumber, way: Way },
    /// The drone lists its backends, and the controllers compare. The backends of the set `ended` have just ended by themselves.
    List { host: HostNumber, ended: u8, way: Way },
    /// A message that stayed in flight arrives; `again`: it was repeated, and another copy is still in flight.
    Arrive { message: u8, again: bool },
    /// A message that stayed in flight is lost.
    Lose { message: u8 },
    /// The leader is cut off from the other controllers. It continues to count time.
    CutOff,
    /// The leader reaches the others again, and commits what it has appended.
    Heal,
    /// Another controller becomes the leader. What the last one alone had in its log is truncated.
    Elect,
    /// The leader that was cut off is elected again, and commits what it had appended.
    ElectAgain,
    /// The disk of the leader is lost, and another controller becomes the leader.
    LoseDisk,
    /// The controller whose disk was lost is replaced, and the new one has the whole log.
    Replace,
    /// All controllers are stopped, and a new cluster is made from a backup of this moment. The backends run on.
    Restore,
}
