//! Which faults are made, and when: everything that a seed decides.

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

/// How often each kind of fault is made in an hour. More than is asked for, since some begin late.
const EACH_PER_HOUR: f64 = 26.0;
const HOUR_MS: f64 = 3_600_000.0;
/// With [`Focus::Files`], each kind is made once in this time, in milliseconds. Keys then run for about half of it.
const FILES_ROUND_MS: f64 = 54_000.0;

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// `kill -9` of a controller, which is started again.
    KillController,
    /// `kill -9` of a drone, which is started again.
    KillDrone,
    /// SIGSTOP and SIGCONT of a controller.
    StopController,
    /// SIGSTOP and SIGCONT of a drone.
    StopDrone,
    /// A host reaches no other, and none reaches it.
    Partition,
    /// A host hears nothing, or nothing of it is heard.
    OneWayPartition,
    /// Two controllers do not reach each other, but both reach all others.
    PartialPartition,
    /// A host loses 30 % of its packets in each direction.
    Loss,
    /// A host's packets take 200 ± 100 ms in each direction.
    Delay,
    /// A host sends and receives 1 Mbit/s.
    SlowLink,
    /// The file system of a controller has no space.
    DiskFull,
    /// Each sync of a controller takes up to two seconds.
    SlowSync,
    /// A controller is killed and its disk emptied; then the member is replaced.
    LostDisk,
    /// The wall clock of a controller or a drone jumps, and back.
    ClockStep,
    /// Each controller in turn is stopped by SIGTERM and started again.
    RollingRestart,
    /// A spare controller is added, and a healthy member removed.
    MemberReplacement,
    /// A drone is replaced by another program file on the same data.
    DroneUpgrade,
    /// The container engine of a drone is killed or terminated, and started again.
    EngineRestart,
    /// SIGSTOP of a guard's process group, for good. Half of the time its backend is ending.
    StopGuard,
    /// The guards of a drone's backends can't write their outcomes, ever.
    HangingDisk,
    /// A drone is reloaded onto a copy of its data directory.
    CopiedDataDir,
    /// A drone is reloaded while another machine waits for its name.
    ClonedDrone,
    /// A drone dies with its backends, and one with an empty disk takes its name and address.
    ReplacedMachine,
    /// A backend uses up CPU, processes or memory, or floods its output, until its lease runs out.
    GreedyBackend,
    /// The store closes the connections of one drone, or of all.
    StoreDown,
    /// The store's requests and responses take up to 1.5 s each, for one drone or for all.
    StoreSlow,
    /// The store carries out the requests of one drone, or of all, and its responses are lost.
    StoreResponsesLost,
    /// The machine of a key that is being written is powered off during slow saves, and its disk is deleted.
    DestroyedMachine,
    /// A drone commits a save after its key has been written on another machine, which is then destroyed.
    LateCommit,
    /// The machine of a controller loses its power, and boots again.
    PowerCutController,
    /// The machines of all controllers lose their power at once, and boot again.
    PowerCutAllControllers,
    /// The machine of a drone loses its power, and boots again.
    PowerCutDrone,
    /// A drone loses its power just after writes to a key that had been quiet, and whose files tear.
    TornCopy,
    /// A controller's copy of the built-in store is emptied, while the controller runs or while it is killed.
    EmptiedCopy,
    /// A bit flips in the last save of each key, in one controller's copy.
    FlippedBits,
    /// As [`Self::LostDisk`], for a controller that has a copy.
    LostCopy,
    /// The copies of two controllers take no new objects, while their logs work.
    ReadOnlyCopies,
}

/// What a run concentrates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Focus {
    /// All faults and all clients.
    All,
    /// Only keys with files, and the faults that matter most to them, at a higher rate.
    Files,
}

