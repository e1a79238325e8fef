//! Faults that last and have no jitter. Each leaves a majority of the voters able to serve.

use super::line::{Line, Lines};
use std::fmt;
use std::str::FromStr;

/// A lasting fault. "The leader" is the member that leads when the fault begins. Times are round trips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastingFault {
    /// The leader is 70 ms from all other hosts.
    Leader70ms,
    /// The leader is 500 ms from all other hosts.
    Leader500ms,
    /// All hosts are 80 ms apart.
    All80ms,
    /// All hosts are 500 ms apart.
    All500ms,
    /// The leader receives nothing from the other members.
    DeafLeader,
    /// The other members receive nothing from the leader.
    MuteLeader,
    /// One follower receives nothing from the other members.
    DeafFollower,
    /// The members form two groups, and one follower belongs to both.
    Bridge,
    /// Each member reaches only its neighbours in a row that begins with the leader.
    Chain,
    /// The leader reaches only one follower, and another follower is down.
    MinorityLeader,
    /// All members are known by name, each lookup takes 5 s, and the leader is killed.
    SlowNames,
    /// As `SlowNames`, but every lookup fails after 10 s.
    SilentNames,
    /// The followers restart at new peer addresses while their names keep the old ones, and the leader is killed.
    StaleNames,
    /// Each sync of the leader takes 1.5 s.
    SlowDisk,
    /// The leader runs for 5 ms in every 150 ms.
    StarvedLeader,
    /// As `DeafLeader`, from the moment at which the removal of a follower has made the membership joint.
    Joint,
    /// The drone cannot reach the leader, and is 500 ms from the followers.
    CutOffDrone,
    /// The drone cannot reach the leader, and all hosts are 500 ms apart.
    CutOffDrone500ms,
    /// The leader's link drops packets above 1,400 bytes.
    LeaderMtu,
    /// The same, but only on the way to the leader.
    ToLeaderMtu,
    /// The same, but only on the way from the leader.
    FromLeaderMtu,
    /// All hosts use jumbo frames, and packets above 8,900 bytes do not reach the leader.
    ToLeaderJumbo,
    /// One follower's link drops packets above 1,400 bytes.
    FollowerMtu,
    /// Such packets are dropped between the leader and one follower.
    OneLinkMtu,
    /// Such packets are dropped between the leader and the drone.
    DroneMtu,
    /// The leader has 256 kbit/s to and from each other host.
    Leader256kbit,
    /// The same, but small packets overtake, so the round trips of pulses do not show it.
    Leader256kbitFair,
    /// One follower has 256 kbit/s to and from each other host.
    Follower256kbit,
    /// The drone has 512 kbit/s to and from each member.
    Drone512kbit,
}

/// What a trial must send for its fault to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    SmallWrites,
    /// Through the followers only: a leader notices by itself that its own entries are stuck.
    LargeWrites,
    /// Small writes, and large spawns for the drone.
    LargeSpawns,
}

