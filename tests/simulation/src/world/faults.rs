//! What goes wrong, at random and several things at a time. Each fault has its own end; at last everything is mended.

use super::{MS, Moment, SECOND, World};
use crate::runtime::{self, enter, spawn_in};
use holdfast_agent::Input;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A kind of fault. Those of the drones' machines come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
pub enum Fault {
    Crash,
    CrashOfAll,
    Pause,
    Partition,
    OneWayPartition,
    LeaderCutOff,
    FirewallRejects,
    LinkCut,
    MovingCut,
    Stragglers,
    Delay,
    Loss,
    Duplicates,
    SlowDisk,
    FailingDisk,
    LostDisk,
    MemberReplaced,
    LeaderTransfer,
    ClockSpeed,
    Restore,
    DroneCrash,
    DronePause,
    DroneUnheard,
    DroneStop,
    DroneDiskFull,
    DroneDataLost,
    MachineReboot,
    MachineClockSpeed,
    GuardKilled,
    DroneAndGuardsKilled,
    GuardStalls,
    DroneDiskHangs,
    DronePauseInStart,
    DroneDataLostUnheard,
}

impl Fault {
    pub(super) fn hits_a_machine(self) -> bool {
        self >= Self::DroneCrash
    }

    /// The moment that this kind always waits for, if it has one.
    pub(super) fn own_moment(self) -> Option<Moment> {
        match self {
            Self::DronePauseInStart => Some(Moment::BackendStarts),
            Self::DroneDataLostUnheard => Some(Moment::ActionArrives),
            _ => None,
        }
    }
}

/// How often each kind is chosen.
pub(super) const WEIGHTS: &[(Fault, usize)] = &[
    (Fault::Crash, 12),
    (Fault::CrashOfAll, 2),
    (Fault::Pause, 8),
    (Fault::Partition, 8),
    (Fault::OneWayPartition, 5),
    (Fault::LeaderCutOff, 8),
    (Fault::FirewallRejects, 4),
    (Fault::LinkCut, 4),
    (Fault::MovingCut, 4),
    (Fault::Stragglers, 5),
    (Fault::Delay, 4),
    (Fault::Loss, 3),
    (Fault::Duplicates, 3),
    (Fault::SlowDisk, 4),
    (Fault::FailingDisk, 3),
    (Fault::LostDisk, 6),
    (Fault::MemberReplaced, 3),
    (Fault::LeaderTransfer, 3),
    (Fault::ClockSpeed, 3),
    (Fault::Restore, 1),
    (Fault::DroneCrash, 8),
    (Fault::DronePause, 5),
    (Fault::DroneUnheard, 4),
    (Fault::DroneStop, 3),
    (Fault::DroneDiskFull, 2),
    (Fault::DroneDataLost, 4),
    (Fault::MachineReboot, 3),
    (Fault::MachineClockSpeed, 3),
    (Fault::GuardKilled, 3),
    (Fault::DroneAndGuardsKilled, 2),
    (Fault::GuardStalls, 6),
    (Fault::DroneDiskHangs, 3),
    (Fault::DronePauseInStart, 2),
    (Fault::DroneDataLostUnheard, 3),
];

impl World {
    /// How long a fault lasts.
    fn lasts(&mut self, max_ms: u64) -> u64 {
        // Short ones are more frequent.
        let max_ms = self.dice.within(100..=max_ms);
        self.dice.within(50..=max_ms) * MS
    }

