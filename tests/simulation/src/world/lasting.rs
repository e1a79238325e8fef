//! Faults that last for minutes and have no jitter. Each spares a core: a majority whose members reach each other.

use super::net::Narrow;
use super::{MS, SECOND, World};
use crate::dice::Dice;
use crate::runtime;
use clap::ValueEnum;

/// Longest round trip between two members of a core.
pub const ROUND_TRIP_NS_MAX: u64 = 500 * MS;
/// How many more times than the others [`Lasting::AfterChaos`] is chosen.
const AFTER_CHAOS_EXTRA: usize = 3;

/// A kind of lasting fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Lasting {
    /// The leader's links to the other controllers have a round trip of 20 ms to 2 s.
    LeaderDelay,
    /// All links between controllers have the same round trip, 20 to 500 ms.
    AllDelay,
    /// Each link between controllers has its own round trip.
    MixedDelay,
    /// The leader's process ends, or its host loses power.
    LeaderCrash,
    /// The leader's process is stopped.
    LeaderPause,
    /// The leader reaches no controller; drones may still reach it.
    LeaderCutOff,
    /// What the leader sends to controllers is lost.
    LeaderUnheard,
    /// What controllers send to the leader is lost.
    LeaderDeaf,
    /// What some followers send, or what they are sent, is lost.
    FollowerOneWay,
    /// Two groups of controllers have one member in common, and no other link.
    Bridge,
    /// The controllers outside the core form a line that ends at one of its members.
    Chain,
    /// The leader reaches one follower of three or four. Of five controllers one is down.
    LeaderReachesMinority,
    /// Each sync of the leader takes 100 ms to 2 s. In half of the runs its quorum needs its own disk.
    LeaderSlowDisk,
    /// The leader runs for some milliseconds, and then waits for 50 ms to 1 s.
    LeaderStarved,
    /// The leader's links to the other controllers drop large messages, or carry 32 to 512 kbit/s, in one direction or both.
    LeaderNarrow,
    /// The same on all links of the followers outside the core.
    FollowerNarrow,
    /// The same on some of the links that are not within the core.
    LinksNarrow,
    /// Each link that is not within the core is cut, lossy in one direction, slow or healthy.
    Mixed,
    /// Drones reach only one follower.
    DronesReachFollower,
    /// As `bridge`, with the leader on one side. Drones reach only one controller, on the other side.
    DronesBeyondBridge,
    /// Random faults come for a while. Then only a core is healed.
    AfterChaos,
}

impl Lasting {
    /// One of these kinds, or of all if there are none. They take turns, so that a few dozen seeds have every kind.
    pub fn in_turn(kinds: &[Self], turn: u64) -> Self {
        let all = [Self::value_variants(), &[Self::AfterChaos; AFTER_CHAOS_EXTRA]].concat();
        let kinds = if kinds.is_empty() { all.as_slice() } else { kinds };
        kinds[(turn % kinds.len() as u64) as usize]
    }

    /// As on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The number of controllers.
    pub(super) fn hosts(self, dice: &mut Dice) -> usize {
        let counts: &[usize] = match self {
            Self::LeaderReachesMinority => &[4, 5, 5],
            // The leader is to keep its quorum.
            Self::DronesBeyondBridge => &[3, 5],
            _ => &[3, 3, 4, 5, 5],
        };
        counts[dice.index(counts.len())]
    }

    /// Whether the controllers may also be far apart. Probes need too many round trips to find a narrow link in 3 s then.
    pub(super) fn may_be_far(self) -> bool {
        !matches!(
            self,
            Self::LeaderDelay
                | Self::AllDelay
                | Self::MixedDelay
                | Self::LeaderNarrow
                | Self::FollowerNarrow
                | Self::LinksNarrow
        )
    }

    /// Whether the leader is killed, frozen or cut off, and nothing else is wrong.
    pub(super) fn removes_leader(self) -> bool {
        matches!(self, Self::LeaderCrash | Self::LeaderPause | Self::LeaderCutOff)
    }

