//! Tracks which backends have open TCP connections, and reports them to the controllers as busy or idle.
//!
//! ```text
//!   every second:  /proc/net/tcp{,6} ──look──▶ PortActivity of each port ──▶ Tracker ──BackendActivity──▶ controller
//!                  (one read for all backends)                           ▲                            │
//!                                                                        └──────── AckActivity ◀──────┘
//! ```
//!
//! Invariants:
//!
//! 1. A backend's reported idle time never exceeds the time since its last connection, or since polling
//!    began. After a poll that fails or hangs, the backend counts as busy until one succeeds.
//! 2. A busy or idle notice is resent until it is acknowledged, always with the current state. After a
//!    reconnect all notices are sent again, unless the session is resumed.
//! 3. `activity_id` grows with each message across all sessions, so that a controller can detect stale ones.
//! 4. Connections that come and go within [`IDLE_AFTER_MS`] of each other cause only one notice.
//! 5. The cost of a call depends on the backends that it affects, not on their total number.
//! 6. A backend that has asked to stay awake counts as having one more connection for that time.

use crate::tables::{Schedule, Table};
use holdfast_api::drone::{ActivityItem, AskAgain, BackendActivity};
use holdfast_api::limits::ACTIVITIES_MAX;
use holdfast_types::backoff::Backoff;
use std::collections::BTreeSet;

/// How long a backend must be without a connection to be reported idle.
pub const IDLE_AFTER_MS: i64 = 2_000;
/// Backoff for resending unacknowledged busy or idle notices.
const BACKOFF: Backoff = Backoff::from_ms(2_000, 60_000);
/// How long a poll of a backend's connections stays valid, since the next poll may hang.
const POLL_VALID_MS: i64 = 5_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortActivity {
    pub open: u64,
    /// The time since the last connection closed, if the kernel still lists it.
    pub closed_ago_ms: Option<u64>,
}

/// The network namespace and port at which a backend's connections are polled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanTarget {
    /// A process in the backend's network namespace, or `None` for the drone's own namespace.
    pub pid: Option<i32>,
    pub port: u16,
}

/// The activity state that is reported for a backend. Times are in drone time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notice {
    /// The backend has connections, had one just now, or may have some since the last poll failed.
    Busy,
    IdleSince(i64),
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    activity_id: i64,
    notice: Notice,
    again_at_ms: i64,
    backoff: Backoff,
}

#[derive(Debug, Default)]
struct Watched {
    token: u64,
    first_seen_ms: i64,
    /// The time of the last successful poll of the backend's connections.
    polled_at_ms: i64,
    open: u64,
    /// True if the last poll of the backend's connections failed.
    unseen: bool,
    /// The last time at which a connection is known to have been open.
    active_ms: Option<i64>,
    acknowledged: Option<Notice>,
    /// The last busy or idle notice sent, with the id of the first message that carried it.
    said: Option<(i64, Notice)>,
    sent: Option<Sent>,
    /// The time, set by a controller, after which the next poll makes the drone report the idle time again.
    ask_at_ms: Option<i64>,
}

impl Watched {
    fn notice(&self, now_ms: i64) -> Notice {
        let recent = self.active_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < IDLE_AFTER_MS);
        if self.open > 0 || self.is_unseen(now_ms) || recent {
            return Notice::Busy;
        }
        Notice::IdleSince(self.active_ms.unwrap_or(self.first_seen_ms))
    }

    /// Returns true if the last poll failed or is stale.
    fn is_unseen(&self, now_ms: i64) -> bool {
        self.unseen || now_ms.saturating_sub(self.polled_at_ms) > POLL_VALID_MS
    }

    /// Returns when this backend's next notice is due, assuming that no poll changes its state.
    fn due_at(&self, now_ms: i64) -> Option<i64> {
        let notice = self.notice(now_ms);
        match self.sent {
            Some(sent) if sent.notice != notice => return Some(now_ms),
            // With nothing in flight, send the notice unless the controller has already acknowledged it.
            None if self.acknowledged != Some(notice) => return Some(now_ms),
            _ => {}
        }
        let turns_idle_at = match (notice, self.active_ms) {
            (Notice::Busy, Some(active_ms)) if self.open == 0 && !self.is_unseen(now_ms) => {
                Some(active_ms + IDLE_AFTER_MS)
            }
            _ => None,
        };
        let again_at = self.sent.map(|sent| sent.again_at_ms);
        turns_idle_at.into_iter().chain(again_at).min()
    }
}

