//! The task that renews a round: a set of locks that share one request. [`RenewalSchedule`] says when.

use super::schedule::{LockOutcome, Renewal, RenewalSchedule};
use super::sleep_until;
use crate::background::RoundChange;
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_state::{Deadlines, LeaseId};
use crate::lock::{is_rejection, is_transient};
use crate::policy::{RequestOptions, renewal_overdue_ms, renewal_pause_ms};
use crate::transport::{Call, random_idempotency_key};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use holdfast_api::ApiErrorKind;
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::lock::{HeldLock, LockLease, RenewLocks, RenewedLocks, STOPPED_STATUS, SharedLease};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// Maximum number of single-lock renewals that one task has in flight or waiting to be sent.
const SINGLES_MAX: usize = 16;

/// The fields of a [`Call`] that differ between the attempts of a renewal.
struct Timeouts {
    attempt_ms: u64,
    connects_patiently: bool,
}

pub(super) struct Renewer {
    client: Client,
    round: String,
    namespace: String,
    /// Limits the concurrent requests, and so the connections, of all renewal tasks for locks of one ttl.
    slots: Arc<Semaphore>,
    /// When each lock is due. Only the renewal task takes this mutex, so it cannot deadlock with callers that
    /// borrow a lease's state.
    schedule: Mutex<RenewalSchedule>,
}

impl Renewer {
    pub(super) fn new(client: &Client, namespace: String, window_ms: u64, slots: Arc<Semaphore>) -> Self {
        Self {
            client: client.with_options(RequestOptions { idempotency_key: None, ..client.options().clone() }),
            // Append the pid, since a forked child draws the same random numbers as its parent.
            round: format!("{}-{}", random_idempotency_key(), std::process::id()),
            namespace,
            slots,
            schedule: Mutex::new(RenewalSchedule::new(window_ms)),
        }
    }

