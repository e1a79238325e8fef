//! A send window, sized by the link's recent throughput so that a renewal never queues for long.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The window of an idle or very slow link, in bytes: half a second at 64 kbit/s.
const BYTES_MIN: u64 = 4 * 1024;
/// The largest window. It bounds the bytes ahead of a renewal if a fast link suddenly slows down.
const BYTES_MAX: u64 = 256 * 1024;
/// The target queueing delay. The window covers this time plus two round trips at the measured rate.
const DELAY: Duration = Duration::from_millis(200);
/// Caps the measured round trip, since a longer one indicates queueing and must not enlarge the window.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
const RATE_SPAN: Duration = Duration::from_secs(1);

/// The send window of one socket. Positions are byte offsets from the start of the session.
#[derive(Debug, Default)]
pub(super) struct Window {
    sent: u64,
    /// The number of bytes that had been sent as of the latest ping.
    pinged: u64,
    /// The number of sent bytes that the other side is known to have read.
    confirmed: u64,
    /// The position and send time of the ping whose round trip is being measured.
    timed: Option<(u64, Instant)>,
    shortest_round_trip: Option<Duration>,
    /// Samples of throughput: each recent pong's arrival time, and the bytes confirmed before that pong.
    pongs: VecDeque<(Instant, u64)>,
}

impl Window {
    pub(super) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    pub(super) fn count(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.shortest_round_trip.unwrap_or_default().min(ROUND_TRIP_MAX)
    }

    fn size(&self, now: Instant) -> u64 {
        let oldest = self.pongs.iter().find(|(at, _)| now.saturating_duration_since(*at) < RATE_SPAN);
        let delivered = oldest.map_or(0, |(_, before)| self.confirmed - before);
        let time = DELAY + 2 * self.round_trip();
        ((delivered as f64 * time.div_duration_f64(RATE_SPAN)) as u64).clamp(BYTES_MIN, BYTES_MAX)
    }

    /// Returns the size of the parts that large messages are split into, and the bytes between two pings.
    pub(super) fn step(&self, now: Instant) -> usize {
        (self.size(now) / 4) as usize
    }

    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.sent - self.confirmed >= self.size(now)
    }

    pub(super) fn needs_ping(&self, now: Instant) -> bool {
        self.sent - self.pinged >= self.step(now) as u64
    }

    /// Returns the next ping's payload: the bytes sent so far. Pings count too, so each payload is unique.
    pub(super) fn ping(&mut self, now: Instant) -> Vec<u8> {
        self.count(size_of::<u64>());
        self.pinged = self.sent;
        self.timed.get_or_insert((self.sent, now));
        self.sent.to_be_bytes().to_vec()
    }

    /// Advances `confirmed` to the position in a pong. The peer may skip pings, or send unsolicited pongs.
    pub(super) fn pong(&mut self, payload: &[u8], now: Instant) {
        let position = payload.try_into().map_or(0, u64::from_be_bytes);
        if position <= self.confirmed || position > self.pinged {
            return;
        }
        if let Some((_, since)) = self.timed.take_if(|(timed, _)| *timed <= position) {
            let took = now.saturating_duration_since(since);
            self.shortest_round_trip = Some(self.shortest_round_trip.map_or(took, |known| known.min(took)));
        }
        while self.pongs.pop_front_if(|(at, _)| now.saturating_duration_since(*at) >= RATE_SPAN).is_some() {}
        self.pongs.push_back((now, self.confirmed));
        self.confirmed = position;
    }
}
