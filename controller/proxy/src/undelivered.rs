//! Tracks the hosts, backends and keys whose requests fail, for the cluster's health report.

use crate::http::response::ProxyError;
use holdfast_api::delivery::{DeliveryFailure, DeliveryStep, FAILURES_PER_STEP_MAX};
use holdfast_api::key_url::{Question, TOKEN_BYTES_MAX};
use hyper::StatusCode;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a failure is reported if no further request comes.
const KEEP_FOR: Duration = Duration::from_secs(5 * 60);
/// When the table is full, a failure that has not recurred for this long is evicted.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// A request that its client abandons counts as a failure only after this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);
/// Maximum length of the text that names what a request failed to reach. The longest is `VERB/HOST/TOKEN`.
const TARGET_BYTES_MAX: usize = TOKEN_BYTES_MAX + 300;

struct Streak {
    target: String,
    cause: ProxyError,
    first: Instant,
    last: Instant,
}

/// The current failure streaks, by step and by [`name_of`] their target. Response failures are tracked per
/// key, because each backend of a crashing key fails only once.
#[derive(Default)]
pub(crate) struct Undelivered(RwLock<BTreeMap<DeliveryStep, BTreeMap<String, Streak>>>);

/// Returns the name to track `target` under: for a key URL its host, since all its tokens lead to one key.
fn name_of(target: &str) -> &str {
    Question::parse(target).map_or(target, |question| question.host)
}

/// Returns true if `own`, an error that the proxy itself raised, is the cluster's fault. That is any 5xx,
/// except deliberate refusals and errors that a request without a valid token can also get.
fn is_failure(own: ProxyError) -> bool {
    own.status() >= StatusCode::INTERNAL_SERVER_ERROR
        && !matches!(
            own,
            ProxyError::Asleep | ProxyError::Suspended | ProxyError::Busy | ProxyError::NoController
        )
}

impl Undelivered {
    /// Tracks one step of delivering a request. If the client gives up first, `if_abandoned` is recorded.
    pub(crate) fn begin<'a>(
        &'a self,
        step: DeliveryStep,
        target: &'a str,
        if_abandoned: ProxyError,
    ) -> PendingStep<'a> {
        PendingStep { all: self, step, target, began: Instant::now(), if_abandoned: Some(if_abandoned) }
    }

    /// Records the outcome of a request that was routed to `backend`.
    pub(crate) fn responded(&self, key_id: &str, backend: &str, error: Option<ProxyError>) {
        match error {
            None => self.clear(DeliveryStep::Response, key_id),
            Some(own) => {
                let now = Instant::now();
                self.add(DeliveryStep::Response, key_id, backend, own, now, now);
            }
        }
    }

    fn clear(&self, step: DeliveryStep, name: &str) {
        let is_listed = self.0.read().get(&step).is_some_and(|streaks| streaks.contains_key(name));
        if is_listed {
            self.0.write().entry(step).or_default().remove(name);
        }
    }

    fn add(
        &self,
        step: DeliveryStep,
        name: &str,
        target: &str,
        cause: ProxyError,
        began: Instant,
        now: Instant,
    ) {
        // Ignore overlong or non-printable targets: they hold clients' tokens and could bloat the report.
        let is_plain = target.len() <= TARGET_BYTES_MAX && target.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_plain || !is_failure(cause) {
            return;
        }
        let mut steps = self.0.write();
        let streaks = steps.entry(step).or_default();
        let first = streaks.remove(name).map_or(began, |streak| streak.first);
        if streaks.len() >= FAILURES_PER_STEP_MAX {
            streaks.retain(|_, streak| now - streak.last < REPLACE_AFTER);
        }
        if streaks.len() < FAILURES_PER_STEP_MAX {
            streaks.insert(name.to_owned(), Streak { target: target.to_owned(), cause, first, last: now });
        }
    }

    /// Expires old failures, and returns the rest.
    pub(crate) fn report(&self, now: Instant) -> Vec<DeliveryFailure> {
        let age_ms = |at: Instant| u64::try_from((now - at).as_millis()).unwrap_or(u64::MAX);
        let mut report = Vec::new();
        for (step, streaks) in self.0.write().iter_mut() {
            streaks.retain(|_, streak| now - streak.last < KEEP_FOR);
            report.extend(streaks.values().map(|streak| DeliveryFailure {
                step: *step,
                target: streak.target.clone(),
                cause: streak.cause.to_string(),
                is_unplaced: matches!(
                    streak.cause,
                    ProxyError::NoDrone | ProxyError::FilesUnavailable | ProxyError::Frozen
                ),
                first_age_ms: age_ms(streak.first),
                last_age_ms: age_ms(streak.last),
            }));
        }
        report
    }
}

