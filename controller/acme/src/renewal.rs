//! Decides when a certificate is renewed (RFC 9773, 4.2 and 4.3). No IO. Times are milliseconds since 1970.

use std::ops::Range;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
const POLL_MS_MIN: u64 = 60_000;
const POLL_MS_MAX: u64 = 24 * HOUR_MS;
const POLL_AFTER_OUTAGE_MS: u64 = HOUR_MS;
const POLL_AFTER_INVALID_MS: u64 = 6 * HOUR_MS;

/// The result of a request for renewal information (ARI).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenewalAdvice {
    /// The CA suggests a renewal window. `at_ms` is the time picked in that window for this certificate.
    Renew {
        at_ms: u64,
        retry_after: Duration,
    },
    Unsupported,
    /// The CA is down or busy.
    Unavailable,
    Invalid,
}

impl RenewalAdvice {
    /// Picks a renewal time in `window_ms`. `seed` is fixed per certificate, because drawing a new time at
    /// each poll would favour early times.
    pub(crate) fn within(window_ms: Range<u64>, seed: u64, retry_after: Duration) -> Self {
        if window_ms.is_empty() {
            return Self::Invalid;
        }
        Self::Renew { at_ms: window_ms.start + seed % (window_ms.end - window_ms.start), retry_after }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenewalPlan {
    pub renew_at_ms: u64,
    /// When to next poll the CA for advice, or the renewal time if that comes first.
    pub check_at_ms: u64,
}

impl RenewalPlan {
    /// Plans the renewal of a newly issued certificate.
    pub fn first(validity_ms: Range<u64>, advice: &RenewalAdvice, now_ms: u64) -> Self {
        let third_left_ms = with_fraction_left(&validity_ms, 3);
        let plan = Self::revised(validity_ms.clone(), third_left_ms, advice, now_ms);
        // If the new certificate is already due for renewal, wait up to an hour. Otherwise a loop of
        // renewals would use up the CA's limit of five orders a week.
        if plan.renew_at_ms <= now_ms {
            let half_left_ms = validity_ms.end.checked_sub(now_ms).map_or(HOUR_MS, |left_ms| left_ms / 2);
            let at_ms = now_ms + half_left_ms.min(HOUR_MS);
            return Self { renew_at_ms: at_ms, check_at_ms: at_ms };
        }
        plan
    }

    /// Updates the plan from `advice`. Without usable advice, the renewal stays at `planned_ms`.
    pub fn revised(validity_ms: Range<u64>, planned_ms: u64, advice: &RenewalAdvice, now_ms: u64) -> Self {
        let (renew_at_ms, poll_in_ms) = match advice {
            RenewalAdvice::Renew { at_ms, retry_after } => (
                // In case the CA's window is wrong, never wait beyond 90 % of the certificate's lifetime.
                with_fraction_left(&validity_ms, 10).min(*at_ms),
                retry_after.as_secs().saturating_mul(1000).clamp(POLL_MS_MIN, POLL_MS_MAX),
            ),
            RenewalAdvice::Unsupported => (planned_ms, u64::MAX),
            RenewalAdvice::Unavailable => (planned_ms, POLL_AFTER_OUTAGE_MS),
            RenewalAdvice::Invalid => (planned_ms, POLL_AFTER_INVALID_MS),
        };
        Self { renew_at_ms, check_at_ms: renew_at_ms.min(now_ms.saturating_add(poll_in_ms)) }
    }
}

fn with_fraction_left(validity_ms: &Range<u64>, denominator: u64) -> u64 {
    validity_ms.end - validity_ms.end.saturating_sub(validity_ms.start) / denominator
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * HOUR_MS;
    const VALIDITY_MS: Range<u64> = 0..90 * DAY_MS;

    fn first(advice: RenewalAdvice) -> (u64, u64) {
        let plan = RenewalPlan::first(VALIDITY_MS, &advice, 0);
        (plan.renew_at_ms, plan.check_at_ms)
    }

    fn renew(day: u64, retry_after_s: u64) -> RenewalAdvice {
        RenewalAdvice::Renew { at_ms: day * DAY_MS, retry_after: Duration::from_secs(retry_after_s) }
    }

    #[test]
    fn without_advice_a_third_of_the_lifetime_is_left() {
        assert_eq!(first(RenewalAdvice::Unsupported), (60 * DAY_MS, 60 * DAY_MS));
        assert_eq!(first(RenewalAdvice::Unavailable), (60 * DAY_MS, HOUR_MS));
        assert_eq!(first(RenewalAdvice::Invalid), (60 * DAY_MS, 6 * HOUR_MS));
    }

    #[test]
    fn advice_is_followed_within_bounds() {
        assert_eq!(first(renew(70, 7200)), (70 * DAY_MS, 2 * HOUR_MS));
        assert_eq!(first(renew(10, 0)), (10 * DAY_MS, 60_000));
        assert_eq!(first(renew(95, u64::MAX)), (81 * DAY_MS, DAY_MS));
        assert_eq!(first(renew(0, 60)), (HOUR_MS, HOUR_MS));
    }

    #[test]
    fn an_outage_keeps_the_earlier_advice() {
        let plan = RenewalPlan::revised(VALIDITY_MS, DAY_MS, &RenewalAdvice::Unavailable, DAY_MS - 1);
        assert_eq!(plan, RenewalPlan { renew_at_ms: DAY_MS, check_at_ms: DAY_MS });
    }
}