    /// Whether the leader is a member of the core.
    pub(super) fn spares_leader(self, dice: &mut Dice) -> bool {
        match self {
            Self::AllDelay | Self::FollowerOneWay | Self::FollowerNarrow | Self::DronesReachFollower => true,
            Self::MixedDelay | Self::Bridge | Self::Chain | Self::Mixed | Self::LinksNarrow => {
                dice.chance(300)
            }
            _ => false,
        }
    }
}

/// A round trip that a core may have. The longest is frequent.
pub(super) fn round_trip_ns(dice: &mut Dice) -> u64 {
    match dice.below(5) {
        0 => ROUND_TRIP_NS_MAX,
        1 | 2 => dice.within(20..=150) * MS,
        _ => dice.within(150 * MS..=ROUND_TRIP_NS_MAX) / MS * MS,
    }
}

/// A round trip of a link that leaves the core.
fn any_round_trip_ns(dice: &mut Dice) -> u64 {
    if dice.chance(200) { dice.within(500..=2_000) * MS } else { round_trip_ns(dice) }
}

impl World {
    /// Causes a lasting fault. `core` and `outside` are hosts, in a random order.
    pub(super) fn strike(&mut self, kind: Lasting, leader: usize, core: &[usize], outside: &[usize]) {
        let followers: Vec<usize> = (0..self.hosts.len()).filter(|host| *host != leader).collect();
        let drones: Vec<usize> = (self.hosts.len()..).take(self.machines.len()).collect();
        let other_outside: Vec<usize> = outside.iter().copied().filter(|host| *host != leader).collect();
        match kind {
            Lasting::LeaderDelay => {
                let round_trip_ns = any_round_trip_ns(&mut self.dice);
                followers.iter().for_each(|host| self.delay((leader, *host), round_trip_ns));
            }
            Lasting::AllDelay => self.delay_all(),
            Lasting::MixedDelay => {
                for (a, b) in self.links() {
                    let is_in_core = core.contains(&a) && core.contains(&b);
                    let draw = if is_in_core { round_trip_ns } else { any_round_trip_ns };
                    if self.dice.chance(700) {
                        let round_trip_ns = draw(&mut self.dice);
                        self.delay((a, b), round_trip_ns);
                    }
                }
            }
            Lasting::LeaderCrash => self.kill_host(leader),
            Lasting::LeaderPause => self.pause_host(leader),
            Lasting::LeaderCutOff => {
                self.separate(&[leader], &followers);
                if self.dice.chance(500) {
                    self.separate(&[leader], &drones);
                }
            }
            Lasting::LeaderUnheard => self.lose(&[leader], &followers),
            Lasting::LeaderDeaf => self.lose(&followers, &[leader]),
            Lasting::FollowerOneWay => {
                for host in outside {
                    let others = if self.dice.chance(500) { core } else { &[leader] };
                    if self.dice.chance(500) {
                        self.lose(&[*host], others)
                    } else {
                        self.lose(others, &[*host])
                    }
                }
            }
            Lasting::Bridge => self.separate(outside, &core[1..]),
            Lasting::Chain => {
                self.separate(&outside[..1], &core[1..]);
                self.separate(&outside[1..], core);
            }
            Lasting::LeaderReachesMinority => {
                self.separate(&[leader], &core[1..]);
                other_outside.iter().for_each(|host| self.kill_host(*host));
            }
            Lasting::LeaderSlowDisk => {
                let sync_us = self.dice.within(100_000..=2_000_000);
                self.note(|| format!("a sync of host {leader} takes {} ms", sync_us / 1_000));
                self.hosts[leader].disk().sync_us = (sync_us, sync_us);
                if self.dice.chance(500) {
                    self.separate(&[leader], &[&core[..1], &other_outside].concat());
                }
            }
            Lasting::LeaderStarved => {
                let (waits_ns, runs_ns) = (self.dice.within(50..=1_000) * MS, self.dice.within(2..=20) * MS);
                self.note(|| {
                    format!("host {leader} waits {} ms and runs {} ms", waits_ns / MS, runs_ns / MS)
                });
                self.hosts[leader].starved_ns = waits_ns;
                self.starve(leader, runs_ns);
            }
            Lasting::LeaderNarrow => self.narrow(&[leader], &followers),
            Lasting::FollowerNarrow => self.narrow(outside, core),
            Lasting::LinksNarrow => {
                for (a, b) in self.links() {
                    if !(core.contains(&a) && core.contains(&b)) && self.dice.chance(500) {
                        self.narrow(&[a], &[b]);
                    }
                }
            }
            Lasting::Mixed | Lasting::AfterChaos => self.impair_links(core),
            Lasting::DronesReachFollower | Lasting::DronesBeyondBridge => {
                if kind == Lasting::DronesBeyondBridge {
                    self.separate(outside, &core[1..]);
                }
                let reached = core.iter().rfind(|host| **host != leader);
                let others: Vec<usize> = (0..self.hosts.len()).filter(|host| Some(host) != reached).collect();
                self.separate(&drones, &others);
            }
        }
    }

