//! A priority queue of messages that wait for the send window. It uses no IO or clock.
//!
//! Invariants:
//!
//! 1. Messages of one lane are sent in order. A lower lane has priority, even between the parts of a message.
//! 2. Messages about one backend are sent in order, so a terminate never overtakes its spawn.
//! 3. No part of a message is sent after its deadline.

use super::parts::{LANES, part};
use super::window::Window;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The maximum message size of each priority lane but the last, in bytes.
const LANE_LIMITS: [usize; LANES - 1] = [2 << 10, 8 << 10, 32 << 10, 128 << 10];
/// The link counts as jammed if the peer has not read a large urgent message after this plus a round trip.
const JAM_AFTER: Duration = Duration::from_millis(250);

/// A priority class in the send queue. Lower lanes are sent first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane(u8);

impl Lane {
    /// The highest-priority lane, for small messages and for messages that must stay in order.
    pub const FIRST: Self = Self(0);

    /// Returns the lane for a message of size `bytes` that smaller messages may overtake.
    pub fn of_size(bytes: usize) -> Self {
        Self(LANE_LIMITS.partition_point(|limit| *limit < bytes) as u8)
    }
}

#[derive(Debug, Default)]
pub struct Outgoing {
    /// The message's JSON, followed by a [`holdfast_api::bulk`] payload only if the peer supports parts.
    pub bytes: Vec<u8>,
    /// The requested lane. It is demoted if an earlier message about the same backend waits in a later lane.
    pub lane: Lane,
    /// The backend that the message is about, if it is an action.
    pub backend: Option<String>,
    /// The time after which the message is dropped instead of sent.
    pub deadline: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Frame {
    /// A whole message.
    Text(String),
    /// A binary frame, for [`Parts`](super::Parts).
    Part(Vec<u8>),
    /// A ping. Pass the matching pong to [`SendQueue::pong`].
    Ping(Vec<u8>),
}

#[derive(Debug, Default)]
struct Waiting {
    messages: VecDeque<Outgoing>,
    bytes: usize,
    /// How many bytes of the first message have been sent as parts.
    sent_bytes: usize,
}

impl Waiting {
    fn pop(&mut self) -> Option<Outgoing> {
        self.sent_bytes = 0;
        self.messages.pop_front().inspect(|message| self.bytes -= message.bytes.len())
    }

    fn backends(&self) -> impl Iterator<Item = &str> {
        self.messages.iter().filter_map(|message| message.backend.as_deref())
    }
}

/// The outgoing messages of one socket, except lease renewals, which bypass it. The caller limits its size.
#[derive(Debug, Default)]
pub struct SendQueue {
    lanes: [Waiting; LANES],
    window: Window,
    /// Whether the peer can reassemble messages that are split into parts.
    sends_parts: bool,
    is_first_lane_only: bool,
    wants_ping: bool,
    /// The stream offset at which each unread lower-priority message ends, and the backend that it is about.
    unread: VecDeque<(u64, String)>,
    /// The end offset and send time of each large message that bypassed this queue and is still unread.
    unread_urgent: VecDeque<(u64, Instant)>,
}

impl SendQueue {
    pub fn new(sends_parts: bool) -> Self {
        Self { sends_parts, ..Self::default() }
    }

    pub fn push(&mut self, message: Outgoing) {
        let own = usize::from(message.lane.0);
        let holds_backend = |lane: &usize| {
            message.backend.as_deref().is_some_and(|id| self.lanes[*lane].backends().any(|other| other == id))
        };
        let lane = (own + 1..LANES).rfind(holds_backend).unwrap_or(own);
        self.lanes[lane].bytes += message.bytes.len();
        self.lanes[lane].messages.push_back(message);
    }

    /// Accounts for an urgent message of size `bytes` that bypassed this queue.
    pub fn count_urgent(&mut self, bytes: usize, now: Instant) {
        self.window.count(bytes);
        if Lane::of_size(bytes) > Lane::FIRST {
            self.unread_urgent.push_back((self.window.sent(), now));
            self.wants_ping = true;
        }
    }

    /// Returns whether the peer is late in reading a large message that bypassed this queue: a lease renewal
    /// or its response. Callers should then drop renewal retries, which would only lengthen the backlog.
    pub fn is_jammed(&self, now: Instant) -> bool {
        self.unread_urgent.front().is_some_and(|(_, at)| now >= *at + JAM_AFTER + self.window.round_trip())
    }

    pub fn ping(&mut self) {
        self.wants_ping = true;
    }

