//! Decides whether to retry a request, at which controller, and when. Uses no IO, clock or randomness.

use holdfast_api::ApiErrorKind;
use holdfast_api::backoff::{Backoff, jittered};
use holdfast_members::MemberList;
use std::collections::HashMap;

const DEADLINE_MS_DEFAULT: u64 = 30_000;
const ALL_UNREACHABLE_MS_DEFAULT: u64 = 30_000;
/// Default timeout of one attempt. It is just above the 5 s within which a controller always sends a result
/// or an error. `connect` has its own timeout.
const ATTEMPT_MS_DEFAULT: u64 = 6_000;
/// The initial backoff after all controllers were tried without success. It doubles with each such pass.
const BACKOFF_MS_MIN: u64 = 20;
pub(crate) const BACKOFF_MS_MAX: u64 = 500;
const RETRY_AFTER_MS_MAX: u64 = 10_000;

/// The retry and timeout settings of a request. All times are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestOptions {
    /// No attempt begins later than this after the first. An attempt in flight continues until its timeout.
    pub deadline_ms: u64,
    /// Retries end before `deadline_ms` if no controller could be reached for this long. With 0, they end
    /// once each controller has failed to connect.
    pub all_unreachable_ms: u64,
    /// Timeout of one attempt. It grows by up to 15 s after connects have timed out.
    pub attempt_ms: u64,
    /// Whether to retry a request that was refused because no drone can take the backend.
    pub retry_no_drone: bool,
    /// Sent as the header `Idempotency-Key`. The service refuses a different request with the same value.
    pub idempotency_key: Option<String>,
    /// Identifies the requests in the logs of controllers and drones: see [`holdfast_api::request_id`].
    pub request_id: Option<String>,
}