/// The activity of all backends, and which notices the controllers have acknowledged. Times are in ms.
#[derive(Debug, Default)]
pub struct Tracker {
    backends: Table<String, Watched>,
    /// When each backend's next busy or idle notice is due.
    due: Schedule<String>,
    /// The backends of each message that is in flight.
    in_flight: Table<i64, BTreeSet<String>>,
    /// When each backend's request to stay awake ends. Unlike `backends`, it includes unready backends.
    awake_until: Table<String, i64>,
    last_id: i64,
}

impl Tracker {
    /// Records a poll of a ready backend (`None` if it failed). Idle time before the first poll is ignored.
    pub fn seen(&mut self, backend: &str, token: u64, seen: Option<PortActivity>, now_ms: i64) {
        if self.backends.get(backend).is_some_and(|known| known.token != token) {
            self.forget(backend);
        }
        let awake = u64::from(self.is_awake(backend, now_ms));
        let seen = seen.map(|seen| PortActivity { open: seen.open.saturating_add(awake), ..seen });
        let new = || Watched { token, first_seen_ms: now_ms, polled_at_ms: now_ms, ..Watched::default() };
        let watched = self.backends.entry(backend.to_owned()).or_insert_with(new);
        let was_unseen = watched.is_unseen(now_ms);
        watched.unseen = seen.is_none();
        if let Some(seen) = seen {
            watched.polled_at_ms = now_ms;
            let was_open = std::mem::replace(&mut watched.open, seen.open) > 0;
            let active_ms = match seen.closed_ago_ms {
                // Count the backend as active until now: a connection may have closed at any time since the
                // previous poll, or been missed by a failed poll.
                _ if seen.open > 0 || was_open || was_unseen => Some(now_ms),
                // Ignore connections closed before the first poll, which were readiness probes or belonged to
                // the port's previous user.
                Some(ago_ms) => {
                    let ago_ms = i64::try_from(ago_ms).unwrap_or(i64::MAX);
                    Some(now_ms.saturating_sub(ago_ms)).filter(|at_ms| *at_ms > watched.first_seen_ms)
                }
                None => None,
            };
            watched.active_ms = watched.active_ms.max(active_ms);
            if watched.ask_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
                watched.ask_at_ms = None;
                // Forget the acknowledgement, so that the notice is sent again.
                watched.acknowledged = None;
            }
        }
        self.plan(backend, now_ms);
    }

    /// Marks a backend as in use until `until_ms`, replacing any earlier request.
    pub fn keep_awake(&mut self, backend: &str, until_ms: i64, now_ms: i64) {
        self.awake_until.insert(backend.to_owned(), until_ms);
        if let Some(watched) = self.backends.get_mut(backend)
            && until_ms > now_ms
        {
            // Mark the backend busy now, since an idle termination may arrive before the next poll.
            watched.open = watched.open.max(1);
            self.plan(backend, now_ms);
        }
    }

    fn is_awake(&self, backend: &str, now_ms: i64) -> bool {
        self.awake_until.get(backend).is_some_and(|until_ms| *until_ms > now_ms)
    }

    pub fn forget(&mut self, backend: &str) {
        self.awake_until.remove(backend);
        if let Some(Watched { sent: Some(sent), .. }) = self.backends.remove(backend) {
            self.in_flight.remove_member(&sent.activity_id, backend);
        }
        self.due.set(&backend.to_owned(), None);
    }

    /// Schedules all notices to be sent again at once, for a new session.
    pub fn connected(&mut self, now_ms: i64) {
        self.in_flight = Table::default();
        for (backend, watched) in self.backends.iter_mut() {
            watched.sent = None;
            watched.acknowledged = None;
            watched.ask_at_ms = None;
            self.due.set(backend, Some(now_ms));
        }
    }

    /// Schedules the unacknowledged notices to be sent again at once, for a resumed session.
    pub fn resumed(&mut self, now_ms: i64) {
        for backend in std::mem::take(&mut self.in_flight).iter().flat_map(|(_, backends)| backends) {
            if let Some(watched) = self.backends.get_mut(backend) {
                (watched.sent, watched.acknowledged) = (None, None);
                self.due.set(backend, Some(now_ms));
            }
        }
    }

    /// Returns the notices that are due, for at most [`ACTIVITIES_MAX`] backends. Call it until it is `None`.
    pub fn message(&mut self, now_ms: i64) -> Option<BackendActivity> {
        let activity_id = self.last_id + 1;
        let mut backends = Vec::new();
        while backends.len() < ACTIVITIES_MAX
            && let Some(id) = self.due.pop_due(now_ms)
        {
            let Some(watched) = self.backends.get_mut(&id) else { continue };
            let due = watched.due_at(now_ms).is_some_and(|at_ms| at_ms <= now_ms);
            if due {
                let notice = watched.notice(now_ms);
                if watched.said.is_none_or(|(_, said)| said != notice) {
                    watched.said = Some((activity_id, notice));
                }
                let mut backoff = match watched.sent {
                    Some(sent) if sent.notice == notice => sent.backoff,
                    _ => BACKOFF,
                };
                let (connections, idle_ms) = match notice {
                    Notice::Busy => (watched.open.max(1), 0),
                    // Count idle time only up to the last poll, since a client may have connected after it.
                    Notice::IdleSince(at_ms) => {
                        (0, watched.polled_at_ms.saturating_sub(at_ms).max(0).unsigned_abs())
                    }
                };
                backends.push(ActivityItem {
                    backend: id.clone(),
                    token: Some(watched.token),
                    connections,
                    idle_ms,
                });
                let again_at_ms = now_ms + backoff.next_pause().as_millis() as i64;
                let sent = Sent { activity_id, notice, again_at_ms, backoff };
                if let Some(before) = watched.sent.replace(sent) {
                    self.in_flight.remove_member(&before.activity_id, &id);
                }
                self.in_flight.entry(activity_id).or_default().insert(id.clone());
            }
            self.plan(&id, now_ms);
        }
        if backends.is_empty() {
            return None;
        }
        self.last_id = activity_id;
        Some(BackendActivity { activity_id, backends })
    }

    /// Records the acknowledgement of a message. `again` lists the backends to report once more later.
    pub fn acknowledged(&mut self, activity_id: i64, again: &[AskAgain], now_ms: i64) {
        for backend in self.in_flight.remove(&activity_id).unwrap_or_default() {
            if let Some(watched) = self.backends.get_mut(&backend)
                && let Some(sent) = watched.sent.take_if(|sent| sent.activity_id == activity_id)
            {
                watched.acknowledged = Some(sent.notice);
            }
            self.plan(&backend, now_ms);
        }
        for AskAgain { backend, in_ms } in again {
            if let Some(watched) = self.backends.get_mut(backend) {
                watched.ask_at_ms = Some(now_ms.saturating_add_unsigned(*in_ms));
            }
        }
    }

    /// Returns true if a backend may have had a connection since notice `activity_id` reported it idle. If
    /// so, its current state has already been sent or is sent next.
    pub fn was_used_since(&mut self, backend: &str, activity_id: i64, now_ms: i64) -> bool {
        let was_used = self.backends.get(backend).is_some_and(|watched| {
            let notice = watched.notice(now_ms);
            !watched.said.is_some_and(|(first_id, said)| first_id <= activity_id && said == notice)
        });
        self.plan(backend, now_ms);
        was_used || self.is_awake(backend, now_ms)
    }

    /// Returns when [`Tracker::message`] next has a notice to send, which may be in the past.
    pub fn next_wake(&self) -> Option<i64> {
        self.due.next()
    }

    fn plan(&mut self, backend: &str, now_ms: i64) {
        let at_ms = self.backends.get(backend).and_then(|watched| watched.due_at(now_ms));
        self.due.set(&backend.to_owned(), at_ms);
    }
}

#[cfg(test)]
mod tests;