    /// Handles a pong, which confirms how far the peer has read.
    pub fn pong(&mut self, payload: &[u8], now: Instant) {
        self.window.pong(payload, now);
        while self.unread.pop_front_if(|(end, _)| *end <= self.window.confirmed()).is_some() {}
        while self.unread_urgent.pop_front_if(|(end, _)| *end <= self.window.confirmed()).is_some() {}
    }

    /// Pauses or resumes sending from all lanes but the highest-priority one.
    pub fn hold_large(&mut self, is_held: bool) {
        self.is_first_lane_only = is_held;
    }

    /// Returns the next frame, if the window allows sending one now.
    pub fn next(&mut self, now: Instant) -> Option<Frame> {
        if std::mem::take(&mut self.wants_ping) || self.window.needs_ping(now) {
            return Some(Frame::Ping(self.window.ping(now)));
        }
        if self.window.is_full(now) { None } else { self.next_past_window(now) }
    }

    /// Returns the next frame even if the window is full, to drain a socket that is about to close.
    pub fn next_past_window(&mut self, now: Instant) -> Option<Frame> {
        let is_late = |message: &Outgoing| message.deadline.is_some_and(|deadline| now >= deadline);
        for waiting in &mut self.lanes {
            while waiting.messages.front().is_some_and(is_late) {
                waiting.pop();
            }
        }
        let open = if self.is_first_lane_only { 1 } else { LANES };
        let (lane, waiting) = (0..).zip(&mut self.lanes[..open]).find(|(_, it)| !it.messages.is_empty())?;
        let bytes = &waiting.messages.front()?.bytes;
        let step = self.window.step(now);
        let is_in_parts = waiting.sent_bytes > 0
            || (self.sends_parts && (bytes.len() > step || str::from_utf8(bytes).is_err()));
        let (frame, backend) = if is_in_parts {
            let (part, end) = part(lane, bytes, waiting.sent_bytes, step);
            self.window.count(part.len());
            waiting.sent_bytes = end;
            (Frame::Part(part), if end == bytes.len() { waiting.pop()?.backend } else { None })
        } else {
            let Outgoing { bytes, backend, .. } = waiting.pop()?;
            self.window.count(bytes.len());
            (Frame::Text(String::from_utf8(bytes).ok()?), backend)
        };
        if lane > 0
            && let Some(backend) = backend
        {
            self.unread.push_back((self.window.sent(), backend));
            self.wants_ping = true;
        }
        Some(frame)
    }

    /// Returns the ids of the backends that have a queued message, or a large one that the peer has not read.
    pub fn underway(&self) -> impl Iterator<Item = &str> {
        self.lanes.iter().flat_map(Waiting::backends).chain(self.unread.iter().map(|(_, id)| id.as_str()))
    }

    /// Returns the number of messages queued in `lane`, and their total size.
    pub fn waiting(&self, lane: Lane) -> (usize, usize) {
        let waiting = &self.lanes[usize::from(lane.0)];
        (waiting.messages.len(), waiting.bytes)
    }

    pub fn waiting_bytes(&self) -> usize {
        self.lanes.iter().map(|waiting| waiting.bytes).sum()
    }

    /// Returns the number of bytes that the peer is known to have read.
    pub fn confirmed_bytes(&self) -> u64 {
        self.window.confirmed()
    }

    pub fn unconfirmed_bytes(&self) -> u64 {
        self.window.sent() - self.window.confirmed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow_control::Parts;

    const SPAWN_BYTES: usize = 240 * 1024;

    /// A message that begins with `name`, about the backend that is its first letter.
    fn action(name: &str, bytes: usize) -> Outgoing {
        let text = name.to_owned() + &" ".repeat(bytes);
        Outgoing {
            bytes: text.into_bytes(),
            lane: Lane::of_size(bytes),
            backend: Some(name[..1].to_owned()),
            deadline: None,
        }
    }

    /// A link with an endless buffer.
    struct Link {
        queue: SendQueue,
        parts: Parts,
        bytes_per_second: f64,
        round_trip: Duration,
        now: Instant,
        /// When the buffer will be empty.
        free_at: Instant,
        pongs: VecDeque<(Instant, Vec<u8>)>,
        arrived: Vec<String>,
        /// The longest time for which a renewal would have waited in the buffer.
        longest_wait: Duration,
    }

    impl Link {
        fn new(kbit: u32, round_trip_ms: u64, sends_parts: bool) -> Self {
            let mut queue = SendQueue::new(sends_parts);
            let now = Instant::now();
            queue.ping();
            Self {
                queue,
                parts: Parts::new(2 * SPAWN_BYTES),
                bytes_per_second: f64::from(kbit) * 125.0,
                round_trip: Duration::from_millis(round_trip_ms),
                now,
                free_at: now,
                pongs: VecDeque::new(),
                arrived: Vec::new(),
                longest_wait: Duration::ZERO,
            }
        }

        /// Sends what may be sent, and waits for the next pong. False if none will come.
        fn step(&mut self) -> bool {
            while let Some(frame) = self.queue.next(self.now) {
                let bytes = match &frame {
                    Frame::Text(text) => text.len(),
                    Frame::Part(bytes) | Frame::Ping(bytes) => bytes.len(),
                };
                let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second);
                self.free_at = self.free_at.max(self.now) + takes;
                self.longest_wait = self.longest_wait.max(self.free_at - self.now);
                match frame {
                    Frame::Text(text) => self.arrived.push(text),
                    Frame::Part(part) => self
                        .arrived
                        .extend(self.parts.join(&part).unwrap().map(|it| String::from_utf8(it).unwrap())),
                    Frame::Ping(payload) => self.pongs.push_back((self.free_at + self.round_trip, payload)),
                }
            }
            let Some((at, payload)) = self.pongs.pop_front() else { return false };
            self.now = at;
            self.queue.pong(&payload, at);
            true
        }

        fn names_at_end(&mut self) -> Vec<&str> {
            while self.step() {}
            self.arrived.iter().map(|text| text.trim_end()).collect()
        }
    }

