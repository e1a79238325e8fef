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
/// With [`Focus::All`], only one round in so many has the [`Fault::OUTAGES`], since little else happens during one.
const ROUNDS_PER_OUTAGE: usize = 4;
/// With [`Focus::Health`], the time from the end of a fault to the next one, in milliseconds. The hosts recover
/// in it, the verdict may lag for 10 s, and the rest is judged.
const HEALTH_PAUSE_MS: u64 = 25_000;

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
    /// The disks of all members have less free space than `--disk-reserve`.
    AllDisksFull,
    /// The peer certificate expires, or is renewed with one that no peer accepts. Then one member restarts, or two.
    BadCertificates,
}

/// What a run concentrates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Focus {
    /// All faults and all clients.
    All,
    /// Only keys with files, and the faults that matter most to them, at a higher rate.
    Files,
    /// One fault at a time, with a pause in which the cluster's verdict must become healthy.
    Health,
    /// As [`Self::Health`], on a key store without drones or proxies. Drones look silent while no write
    /// succeeds, which hides a verdict that misses the outage itself.
    Locks,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 39] = [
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
        Self::AllDisksFull,
        Self::BadCertificates,
    ];

    /// The kinds that can stop all writes for longer than the cluster's verdict may lag.
    pub(super) const OUTAGES: [Self; 2] = [Self::AllDisksFull, Self::BadCertificates];

    /// The kinds that [`Focus::Locks`] makes between the outages.
    const BETWEEN_OUTAGES: [Self; 8] = [
        Self::KillController,
        Self::StopController,
        Self::Partition,
        Self::DiskFull,
        Self::ClockStep,
        Self::RollingRestart,
        Self::MemberReplacement,
        Self::PowerCutAllControllers,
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
            Self::AllDisksFull => "all disks full",
            Self::BadCertificates => "bad peer certificates",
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
            Self::AllDisksFull => 20_000..24_000,
            // Writes stop only at the restart, after 7 s.
            Self::BadCertificates => 25_000..29_000,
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

/// The faults of a run of this length, in their order.
pub fn schedule(seed: u64, minutes: f64, focus: Focus) -> Vec<Planned> {
    let random = StdRng::seed_from_u64(seed);
    let end_ms = minutes * 60_000.0;
    match focus {
        Focus::All => overlapping(random, end_ms, &Fault::ALL, HOUR_MS / EACH_PER_HOUR),
        Focus::Files => overlapping(random, end_ms, &Fault::AROUND_FILES, FILES_ROUND_MS),
        Focus::Health => one_at_a_time(random, end_ms as u64, &[Fault::KillDrone, Fault::StopDrone]),
        Focus::Locks => one_at_a_time(random, end_ms as u64, &[]),
    }
}

/// Plans rounds of both outages and two other faults. The first minute has both outages.
fn one_at_a_time(mut random: StdRng, end_ms: u64, of_drones: &[Fault]) -> Vec<Planned> {
    let mut others = [&Fault::BETWEEN_OUTAGES, of_drones].concat();
    others.shuffle(&mut random);
    let rounds = others.chunks(2).cycle().flat_map(|others| Fault::OUTAGES.iter().chain(others));
    let mut next_ms = 0;
    let plan = |fault: &Fault| {
        let lasts_ms = random.random_range(fault.lasts_ms());
        let planned = Planned { at_ms: next_ms, fault: *fault, lasts_ms, choice: random.random() };
        next_ms += lasts_ms + HEALTH_PAUSE_MS;
        planned
    };
    rounds.map(plan).take_while(|planned| planned.at_ms < end_ms).collect()
}

/// Plans each of `faults` once in every `round_ms`, at a random moment, so that several meet.
fn overlapping(mut random: StdRng, end_ms: f64, faults: &[Fault], round_ms: f64) -> Vec<Planned> {
    let mut planned = Vec::new();
    for number in 1..=(end_ms / round_ms).ceil() as usize {
        let begin_ms = (number - 1) as f64 * round_ms;
        let mut round = faults.to_vec();
        round.retain(|fault| number % ROUNDS_PER_OUTAGE == 0 || !Fault::OUTAGES.contains(fault));
        round.shuffle(&mut random);
        for fault in round {
            let at_ms = begin_ms + random.random_range(0.0..round_ms);
            let (lasts_ms, choice) = (random.random_range(fault.lasts_ms()), random.random());
            if at_ms < end_ms {
                planned.push(Planned { at_ms: at_ms as u64, fault, lasts_ms, choice });
            }
        }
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

    /// The least number of faults of one kind.
    pub(super) fn faults_of(self, fault: Fault) -> usize {
        if Fault::OUTAGES.contains(&fault) { self.faults / ROUNDS_PER_OUTAGE } else { self.faults }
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
            assert!(count >= Bars::of_minutes(60.0).faults_of(fault), "{fault:?}: {count}");
        }
        assert!(planned.is_sorted_by_key(|planned| planned.at_ms));
        let overlap =
            planned.windows(2).filter(|pair| pair[0].at_ms + pair[0].lasts_ms > pair[1].at_ms).count();
        assert!(overlap > 50, "{overlap}");
    }

    #[test]
    fn a_focus_on_health_begins_with_both_outages_and_pauses_after_each_fault() {
        for seed in 0..20 {
            let minute = schedule(seed, 1.0, Focus::Health);
            assert_eq!(Vec::from_iter(minute.iter().map(|planned| planned.fault)), Fault::OUTAGES);
        }
        let planned = schedule(7, 15.0, Focus::Health);
        assert!(Fault::BETWEEN_OUTAGES.iter().all(|fault| planned.iter().any(|it| it.fault == *fault)));
        assert!(planned.array_windows().all(|[one, next]| next.at_ms - one.at_ms - one.lasts_ms > 20_000));
    }
}
