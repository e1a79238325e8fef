//! The failure detector, which tracks which members respond and how fast. No IO; times count from boot.

use super::pulse::{NARROW, Pulse};
use super::timing::Timing;
use crate::identity::naming::PEERS_KNOWN_MAX;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// How many round-trip times are kept per member. They span eight election timeouts.
const RTT_SAMPLES: usize = 32;

/// A link to another member over which status messages (pulses) pass in both directions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub pulse: Pulse,
    /// The larger of the medians that the two members measure, since one short of CPU measures too low.
    pub round_trip: Duration,
    /// The larger of `round_trip` and the last measurement, because the median lags behind a change.
    pub latest: Duration,
    /// Whether either end has found that the link passes only small messages ([narrow](super::probe)).
    pub is_narrow: bool,
}

pub type Links = BTreeMap<u64, Link>;

#[derive(Default)]
struct Peer {
    pulse: Pulse,
    heard: Duration,
    /// The time since which pulses to the peer have failed. Its own pulses may still arrive.
    failing: Option<Duration>,
    trips: VecDeque<Duration>,
    median: Option<Duration>,
    /// By how much the longest of the round trips exceeds the median.
    jitter: Duration,
}

impl Peer {
    fn measure(&mut self, trip: Duration) {
        if self.trips.len() == RTT_SAMPLES {
            self.trips.pop_front();
        }
        self.trips.push_back(trip);
        let mut trips = Vec::from(self.trips.clone());
        let middle = (trips.len() - 1) / 2;
        let (_, median, longer) = trips.select_nth_unstable(middle);
        self.jitter = longer.iter().max().map_or(Duration::ZERO, |longest| *longest - *median);
        (self.median, self.failing) = (Some(*median), None);
    }
}

/// The members that have sent a status message (pulse) lately.
pub struct Peers {
    timing: Timing,
    peers: BTreeMap<u64, Peer>,
    /// The members whose link was found to pass only small messages. Going silent does not remove a member.
    narrow: BTreeSet<u64>,
}

impl Peers {
    pub fn new(timing: Timing) -> Self {
        Self { timing, peers: BTreeMap::new(), narrow: BTreeSet::new() }
    }

    /// Records a peer's status (`pulse`) and any measured round trip. Returns true on a significant change.
    pub fn hear(&mut self, id: u64, pulse: Pulse, trip: Option<Duration>, now: Duration) -> bool {
        let is_new = !self.peers.contains_key(&id);
        if is_new && self.peers.len() >= PEERS_KNOWN_MAX {
            return false;
        }
        let peer = self.peers.entry(id).or_default();
        let mut is_news = is_new;
        peer.heard = now;
        if let Some(trip) = trip {
            is_news |= peer.median.is_none() || peer.failing.is_some();
            peer.measure(trip);
        }
        if pulse.number.0 != peer.pulse.number.0 || pulse.number.1 >= peer.pulse.number.1 {
            is_news |= pulse.is_news(&peer.pulse);
            peer.pulse = pulse;
        }
        is_news
    }

