//! The state that the election task shares with the rest of a replica.

use super::failure_detector::{Links, Peers};
use super::pulse::{Pulse, Role};
use super::timing::Timing;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// A member's current view of the election: its role, its leader and the members it hears.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outlook {
    pub role: Role,
    /// This member's id while it leads, or else the leader that it follows.
    pub leader: Option<u64>,
    pub heard: Vec<u64>,
}

pub struct Election {
    pub me: u64,
    pub timing: Timing,
    /// Reads `CLOCK_BOOTTIME`, in milliseconds.
    boot_ms: fn() -> u64,
    peers: Mutex<Peers>,
    own: Mutex<Pulse>,
    pub(super) news: Notify,
    pub(super) outlook: watch::Sender<Outlook>,
    hand_overs: AtomicUsize,
}

/// A guard that keeps the leader from appending proposals until it is dropped.
pub struct WritePause<'a>(&'a Election);

impl Drop for WritePause<'_> {
    fn drop(&mut self) {
        self.0.hand_overs.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Election {
    /// Creates the election state of member `me`. `start` counts the process starts on its disk.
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

    /// Records a pulse from member `from`, and returns this member's pulse as the response.
    pub fn respond(&self, from: u64, pulse: Pulse) -> Pulse {
        self.hear(from, pulse, None);
        self.own().clone()
    }

    /// Marks `member` as down at once, because its process is known to have ended.
    pub fn has_ended(&self, member: u64) {
        self.peers().forget(member);
        self.news.notify_one();
    }

    pub fn links(&self) -> Links {
        self.peers().links(self.me, self.now())
    }

    /// Returns the last status message (pulse) of `member`, or `None` if it is from a term after `term`. Such
    /// a message could report committed entries that the leader of `term` does not have.
    pub fn pulse_of(&self, member: u64, term: u64) -> Option<Pulse> {
        self.peers()
            .pulses()
            .find(|(id, pulse)| *id == member && pulse.term <= term)
            .map(|(_, pulse)| pulse.clone())
    }

    /// Returns the maximum age of a healthy member's last heartbeat response, allowing for one in flight.
    pub fn recent(&self, member: u64) -> Duration {
        self.timing.0 + self.round_trip(member) * 2
    }

    /// Returns the latest round-trip time to `member`, or zero without a link.
    pub fn round_trip(&self, member: u64) -> Duration {
        self.links().get(&member).map_or(Duration::ZERO, |link| link.latest)
    }

    pub fn leader(&self) -> Option<u64> {
        self.outlook.borrow().leader
    }

    /// Returns whether this member has no leader. It then votes even before its last leader's lease ends.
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
