//! The network between all machines: latency, loss, duplicates, and connections that are cut, also in one direction alone.

use super::MS;
use crate::dice::Dice;
use std::collections::{BTreeMap, BTreeSet};

/// What a link does to large messages, in one direction. Small ones pass as usual.
#[derive(Debug, Clone, Copy)]
pub enum Narrow {
    /// They never arrive.
    DropsLarge,
    /// Each takes so many nanoseconds longer for each of its bytes.
    NsPerByte(u64),
}

#[derive(Default)]
pub struct Net {
    size: usize,
    /// How many faults keep each sender from each receiver.
    cuts: Vec<u32>,
    /// When the last request of each sender arrives at each receiver.
    latest_ns: Vec<u64>,
    /// The constant round trip of each pair, which takes the place of `latency_us`; 0 if it has none.
    round_trips_ns: Vec<u64>,
    /// Time that a message takes at least and at most, in microseconds.
    pub latency_us: (u64, u64),
    /// Messages that are lost, in thousandths.
    pub loss: u64,
    /// Requests that arrive twice, in thousandths.
    pub duplicates: u64,
    /// Proposals of drone sessions and requests for votes of which a copy arrives much later, in thousandths.
    pub stragglers: u64,
    /// Senders and receivers between which a firewall rejects connections.
    pub rejected: BTreeSet<(usize, usize)>,
    /// The narrow links, by sender and receiver.
    pub narrow: BTreeMap<(usize, usize), Narrow>,
}

/// Latency without faults, in microseconds.
const LATENCY_US: (u64, u64) = (100, 2_000);

impl Net {
    pub fn new(size: usize) -> Self {
        let pairs = size * size;
        Self {
            size,
            cuts: vec![0; pairs],
            latest_ns: vec![0; pairs],
            round_trips_ns: vec![0; pairs],
            latency_us: LATENCY_US,
            loss: 0,
            duplicates: 0,
            stragglers: 0,
            rejected: BTreeSet::new(),
            narrow: BTreeMap::new(),
        }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    /// How long a message takes, in nanoseconds; `None` if it never arrives.
    pub fn trip(&self, dice: &mut Dice, from: usize, to: usize) -> Option<u64> {
        let (min_us, max_us) = self.latency_us;
        let trip_ns = match self.round_trip_ns(from, to) {
            0 => dice.within(min_us..=max_us) * MS / 1_000,
            round_trip_ns => round_trip_ns / 2,
        };
        let is_lost = self.is_cut(from, to) || dice.chance(self.loss);
        (!is_lost).then_some(trip_ns)
    }

    /// How much longer a large message takes than a small one, in nanoseconds; `None` if it never arrives.
    pub fn transfer_ns(&self, from: usize, to: usize, bytes: usize) -> Option<u64> {
        match self.narrow.get(&(from, to)) {
            None => Some(0),
            Some(Narrow::DropsLarge) => None,
            Some(Narrow::NsPerByte(ns)) => Some(ns * bytes as u64),
        }
    }

    /// Whether large messages are held up in either direction.
    pub fn is_narrow(&self, a: usize, b: usize) -> bool {
        self.narrow.contains_key(&(a, b)) || self.narrow.contains_key(&(b, a))
    }

    pub fn round_trip_ns(&self, a: usize, b: usize) -> u64 {
        self.round_trips_ns[a * self.size + b]
    }

    pub fn set_round_trip(&mut self, a: usize, b: usize, round_trip_ns: u64) {
        self.round_trips_ns[a * self.size + b] = round_trip_ns;
        self.round_trips_ns[b * self.size + a] = round_trip_ns;
    }

    /// Whether messages pass in both directions.
    pub fn connects(&self, a: usize, b: usize) -> bool {
        a == b || !(self.is_cut(a, b) || self.is_cut(b, a) || self.rejected.contains(&(a, b)))
    }

    /// Whether a request that arrives then arrives before an earlier one.
    pub fn overtakes(&mut self, from: usize, to: usize, at_ns: u64) -> bool {
        let latest_ns = &mut self.latest_ns[from * self.size + to];
        let overtakes = at_ns < *latest_ns;
        *latest_ns = at_ns.max(*latest_ns);
        overtakes
    }

    pub fn is_whole(&self) -> bool {
        self.cuts.iter().all(|cuts| *cuts == 0)
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts[from * self.size + to] > 0
    }

    pub fn cut(&mut self, from: usize, to: usize) {
        self.cuts[from * self.size + to] += 1;
    }

    pub fn join(&mut self, from: usize, to: usize) {
        let cuts = &mut self.cuts[from * self.size + to];
        *cuts = cuts.saturating_sub(1);
    }

    /// The links among some machines work again. Other links stay cut, and lose their random delay and loss.
    pub fn mend_among(&mut self, machines: &[usize]) {
        let faulty = std::mem::replace(self, Self::new(self.size));
        (self.cuts, self.rejected) = (faulty.cuts, faulty.rejected);
        for (from, to) in machines.iter().flat_map(|from| machines.iter().map(move |to| (*from, *to))) {
            self.cuts[from * self.size + to] = 0;
            self.rejected.remove(&(from, to));
        }
    }

    /// Everything works again.
    pub fn mend(&mut self) {
        *self = Self::new(self.size);
    }
}
