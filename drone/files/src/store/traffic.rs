//! Admission control and stall detection for the transfers on one link, based on their progress.
//!
//! Transfers on a slow link can starve each other for many seconds, and a controller queues some behind
//! others. So a transfer does not count as stalled while a slow one that began before or with it makes
//! progress. The progress of later transfers is ignored, so a stalled transfer still times out eventually.

use crate::store::objects::ObjectName;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A transfer below this size is never queued.
const SMALL_BYTES: u64 = 32 << 10;
/// Transfers up to this size have their own queues, so that small saves do not wait behind large packs.
const MEDIUM_BYTES_MAX: u64 = 512 << 10;
/// The bandwidth to allow per transfer. The link's measured rate divided by this sets the concurrency.
const SHARE_BYTES_PER_SECOND: u64 = 128 << 10;
/// Extra concurrent transfers, which keep the link busy while others wait for a response.
const SPARE_TRANSFERS: usize = 2;
/// The initial limit on concurrent large transfers, until the link's rate has been measured. One save alone
/// never reaches it, since the memory that a save may use holds fewer packs.
const FIRST_LIMIT: usize = 8;
/// A transfer that has been moving data for this long counts as limited by the link.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// A longer gap in progress is left out of a transfer's measured time, since the server may be the cause.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Transfers that begin within this interval may reach the server in any order.
const REORDER_WINDOW: Duration = Duration::from_secs(1);
/// A transfer without progress for this long stops counting against the concurrency limit.
const IDLE_AFTER: Duration = Duration::from_secs(3);
const ADVANCING_MAX: Duration = Duration::from_secs(10);
/// An upload's timeout grows by the time that its bytes take at this rate. A slow upload may show no
/// progress, since a proxy may acknowledge all data before forwarding it.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 8 << 10;
/// How long the peer may leave the socket's backlog unacknowledged.
const UNDELIVERED_TIMEOUT: Duration = Duration::from_secs(30);
/// A transfer fails as too slow after running for this long, plus a millisecond per byte transferred.
const TRICKLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Payload {
    Small,
    Upload(u64),
    Download(u64),
}

impl Payload {
    /// Classifies a read. Manifests always count as small, since most are, and a start waits for them.
    pub fn of_read(object: &str, range: Option<&Range<u64>>) -> Self {
        if ObjectName::parse(object).is_none_or(|object| object.part == 0) {
            return Self::Small;
        }
        Self::Download(range.map_or(u64::MAX, |range| range.end.saturating_sub(range.start)))
    }

    /// Returns an index into [`Traffic::queues`]. Packs have separate queues, so they delay no small save.
    fn queue(self) -> Option<usize> {
        let (first, bytes) = match self {
            Self::Small => return None,
            Self::Upload(bytes) => (0, bytes),
            Self::Download(bytes) => (2, bytes),
        };
        (bytes >= SMALL_BYTES).then_some(first + usize::from(bytes > MEDIUM_BYTES_MAX))
    }
}

#[derive(Debug)]
struct Queue {
    limit: usize,
    bytes: u64,
}

#[derive(Debug)]
struct Flow {
    queue: Option<usize>,
    began: Instant,
    queue_bytes_before: u64,
    bytes: u64,
    first_moved_at: Option<Instant>,
    moved_at: Instant,
    moving_time: Duration,
    /// When this transfer last made progress, or another transfer that it may be queued behind did.
    alive_at: Instant,
    advancing_until: Instant,
}

/// One attempt's wait for a response, or for the next part of its body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wait {
    pub since: Instant,
    pub timeout: Duration,
    pub upload_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Stall {
    #[error("no response for {} s", .0.as_secs())]
    Silent(Duration),
    #[error("it has accepted no data for {} s", UNDELIVERED_TIMEOUT.as_secs())]
    Undelivered,
    #[error("the transfer has moved less than 1 kB/s")]
    Trickle,
}

#[derive(Debug)]
pub(crate) struct Traffic {
    queues: [Queue; 4],
    last_id: u64,
    /// The queue index of each waiting transfer, by id.
    waiting: BTreeMap<u64, usize>,
    running: BTreeMap<u64, Flow>,
}

impl Default for Traffic {
    fn default() -> Self {
        let queues =
            [usize::MAX, FIRST_LIMIT, usize::MAX, FIRST_LIMIT].map(|limit| Queue { limit, bytes: 0 });
        Self { queues, last_id: 0, waiting: BTreeMap::new(), running: BTreeMap::new() }
    }
}