    /// Causes a fault at a host or a machine. Returns whether that was possible.
    pub(super) fn cause(&mut self, fault: Fault, place: usize) -> bool {
        let (host, machine) = (place, place);
        match fault {
            Fault::Crash => {
                let lasts_ns = self.lasts(40_000);
                self.kill_host(host);
                self.after(lasts_ns, move |world| world.start_host(host, None));
            }
            Fault::CrashOfAll => {
                for host in 0..self.hosts.len() {
                    let lasts_ns = self.lasts(40_000);
                    self.kill_host(host);
                    self.after(lasts_ns, move |world| world.start_host(host, None));
                }
            }
            Fault::Pause => {
                let lasts_ns = self.lasts(60_000);
                self.pause_host(host);
                self.after(lasts_ns, move |world| world.resume_host(host));
            }
            Fault::Partition => {
                let side: BTreeSet<usize> = (0..self.net.size()).filter(|_| self.dice.chance(500)).collect();
                self.cut_between(&side, true);
            }
            Fault::OneWayPartition => {
                let side: BTreeSet<usize> = (0..self.net.size()).filter(|_| self.dice.chance(300)).collect();
                self.cut_between(&side, false);
            }
            Fault::LeaderCutOff => return self.cut_off_leader(),
            Fault::FirewallRejects => {
                let lasts_ns = self.lasts(40_000);
                return self.reject_leader(lasts_ns);
            }
            Fault::LinkCut => {
                let other = (host + 1 + self.dice.index(self.hosts.len() - 1)) % self.hosts.len();
                self.cut_pairs(vec![(host, other)], true);
            }
            Fault::MovingCut => return self.move_cut(),
            Fault::Stragglers => {
                let lasts_ns = self.lasts(180_000);
                self.net.stragglers = self.dice.within(100..=800);
                self.after(lasts_ns, |world| world.net.stragglers = 0);
            }
            Fault::Delay => {
                let lasts_ns = self.lasts(40_000);
                self.net.latency_us = (1_000, self.dice.within(20_000..=900_000));
                self.after(lasts_ns, |world| world.net.latency_us = (100, 2_000));
            }
            Fault::Loss => {
                let lasts_ns = self.lasts(40_000);
                self.net.loss = self.dice.within(10..=300);
                self.after(lasts_ns, |world| world.net.loss = 0);
            }
            Fault::Duplicates => {
                let lasts_ns = self.lasts(60_000);
                self.net.duplicates = self.dice.within(10..=300);
                self.after(lasts_ns, |world| world.net.duplicates = 0);
            }
            Fault::SlowDisk => {
                let lasts_ns = self.lasts(40_000);
                let slow_us = self.dice.within(20_000..=2_000_000);
                self.hosts[host].disk().sync_us = (1_000, slow_us);
                self.after(lasts_ns, move |world| world.mend_disk(host));
            }
            Fault::FailingDisk => {
                let lasts_ns = self.lasts(30_000);
                self.hosts[host].disk().fails = true;
                // A replica that can't write stops for good, and its supervisor starts it again.
                self.after(2 * SECOND, move |world| world.kill_host(host));
                self.after(2 * SECOND + lasts_ns, move |world| {
                    world.mend_disk(host);
                    world.start_host(host, None);
                });
            }
            Fault::LostDisk => {
                if !self.may_destroy_copy(host) || !self.may_lose_disk(host) {
                    return false;
                }
                let lasts_ns = self.lasts(20_000);
                self.lose_disk(host);
                self.after(lasts_ns, move |world| world.start_host(host, None));
            }
            Fault::MemberReplaced => return self.replace_member(host),
            Fault::LeaderTransfer => return self.transfer_leader(host),
            Fault::ClockSpeed => {
                let speed_ppm = self.random_clock().speed_ppm;
                let it = &mut self.hosts[host];
                it.clock = it.clock.at_speed(speed_ppm, runtime::now_ns());
                if let Some(running) = &it.running {
                    runtime::set_clock(running.process, it.clock);
                }
            }
            Fault::Restore => return self.restore(host),
            Fault::DroneCrash => {
                let lasts_ns = self.lasts(60_000);
                self.kill_drone(machine);
                self.after(lasts_ns, move |world| world.start_drone(machine));
            }
            Fault::DronePause => {
                let lasts_ns = self.lasts(60_000);
                self.pause_drone_for(machine, lasts_ns);
            }
            Fault::DronePauseInStart => {
                // Often past the first deadlines of the backend.
                let lasts_ns = self.dice.within(5..=60) * SECOND;
                self.pause_drone_for(machine, lasts_ns);
            }
            Fault::DroneUnheard => self.cut_pairs(self.uplinks(machine), false),
            Fault::DroneDataLostUnheard => {
                // The controllers never learn what the drone did with its last actions, and it is back while those are still due.
                let unheard_ns = self.dice.within(100..=2_000) * MS;
                self.cut_for(self.uplinks(machine), false, unheard_ns);
                self.after_in_phase(unheard_ns - MS, move |world| {
                    world.lose_data(machine);
                    world.after(SECOND, move |world| world.start_drone(machine));
                });
            }
            Fault::DroneStop => {
                let Some(start) = self.machines[machine].process.as_ref().map(|drone| drone.start) else {
                    return false;
                };
                self.drone_learns(machine, start, Input::Stop);
                self.after(40 * SECOND, move |world| {
                    if world.drone_lives(machine, start) {
                        world.kill_drone(machine);
                    }
                    world.start_drone(machine);
                });
            }
            Fault::DroneDiskFull => {
                let lasts_ns = self.lasts(40_000);
                self.machines[machine].is_full = true;
                self.after(lasts_ns, move |world| world.machines[machine].is_full = false);
            }
            Fault::DroneDataLost => {
                let lasts_ns = self.lasts(20_000);
                self.lose_data(machine);
                self.after(lasts_ns, move |world| world.start_drone(machine));
            }
            Fault::MachineReboot => {
                let lasts_ns = self.lasts(60_000);
                self.reboot(machine);
                self.after(lasts_ns, move |world| world.start_drone(machine));
            }
            Fault::MachineClockSpeed => {
                let speed_ppm = self.random_clock().speed_ppm;
                self.change_clock(machine, speed_ppm);
            }
            Fault::DroneAndGuardsKilled => {
                self.machines[machine].guards.values_mut().for_each(|guard| guard.is_dead = true);
                return self.cause(Fault::DroneCrash, machine);
            }
            Fault::GuardStalls => {
                // Healing leaves a stalled guard as it is.
                let lasts_ns = self.dice.chance(500).then(|| self.lasts(60_000));
                return self.stall_guard(machine, lasts_ns);
            }
            Fault::DroneDiskHangs => {
                self.machines[machine].disk_hangs_until_ns = self.now_ns() + self.lasts(80_000);
            }
            Fault::GuardKilled => {
                let guards: Vec<String> = self.machines[machine].guards.keys().cloned().collect();
                if guards.is_empty() {
                    return false;
                }
                let backend = &guards[self.dice.index(guards.len())];
                self.kill_guard(machine, backend);
            }
        }
        true
    }