impl LastingFault {
    /// All of them.
    pub const ALL: [Self; 29] = [
        Self::Leader70ms,
        Self::Leader500ms,
        Self::All80ms,
        Self::All500ms,
        Self::DeafLeader,
        Self::MuteLeader,
        Self::DeafFollower,
        Self::Bridge,
        Self::Chain,
        Self::MinorityLeader,
        Self::SlowNames,
        Self::SilentNames,
        Self::StaleNames,
        Self::SlowDisk,
        Self::StarvedLeader,
        Self::Joint,
        Self::CutOffDrone,
        Self::CutOffDrone500ms,
        Self::LeaderMtu,
        Self::ToLeaderMtu,
        Self::FromLeaderMtu,
        Self::ToLeaderJumbo,
        Self::FollowerMtu,
        Self::OneLinkMtu,
        Self::DroneMtu,
        Self::Leader256kbit,
        Self::Leader256kbitFair,
        Self::Follower256kbit,
        Self::Drone512kbit,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Leader70ms => "leader_70ms",
            Self::Leader500ms => "leader_500ms",
            Self::All80ms => "all_80ms",
            Self::All500ms => "all_500ms",
            Self::DeafLeader => "deaf_leader",
            Self::MuteLeader => "mute_leader",
            Self::DeafFollower => "deaf_follower",
            Self::Bridge => "bridge",
            Self::Chain => "chain",
            Self::MinorityLeader => "minority_leader",
            Self::SlowNames => "slow_names",
            Self::SilentNames => "silent_names",
            Self::StaleNames => "stale_names",
            Self::SlowDisk => "slow_disk",
            Self::StarvedLeader => "starved_leader",
            Self::Joint => "joint",
            Self::CutOffDrone => "cut_off_drone",
            Self::CutOffDrone500ms => "cut_off_drone_500ms",
            Self::LeaderMtu => "leader_mtu",
            Self::ToLeaderMtu => "to_leader_mtu",
            Self::FromLeaderMtu => "from_leader_mtu",
            Self::ToLeaderJumbo => "to_leader_jumbo",
            Self::FollowerMtu => "follower_mtu",
            Self::OneLinkMtu => "one_link_mtu",
            Self::DroneMtu => "drone_mtu",
            Self::Leader256kbit => "leader_256kbit",
            Self::Leader256kbitFair => "leader_256kbit_fair",
            Self::Follower256kbit => "follower_256kbit",
            Self::Drone512kbit => "drone_512kbit",
        }
    }

    /// The numbers of voters with which it leaves a majority. A chain of three would be a bridge.
    pub fn voters(self) -> &'static [usize] {
        match self {
            Self::MinorityLeader => &[5],
            Self::Chain | Self::Joint => &[4, 5],
            _ => &[3, 4, 5],
        }
    }

    pub(super) fn traffic(self) -> Traffic {
        match self {
            Self::LeaderMtu
            | Self::ToLeaderMtu
            | Self::FromLeaderMtu
            | Self::ToLeaderJumbo
            | Self::FollowerMtu
            | Self::OneLinkMtu
            | Self::Leader256kbit
            | Self::Leader256kbitFair
            | Self::Follower256kbit => Traffic::LargeWrites,
            Self::DroneMtu | Self::Drone512kbit => Traffic::LargeSpawns,
            _ => Traffic::SmallWrites,
        }
    }

    /// What it does to the network. `members` are hosts, the leader first; `drone` is the drone's host.
    pub(super) fn lines(self, members: &[usize], drone: usize) -> Lines {
        let hosts: Vec<usize> = members.iter().copied().chain([drone]).collect();
        let ranks = 0..hosts.len();
        let pairs = ranks.clone().flat_map(|from| ranks.clone().map(move |to| (from, to)));
        let line = |(from, to): (usize, usize)| {
            Some(((hosts[from], hosts[to]), self.line(from, to, members.len())?))
        };
        pairs.filter(|(from, to)| from != to).filter_map(line).collect()
    }

    /// The line between two ranks, if it is faulty. The leader has rank 0, and the drone has rank `voters`.
    fn line(self, from: usize, to: usize, voters: usize) -> Option<Line> {
        let delay = |round_trip_ms: u32| Line { delay_ms: round_trip_ms / 2, ..Line::default() };
        let mtu = |bytes| Line { packet_bytes_max: Some(bytes), ..Line::default() };
        let kbit = |kbit: u32| Line { bits_per_s: Some(kbit * 1_000), ..Line::default() };
        let (low, high) = (from.min(to), from.max(to));
        let has_drone = high == voters;
        let cut_members = |is_cut: bool| (is_cut && !has_drone).then_some(Line::CUT);
        match self {
            Self::SlowNames | Self::SilentNames | Self::StaleNames => None,
            Self::Leader70ms => (low == 0).then_some(delay(70)),
            Self::Leader500ms => (low == 0).then_some(delay(500)),
            Self::All80ms => Some(delay(80)),
            Self::CutOffDrone | Self::CutOffDrone500ms if has_drone && low == 0 => Some(Line::CUT),
            Self::CutOffDrone => has_drone.then_some(delay(500)),
            Self::All500ms | Self::CutOffDrone500ms => Some(delay(500)),
            Self::DeafLeader | Self::Joint => cut_members(to == 0),
            Self::MuteLeader => cut_members(from == 0),
            Self::DeafFollower => cut_members(to == 1),
            Self::Bridge => cut_members(low < (voters - 1) / 2 && high > (voters - 1) / 2),
            Self::Chain => cut_members(high - low > 1),
            Self::MinorityLeader => cut_members(low == 0 && high > 1),
            Self::LeaderMtu => (low == 0).then_some(mtu(1_400)),
            Self::ToLeaderMtu => (to == 0).then_some(mtu(1_400)),
            Self::FromLeaderMtu => (from == 0).then_some(mtu(1_400)),
            Self::ToLeaderJumbo => (to == 0).then_some(mtu(8_900)),
            Self::FollowerMtu => (low == 1 || high == 1).then_some(mtu(1_400)),
            Self::OneLinkMtu => (high == 1).then_some(mtu(1_400)),
            Self::DroneMtu => (has_drone && low == 0).then_some(mtu(1_400)),
            Self::Leader256kbit => (low == 0).then_some(kbit(256)),
            Self::Leader256kbitFair => (low == 0).then_some(Line { is_fair: true, ..kbit(256) }),
            Self::Follower256kbit => (low == 1 || high == 1).then_some(kbit(256)),
            Self::Drone512kbit => has_drone.then_some(kbit(512)),
            Self::SlowDisk | Self::StarvedLeader => None,
        }
    }
}

impl fmt::Display for LastingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for LastingFault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = || Self::ALL.map(Self::name).join(", ");
        let found = Self::ALL.into_iter().find(|fault| fault.name() == name);
        found.ok_or_else(|| format!("unknown lasting fault {name:?}; known: {}", known()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_by_the_rank_of_their_hosts() {
        let cut = |fault: LastingFault, members: &[usize]| -> Vec<_> {
            fault.lines(members, 9).into_keys().collect()
        };
        assert_eq!(cut(LastingFault::DeafLeader, &[2, 0, 1]), [(0, 2), (1, 2)]);
        assert_eq!(cut(LastingFault::Bridge, &[2, 0, 1]), [(1, 2), (2, 1)]);
        assert_eq!(cut(LastingFault::Bridge, &[0, 1, 2, 3]), [(0, 2), (0, 3), (2, 0), (3, 0)]);
        assert_eq!(cut(LastingFault::Chain, &[0, 1, 2, 3]), [(0, 2), (0, 3), (1, 3), (2, 0), (3, 0), (3, 1)]);
    }
}