impl Traffic {
    /// Registers a transfer and returns its id. Unless it is small, it waits for [`Self::admit`].
    pub fn add(&mut self, payload: Payload, now: Instant) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        if let Some(queue) = payload.queue() {
            self.waiting.insert(id, queue);
        } else {
            self.begin(id, None, now);
        }
        id
    }

    pub fn remove(&mut self, id: u64) {
        self.waiting.remove(&id);
        self.running.remove(&id);
    }

    /// Starts waiting transfers in order, up to each queue's limit. Returns true if any has started.
    pub fn admit(&mut self, now: Instant) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        let mut room = self.queues.each_ref().map(|queue| queue.limit);
        let active = self.running.values().filter(|flow| now - flow.alive_at < IDLE_AFTER);
        for queue in active.filter_map(|flow| flow.queue) {
            room[queue] = room[queue].saturating_sub(1);
        }
        let mut admitted = Vec::new();
        for (&id, &queue) in &self.waiting {
            if room[queue] > 0 {
                room[queue] -= 1;
                admitted.push((id, queue));
            }
        }
        for &(id, queue) in &admitted {
            self.waiting.remove(&id);
            self.begin(id, Some(queue), now);
        }
        !admitted.is_empty()
    }

    fn begin(&mut self, id: u64, queue: Option<usize>, now: Instant) {
        let flow = Flow {
            queue,
            began: now,
            queue_bytes_before: queue.map_or(0, |queue| self.queues[queue].bytes),
            bytes: 0,
            first_moved_at: None,
            moved_at: now,
            moving_time: Duration::ZERO,
            alive_at: now,
            advancing_until: now,
        };
        self.running.insert(id, flow);
    }

    pub fn is_waiting(&self, id: u64) -> bool {
        self.waiting.contains_key(&id)
    }

    pub fn note_progress(&mut self, id: u64, bytes: u64, now: Instant) {
        let Some(flow) = self.running.get_mut(&id) else { return };
        flow.bytes += bytes;
        if flow.first_moved_at.is_some() && now - flow.moved_at < PAUSE_MAX {
            flow.moving_time += now - flow.moved_at;
        }
        flow.first_moved_at.get_or_insert(now);
        flow.moved_at = now;
        if let Some(queue) = flow.queue {
            self.queues[queue].bytes += bytes;
        }
        let moving_time = flow.moving_time;
        let began = flow.began;
        for (&other_id, other) in &mut self.running {
            let is_behind = moving_time >= SLOW_AFTER && other.began + REORDER_WINDOW >= began;
            if other_id == id || is_behind {
                other.alive_at = now;
            }
            if other_id == id || (is_behind && other.queue.is_some()) {
                other.advancing_until = other.advancing_until.max(now + moving_time.min(ADVANCING_MAX));
            }
        }
    }

    /// Adapts the queue's limit to its throughput during the finished transfer `id` of size `bytes`. Only
    /// time spent moving data can lower the limit, since a slow server does not imply a slow link.
    pub fn note_success(&mut self, id: u64, bytes: u64, now: Instant) {
        let Some(flow) = self.running.get(&id) else { return };
        let Some(queue) = flow.queue else { return };
        let queue = &mut self.queues[queue];
        queue.bytes += bytes.saturating_sub(flow.bytes);
        let moved = queue.bytes - flow.queue_bytes_before;
        let limit_for = |time: Duration| {
            let shares = moved as f64 / time.as_secs_f64().max(0.001) / SHARE_BYTES_PER_SECOND as f64;
            (shares as usize).saturating_add(SPARE_TRANSFERS)
        };
        queue.limit = queue.limit.max(limit_for(now - flow.began));
        if flow.moving_time >= SLOW_AFTER {
            queue.limit = queue.limit.min(limit_for(flow.moving_time));
        }
    }

    /// Returns when a transfer last made progress, to detect stalls. Unless it is small, the progress of
    /// transfers that it may be queued behind counts too.
    pub fn quiet_since(&self, id: u64) -> Option<Instant> {
        self.running.get(&id).map(|flow| if flow.queue.is_some() { flow.alive_at } else { flow.moved_at })
    }

    /// Returns true if a transfer has moved data recently, so that switching servers would waste progress.
    /// The longer it has been moving, the longer it may pause.
    pub fn is_advancing(&self, id: u64, now: Instant) -> bool {
        self.running.get(&id).is_some_and(|flow| now < flow.advancing_until)
    }

    pub fn is_congested(&self, now: Instant) -> bool {
        self.running.values().any(|flow| flow.moving_time >= SLOW_AFTER && now - flow.moved_at < IDLE_AFTER)
    }

    /// Checks a transfer for a stall. `has_backlog` means that the socket holds unacknowledged bytes.
    pub fn stall(&self, id: u64, wait: Wait, has_backlog: bool, now: Instant) -> Option<Stall> {
        let flow = self.running.get(&id)?;
        let quiet = now - flow.alive_at.max(wait.since);
        let limit = wait.timeout + Duration::from_secs(wait.upload_bytes / UPLOAD_BYTES_PER_SECOND_MIN);
        let has_had_its_time = now - wait.since >= limit;
        let earned = TRICKLE_TIMEOUT + Duration::from_millis(flow.bytes);
        let is_trickling = flow.first_moved_at.is_some_and(|first| flow.moved_at - first >= earned);
        if has_had_its_time && quiet >= wait.timeout {
            Some(Stall::Silent(limit))
        } else if has_backlog && quiet >= UNDELIVERED_TIMEOUT {
            Some(Stall::Undelivered)
        } else {
            is_trickling.then_some(Stall::Trickle)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACK: u64 = 4 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    fn add(traffic: &mut Traffic, count: usize, payload: Payload, now: Instant) -> Vec<u64> {
        let ids = (0..count).map(|_| traffic.add(payload, now)).collect();
        traffic.admit(now);
        ids
    }

    #[test]
    fn packs_hold_up_neither_smaller_transfers_nor_the_other_direction() {
        let mut traffic = Traffic::default();
        let now = Instant::now();
        add(&mut traffic, 32, Payload::Upload(PACK), now);
        add(&mut traffic, 64, Payload::Upload(100_000), now);
        add(&mut traffic, FIRST_LIMIT, Payload::Download(PACK), now);
        let manifest = format!("{0:020}-{0:020}-{0:020}", 1);
        add(&mut traffic, 32, Payload::of_read(&manifest, Some(&(0..PACK))), now);
        assert_eq!(traffic.waiting.len(), 32 - FIRST_LIMIT);
        let pack = add(&mut traffic, 1, Payload::of_read(&format!("{manifest}.1"), None), now)[0];
        assert!(traffic.is_waiting(pack));
    }

    #[test]
    fn a_slow_server_does_not_lower_the_limit_and_a_silent_one_does_not_hold_up_the_queue() {
        let mut traffic = Traffic::default();
        let began = Instant::now();
        let ids = add(&mut traffic, 2 * FIRST_LIMIT, Payload::Upload(PACK), began);
        assert!(!traffic.admit(began + SECOND));
        assert!(traffic.admit(began + IDLE_AFTER) && traffic.waiting.is_empty());
        traffic.note_progress(ids[0], PACK, began + SECOND);
        traffic.note_progress(ids[0], PACK, began + 59 * SECOND);
        traffic.note_success(ids[0], PACK, began + 60 * SECOND);
        assert_eq!(traffic.queues[1].limit, FIRST_LIMIT);
    }

    #[test]
    fn a_transfer_waits_for_earlier_slow_ones_but_not_for_later_ones() {
        let mut traffic = Traffic::default();
        let began = Instant::now();
        let earlier = add(&mut traffic, 1, Payload::Download(PACK), began)[0];
        let then = began + 2 * REORDER_WINDOW;
        let pair = add(&mut traffic, 2, Payload::Download(PACK), then);
        let small = add(&mut traffic, 1, Payload::Small, then)[0];
        (1..=60).for_each(|second| traffic.note_progress(pair[1], 50_000, then + second * SECOND));
        let now = then + 60 * SECOND;
        let wait = Wait { since: then, timeout: 15 * SECOND, upload_bytes: 0 };
        assert_eq!(traffic.stall(pair[0], wait, false, now), None);
        assert_eq!(traffic.stall(earlier, wait, false, now), Some(Stall::Silent(wait.timeout)));
        assert_eq!(
            traffic.stall(pair[0], wait, false, now + wait.timeout),
            Some(Stall::Silent(wait.timeout))
        );
        assert!(traffic.is_advancing(pair[0], now) && !traffic.is_advancing(pair[0], now + ADVANCING_MAX));
        assert!(!traffic.is_advancing(small, now));
        assert_eq!(traffic.quiet_since(small), Some(then));
    }

    #[test]
    fn a_trickle_is_given_up() {
        let mut traffic = Traffic::default();
        let began = Instant::now();
        let id = add(&mut traffic, 1, Payload::Download(PACK), began)[0];
        let wait = Wait { since: began, timeout: 15 * SECOND, upload_bytes: 0 };
        let given_up = (1..3_600).find_map(|second| {
            traffic.note_progress(id, 1, began + second * SECOND);
            Some((second, traffic.stall(id, wait, false, began + second * SECOND)?))
        });
        assert_eq!(given_up, Some((602, Stall::Trickle)));
    }
}
