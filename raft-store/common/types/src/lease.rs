//! The lease timeline and the rule that makes it safe. The crate docs of `holdfast-keys` explain both.

use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use utoipa::ToSchema;

pub use crate::quantity::parse_duration_ms;

/// The tolerated error in a clock's rate (ρ).
pub const CLOCK_RATE_TOLERANCE_PERCENT: u64 = 5;
/// The time allowed for killing a backend. For a ttl below 40 s, a twentieth of the ttl is allowed instead.
pub const KILL_MS_MAX: u64 = 2_000;
/// The minimum time left to kill a backend before its key expires, for ttls from [`BACKEND_TTL_MS_MIN`] up.
const KILL_MS_MIN: u64 = 1_000;
/// Shortest ttl of a backend's key. It leaves 3 s for a renewal, longer than any change of the Raft leader
/// takes (invariant 11 in `docs/internals/invariants.md`).
pub const BACKEND_TTL_MS_MIN: u64 = 6_000;
pub const EXPIRY_MS_MAX: u64 = 86_400_000;
pub const RENEW_MS_MIN: u64 = 100;
pub const HEARTBEAT_MS_MAX: u64 = 1_500;
const HEARTBEAT_MS_MIN: u64 = 15;

/// Returns a drone's heartbeat interval in a cluster whose default renewal interval is `renew_ms`.
pub fn heartbeat_ms(renew_ms: u64) -> u64 {
    (renew_ms / 6).clamp(HEARTBEAT_MS_MIN, HEARTBEAT_MS_MAX)
}

/// The timeline of a lease. Its durations are measured from the acquisition or the last renewal: the first three on the holder's
/// clock, the last in cluster time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode, ToSchema)]
pub struct LeaseConfig {
    /// When the drone should renew.
    pub renew_ms: u64,
    /// When the drone terminates the backend gracefully.
    pub soft_terminate_ms: u64,
    /// When the drone kills the backend.
    pub hard_terminate_ms: u64,
    /// When the controllers may give the key to another backend.
    pub expiry_ms: u64,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self { renew_ms: 10_000, soft_terminate_ms: 40_000, hard_terminate_ms: 50_000, expiry_ms: 60_000 }
    }
}

impl LeaseConfig {
    /// The defaults for durations that a lease flag omits. They must not change, or an unchanged flag would
    /// no longer match the cluster's stored lease.
    pub const OMITTED: Self =
        Self { renew_ms: 30_000, soft_terminate_ms: 40_000, hard_terminate_ms: 50_000, expiry_ms: 60_000 };

    /// Returns the timeline for a key's own ttl: renewal at 1/6, SIGTERM at 4/6, and SIGKILL at 5/6 (earlier
    /// below 13 s, to leave time for the kill). Keys store only the ttl, so the formula must never change.
    pub fn of_ttl(ttl_ms: u64) -> Self {
        let (ttl_ms, rho) = (ttl_ms.min(EXPIRY_MS_MAX), CLOCK_RATE_TOLERANCE_PERCENT);
        let kill_ms = KILL_MS_MIN.min(ttl_ms / 6);
        let latest_hard_ms = (ttl_ms - (kill_ms * (100 + rho)).div_ceil(100)) * (100 - rho) / (100 + rho);
        Self {
            renew_ms: (ttl_ms / 6).max(RENEW_MS_MIN.min(ttl_ms / 2)),
            soft_terminate_ms: ttl_ms * 4 / 6,
            hard_terminate_ms: (ttl_ms * 5 / 6).min(latest_hard_ms),
            expiry_ms: ttl_ms,
        }
    }

    /// Returns the timeline for `own_ttl_ms` if it is set, and otherwise `self`, the cluster's default.
    pub fn or_ttl(self, own_ttl_ms: Option<u64>) -> Self {
        own_ttl_ms.map_or(self, Self::of_ttl)
    }

    /// Checks that the cluster's ttl limit `max_ttl_ms` is between this default lease's expiry and 24 hours.
    pub fn check_max_ttl(&self, field: &'static str, max_ttl_ms: u64) -> Result<(), FieldError> {
        if (self.expiry_ms..=EXPIRY_MS_MAX).contains(&max_ttl_ms) {
            return Ok(());
        }
        let problem =
            format!("must be from the lease's expiry ({}ms) to 24h, got {max_ttl_ms}ms", self.expiry_ms);
        Err(FieldError::new(field, problem))
    }

    pub fn kill_ms(&self) -> u64 {
        KILL_MS_MAX.min(self.expiry_ms / 20)
    }

    /// Checks order, bounds and `(hard/(1−ρ) + time to kill) · (1+ρ) ≤ expiry` (invariant 1): the drone with
    /// the slowest clock must finish its kill before the leader with the fastest clock expires the key.
    pub fn check(&self) -> Result<(), FieldError> {
        let err = |problem: String| Err(FieldError::new("lease", problem));
        if self.renew_ms < RENEW_MS_MIN {
            return err(format!("has renew={}ms; at least {RENEW_MS_MIN}ms is needed", self.renew_ms));
        }
        if !(self.renew_ms < self.soft_terminate_ms
            && self.soft_terminate_ms < self.hard_terminate_ms
            && self.hard_terminate_ms < self.expiry_ms)
        {
            return err(format!("must have renew < soft < hard < expiry, but is {self}"));
        }
        if self.expiry_ms > EXPIRY_MS_MAX {
            return err(format!("has expiry={}ms; at most {EXPIRY_MS_MAX}ms is allowed", self.expiry_ms));
        }
        let rho = CLOCK_RATE_TOLERANCE_PERCENT;
        let needed_ms = (self.hard_terminate_ms * (100 + rho)).div_ceil(100 - rho)
            + (self.kill_ms() * (100 + rho)).div_ceil(100);
        if needed_ms > self.expiry_ms {
            return err(format!(
                "leaves no margin: with clock rates {rho}% off and {}ms to kill, hard={}ms needs expiry ≥ {needed_ms}ms, but it is {}ms",
                self.kill_ms(),
                self.hard_terminate_ms,
                self.expiry_ms
            ));
        }
        Ok(())
    }