    /// Records that a pulse to member `id` got no response.
    pub fn fail(&mut self, id: u64, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.failing.get_or_insert(now);
        }
    }

    /// Records whether the link to member `id` passes only small messages. Returns whether that is a change.
    pub fn set_narrow(&mut self, id: u64, is_narrow: bool) -> bool {
        if is_narrow { self.narrow.insert(id) } else { self.narrow.remove(&id) }
    }

    /// Drops a member whose process is known to have ended.
    pub fn forget(&mut self, id: u64) {
        self.peers.remove(&id);
    }

    /// Drops silent members. The time for which this member itself was `stalled` does not count as silence.
    pub fn expire(&mut self, now: Duration, stalled: Duration) {
        let timing = self.timing;
        self.peers.retain(|_, peer| {
            peer.heard = now.min(peer.heard + stalled);
            now - peer.heard <= timing.silence() + peer.jitter.min(timing.jitter_max())
        });
    }

    /// Returns the last pulse of each member that is not silent.
    pub fn pulses(&self) -> impl Iterator<Item = (u64, &Pulse)> {
        self.peers.iter().map(|(id, peer)| (*id, &peer.pulse))
    }

    fn heard(&self, now: Duration) -> impl Iterator<Item = (u64, &Peer)> {
        let responds =
            move |peer: &Peer| peer.failing.is_none_or(|since| now <= since + self.timing.silence());
        self.peers.iter().filter(move |(_, peer)| responds(peer)).map(|(id, peer)| (*id, peer))
    }

    /// Lists the responsive peers, each with its median round trip or `NARROW`, for [`Pulse::hears`].
    pub fn hears(&self, now: Duration) -> Vec<(u64, Option<Duration>)> {
        let trip = |id: u64, peer: &Peer| if self.narrow.contains(&id) { Some(NARROW) } else { peer.median };
        self.heard(now).map(|(id, peer)| (id, trip(id, peer))).collect()
    }

    pub fn links(&self, me: u64, now: Duration) -> Links {
        let link = |id: u64, peer: &Peer| {
            let (_, theirs) = peer.pulse.hears.iter().find(|(id, _)| *id == me)?;
            let is_narrow = self.narrow.contains(&id) || *theirs == Some(NARROW);
            let theirs = theirs.filter(|theirs| *theirs != NARROW);
            let round_trip = peer.median.max(theirs.map(|theirs| theirs.min(self.timing.response())))?;
            let latest = peer.trips.back().map_or(round_trip, |last| round_trip.max(*last));
            Some(Link { pulse: peer.pulse.clone(), round_trip, latest, is_narrow })
        };
        self.heard(now).filter_map(|(id, peer)| Some((id, link(id, peer)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn hearing_me(count: u64) -> Pulse {
        Pulse { number: (1, count), term: count, hears: vec![(1, None)], ..Pulse::default() }
    }

    fn is_linked(peers: &mut Peers, now: u64, stalled: u64) -> bool {
        peers.expire(ms(now), ms(stalled));
        peers.links(1, ms(now)).contains_key(&2)
    }

    fn with_trips(trips: &[u64]) -> Peers {
        let mut peers = Peers::new(Timing(ms(200)));
        for trip in trips {
            peers.hear(2, hearing_me(5), Some(ms(*trip)), ms(1_000));
        }
        peers
    }

    #[test]
    fn jitter_lengthens_the_timeout_up_to_a_bound_and_a_steady_delay_does_not() {
        for (trips, limit) in [([500, 500, 500], 1_360), ([1, 1, 101], 1_460), ([1, 1, 900], 1_760)] {
            let mut peers = with_trips(&trips);
            assert!(is_linked(&mut peers, limit, 0), "{trips:?}");
            assert!(!is_linked(&mut peers, limit + 1, 0), "{trips:?}");
        }
    }

    #[test]
    fn a_stall_of_this_member_is_no_silence_of_another() {
        let mut peers = with_trips(&[1]);
        assert!(is_linked(&mut peers, 6_000, 4_900));
        assert!(!is_linked(&mut peers, 6_300, 0));
    }

    #[test]
    fn a_link_needs_both_directions() {
        let mut deaf = with_trips(&[1]);
        deaf.hear(2, Pulse { hears: vec![(3, None)], ..hearing_me(6) }, None, ms(1_000));
        assert!(!is_linked(&mut deaf, 1_000, 0));
        let mut unreachable = with_trips(&[1]);
        unreachable.fail(2, ms(1_000));
        unreachable.hear(2, hearing_me(6), None, ms(1_400));
        assert!(!is_linked(&mut unreachable, 1_400, 0));
    }

    #[test]
    fn a_link_is_narrow_if_either_side_says_so_and_stays_so_after_silence() {
        let is_narrow = |peers: &Peers| peers.links(1, ms(1_000))[&2].is_narrow;
        let mut told = with_trips(&[1]);
        assert!(told.hear(
            2,
            Pulse { hears: vec![(1, Some(NARROW))], term: 5, ..hearing_me(6) },
            None,
            ms(1_000)
        ));
        assert!(is_narrow(&told));
        assert_eq!(told.hears(ms(1_000)), [(2, Some(ms(1)))], "an echo would keep the verdict alive forever");
        let mut found = with_trips(&[1]);
        found.set_narrow(2, true);
        found.forget(2);
        found.hear(2, hearing_me(6), Some(ms(1)), ms(1_000));
        assert!(is_narrow(&found));
        assert_eq!(found.hears(ms(1_000)), [(2, Some(NARROW))]);
    }

    #[test]
    fn an_overtaken_pulse_is_ignored_and_one_of_a_new_start_is_not() {
        let mut peers = with_trips(&[1]);
        assert!(!peers.hear(2, hearing_me(4), None, ms(1_000)));
        assert_eq!(peers.links(1, ms(1_000))[&2].pulse.term, 5);
        assert!(peers.hear(2, Pulse { number: (2, 0), ..hearing_me(0) }, None, ms(1_000)));
    }
}
