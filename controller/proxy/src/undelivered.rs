//! The hosts, backends and keys for which requests fail. The controllers judge the cluster's health by them.

use crate::http::response::Own;
use holdfast_api::delivery::{DeliveryFailure, DeliveryStep, FAILURES_PER_STEP_MAX};
use holdfast_api::key_url::{Question, TOKEN_BYTES_MAX};
use hyper::StatusCode;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a failure is reported if no further request comes.
const KEEP_FOR: Duration = Duration::from_secs(5 * 60);
/// In a full table, a failure that has not recurred for this long makes room for a new one.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// A client that gives up sooner says nothing about the cluster.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);
/// A verb, a host name and a token.
const TARGET_BYTES_MAX: usize = TOKEN_BYTES_MAX + 300;

struct Streak {
    target: String,
    cause: Own,
    first: Instant,
    last: Instant,
}

/// The failures since the last success, for each step by [`name_of`] their target. Responses are listed by key,
/// because each backend of a crashing key fails only once.
#[derive(Default)]
pub(crate) struct Undelivered(RwLock<BTreeMap<DeliveryStep, BTreeMap<String, Streak>>>);

/// All tokens for one host lead to one key.
fn name_of(target: &str) -> &str {
    Question::parse(target).map_or(target, |question| question.host)
}

/// Leaves out what the client or an operator has asked for, and what a request without a valid token can get.
fn is_failure(own: Own) -> bool {
    own.status() >= StatusCode::INTERNAL_SERVER_ERROR
        && !matches!(own, Own::Asleep | Own::Suspended | Own::Busy | Own::NoController)
}

impl Undelivered {
    /// Begins a step that fails with `if_abandoned` if the client does not wait for its end.
    pub(crate) fn begin<'a>(
        &'a self,
        step: DeliveryStep,
        target: &'a str,
        if_abandoned: Own,
    ) -> PendingStep<'a> {
        PendingStep { all: self, step, target, began: Instant::now(), if_abandoned: Some(if_abandoned) }
    }

    /// Records how a request has ended that was routed to `backend`.
    pub(crate) fn responded(&self, key_id: &str, backend: &str, error: Option<Own>) {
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

    fn add(&self, step: DeliveryStep, name: &str, target: &str, cause: Own, began: Instant, now: Instant) {
        // Clients choose the token, and must not make a report too large for the socket.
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

    /// Forgets old failures, and returns the others.
    pub(crate) fn report(&self, now: Instant) -> Vec<DeliveryFailure> {
        let age_ms = |at: Instant| u64::try_from((now - at).as_millis()).unwrap_or(u64::MAX);
        let mut report = Vec::new();
        for (step, streaks) in self.0.write().iter_mut() {
            streaks.retain(|_, streak| now - streak.last < KEEP_FOR);
            report.extend(streaks.values().map(|streak| DeliveryFailure {
                step: *step,
                target: streak.target.clone(),
                cause: streak.cause.to_string(),
                is_unplaced: matches!(streak.cause, Own::NoDrone | Own::FilesUnavailable | Own::Frozen),
                first_age_ms: age_ms(streak.first),
                last_age_ms: age_ms(streak.last),
            }));
        }
        report
    }
}

/// A step that a request waits for.
pub(crate) struct PendingStep<'a> {
    all: &'a Undelivered,
    step: DeliveryStep,
    target: &'a str,
    began: Instant,
    if_abandoned: Option<Own>,
}

impl PendingStep<'_> {
    pub(crate) fn end(mut self, error: Option<Own>) {
        self.if_abandoned = None;
        match error {
            None => self.all.clear(self.step, name_of(self.target)),
            Some(own) => self.fail(own),
        }
    }

    fn fail(&self, cause: Own) {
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
        let visit = |target, error| all.begin(Route, target, Own::Starting).end(error);
        visit("start/a/ann", Some(Own::Failing));
        visit("start/b/", Some(Own::NoDrone));
        for own in [Own::Unknown, Own::NoToken, Own::Busy, Own::Asleep, Own::Suspended] {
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
        all.add(DeliveryStep::Response, "key", "ba-1", Own::Interrupted, now - REPLACE_AFTER, now);
        all.responded("key", "ba-2", Some(Own::Exited));
        let report = all.report(now);
        let streaks = Vec::from_iter(report.iter().map(|it| (it.target.as_str(), it.first_age_ms)));
        assert_eq!(streaks, [("ba-2", 30_000)]);
        all.responded("key", "ba-3", None);
        assert!(all.report(now).is_empty());
    }

    #[test]
    fn a_client_that_gives_up_after_a_wait_is_a_failure() {
        let all = Undelivered::default();
        let mut pending = all.begin(Connection, "ba-1", Own::Unreachable);
        pending.began -= ABANDONED_AFTER;
        drop(pending);
        assert_eq!(all.report(Instant::now())[0].target, "ba-1");
    }

    #[test]
    fn a_full_table_keeps_what_recurs_and_leaves_room_for_other_steps() {
        let all = Undelivered::default();
        let now = Instant::now();
        for host in 0..1_000 {
            all.add(Route, &host.to_string(), "start/h/", Own::Failing, now, now);
        }
        all.add(Connection, "ba-1", "ba-1", Own::Unreachable, now, now);
        assert_eq!(all.report(now).len(), FAILURES_PER_STEP_MAX + 1);
        let later = now + REPLACE_AFTER;
        for host in ["0", "new"] {
            all.add(Route, host, "start/h/", Own::Failing, later, later);
        }
        assert_eq!(Vec::from_iter(all.report(later).iter().map(|it| it.first_age_ms)), [30_000, 0, 30_000]);
    }
}