impl Focus {
    /// The kinds of faults, and the time in which each is made once, in milliseconds.
    fn round(self) -> (Vec<Fault>, f64) {
        match self {
            Self::All => (Fault::ALL.to_vec(), HOUR_MS / EACH_PER_HOUR),
            Self::Files => (Fault::AROUND_FILES.to_vec(), FILES_ROUND_MS),
        }
    }
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 37] = [
        Self::KillController,
        Self::KillDrone,
        Self::StopController,
        Self::StopDrone,
        Self::Partition,
        Self::OneWayPartition,
        Self::PartialPartition,
        Self::Loss,
        Self::Delay,
        Self::SlowLink,
        Self::DiskFull,
        Self::SlowSync,
        Self::LostDisk,
        Self::ClockStep,
        Self::RollingRestart,
        Self::MemberReplacement,
        Self::DroneUpgrade,
        Self::EngineRestart,
        Self::StopGuard,
        Self::HangingDisk,
        Self::CopiedDataDir,
        Self::ClonedDrone,
        Self::ReplacedMachine,
        Self::GreedyBackend,
        Self::StoreDown,
        Self::StoreSlow,
        Self::StoreResponsesLost,
        Self::DestroyedMachine,
        Self::LateCommit,
        Self::PowerCutController,
        Self::PowerCutAllControllers,
        Self::PowerCutDrone,
        Self::TornCopy,
        Self::EmptiedCopy,
        Self::FlippedBits,
        Self::LostCopy,
        Self::ReadOnlyCopies,
    ];

    const AROUND_FILES: [Self; 16] = [
        Self::KillController,
        Self::KillDrone,
        Self::StopDrone,
        Self::DroneUpgrade,
        Self::StoreDown,
        Self::StoreSlow,
        Self::StoreResponsesLost,
        Self::DestroyedMachine,
        Self::LateCommit,
        Self::PowerCutAllControllers,
        Self::PowerCutDrone,
        Self::TornCopy,
        Self::EmptiedCopy,
        Self::FlippedBits,
        Self::LostCopy,
        Self::ReadOnlyCopies,
    ];

    /// The kinds that a run cannot make with its store.
    pub fn impossible(has_built_in_store: bool) -> &'static [Self] {
        if has_built_in_store {
            // A late commit needs a store that stalls while the drone still hears from its controller.
            &[Self::StoreDown, Self::StoreSlow, Self::StoreResponsesLost, Self::LateCommit, Self::LostDisk]
        } else {
            &[Self::EmptiedCopy, Self::FlippedBits, Self::LostCopy, Self::ReadOnlyCopies]
        }
    }

    /// For people.
    pub fn label(self) -> &'static str {
        match self {
            Self::KillController => "kill -9 controller",
            Self::KillDrone => "kill -9 drone",
            Self::StopController => "SIGSTOP controller",
            Self::StopDrone => "SIGSTOP drone",
            Self::Partition => "partition",
            Self::OneWayPartition => "one-way partition",
            Self::PartialPartition => "partial partition",
            Self::Loss => "30 % loss",
            Self::Delay => "delay 200 ± 100 ms",
            Self::SlowLink => "1 Mbit/s",
            Self::DiskFull => "disk full",
            Self::SlowSync => "slow fsync",
            Self::LostDisk => "lost disk",
            Self::ClockStep => "clock step",
            Self::RollingRestart => "rolling restart",
            Self::MemberReplacement => "member replacement",
            Self::DroneUpgrade => "drone upgrade",
            Self::EngineRestart => "engine restart",
            Self::StopGuard => "SIGSTOP guard",
            Self::HangingDisk => "hanging drone disk",
            Self::CopiedDataDir => "copied data directory",
            Self::ClonedDrone => "cloned drone",
            Self::ReplacedMachine => "replaced machine",
            Self::GreedyBackend => "greedy backend",
            Self::StoreDown => "store down",
            Self::StoreSlow => "slow store",
            Self::StoreResponsesLost => "store loses responses",
            Self::DestroyedMachine => "destroyed machine",
            Self::LateCommit => "late commit",
            Self::PowerCutController => "power cut controller",
            Self::PowerCutAllControllers => "power cut all members",
            Self::PowerCutDrone => "power cut drone",
            Self::TornCopy => "torn copy",
            Self::EmptiedCopy => "emptied copy",
            Self::FlippedBits => "flipped bits",
            Self::LostCopy => "lost copy",
            Self::ReadOnlyCopies => "two read-only copies",
        }
    }

    /// How long one may last, in milliseconds, from well within a lease to beyond it.
    fn lasts_ms(self) -> std::ops::Range<u64> {
        match self {
            Self::KillController | Self::KillDrone | Self::LostDisk => 50..5_000,
            Self::StopController | Self::StopDrone | Self::EngineRestart => 200..9_000,
            Self::RollingRestart | Self::MemberReplacement | Self::DroneUpgrade => 0..1_000,
            Self::StopGuard | Self::HangingDisk | Self::CopiedDataDir | Self::GreedyBackend => 0..1_000,
            Self::ClonedDrone | Self::ReplacedMachine => 200..2_000,
            Self::DestroyedMachine | Self::LateCommit => 200..2_000,
            Self::PowerCutController | Self::PowerCutDrone => 50..5_000,
            Self::PowerCutAllControllers | Self::TornCopy => 50..1_000,
            Self::EmptiedCopy | Self::FlippedBits | Self::LostCopy => 50..2_000,
            Self::ReadOnlyCopies => 1_000..3_000,
            Self::StoreDown | Self::StoreSlow | Self::StoreResponsesLost => 200..5_000,
            Self::Partition | Self::OneWayPartition | Self::PartialPartition => 500..9_000,
            Self::Loss | Self::Delay | Self::SlowLink | Self::DiskFull | Self::SlowSync | Self::ClockStep => {
                2_000..10_000
            }
        }
    }
}

