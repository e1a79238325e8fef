//! The drone's renewals of its keys.
//!
//! Drones of the Plane project renew each key separately, so all waiting requests are batched into one entry.
//! Each request gets its own response, with deadlines from its own `local_time` (invariant 2 of the session).
//!
//! A drone retries if the response is late. An overloaded cluster that renewed for each retry would never
//! catch up, so the response to the first request also serves its retries.

use super::drone::Drone;
use crate::app::App;
use crate::proposals::batcher::{Urgency, within};
use crate::websocket::End;
use futures::future::join_all;
use holdfast_api::LeaseConfig;
use holdfast_api::drone::{
    MessageToDrone, RenewKeyRequest, RenewKeyResponse, RenewKeysRequest, RenewKeysResponse, RenewRefusal,
    RenewedKey,
};
use holdfast_keys::{RenewKey, RenewOutcome};
use holdfast_raft_store::ProposeError;
use holdfast_state::drones::RENEWALS_PER_ENTRY_MAX;
use holdfast_state::entry::{Outcome, UnexpectedOutcome};
use holdfast_state::log::RenewalPlan;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::{DroneId, FencingToken};
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::time::{Duration, Instant};

/// Maximum queued keys. Beyond this the oldest requests are dropped, and the drone retries.
const QUEUED_KEYS_MAX: usize = 4 * RENEWALS_PER_ENTRY_MAX;
/// A request counts as a retry if its key has been pending this long. Drones retry after 0.3 to 2 s.
const REPETITION_AFTER: Duration = Duration::from_millis(250);
/// Maximum keys per part of a response, about 16 KiB. Small, since a socket's buffer never shrinks.
const KEYS_PER_PART_MAX: usize = 128;
pub const IN_FLIGHT_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The drone's clock when it sent the request.
    local_time_ms: i64,
    received: Instant,
    /// Whether the request names a single key, as those from drones of the Plane project do.
    single: bool,
    keys: Vec<RenewKey>,
}

impl Request {
    pub fn single(request: RenewKeyRequest, received: Instant) -> Self {
        let key = RenewKey { id: request.backend, token: request.token.map(FencingToken) };
        Self { local_time_ms: request.local_time, received, single: true, keys: vec![key] }
    }

    pub fn batch(request: RenewKeysRequest, received: Instant) -> Self {
        let keys = request
            .keys
            .into_iter()
            .map(|item| RenewKey { id: item.backend, token: Some(FencingToken(item.token)) })
            .collect();
        Self { local_time_ms: request.local_time, received, single: false, keys }
    }
}

#[derive(Debug, Default)]
pub struct Renewals {
    requests: VecDeque<Request>,
    keys: usize,
    in_flight: usize,
    /// When each backend's pending renewal arrived, by the hash of its id. A collision only delays a renewal.
    unanswered: HashMap<u64, Instant>,
}

pub struct Proposed {
    requests: Vec<Request>,
    answer: Result<Outcome, ProposeError>,
}

impl Renewals {
    pub fn push(&mut self, mut request: Request) {
        let (had_keys, now) = (!request.keys.is_empty(), request.received);
        self.unanswered.reserve(request.keys.len());
        request.keys.retain(|key| {
            let since = self.unanswered.entry(self.hash(key)).or_insert(now);
            now.saturating_duration_since(*since) < REPETITION_AFTER
        });
        if had_keys && request.keys.is_empty() {
            return;
        }
        // Count an empty request as one key, since it also gets a response.
        self.keys += request.keys.len().max(1);
        self.requests.push_back(request);
        let mut dropped = 0;
        while self.keys > QUEUED_KEYS_MAX && self.requests.len() > 1 {
            if let Some(oldest) = self.requests.pop_front() {
                self.keys -= oldest.keys.len().max(1);
                self.forget(&[oldest]);
                dropped += 1;
            }
        }
        if dropped > 0 {
            tracing::warn!(dropped, "dropped renewal requests: the queue is full");
        }
    }

    fn hash(&self, key: &RenewKey) -> u64 {
        self.unanswered.hasher().hash_one(&key.id)
    }

    pub fn is_idle(&self) -> bool {
        self.unanswered.is_empty()
    }