    /// Scales the timeline down to end at `expiry_ms`. Never lengthens it.
    pub fn with_expiry(&self, expiry_ms: u64) -> Result<Self, FieldError> {
        let expiry_ms = expiry_ms.min(self.expiry_ms);
        let scaled = |ms: u64| ms * expiry_ms / self.expiry_ms;
        let lease = Self {
            renew_ms: scaled(self.renew_ms),
            soft_terminate_ms: scaled(self.soft_terminate_ms),
            hard_terminate_ms: scaled(self.hard_terminate_ms),
            expiry_ms,
        };
        lease.check()?;
        Ok(lease)
    }

    /// Returns the deadlines of a lease that starts at `local_time_ms` on the drone's clock.
    pub fn deadlines(&self, local_time_ms: i64) -> Deadlines {
        let at = |ms: u64| local_time_ms.saturating_add_unsigned(ms);
        Deadlines {
            renew_at: at(self.renew_ms),
            soft_terminate_at: at(self.soft_terminate_ms),
            hard_terminate_at: at(self.hard_terminate_ms),
        }
    }
}

/// Formats the lease as `renew=10s,soft=40s,hard=50s,expiry=60s`.
impl fmt::Display for LeaseConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let d = |ms: u64| if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") };
        write!(
            f,
            "renew={},soft={},hard={},expiry={}",
            d(self.renew_ms),
            d(self.soft_terminate_ms),
            d(self.hard_terminate_ms),
            d(self.expiry_ms)
        )
    }
}

impl FromStr for LeaseConfig {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let mut lease = Self::OMITTED;
        for part in text.split(',').filter(|p| !p.trim().is_empty()) {
            let Some((name, value)) = part.split_once('=') else {
                return Err(FieldError::new("lease", format!("has {part:?}, which is not NAME=DURATION")));
            };
            let ms = parse_duration_ms("lease", value)?;
            match name.trim() {
                "renew" => lease.renew_ms = ms,
                "soft" => lease.soft_terminate_ms = ms,
                "hard" => lease.hard_terminate_ms = ms,
                "expiry" => lease.expiry_ms = ms,
                other => {
                    return Err(FieldError::new(
                        "lease",
                        format!("has {other:?}; expected renew, soft, hard or expiry"),
                    ));
                }
            }
        }
        lease.check()?;
        Ok(lease)
    }
}

/// Deadlines of one lease, in milliseconds of the *drone's* clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Deadlines {
    pub renew_at: i64,
    /// When the drone sends SIGTERM to the backend.
    pub soft_terminate_at: i64,
    /// When the drone sends SIGKILL to the backend.
    pub hard_terminate_at: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_safe_and_survives_its_text_form() {
        let lease = LeaseConfig::default();
        lease.check().unwrap();
        assert_eq!(lease.to_string(), "renew=10s,soft=40s,hard=50s,expiry=60s");
        assert_eq!(lease.to_string().parse::<LeaseConfig>().unwrap(), lease);
    }

    #[test]
    fn what_the_text_form_omits_is_as_it_was_released() {
        let lease = "expiry=70s".parse::<LeaseConfig>().unwrap();
        assert_eq!(lease.to_string(), "renew=30s,soft=40s,hard=50s,expiry=70s");
    }

    #[test]
    fn every_ttl_has_a_safe_timeline() {
        for ttl_ms in (200..100_000).chain([EXPIRY_MS_MAX, u64::MAX]) {
            LeaseConfig::of_ttl(ttl_ms).check().unwrap();
        }
        assert!(LeaseConfig::of_ttl(0).check().is_err() && LeaseConfig::of_ttl(199).check().is_err());
        assert_eq!(LeaseConfig::of_ttl(6_000).to_string(), "renew=1s,soft=4s,hard=4478ms,expiry=6s");
        assert_eq!(LeaseConfig::of_ttl(60_000), LeaseConfig::default());
    }

    #[test]
    fn a_hard_deadline_too_near_the_expiry_is_refused() {
        // 54 s · 1.05/0.95 = 59.7 s, plus 2 s to kill: past 60 s.
        assert!("hard=54s".parse::<LeaseConfig>().unwrap_err().problem.contains("margin"));
        // (52 s / 0.95 + 2 s) · 1.05 = 59.6 s: inside.
        assert!("hard=52s".parse::<LeaseConfig>().is_ok());
    }

    /// The fastest leader counts 2.1 s while a kill takes 2 s: (52.4 s / 0.95 + 2 s) · 1.05 is 16 ms more than 60 s.
    #[test]
    fn the_time_to_kill_is_counted_by_the_fastest_clock() {
        assert!("hard=52400ms".parse::<LeaseConfig>().is_err());
        assert!("hard=52385ms".parse::<LeaseConfig>().is_ok());
    }

    #[test]
    fn order_and_syntax_are_checked() {
        for bad in [
            "renew=40s",
            "soft=30s",
            "renew=1",
            "renew",
            "x=1s",
            "renew=10ms",
            "expiry=100h",
            "renew=99999999999999999999s",
        ] {
            assert_eq!(bad.parse::<LeaseConfig>().map_err(|e| e.field), Err("lease"), "{bad}");
        }
    }

    #[test]
    fn short_leases_for_tests_are_possible() {
        assert!("renew=1s,soft=2s,hard=3s,expiry=4s".parse::<LeaseConfig>().is_ok());
    }
}
