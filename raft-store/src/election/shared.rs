//! What the election's task shares with the rest of a replica.

use super::failure_detector::{Links, Peers};
use super::pulse::{Pulse, Role};
use super::timing::Timing;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Where a member stands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    pub role: Role,
    /// This member while it leads, or the one that it follows.
    pub leader: Option<u64>,
    /// The members that are not silent.
    pub heard: Vec<u64>,
}

pub struct Election {
    pub me: u64,
    pub timing: Timing,
    /// Reads `CLOCK_BOOTTIME`, in milliseconds.
    boot_ms: fn() -> u64,
    peers: Mutex<Peers>,
    /// This member's last pulse.
    own: Mutex<Pulse>,
    /// Wakes the task.
    pub(super) news: Notify,
    pub(super) outlook: watch::Sender<Outlook>,
    /// Hand-overs in progress.
    hand_overs: AtomicUsize,
}

/// While one exists, the leader appends no proposals.
pub struct WritePause<'a>(&'a Election);

impl Drop for WritePause<'_> {
    fn drop(&mut self) {
        self.0.hand_overs.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Election {
    /// For member `me`, whose disk was started `start` times.
    pub fn new(me: u64, start: u64, timing: Timing, boot_ms: fn() -> u64) -> Self {
        Self {
            me,
            timing,
            boot_ms,
            peers: Mutex::new(Peers::new(timing)),
            own: Mutex::new(Pulse { number: (start, 0), ..Pulse::default() }),
            news: Notify::new(),
            outlook: watch::Sender::default(),
            hand_overs: AtomicUsize::new(0),
        }
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_millis((self.boot_ms)())
    }

    pub(super) fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock()
    }

    pub(super) fn own(&self) -> MutexGuard<'_, Pulse> {
        self.own.lock()
    }

    pub(super) fn hear(&self, from: u64, pulse: Pulse, trip: Option<Duration>) {
        if self.peers().hear(from, pulse, trip, self.now()) {
            self.news.notify_one();
        }
    }

    /// Takes a member's pulse, and returns the response.
    pub fn respond(&self, from: u64, pulse: Pulse) -> Pulse {
        self.hear(from, pulse, None);
        self.own().clone()
    }

    /// The process of that member has ended, so there is no need to wait for its silence.
    pub fn has_ended(&self, member: u64) {
        self.peers().forget(member);
        self.news.notify_one();
    }

    pub fn links(&self) -> Links {
        self.peers().links(self.me, self.now())
    }

    /// A member's last pulse, if it is of `term` or an earlier one. The leader of `term` has all that it calls committed.
    pub fn pulse_of(&self, member: u64, term: u64) -> Option<Pulse> {
        self.peers()
            .pulses()
            .find(|(id, pulse)| *id == member && pulse.term <= term)
            .map(|(_, pulse)| pulse.clone())
    }

    /// How old a responsive member's newest acknowledgement can be. Each has one heartbeat in flight.
    pub fn recent(&self, member: u64) -> Duration {
        self.timing.0 + self.round_trip(member) * 2
    }

    /// See `Link::latest`; zero without a link.
    pub fn round_trip(&self, member: u64) -> Duration {
        self.links().get(&member).map_or(Duration::ZERO, |link| link.latest)
    }

    /// See `Outlook::leader`.
    pub fn leader(&self) -> Option<u64> {
        self.outlook.borrow().leader
    }

    /// Whether this member disregards the lease of its last leader when it is asked for a vote.
    pub fn is_free(&self) -> bool {
        self.outlook.borrow().role == Role::Free
    }

    pub fn outlook(&self) -> watch::Receiver<Outlook> {
        self.outlook.subscribe()
    }

    pub fn pause_writes(&self) -> WritePause<'_> {
        self.hand_overs.fetch_add(1, Ordering::SeqCst);
        WritePause(self)
    }

    pub fn is_handing_over(&self) -> bool {
        self.hand_overs.load(Ordering::SeqCst) > 0
    }
}