    /// Renews the leases that `changes` adds, until the last of them is dropped.
    pub(super) async fn run(self, mut changes: mpsc::UnboundedReceiver<RoundChange>) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let wake_ms = {
                let mut schedule = self.schedule.lock();
                schedule.expire(boot_ms());
                while in_flight.len() < SINGLES_MAX
                    && let Some((renewal, urgent_ms)) = schedule.begin(boot_ms())
                {
                    in_flight.push(self.renew(renewal, urgent_ms));
                }
                let due_ms = if in_flight.len() < SINGLES_MAX { schedule.next_due_ms() } else { None };
                due_ms.into_iter().chain(schedule.next_expiry_ms()).min()
            };
            tokio::select! {
                // Apply changes first, so that no request names a lease that was dropped.
                biased;
                change = changes.recv() => match change {
                    Some(RoundChange::Add { id, name, sender }) => {
                        self.schedule.lock().add(id, name, sender, boot_ms());
                    }
                    Some(RoundChange::Remove(id)) => self.schedule.lock().remove(id),
                    None => return,
                },
                Some(renewal) = in_flight.next() => self.schedule.lock().end(renewal),
                () = sleep_until(wake_ms.unwrap_or(u64::MAX)) => {}
            }
        }
    }

    /// Tries the controllers in turn until one responds or the locks are gone. An overdue attempt stays in
    /// flight alongside later ones, since the whole cluster may be slow.
    async fn renew(&self, renewal: Renewal, urgent_ms: u64) -> Renewal {
        // Once the renewal is urgent, stop waiting for a request slot: an extra connection beats a lost lock.
        let _slot = tokio::select! {
            biased;
            slot = self.slots.acquire() => slot.ok(),
            () = sleep_until(urgent_ms) => None,
        };
        let time_left = || self.schedule.lock().left_ms(renewal, boot_ms());
        let mut in_flight = FuturesUnordered::new();
        let mut asked = Vec::new();
        let mut is_first = true;
        // The controllers at which an attempt with a long connect timeout is in flight.
        let mut awaited = Vec::new();
        while let Some(left_ms) = time_left() {
            let url = self.client.transport.next_in_turn(&mut asked);
            // Give retries a long connect timeout, but only one per controller at a time, so that they do
            // not pile up in an outage. The first attempt needs none, as it can reuse a pooled connection.
            let connects_patiently = !take(&mut is_first) && !awaited.contains(&url);
            let is_long = connects_patiently || in_flight.is_empty();
            let attempt_ms = if is_long { left_ms } else { self.client.options().attempt_ms };
            let patient_at = connects_patiently.then(|| url.clone());
            awaited.extend(patient_at.clone());
            let attempt = self.attempt(renewal, url.clone(), Timeouts { attempt_ms, connects_patiently });
            in_flight.push(attempt.map(|ended| (ended, patient_at)));
            let overdue = Duration::from_millis(renewal_overdue_ms(left_ms));
            let Ok(Some((ended, patient_at))) = timeout(overdue, in_flight.next()).await else {
                self.client.transport.avoid(&url);
                continue;
            };
            if ended.is_ok() {
                break;
            }
            awaited.retain(|url| patient_at.as_ref() != Some(url));
            // Pause before the retry, but keep polling the attempts in flight, and stop if one succeeds.
            let succeeded = async {
                while let Some((ended, patient_at)) = in_flight.next().await {
                    if ended.is_ok() {
                        return;
                    }
                    awaited.retain(|url| patient_at.as_ref() != Some(url));
                }
                std::future::pending().await
            };
            if timeout(Duration::from_millis(renewal_pause_ms(left_ms)), succeeded).await.is_ok() {
                break;
            }
        }
        renewal
    }

    /// Makes one attempt for the locks now held, and applies the response. The caller retries on error.
    async fn attempt(&self, renewal: Renewal, url: String, timeouts: Timeouts) -> Result<(), ClientError> {
        let (ids, mut keys) = self.schedule.lock().named(renewal);
        keys.dedup();
        let Some(key) = keys.first().map(|key| key.name.clone()) else { return Ok(()) };
        let namespace = self.namespace.clone();
        let outcomes = match renewal {
            Renewal::Single(LeaseId { token, .. }) => {
                let held = HeldLock { name: key.clone(), namespace, token };
                self.send_single(&held, &url, timeouts).await.map(|outcome| [(token, outcome)].into())
            }
            Renewal::Round => {
                let request = RenewLocks { round: self.round.clone(), namespace, keys };
                self.send_round(&request, &url, timeouts).await
            }
        };
        let locks = ids.len();
        match outcomes {
            Ok(outcomes) => {
                let mut schedule = self.schedule.lock();
                for id in ids {
                    let outcome = outcomes.get(&id.token).copied().unwrap_or(LockOutcome::Unconfirmed);
                    schedule.settle(id, outcome, boot_ms);
                }
                Ok(())
            }
            // Fall back to one request per lock, since a gateway may reject only the multi-lock request.
            Err(error) if renewal == Renewal::Round && is_rejection(&error) => {
                tracing::debug!(locks, %error, "a round was refused, so its leases are renewed singly");
                self.schedule.lock().fall_back(boot_ms());
                Ok(())
            }
            Err(error) if is_transient(&error) => {
                tracing::debug!(key, locks, %error, "retrying a lease renewal");
                Err(error)
            }
            Err(error) => {
                tracing::warn!(key, locks, %error, "a lease was not renewed");
                Err(error)
            }
        }
    }

    async fn send_single(
        &self,
        held: &HeldLock,
        url: &str,
        Timeouts { attempt_ms, connects_patiently }: Timeouts,
    ) -> Result<LockOutcome, ClientError> {
        let call =
            Call { attempt_ms, connects_patiently, ..self.client.post(["ctrl", "key", "renew"], held)? };
        let sent_ms = boot_ms();
        match self.client.transport.once_recorded(&call, url).await {
            Ok(reply) => Ok(LockOutcome::Renewed(Deadlines::new(sent_ms, &reply.json()?))),
            Err(error) if error.kind() == Some(ApiErrorKind::NotHolder) => Ok(LockOutcome::NotHolder),
            Err(ClientError::Refused(error, STOPPED_STATUS))
                if error.kind == ApiErrorKind::RenewalPrevented =>
            {
                Ok(LockOutcome::Stopped)
            }
            Err(error) if error.kind() == Some(ApiErrorKind::RenewalPrevented) => {
                tracing::warn!(key = held.name, %error, "a lease was not renewed");
                Ok(LockOutcome::Unconfirmed)
            }
            Err(error) => Err(error),
        }
    }

    /// Renews several locks with one request, and returns each lock's outcome by token.
    async fn send_round(
        &self,
        request: &RenewLocks,
        url: &str,
        Timeouts { attempt_ms, connects_patiently }: Timeouts,
    ) -> Result<HashMap<u64, LockOutcome>, ClientError> {
        let call = Call {
            attempt_ms,
            connects_patiently,
            ..self.client.post(["ctrl", "key", "renew-round"], request)?
        };
        let sent_ms = boot_ms();
        let mut response: RenewedLocks = self.client.transport.once_recorded(&call, url).await?.json()?;
        response.prevented.retain(|token| !response.stopped.contains(token));
        if let Some(first) = request.keys.iter().find(|key| response.prevented.first() == Some(&key.token)) {
            let locks = response.prevented.len();
            tracing::warn!(key = first.name, locks, "a lease was not renewed, because that is prevented");
        }
        let mut outcomes = HashMap::with_capacity(request.keys.len());
        for SharedLease { renew_in_ms, soft_in_ms, hard_in_ms, tokens, .. } in response.renewed {
            outcomes.extend(tokens.into_iter().map(|token| {
                let lease = LockLease { token, renew_in_ms, soft_in_ms, hard_in_ms };
                (token, LockOutcome::Renewed(Deadlines::new(sent_ms, &lease)))
            }));
        }
        outcomes.extend(response.stopped.into_iter().map(|token| (token, LockOutcome::Stopped)));
        outcomes.extend(response.lost.into_iter().map(|token| (token, LockOutcome::NotHolder)));
        Ok(outcomes)
    }
}