/// A fault to be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// When, counted from the beginning of the run.
    pub at_ms: u64,
    /// What.
    pub fault: Fault,
    /// For how long, before it is healed.
    pub lasts_ms: u64,
    /// Decides which host is hit, among those that can be.
    pub choice: u64,
}

/// The faults of a run of this length, in their order. All kinds are equally frequent, and their moments are random, so
/// that several meet.
pub fn schedule(seed: u64, minutes: f64, focus: Focus) -> Vec<Planned> {
    let mut random = StdRng::seed_from_u64(seed);
    let (mut planned, mut begin_ms) = (Vec::new(), 0.0);
    let (faults, round_ms) = focus.round();
    let end_ms = minutes * 60_000.0;
    while begin_ms < end_ms {
        let mut round = faults.clone();
        round.shuffle(&mut random);
        for fault in round {
            let at_ms = begin_ms + random.random_range(0.0..round_ms);
            let (lasts_ms, choice) = (random.random_range(fault.lasts_ms()), random.random());
            if at_ms < end_ms {
                planned.push(Planned { at_ms: at_ms as u64, fault, lasts_ms, choice });
            }
        }
        begin_ms += round_ms;
    }
    planned.sort_by_key(|planned| planned.at_ms);
    planned
}

/// What a run must have seen to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bars {
    /// Answered requests.
    pub operations: usize,
    /// Faults of each kind.
    pub faults: usize,
    /// Leases that ended by their time.
    pub expiries: usize,
    /// Keys that got another holder.
    pub takeovers: usize,
    /// Acknowledged writes to keys with files.
    pub file_writes: usize,
}

impl Bars {
    /// The bars of an hour, in proportion.
    pub fn of_minutes(minutes: f64) -> Self {
        let share = |of_an_hour: f64| (of_an_hour * minutes / 60.0) as usize;
        Self {
            operations: share(100_000.0),
            faults: share(20.0),
            expiries: share(500.0),
            takeovers: share(200.0),
            file_writes: share(9_000.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_schedule_with_enough_faults_of_each_kind() {
        let planned = schedule(7, 60.0, Focus::All);
        assert_eq!(planned, schedule(7, 60.0, Focus::All));
        assert_ne!(planned, schedule(8, 60.0, Focus::All));
        for fault in Fault::ALL {
            let count = planned.iter().filter(|planned| planned.fault == fault).count();
            assert!(count >= Bars::of_minutes(60.0).faults, "{fault:?}: {count}");
        }
        assert!(planned.is_sorted_by_key(|planned| planned.at_ms));
        let overlap =
            planned.windows(2).filter(|pair| pair[0].at_ms + pair[0].lasts_ms > pair[1].at_ms).count();
        assert!(overlap > 50, "{overlap}");
    }
}