    /// Marks the keys of `requests` as not pending, so that a retry is accepted.
    fn forget(&mut self, requests: &[Request]) {
        for key in keys(requests) {
            self.unanswered.remove(&self.hash(key));
        }
        if self.unanswered.is_empty() {
            self.unanswered.shrink_to_fit();
        }
    }

    /// Starts the next proposal, unless too many are in flight or the socket is congested.
    pub fn next(&mut self, drone: &Drone) -> Option<impl Future<Output = Proposed> + Send + use<>> {
        if self.in_flight >= IN_FLIGHT_MAX || self.requests.is_empty() || drone.outbox.is_congested() {
            return None;
        }
        self.in_flight += 1;
        Some(propose(drone.app.clone(), drone.id, self.take(), drone.lease))
    }

    /// Dequeues the oldest requests that fit into one proposal, at least one. No request is split.
    fn take(&mut self) -> Vec<Request> {
        let (mut taken, mut keys) = (Vec::new(), 0);
        while let Some(request) = self
            .requests
            .pop_front_if(|next| keys == 0 || keys + next.keys.len().max(1) <= RENEWALS_PER_ENTRY_MAX)
        {
            keys += request.keys.len().max(1);
            taken.push(request);
        }
        self.keys -= keys;
        taken
    }

    /// Sends the responses. Returns the drone's backends that hold no key.
    pub fn finish(&mut self, proposed: Proposed, drone: &mut Drone) -> Result<Vec<String>, End> {
        self.in_flight -= 1;
        self.forget(&proposed.requests);
        let Some(outcomes) = drone.recorded::<Vec<RenewOutcome>>("a renewal", proposed.answer)? else {
            return Ok(Vec::new());
        };
        drone.app.metrics.renewed(&outcomes);
        drone.outbox.release_large();
        let answers = answers(&proposed.requests, &outcomes, &drone.lease, Instant::now());
        for message in answers.messages {
            match message {
                MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys })
                    if drone.takes_parts && keys.len() > KEYS_PER_PART_MAX =>
                {
                    let mut rest = keys.into_iter();
                    while rest.len() > 0 {
                        let keys = rest.by_ref().take(KEYS_PER_PART_MAX).collect();
                        drone.send(&MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys }))?;
                    }
                }
                whole => drone.send(&whole)?,
            }
        }
        Ok(answers.unheld)
    }
}

/// Renews the keys of `requests`, retrying across changes of leader while the leases can still be saved.
async fn propose(app: App, drone_id: DroneId, requests: Vec<Request>, lease: LeaseConfig) -> Proposed {
    let left = give_up_at(&requests, &lease).map_or(Duration::MAX, |until| until - Instant::now());
    let answer = within(left, async {
        let keys: Vec<_> = keys(&requests).collect();
        let plan = plan(&app.store.local().view, drone_id, &requests);
        let mut plan = plan.map_err(|error| ProposeError::Stopped(error.to_string()))?;
        loop {
            if let Some(outcomes) = plan.outcomes() {
                return Ok(Outcome::Renewed(outcomes.to_vec()));
            }
            let commands = plan.commands(&keys).into_iter();
            let proposed =
                commands.map(|command| app.proposals.batcher.propose(move || command.clone(), Urgency::Now));
            let outcomes = join_all(proposed).await.into_iter().collect::<Result<_, _>>()?;
            if let Err(UnexpectedOutcome(unexpected)) = plan.record(&keys, outcomes) {
                return Ok(Outcome::Batch(vec![*unexpected]));
            }
        }
    });
    Proposed { answer: answer.await, requests }
}

pub fn keys(requests: &[Request]) -> impl Iterator<Item = &RenewKey> {
    requests.iter().flat_map(|request| &request.keys)
}

/// Plans how to renew the [`keys`] of `requests`: as a set, or one by one if any is a single-key request.
pub fn plan(
    view: &View<impl ReadState>,
    drone_id: DroneId,
    requests: &[Request],
) -> Result<RenewalPlan, StateError> {
    let keys: Vec<_> = keys(requests).collect();
    if requests.iter().any(|request| request.single) {
        Ok(RenewalPlan::by_name(drone_id, &keys))
    } else {
        RenewalPlan::new(view, drone_id, &keys)
    }
}