/// A guard for a delivery step in progress, which records a failure if it is abandoned.
pub(crate) struct PendingStep<'a> {
    all: &'a Undelivered,
    step: DeliveryStep,
    target: &'a str,
    began: Instant,
    if_abandoned: Option<ProxyError>,
}

impl PendingStep<'_> {
    pub(crate) fn end(mut self, error: Option<ProxyError>) {
        self.if_abandoned = None;
        match error {
            None => self.all.clear(self.step, name_of(self.target)),
            Some(own) => self.fail(own),
        }
    }

    fn fail(&self, cause: ProxyError) {
        self.all.add(self.step, name_of(self.target), self.target, cause, self.began, Instant::now());
    }
}

impl Drop for PendingStep<'_> {
    fn drop(&mut self) {
        if let Some(own) = self.if_abandoned
            && self.began.elapsed() >= ABANDONED_AFTER
        {
            self.fail(own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DeliveryStep::{Connection, Route};

    #[test]
    fn only_a_success_or_time_clears_a_failure_and_refusals_are_none() {
        let all = Undelivered::default();
        let visit = |target, error| all.begin(Route, target, ProxyError::Starting).end(error);
        visit("start/a/ann", Some(ProxyError::Failing));
        visit("start/b/", Some(ProxyError::NoDrone));
        for own in [
            ProxyError::Unknown,
            ProxyError::NoToken,
            ProxyError::Busy,
            ProxyError::Asleep,
            ProxyError::Suspended,
        ] {
            visit("start/a/guess", Some(own));
            visit("start/c/", Some(own));
        }
        let targets =
            |after| Vec::from_iter(all.report(Instant::now() + after).into_iter().map(|it| it.target));
        assert_eq!(targets(Duration::ZERO), ["start/a/ann", "start/b/"]);
        visit("start/a/bob", None);
        assert_eq!(targets(Duration::ZERO), ["start/b/"]);
        assert!(targets(KEEP_FOR).is_empty());
    }

    #[test]
    fn the_failed_responses_of_a_key_add_up_across_its_backends_until_one_responds() {
        let all = Undelivered::default();
        let now = Instant::now();
        all.add(DeliveryStep::Response, "key", "ba-1", ProxyError::Interrupted, now - REPLACE_AFTER, now);
        all.responded("key", "ba-2", Some(ProxyError::Exited));
        let report = all.report(now);
        let streaks = Vec::from_iter(report.iter().map(|it| (it.target.as_str(), it.first_age_ms)));
        assert_eq!(streaks, [("ba-2", 30_000)]);
        all.responded("key", "ba-3", None);
        assert!(all.report(now).is_empty());
    }

    #[test]
    fn a_client_that_gives_up_after_a_wait_is_a_failure() {
        let all = Undelivered::default();
        let mut pending = all.begin(Connection, "ba-1", ProxyError::Unreachable);
        pending.began -= ABANDONED_AFTER;
        drop(pending);
        assert_eq!(all.report(Instant::now())[0].target, "ba-1");
    }

    #[test]
    fn a_full_table_keeps_what_recurs_and_leaves_room_for_other_steps() {
        let all = Undelivered::default();
        let now = Instant::now();
        for host in 0..1_000 {
            all.add(Route, &host.to_string(), "start/h/", ProxyError::Failing, now, now);
        }
        all.add(Connection, "ba-1", "ba-1", ProxyError::Unreachable, now, now);
        assert_eq!(all.report(now).len(), FAILURES_PER_STEP_MAX + 1);
        let later = now + REPLACE_AFTER;
        for host in ["0", "new"] {
            all.add(Route, host, "start/h/", ProxyError::Failing, later, later);
        }
        assert_eq!(Vec::from_iter(all.report(later).iter().map(|it| it.first_age_ms)), [30_000, 0, 30_000]);
    }
}
