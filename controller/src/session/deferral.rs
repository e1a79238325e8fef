//! When a session proposes the early records of a start, if its drone is of version 0.6 or older.
//!
//! Such a drone acknowledges a spawn and reports `loading`, `starting` and `waiting` within a few milliseconds. Each would get a
//! log entry of its own, and `ready` would wait for the last of them to be committed. So the session defers them until it has
//! something that cannot wait, which is usually `ready`, and then proposes all of it for one entry.
//!
//! Newer drones hold those states back themselves, and send them in a `BackendReport`, which is not deferred again.

use std::time::{Duration, Instant};

/// A slow start shows its early states and its address up to this much later.
const DEFERRED_TIME_MAX: Duration = Duration::from_millis(50);
/// Applies to reports and acknowledgements each. A drone has only a few hundred reports in flight.
pub const DEFERRED_MAX: usize = 64;

/// The state of a session's queued reports and acknowledgements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deferral {
    /// None is queued.
    Idle,
    Until(Instant),
    /// They are due, and wait only for an earlier proposal or for room in the outbox.
    Over,
}

impl Deferral {
    /// The state after deferring at `now`; `None` if the records are due.
    pub fn continued(self, now: Instant) -> Option<Self> {
        match self {
            Self::Idle => Some(Self::Until(now + DEFERRED_TIME_MAX)),
            Self::Until(end) if now < end => Some(self),
            Self::Until(_) | Self::Over => None,
        }
    }

    /// Resolves when deferred records become due, and never if there are none.
    pub async fn ended(self) {
        match self {
            Self::Until(end) => tokio::time::sleep_until(end.into()).await,
            Self::Idle | Self::Over => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_records_do_not_extend_a_deferral() {
        let began = Instant::now();
        let deferral = Deferral::Idle.continued(began).unwrap();
        assert_eq!(deferral.continued(began + DEFERRED_TIME_MAX / 2), Some(deferral));
        assert_eq!(deferral.continued(began + DEFERRED_TIME_MAX), None);
        assert_eq!(Deferral::Over.continued(began), None);
    }
}
