//! What the way from one host to another does to packets.

use std::collections::BTreeMap;

/// The way in one direction. The default delivers everything at once.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Line {
    /// Nothing arrives.
    pub is_cut: bool,
    /// Share of packets that are lost, from 0 to 1.
    pub loss: f64,
    /// Delay of each packet, in milliseconds.
    pub delay_ms: u32,
    /// The delay is longer or shorter by up to this, at random, so packets overtake each other.
    pub jitter_ms: u32,
    /// Bits that pass in a second; no limit if absent.
    pub bits_per_s: Option<u32>,
    /// Small packets are exempt from that limit, much as fair queueing lets them overtake.
    pub is_fair: bool,
    /// Larger IP packets are lost, and no one tells the sender; no limit if absent.
    pub packet_bytes_max: Option<u32>,
}

impl Line {
    /// Nothing arrives.
    pub const CUT: Self = Self {
        is_cut: true,
        loss: 0.0,
        delay_ms: 0,
        jitter_ms: 0,
        bits_per_s: None,
        is_fair: false,
        packet_bytes_max: None,
    };

    /// Both faults on one line.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            is_cut: self.is_cut || other.is_cut,
            loss: 1.0 - (1.0 - self.loss) * (1.0 - other.loss),
            delay_ms: self.delay_ms + other.delay_ms,
            jitter_ms: self.jitter_ms + other.jitter_ms,
            bits_per_s: self.bits_per_s.into_iter().chain(other.bits_per_s).min(),
            is_fair: self.is_fair || other.is_fair,
            packet_bytes_max: self.packet_bytes_max.into_iter().chain(other.packet_bytes_max).min(),
        }
    }
}

/// The faulty lines, by the places of sender and receiver.
pub type Lines = BTreeMap<(usize, usize), Line>;
