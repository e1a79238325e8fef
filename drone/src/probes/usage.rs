//! Decides which of a backend's connections count as use. Does no IO.
//!
//! The drone's liveness probes do not count. `docker-proxy` hides their source ports, so they are matched by
//! time: each probe accounts for at most one socket that opened or closed during it.

use holdfast_agent::PortActivity;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long a stalled connection keeps a backend in use. Its client may be waiting, or may be long gone.
const STALLED_MAX: Duration = Duration::from_secs(60);
/// How long a scan that found connections is reused, since the kernel's TCP counters miss some changes.
const REUSE_MAX: Duration = Duration::from_secs(30);
/// A connection closed within this time before a scan shows that the backend is in use.
const JUST_CLOSED_MS: u64 = 2_000;
/// How long after the drone closes a probe's connection the backend may still see it as open.
const PROBE_LAG: Duration = Duration::from_millis(500);
/// Precision of the connection ages in the kernel's TCP tables.
const AGE_PRECISION: Duration = Duration::from_millis(20);
/// Probes to remember: enough to cover the minute for which the kernel lists a closed connection.
const PROBES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    /// The connection is open. The number identifies it from scan to scan.
    Open(u64),
    /// A connection on which the backend has nothing to send, and the client has closed its side or waits for
    /// the backend to read. The number identifies it, and changes when the backend reads or writes.
    Stalled(u64),
    /// The connection is being opened, or the backend has closed it and the client has not yet.
    Changing,
    Closed {
        ago_ms: u64,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct Probe {
    /// The time just before the drone opened the probe's connection.
    pub begun: Instant,
    /// When the drone closed its side of the probe's connection.
    ended: Option<Instant>,
    /// True if the backend also closed the probe's connection. Otherwise its socket may linger in scans.
    is_closed: bool,
}

impl Probe {
    /// Returns true if the backend may have seen this probe's connection open at `at` or later.
    fn lasted_until(&self, at: Instant) -> bool {
        self.ended.is_none_or(|ended| ended + PROBE_LAG >= at)
    }
}

/// One backend's total number of probes and its most recent probes, newest first.
#[derive(Debug, Default)]
pub struct ProbeLog(Mutex<(u64, VecDeque<Probe>)>);

impl ProbeLog {
    pub fn begin(&self) {
        let (count, recent) = &mut *self.0.lock();
        *count += 1;
        recent.push_front(Probe { begun: Instant::now(), ended: None, is_closed: false });
        recent.truncate(PROBES_MAX);
    }

    /// Records the end of the latest probe. `is_closed` is true if the backend closed its side too.
    pub fn end(&self, is_closed: bool) {
        if let Some(probe) = self.0.lock().1.front_mut() {
            (probe.ended, probe.is_closed) = (Some(Instant::now()), is_closed);
        }
    }

    pub fn count(&self) -> u64 {
        self.0.lock().0
    }

    pub fn recent(&self) -> Vec<Probe> {
        self.0.lock().1.iter().copied().collect()
    }
}

/// Removes the first probe that matches `fits`, and returns true if there was one.
fn take(probes: &mut Vec<&Probe>, fits: impl Fn(&Probe) -> bool) -> bool {
    probes.iter().position(|probe| fits(probe)).map(|at| probes.remove(at)).is_some()
}

/// One backend's connection state, carried from scan to scan.
#[derive(Debug, Default)]
pub struct Usage {
    /// When the last scan of the kernel's TCP tables began.
    pub scanned_at: Option<Instant>,
    /// The time at which each connection of the last scan was first seen, by connection id. `None` marks a
    /// stalled connection that a probe left behind.
    first_seen: HashMap<u64, Option<Instant>>,
    seen: PortActivity,
    /// When to scan the TCP tables again even if the TCP counters show no change.
    rescan_at: Option<Instant>,
}

impl Usage {
    /// Reuses the last scan when the TCP counters show no change. Returns `None` if a scan is due anyway.
    pub fn unchanged(&self, now: Instant) -> Option<PortActivity> {
        self.rescan_at
            .is_none_or(|at| now < at)
            .then_some(PortActivity { open: self.seen.open, closed_ago_ms: None })
    }

    /// Estimates the activity without a scan: a backend that a recent scan found in use is assumed to be so
    /// still. For any other returns `None`: changed TCP counters prove no use, as outgoing connections count.
    pub fn still_in_use(&self, now: Instant) -> Option<PortActivity> {
        let was_in_use = self.seen.open > 0 || self.seen.closed_ago_ms.is_some_and(|ms| ms < JUST_CLOSED_MS);
        let is_recent = self.scanned_at.is_some_and(|at| now < at + REUSE_MAX);
        (was_in_use && is_recent).then_some(PortActivity { closed_ago_ms: Some(0), ..self.seen })
    }

    /// Records the `sockets` of a scan that ran in `during`, and returns the activity not caused by `probes`.
    pub fn scanned(&mut self, sockets: &[Socket], during: &Range<Instant>, probes: &[Probe]) -> PortActivity {
        let now = during.end;
        let before = std::mem::take(&mut self.first_seen);
        let last_scan = self.scanned_at.replace(during.start);
        let mut in_flight: Vec<_> = probes.iter().filter(|probe| probe.lasted_until(during.start)).collect();
        let is_abandoned =
            |probe: &&Probe| !probe.is_closed && last_scan.is_none_or(|at| probe.lasted_until(at));
        let mut abandoned: Vec<_> = probes.iter().filter(is_abandoned).collect();
        let mut open = 0;
        let mut is_certain = true;
        let mut ages_ms = Vec::new();
        for socket in sockets {
            match *socket {
                Socket::Open(id) => {
                    let first = before.get(&id).copied().flatten().unwrap_or(now);
                    self.first_seen.insert(id, Some(first));
                    let is_probe = take(&mut in_flight, |probe| probe.begun <= first);
                    open += u64::from(!is_probe);
                    // Probes are matched only by time, so this socket may really be a user's. Rescan soon.
                    is_certain &= !is_probe;
                }
                Socket::Stalled(id) => {
                    let first =
                        before.get(&id).copied().unwrap_or_else(|| abandoned.pop().is_none().then_some(now));
                    self.first_seen.insert(id, first);
                    open += u64::from(first.is_some_and(|first| now < first + STALLED_MAX));
                }
                Socket::Changing => is_certain = false,
                Socket::Closed { ago_ms } => ages_ms.push(ago_ms),
            }
        }
        ages_ms.sort_unstable();
        let mut unmatched: Vec<_> = probes.iter().collect();
        let closed_ago_ms = ages_ms.into_iter().find(|ago_ms| {
            let ago = Duration::from_millis(*ago_ms);
            let earliest = during.start.checked_sub(ago);
            !take(&mut unmatched, |probe| {
                probe.begun + ago <= now + AGE_PRECISION && earliest.is_none_or(|at| probe.lasted_until(at))
            })
        });
        self.seen = PortActivity { open, closed_ago_ms };
        self.rescan_at =
            if is_certain { (!self.first_seen.is_empty()).then(|| now + REUSE_MAX) } else { Some(now) };
        self.seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Socket::{Closed, Open, Stalled};

    /// A backend whose moments are milliseconds since its start.
    struct Backend {
        start: Instant,
        usage: Usage,
        probes: Vec<Probe>,
    }

    impl Backend {
        fn new() -> Self {
            Self { start: Instant::now(), usage: Usage::default(), probes: Vec::new() }
        }

        fn at(&self, ms: u64) -> Instant {
            self.start + Duration::from_millis(ms)
        }

        fn probe(&mut self, ms: Range<u64>, is_closed: bool) {
            self.probes
                .insert(0, Probe { begun: self.at(ms.start), ended: Some(self.at(ms.end)), is_closed });
        }

        fn scan(&mut self, ms: u64, sockets: &[Socket]) -> PortActivity {
            self.usage.scanned(sockets, &(self.at(ms)..self.at(ms + 10)), &self.probes)
        }

        fn reuses(&self, ms: u64) -> Option<u64> {
            self.usage.unchanged(self.at(ms)).map(|seen| seen.open)
        }
    }

    #[test]
    fn a_stalled_connection_counts_for_a_minute_from_its_last_progress() {
        let mut backend = Backend::new();
        let open = [0, 59_000, 60_000, 600_000].map(|ms| backend.scan(ms, &[Stalled(1), Open(2)]).open);
        assert_eq!(open, [2, 2, 1, 1]);
        // The backend has read from it.
        assert_eq!([601_000, 661_000].map(|ms| backend.scan(ms, &[Stalled(3)]).open), [1, 0]);
    }

    #[test]
    fn a_probe_in_flight_hides_no_connection_that_is_older_or_outlasts_it() {
        let mut backend = Backend::new();
        assert_eq!(backend.scan(0, &[Open(1)]).open, 1);
        backend.probe(900..3_000, true);
        assert_eq!(backend.scan(1_000, &[Open(1)]).open, 1, "the probe has not arrived yet");
        assert_eq!(backend.scan(2_000, &[Open(1), Open(2), Open(3)]).open, 2);
        assert_eq!(backend.scan(3_000, &[Open(2)]).open, 0);
        assert_eq!(backend.reuses(3_100), None);
        assert_eq!(backend.scan(4_000, &[Open(2)]).open, 1);
    }

    #[test]
    fn each_probe_accounts_for_one_closed_connection_of_its_time() {
        let mut backend = Backend::new();
        (1..=3).for_each(|second| backend.probe(second * 1_000..second * 1_000 + 5, true));
        let mut closed = |ages: &[u64]| {
            let sockets: Vec<_> = ages.iter().map(|ago_ms| Closed { ago_ms: *ago_ms }).collect();
            backend.scan(4_000, &sockets).closed_ago_ms
        };
        assert_eq!(closed(&[3_000, 1_000, 2_000]), None);
        assert_eq!(closed(&[1_200, 2_000]), Some(1_200), "between two probes");
        assert_eq!(closed(&[1_000, 2_000, 2_000, 3_000]), Some(2_000), "together with a probe");
    }

    #[test]
    fn what_a_hung_backend_keeps_of_a_probe_never_counts() {
        let mut backend = Backend::new();
        backend.probe(0..1_000, false);
        assert_eq!([2_000, 3_000].map(|ms| backend.scan(ms, &[Stalled(1)]).open), [0, 0]);
        backend.probe(3_500..3_510, true);
        assert_eq!(backend.scan(4_000, &[Stalled(1), Stalled(2)]).open, 1, "a client that has half-closed");
    }

    #[test]
    fn a_scan_is_reused_forever_only_if_it_found_no_connection() {
        let mut backend = Backend::new();
        backend.scan(0, &[Closed { ago_ms: 5 }]);
        assert_eq!(backend.reuses(1_000_000), Some(0));
        backend.scan(1_000_000, &[Open(1)]);
        assert_eq!([1_029_000, 1_031_000].map(|ms| backend.reuses(ms)), [Some(1), None]);
        backend.scan(2_000_000, &[Socket::Changing]);
        assert_eq!(backend.reuses(2_001_000), None);
    }

    #[test]
    fn only_a_backend_that_was_lately_in_use_can_do_without_a_scan() {
        let at = Instant::now();
        let assumed = |sockets: &[Socket], later: Duration| {
            let mut usage = Usage::default();
            usage.scanned(sockets, &(at..at), &[]);
            usage.still_in_use(at + later).map(|seen| (seen.open, seen.closed_ago_ms))
        };
        let soon = Duration::from_secs(1);
        assert_eq!(assumed(&[Open(1)], soon), Some((1, Some(0))));
        assert_eq!(assumed(&[Closed { ago_ms: 500 }], soon), Some((0, Some(0))));
        assert_eq!(assumed(&[Closed { ago_ms: 20_000 }], soon), None);
        assert_eq!(assumed(&[], soon), None);
        assert_eq!(assumed(&[Open(1)], REUSE_MAX), None);
    }
}