    fn pause_drone_for(&mut self, machine: usize, lasts_ns: u64) {
        self.pause_drone(machine);
        self.after(lasts_ns, move |world| world.resume_drone(machine));
    }

    /// The links from a machine to every controller.
    fn uplinks(&self, machine: usize) -> Vec<(usize, usize)> {
        (0..self.hosts.len()).map(|host| (self.hosts.len() + machine, host)).collect()
    }

    /// Nothing passes between one side and the others; or only in one direction.
    fn cut_between(&mut self, side: &BTreeSet<usize>, both: bool) {
        self.cut_pairs(self.pairs_across(side), both);
    }

    fn pairs_across(&self, side: &BTreeSet<usize>) -> Vec<(usize, usize)> {
        let others: Vec<usize> = (0..self.net.size()).filter(|it| !side.contains(it)).collect();
        side.iter().flat_map(|from| others.iter().map(|to| (*from, *to))).collect()
    }

    /// Cuts the leader off from the other controllers. Clients and drones still reach it.
    fn cut_off_leader(&mut self) -> bool {
        let Some(leader) = self.leading_host() else { return false };
        let others = (0..self.hosts.len()).filter(|host| *host != leader);
        self.cut_pairs(others.map(|host| (leader, host)).collect(), true);
        true
    }

    /// Cuts the leader off in a network that is whole. At the moment at which it returns, its successor is cut off together
    /// with some drones.
    fn move_cut(&mut self) -> bool {
        let Some(first) = self.leading_host().filter(|_| self.net.is_whole()) else { return false };
        let lasts_ns = self.dice.within(10..=40) * SECOND;
        self.cut_for(self.pairs_across(&BTreeSet::from([first])), true, lasts_ns);
        self.after_in_phase(lasts_ns, move |world| {
            let Some(second) = world.leading_host() else { return };
            let drones = world.hosts.len()..world.hosts.len() + world.machines.len();
            let side = drones.filter(|_| world.dice.chance(500)).chain([second]).collect();
            world.cut_for(world.pairs_across(&side), true, lasts_ns);
            let between = (0..world.hosts.len()).filter(|host| ![first, second].contains(host));
            between.for_each(|host| world.has_come(Moment::CutMoves, host));
        });
        true
    }

    fn cut_pairs(&mut self, pairs: Vec<(usize, usize)>, both: bool) {
        let lasts_ns = self.lasts(90_000);
        self.cut_for(pairs, both, lasts_ns);
    }

    fn cut_for(&mut self, pairs: Vec<(usize, usize)>, both: bool, lasts_ns: u64) {
        let mut cuts = pairs.clone();
        if both {
            cuts.extend(pairs.into_iter().map(|(from, to)| (to, from)));
        }
        self.note(|| format!("cut: {cuts:?}"));
        cuts.iter().for_each(|(from, to)| self.net.cut(*from, *to));
        self.after_in_phase(lasts_ns, move |world| {
            cuts.iter().for_each(|(from, to)| world.net.join(*from, *to));
            world.note(|| format!("mended: {cuts:?}"));
        });
    }

    pub fn leading_host(&self) -> Option<usize> {
        (0..self.hosts.len()).find(|host| self.leads(*host))
    }

    /// Whether a host's member leads, as far as it knows.
    pub fn leads(&self, host: usize) -> bool {
        let Some(running) = &self.hosts[host].running else { return false };
        let Some(controller) = running.controller.as_ref().filter(|_| running.deferred.is_none()) else {
            return false;
        };
        enter(running.process, || controller.leads())
    }

    fn transfer_leader(&mut self, to: usize) -> bool {
        let Some(leader) = self.leading_host() else { return false };
        let target = self.hosts[to].controller().map(|controller| controller.owner.member);
        let (Some(target), Some(running)) = (target, &self.hosts[leader].running) else { return false };
        let Some(controller) = running.controller.clone().filter(|_| to != leader) else { return false };
        spawn_in(running.process, async move {
            // As in `hand_over`: only a voter can take over.
            let in_force = controller.raft.metrics().borrow_watched().membership_config.clone();
            let is_voter = in_force.membership().voter_ids().any(|voter| voter == target);
            if is_voter {
                holdfast_raft_store::simulated::hand_over(&*controller, target).await;
            }
        });
        true
    }
}