    #[test]
    fn little_is_in_front_of_a_renewal_and_the_link_is_still_used() {
        for (kbit, round_trip_ms, wait_ms_max, seconds_max) in [
            (32, 1, 1_400, 630.0),
            (64, 500, 1_600, 315.0),
            (512, 1, 300, 40.0),
            (100_000, 50, 50, 2.0),
            (100_000, 500, 50, 9.0),
        ] {
            let mut link = Link::new(kbit, round_trip_ms, true);
            let began = link.now;
            for name in "abcdefghij".chars() {
                link.queue.push(action(&name.to_string(), SPAWN_BYTES));
            }
            assert_eq!(link.names_at_end().concat(), "abcdefghij");
            let wait_ms = link.longest_wait.as_millis();
            let seconds = (link.now - began).as_secs_f64();
            assert!(wait_ms <= wait_ms_max && seconds <= seconds_max, "{kbit}: {wait_ms} ms, {seconds} s");
        }
    }

    #[test]
    fn smaller_actions_overtake_except_for_the_same_backend() {
        for (sends_parts, order) in [
            (true, ["d-end", "c-spawn", "a-spawn", "b-spawn", "b-end"]),
            (false, ["a-spawn", "d-end", "c-spawn", "b-spawn", "b-end"]),
        ] {
            let mut link = Link::new(512, 1, sends_parts);
            link.queue.push(action("a-spawn", SPAWN_BYTES));
            link.queue.push(action("b-spawn", SPAWN_BYTES));
            link.step();
            for (name, bytes) in [("b-end", 100), ("c-spawn", 20_000), ("d-end", 100)] {
                link.queue.push(action(name, bytes));
            }
            assert_eq!(link.names_at_end(), order);
        }
    }

    #[test]
    fn only_a_large_renewal_that_stays_unread_jams_the_link() {
        let mut link = Link::new(512, 1, true);
        let later = link.now + 2 * JAM_AFTER;
        link.queue.count_urgent(100, link.now);
        assert!(!link.queue.is_jammed(later));
        link.queue.count_urgent(5_000, link.now);
        assert!(!link.queue.is_jammed(link.now) && link.queue.is_jammed(later));
        link.step();
        assert!(!link.queue.is_jammed(later));
    }

    #[test]
    fn a_spawn_is_abandoned_at_its_deadline() {
        let mut link = Link::new(512, 1, true);
        let deadline = Some(link.now + Duration::from_secs(1));
        for name in ["a", "b"] {
            link.queue.push(Outgoing { deadline, ..action(name, SPAWN_BYTES) });
        }
        link.queue.push(action("c", SPAWN_BYTES));
        assert_eq!(link.names_at_end(), ["c"]);
        assert_eq!(link.queue.waiting_bytes(), 0);
    }

    #[test]
    fn a_large_message_is_underway_until_a_true_pong_confirms_it() {
        let mut link = Link::new(512, 1, false);
        link.queue.hold_large(true);
        link.queue.push(action("a", SPAWN_BYTES));
        link.queue.push(action("b", 100));
        assert_eq!(link.names_at_end(), ["b"]);
        link.queue.hold_large(false);
        assert!(matches!(link.queue.next(link.now), Some(Frame::Text(_))));
        for unasked in [&[][..], &[0xff; 8], b"hello"] {
            link.queue.pong(unasked, link.now);
        }
        assert!(link.queue.underway().eq(["a"]));
        link.step();
        assert_eq!(link.queue.underway().count(), 0);
    }
}