    /// Every pair of hosts, once.
    fn links(&self) -> Vec<(usize, usize)> {
        (0..self.hosts.len()).flat_map(|b| (0..b).map(move |a| (a, b))).collect()
    }

    fn impair_links(&mut self, core: &[usize]) {
        for (a, b) in self.links().into_iter().filter(|(a, b)| !core.contains(a) || !core.contains(b)) {
            match self.dice.below(6) {
                0 => self.separate(&[a], &[b]),
                1 => self.lose(&[a], &[b]),
                2 => self.lose(&[b], &[a]),
                3 => {
                    let round_trip_ns = any_round_trip_ns(&mut self.dice);
                    self.delay((a, b), round_trip_ns);
                }
                _ => {}
            }
        }
    }

    pub(super) fn delay_all(&mut self) {
        let round_trip_ns = round_trip_ns(&mut self.dice);
        self.links().into_iter().for_each(|link| self.delay(link, round_trip_ns));
    }

    fn delay(&mut self, (a, b): (usize, usize), round_trip_ns: u64) {
        self.note(|| format!("hosts {a} and {b} are {} ms apart", round_trip_ns / MS));
        self.net.set_round_trip(a, b, round_trip_ns);
    }

    /// Messages in one direction are lost. Over TCP the other direction would stall too, which is [`Self::separate`].
    fn lose(&mut self, from: &[usize], to: &[usize]) {
        self.note(|| format!("cut: from {from:?} to {to:?}"));
        from.iter().for_each(|from| to.iter().for_each(|to| self.net.cut(*from, *to)));
    }

    /// Holds up large messages between two groups, in one direction or both.
    fn narrow(&mut self, a: &[usize], b: &[usize]) {
        let ns_per_byte = 8 * SECOND / self.dice.within(32_000..=512_000);
        let narrow = if self.dice.chance(500) { Narrow::DropsLarge } else { Narrow::NsPerByte(ns_per_byte) };
        let ways = [(a, b), (b, a)];
        for (from, to) in [&ways[..1], &ways[1..], &ways[..]][self.dice.index(3)] {
            self.note(|| format!("{narrow:?}: from {from:?} to {to:?}"));
            self.net
                .narrow
                .extend(from.iter().flat_map(|from| to.iter().map(move |to| ((*from, *to), narrow))));
        }
    }

    fn separate(&mut self, a: &[usize], b: &[usize]) {
        self.lose(a, b);
        self.lose(b, a);
    }

    /// Stops the tasks of a host's process for its `starved_ns`, lets them run for `runs_ns`, and so on.
    fn starve(&mut self, host: usize, runs_ns: u64) {
        let Some(process) = self.hosts[host].running.as_ref().map(|running| running.process) else { return };
        let waits_ns = self.hosts[host].starved_ns;
        runtime::pause(process);
        self.after(waits_ns, move |_| runtime::resume(process));
        self.after_in_phase(waits_ns + runs_ns, move |world| world.starve(host, runs_ns));
    }
}