/// Returns when to stop retrying a renewal: when the newest request's current lease runs out, or when the
/// renewed lease would already be past its soft deadline, whichever comes first.
pub fn give_up_at(requests: &[Request], lease: &LeaseConfig) -> Option<Instant> {
    let rest_ms = lease.hard_terminate_ms.saturating_sub(lease.renew_ms).min(lease.soft_terminate_ms);
    requests.iter().map(|request| request.received).max()?.checked_add(Duration::from_millis(rest_ms))
}

/// The responses to a drone, and the backends that it must terminate.
#[derive(Debug, Default, PartialEq)]
pub struct Answers {
    pub messages: Vec<MessageToDrone>,
    /// Backends that hold no key. Drones that ignore a response's `refused` field need an order to end them.
    pub unheld: Vec<String>,
}

/// Builds the responses to `requests` at `now`. `outcomes` has one entry per key, in order.
pub fn answers(
    requests: &[Request],
    outcomes: &[RenewOutcome],
    formed: &LeaseConfig,
    now: Instant,
) -> Answers {
    let mut answers = Answers::default();
    let mut outcomes = outcomes.iter().copied();
    for request in requests {
        let age = now.saturating_duration_since(request.received);
        // Do not send a lease that is already past its soft deadline. The drone then keeps its old lease.
        let in_time = |lease: &LeaseConfig| age < Duration::from_millis(lease.soft_terminate_ms);
        let renewed: Vec<RenewedKey> = request
            .keys
            .iter()
            .zip(outcomes.by_ref())
            .map(|(key, outcome)| {
                let granted = outcome.granted(formed).filter(in_time);
                let deadlines = granted.map(|lease| lease.deadlines(request.local_time_ms));
                let refused = match outcome {
                    RenewOutcome::Renewed | RenewOutcome::RenewedFor(_) => None,
                    RenewOutcome::Prevented | RenewOutcome::Stopped => Some(RenewRefusal::RenewalPrevented),
                    RenewOutcome::NotHolder => Some(RenewRefusal::NotHolder),
                    RenewOutcome::Unknown => Some(RenewRefusal::Unknown),
                };
                if matches!(refused, Some(RenewRefusal::NotHolder | RenewRefusal::Unknown)) {
                    answers.unheld.push(key.id.clone());
                }
                RenewedKey { backend: key.id.clone(), deadlines, refused }
            })
            .collect();
        if request.single {
            answers.messages.extend(renewed.into_iter().map(|key| {
                let response = RenewKeyResponse { backend: key.backend, deadlines: key.deadlines };
                MessageToDrone::RenewKeyResponse(response)
            }));
        } else {
            answers.messages.push(MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys: renewed }));
        }
    }
    answers
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::drone::RenewItem;
    use holdfast_api::limits::{DRONE_MESSAGE_BYTES_MAX, NAME_BYTES_MAX, RENEW_KEYS_MAX};

    fn batch(local_time: i64, count: usize, received: Instant) -> Request {
        let keys = (0..count).map(|i| RenewItem { backend: format!("ba-{i}"), token: 7 }).collect();
        Request::batch(RenewKeysRequest { local_time, keys }, received)
    }

    fn single(local_time: i64, backend: &str, received: Instant) -> Request {
        Request::single(RenewKeyRequest { backend: backend.into(), local_time, token: None }, received)
    }

    #[test]
    fn requests_share_an_entry_and_are_answered_from_their_own_times() {
        let now = Instant::now();
        let mut queue = Renewals::default();
        queue.push(single(100, "ba-x", now));
        queue.push(batch(200, 2, now));
        let taken = queue.take();
        assert!(queue.requests.is_empty());
        assert!(keys(&taken).map(|key| &key.id).eq(["ba-x", "ba-0", "ba-1"]));
        let lease = LeaseConfig::default();
        let outcomes = [RenewOutcome::Renewed, RenewOutcome::Renewed, RenewOutcome::Prevented];
        let answers = answers(&taken, &outcomes, &lease, now);
        assert_eq!(
            answers.messages,
            [
                MessageToDrone::RenewKeyResponse(RenewKeyResponse {
                    backend: "ba-x".into(),
                    deadlines: Some(lease.deadlines(100))
                }),
                MessageToDrone::RenewKeysResponse(RenewKeysResponse {
                    keys: vec![
                        RenewedKey {
                            backend: "ba-0".into(),
                            deadlines: Some(lease.deadlines(200)),
                            refused: None
                        },
                        RenewedKey {
                            backend: "ba-1".into(),
                            deadlines: None,
                            refused: Some(RenewRefusal::RenewalPrevented)
                        },
                    ]
                }),
            ]
        );
        assert!(answers.unheld.is_empty());
    }

    #[test]
    fn a_repetition_is_not_proposed_while_the_first_request_waits() {
        let (mut queue, now) = (Renewals::default(), Instant::now());
        let counts = |taken: &[Request]| taken.iter().map(|request| request.keys.len()).collect::<Vec<_>>();
        queue.push(batch(1, 2, now));
        queue.push(batch(2, 2, now + REPETITION_AFTER / 2));
        let in_flight = queue.take();
        assert_eq!(counts(&in_flight), [2, 2]);
        queue.push(single(3, "ba-0", now + REPETITION_AFTER));
        queue.push(batch(4, 3, now + REPETITION_AFTER));
        let later = queue.take();
        assert_eq!((counts(&later), later[0].keys[0].id.as_str()), (vec![1], "ba-2"));
        queue.forget(&in_flight);
        queue.push(batch(5, 3, now + 2 * REPETITION_AFTER));
        assert_eq!(counts(&queue.take()), [2]);
    }

    #[test]
    fn backends_that_hold_no_key_are_named() {
        let now = Instant::now();
        let requests = [batch(1, 2, now), single(1, "ba-x", now)];
        let outcomes = [RenewOutcome::NotHolder, RenewOutcome::Unknown, RenewOutcome::NotHolder];
        let answers = answers(&requests, &outcomes, &LeaseConfig::default(), now);
        assert_eq!(answers.unheld, ["ba-0", "ba-1", "ba-x"]);
    }

    #[test]
    fn no_deadlines_are_given_once_the_soft_one_has_passed() {
        let received = Instant::now();
        let lease = LeaseConfig::OMITTED;
        let at = |ms| {
            let now = received + Duration::from_millis(ms);
            match answers(&[single(1, "b", received)], &[RenewOutcome::Renewed], &lease, now).messages.pop() {
                Some(MessageToDrone::RenewKeyResponse(response)) => response.deadlines,
                other => panic!("{other:?}"),
            }
        };
        assert!(at(39_999).is_some());
        assert!(at(40_000).is_none());
        assert_eq!(give_up_at(&[batch(1, 1, received)], &lease), Some(received + Duration::from_secs(20)));
    }

    #[test]
    fn the_largest_answer_reaches_the_drone() {
        let now = Instant::now();
        let keys = (0..RENEW_KEYS_MAX).map(|_| RenewItem { backend: "b".repeat(NAME_BYTES_MAX), token: 7 });
        let request = RenewKeysRequest { local_time: i64::MIN / 2, keys: keys.collect() };
        let outcomes = vec![RenewOutcome::Renewed; RENEW_KEYS_MAX];
        let answers = answers(&[Request::batch(request, now)], &outcomes, &LeaseConfig::default(), now);
        let text = serde_json::to_string(&answers.messages[0]).unwrap();
        assert!(text.len() < DRONE_MESSAGE_BYTES_MAX, "{}", text.len());
    }

    #[test]
    fn the_queue_is_bounded_and_entries_hold_whole_requests() {
        let now = Instant::now();
        let mut queue = Renewals::default();
        for at in 0..6 {
            queue.push(batch(at, RENEWALS_PER_ENTRY_MAX, now));
        }
        // The two oldest were dropped.
        assert_eq!(queue.take()[0].local_time_ms, 2);
        queue.push(batch(9, 1, now));
        assert_eq!(queue.take().len(), 1, "a second full one does not fit");
        while !queue.take().is_empty() {}
        assert_eq!(queue.keys, 0);
        for at in 0..2 * QUEUED_KEYS_MAX {
            queue.push(batch(i64::try_from(at).unwrap(), 0, now));
        }
        assert_eq!(queue.requests.len(), QUEUED_KEYS_MAX);
    }
}