impl Default for RequestOptions {
    fn default() -> Self {
        Self {
            deadline_ms: DEADLINE_MS_DEFAULT,
            all_unreachable_ms: ALL_UNREACHABLE_MS_DEFAULT,
            attempt_ms: ATTEMPT_MS_DEFAULT,
            retry_no_drone: false,
            idempotency_key: None,
            request_id: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    Answered,
    Refused {
        kind: ApiErrorKind,
        retry_after_ms: Option<u64>,
    },
    /// No connection was made, so nothing was sent.
    NotConnected,
    /// The request was sent, and then the connection broke or the attempt timed out.
    Lost,
    /// The response did not come from a controller.
    Garbled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Stop retrying, and return the last attempt's result, which may be a refusal.
    Done,
    Retry {
        url: String,
        delay_ms: u64,
    },
    OutcomeUnknown,
    Unreachable,
}

/// The retry state of one request across its attempts.
#[derive(Debug)]
pub(crate) struct Plan {
    started_ms: u64,
    deadline_ms: u64,
    all_unreachable_ms: u64,
    retry_no_drone: bool,
    /// Whether the request changes state. If not, a lost attempt never makes the outcome unknown.
    changes_state: bool,
    /// Whether the request may be sent again after an attempt that may have taken effect.
    pub(crate) is_repeatable: bool,
    pub(crate) retries_overloaded: bool,
    pub(crate) maybe_applied: bool,
    /// The number of completed passes over all controllers.
    round: u32,
    /// The controllers that were asked in the current pass over all of them.
    tried: Vec<String>,
    /// When each controller that sent a `Retry-After` may be asked again.
    not_before_ms: HashMap<String, u64>,
    /// The start of the period that counts towards `all_unreachable_ms`. An attempt that connects resets it.
    last_contact_ms: u64,
    /// The number of consecutive attempts that failed to connect.
    unconnected: usize,
}

impl Plan {
    pub(crate) fn new(options: &RequestOptions, changes_state: bool, now_ms: u64) -> Self {
        Self {
            started_ms: now_ms,
            deadline_ms: options.deadline_ms,
            all_unreachable_ms: options.all_unreachable_ms,
            retry_no_drone: options.retry_no_drone,
            changes_state,
            is_repeatable: true,
            retries_overloaded: false,
            maybe_applied: false,
            round: 0,
            tried: Vec::new(),
            not_before_ms: HashMap::new(),
            last_contact_ms: now_ms,
            unconnected: 0,
        }
    }

    /// Postpones giving up on the controllers as unreachable, since a failed connect may just have been slow:
    /// its name lookup is still running, or the next attempt gets a longer timeout.
    pub(crate) fn may_be_slow(&mut self, now_ms: u64) {
        self.last_contact_ms = now_ms;
    }

    /// Decides the next step after an attempt at `url` ended with `outcome`, which must already be recorded
    /// in `targets`. `jitter` is a random number in `0.0..1.0`.
    pub(crate) fn decide(
        &mut self,
        url: &str,
        outcome: AttemptOutcome,
        targets: &MemberList,
        now_ms: u64,
        jitter: f64,
    ) -> Decision {
        if outcome == AttemptOutcome::NotConnected {
            self.unconnected += 1;
        } else {
            self.unconnected = 0;
            self.last_contact_ms = now_ms;
        }
        self.tried.push(url.to_owned());
        let mut whole_service = false;
        match outcome {
            AttemptOutcome::Answered => return Decision::Done,
            AttemptOutcome::Garbled if self.maybe_applied => return Decision::OutcomeUnknown,
            AttemptOutcome::Garbled => return Decision::Done,
            AttemptOutcome::NotConnected => {}
            AttemptOutcome::Lost => self.maybe_applied |= self.changes_state,
            AttemptOutcome::Refused { kind, retry_after_ms } => {
                match kind {
                    ApiErrorKind::NoLeader => {}
                    ApiErrorKind::OutcomeUnknown => self.maybe_applied |= self.changes_state,
                    // These errors are cluster-wide, so back off instead of trying another controller.
                    ApiErrorKind::Overloaded if self.retries_overloaded => whole_service = true,
                    ApiErrorKind::NoDroneAvailable if self.retry_no_drone => whole_service = true,
                    _ => return Decision::Done,
                }
                if let Some(ms) = retry_after_ms {
                    let until_ms = now_ms.saturating_add(ms.min(RETRY_AFTER_MS_MAX));
                    self.not_before_ms.insert(url.to_owned(), until_ms);
                }
            }
        }
        if self.maybe_applied && !self.is_repeatable {
            return Decision::OutcomeUnknown;
        }

        let order = targets.order(now_ms);
        let none_reachable = self.unconnected >= order.len()
            && now_ms.saturating_sub(self.last_contact_ms) >= self.all_unreachable_ms;
        let next = if none_reachable { None } else { self.next(&order, whole_service, now_ms, jitter) };
        match next {
            Some((url, delay_ms))
                if now_ms.saturating_add(delay_ms) <= self.started_ms.saturating_add(self.deadline_ms) =>
            {
                Decision::Retry { url, delay_ms }
            }
            _ if self.maybe_applied => Decision::OutcomeUnknown,
            _ if matches!(outcome, AttemptOutcome::Refused { .. }) => Decision::Done,
            _ => Decision::Unreachable,
        }
    }

    /// Returns the controller that can be tried soonest, and the delay in milliseconds. An untried controller
    /// needs no backoff, but `Retry-After` always applies. Ties go to the first in `order`.
    fn next(
        &mut self,
        order: &[String],
        whole_service: bool,
        now_ms: u64,
        jitter: f64,
    ) -> Option<(String, u64)> {
        let pause_ms = backoff_ms(self.round, jitter);
        let (at_ms, url, fresh) = order
            .iter()
            .map(|url| {
                let fresh = !whole_service && !self.tried.contains(url);
                let at_ms = if fresh { now_ms } else { now_ms.saturating_add(pause_ms) };
                (at_ms.max(self.not_before_ms.get(url).copied().unwrap_or(0)), url, fresh)
            })
            .min_by_key(|(at_ms, _, _)| *at_ms)?;
        if !fresh {
            self.round = self.round.saturating_add(1);
            self.tried.clear();
        }
        Some((url.clone(), at_ms.saturating_sub(now_ms)))
    }
}

/// Returns the backoff after `round` (from 0): 50 to 100 % of a value that doubles up to [`BACKOFF_MS_MAX`].
pub(crate) fn backoff_ms(round: u32, jitter: f64) -> u64 {
    let pause = jittered(Backoff::from_ms(BACKOFF_MS_MIN, BACKOFF_MS_MAX).pause(round), jitter);
    u64::try_from(pause.as_millis()).unwrap_or(BACKOFF_MS_MAX)
}

/// Returns the delay before a renewal also tries the next controller, `left_ms` before the soft deadline.
pub(crate) fn renewal_overdue_ms(left_ms: u64) -> u64 {
    (left_ms / 4).clamp(50, 2_000)
}

/// Returns the pause after a failed renewal. It ignores `Retry-After`, whose 1 s is too long for a 6 s ttl.
pub(crate) fn renewal_pause_ms(left_ms: u64) -> u64 {
    (left_ms / 40).clamp(10, 250)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "http://a:1";
    const B: &str = "http://b:2";
    const NO_LEADER: AttemptOutcome =
        AttemptOutcome::Refused { kind: ApiErrorKind::NoLeader, retry_after_ms: None };
    const UNKNOWN: AttemptOutcome =
        AttemptOutcome::Refused { kind: ApiErrorKind::OutcomeUnknown, retry_after_ms: None };

    fn targets_of(urls: &[&str]) -> MemberList {
        let urls = urls.iter().map(|url| holdfast_api::ControllerUrl::parse("url", url).unwrap());
        MemberList::new(&urls.collect::<Vec<_>>())
    }

    fn two() -> MemberList {
        targets_of(&[A, B])
    }

    fn plan(changes_state: bool) -> Plan {
        Plan::new(&RequestOptions { deadline_ms: 1_000, ..RequestOptions::default() }, changes_state, 0)
    }

    fn retry(url: &str, delay_ms: u64) -> Decision {
        Decision::Retry { url: url.into(), delay_ms }
    }

    #[test]
    fn answers_and_refusals_are_returned() {
        assert_eq!(plan(true).decide(A, AttemptOutcome::Answered, &two(), 1, 0.0), Decision::Done);
        for kind in [ApiErrorKind::KeyHeld, ApiErrorKind::InvalidRequest, ApiErrorKind::NoDroneAvailable] {
            let outcome = AttemptOutcome::Refused { kind, retry_after_ms: None };
            assert_eq!(plan(true).decide(A, outcome, &two(), 1, 0.0), Decision::Done, "{kind:?}");
        }
    }

    #[test]
    fn the_next_controller_is_asked_at_once_and_rounds_are_paused() {
        let mut plan = plan(true);
        let targets = two();
        assert_eq!(plan.decide(A, AttemptOutcome::NotConnected, &targets, 0, 0.0), retry(B, 0));
        assert_eq!(
            plan.decide(B, AttemptOutcome::NotConnected, &targets, 0, 0.0),
            retry(A, BACKOFF_MS_MIN / 2)
        );
        assert_eq!(plan.decide(A, NO_LEADER, &targets, 10, 0.0), retry(B, 0));
        assert_eq!(plan.decide(B, NO_LEADER, &targets, 10, 0.0), retry(A, BACKOFF_MS_MIN));
    }

    #[test]
    fn retry_after_delays_only_that_controller() {
        let mut plan = plan(true);
        let targets = two();
        let wait = AttemptOutcome::Refused { kind: ApiErrorKind::NoLeader, retry_after_ms: Some(300) };
        assert_eq!(plan.decide(A, wait, &targets, 0, 0.0), retry(B, 0));
        assert_eq!(plan.decide(B, AttemptOutcome::NotConnected, &targets, 0, 0.0), retry(B, 10));
        assert_eq!(plan.decide(B, wait, &targets, 20, 0.0), retry(A, 280));
    }

    #[test]
    fn retry_after_is_bounded() {
        let mut plan = Plan::new(&RequestOptions::default(), true, 0);
        let targets = targets_of(&[A]);
        let wait = AttemptOutcome::Refused { kind: ApiErrorKind::NoLeader, retry_after_ms: Some(u64::MAX) };
        assert_eq!(plan.decide(A, wait, &targets, 0, 0.0), retry(A, RETRY_AFTER_MS_MAX));
    }

    #[test]
    fn an_unknown_outcome_stays_unknown_until_a_definite_answer() {
        for doubtful in [UNKNOWN, AttemptOutcome::Lost] {
            let mut plan = plan(true);
            assert_eq!(plan.decide(A, doubtful, &two(), 0, 0.0), retry(B, 0));
            assert_eq!(plan.decide(B, NO_LEADER, &two(), 1_000, 0.0), Decision::OutcomeUnknown);
        }
        // A definite answer settles it.
        let mut definite = plan(true);
        definite.decide(A, UNKNOWN, &two(), 0, 0.0);
        let held = AttemptOutcome::Refused { kind: ApiErrorKind::KeyHeld, retry_after_ms: None };
        assert_eq!(definite.decide(B, held, &two(), 10, 0.0), Decision::Done);
        // An answer that is not a controller's does not.
        let mut rubbish = plan(true);
        rubbish.decide(A, AttemptOutcome::Lost, &two(), 0, 0.0);
        assert_eq!(rubbish.decide(B, AttemptOutcome::Garbled, &two(), 10, 0.0), Decision::OutcomeUnknown);
    }

    #[test]
    fn a_lost_read_is_not_an_unknown_outcome() {
        let mut plan = plan(false);
        assert_eq!(plan.decide(A, AttemptOutcome::Lost, &two(), 0, 0.0), retry(B, 0));
        assert_eq!(plan.decide(B, AttemptOutcome::Lost, &two(), 1_000, 0.0), Decision::Unreachable);
    }

    #[test]
    fn no_leader_until_the_deadline_is_returned_as_the_refusal() {
        let mut plan = plan(true);
        plan.decide(A, NO_LEADER, &two(), 0, 0.0);
        assert_eq!(plan.decide(B, NO_LEADER, &two(), 995, 0.0), Decision::Done);
    }

    #[test]
    fn unreachable_controllers_end_a_request_before_its_deadline() {
        let options = RequestOptions { all_unreachable_ms: 100, ..RequestOptions::default() };
        let mut plan = Plan::new(&options, true, 0);
        let targets = two();
        assert!(matches!(
            plan.decide(A, AttemptOutcome::NotConnected, &targets, 0, 0.0),
            Decision::Retry { .. }
        ));
        assert!(matches!(
            plan.decide(B, AttemptOutcome::NotConnected, &targets, 50, 0.0),
            Decision::Retry { .. }
        ));
        assert_eq!(plan.decide(A, AttemptOutcome::NotConnected, &targets, 100, 0.0), Decision::Unreachable);
    }

    #[test]
    fn no_drone_is_retried_only_when_asked_and_after_a_pause() {
        let outcome = AttemptOutcome::Refused { kind: ApiErrorKind::NoDroneAvailable, retry_after_ms: None };
        let options = RequestOptions { retry_no_drone: true, ..RequestOptions::default() };
        let mut plan = Plan::new(&options, true, 0);
        assert_eq!(plan.decide(A, outcome, &two(), 0, 0.0), retry(A, BACKOFF_MS_MIN / 2));
    }

    #[test]
    fn a_leader_that_was_just_learned_is_asked_next() {
        let mut plan = plan(true);
        let mut targets = two();
        targets.answered(A, Some("http://c:3"));
        assert_eq!(plan.decide(A, NO_LEADER, &targets, 0, 0.0), retry("http://c:3", 0));
    }

    #[test]
    fn a_renewal_is_paced_by_the_time_left_and_never_slowly() {
        let pace = |left_ms| (renewal_overdue_ms(left_ms), renewal_pause_ms(left_ms));
        assert_eq!([0, 3_000, 300_000].map(pace), [(50, 10), (750, 75), (2_000, 250)]);
    }

    #[test]
    fn pauses_double_within_their_bounds() {
        assert_eq!(backoff_ms(0, 1.0), BACKOFF_MS_MIN);
        assert_eq!(backoff_ms(1, 0.0), BACKOFF_MS_MIN);
        assert_eq!(backoff_ms(u32::MAX, 1.0), BACKOFF_MS_MAX);
        for round in 0..20 {
            assert!(backoff_ms(round, 0.3) <= backoff_ms(round + 1, 0.3));
        }
    }
}
