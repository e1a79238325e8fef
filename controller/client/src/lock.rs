//! Acquires a key for this program: through a wait of any length, and without leaving the key held if the caller gives up.

use crate::client::Client;
use crate::clock::boot_ms;
use crate::error::ClientError;
use crate::policy::RequestOptions;
use crate::transport::{Reply, Wait, random_idempotency_key};
use holdfast_api::ApiErrorKind;
use holdfast_api::lock::{AcquireLock, HeldLock, LockLease, WithdrawClaim};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Most renewals by which an acquisition whose response came late tries to get deadlines that lie ahead.
const CONFIRMATIONS_MAX: usize = 3;
/// Time for retries after the end of a wait, so that an attempt that is lost just then does not leave the outcome unknown.
const LAST_RETRY_MS: u64 = 2_000;
/// Shortest time between the starts of two rounds of attempts during a wait.
const ROUND_MS_MIN: u64 = 250;
/// Shortest time between two warnings that a wait gets no response.
const WARN_EVERY_MS: u64 = 60_000;
/// How long a withdrawal is tried. If it fails, the key expires.
const WITHDRAW_MS: u64 = 2_000;

/// Whether the error says nothing about the key, and may pass.
fn is_transient(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Unreachable { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::Refused(_, 429 | 502..=504)
    )
}

/// Withdraws an acquisition in the background when it is dropped, unless it was taken out.
struct Unsettled<'a> {
    client: &'a Client,
    claim: Option<WithdrawClaim>,
}

impl Drop for Unsettled<'_> {
    fn drop(&mut self) {
        let (Some(claim), Ok(runtime)) = (self.claim.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let client = self
            .client
            .with_options(RequestOptions { all_unreachable_ms: 0, ..self.client.options().clone() });
        let running = client.transport.withdrawals.subscribe();
        runtime.spawn(async move {
            let withdrawal = async { client.run(&client.post(["ctrl", "key", "withdraw"], &claim)?).await };
            let _ = timeout(Duration::from_millis(WITHDRAW_MS), withdrawal).await;
            drop(running);
        });
    }
}

impl Client {
    /// Acquires a key for this program. [`Lease`](crate::Lease) does that and renews it.
    ///
    /// It waits for `wait_ms`, however long that is (`u64::MAX` is forever), also through outages. The deadlines in the result
    /// count from the moment when this function was called.
    ///
    /// If it fails or its future is dropped, a key that was acquired meanwhile is freed in the background: see
    /// [`Self::finish_withdrawals`]. Not so if the options have an `Idempotency-Key`, under which an earlier call may be at work.
    pub async fn acquire_lock(&self, request: &AcquireLock) -> Result<LockLease, ClientError> {
        let wait = Wait::from_now(request.wait_ms.unwrap_or(0));
        let has_own_key = self.options().idempotency_key.is_some();
        loop {
            let claim = (!has_own_key).then(|| WithdrawClaim {
                name: request.name.clone(),
                namespace: request.namespace.clone(),
                claim: random_idempotency_key(),
            });
            let mut unsettled = Unsettled { client: self, claim };
            let claim = unsettled.claim.as_ref().map(|claim| claim.claim.clone());
            let acquired = match self.ask_for_lock(request, claim, wait).await {
                Ok(reply) => self.confirm(request, &reply, wait.began_ms).await,
                Err(refused @ ClientError::Refused(_, 400..500))
                    if refused.kind() != Some(ApiErrorKind::NotHolder) =>
                {
                    unsettled.claim = None;
                    return Err(refused);
                }
                Err(error) => Err(error),
            };
            match acquired {
                Ok(lease) => {
                    unsettled.claim = None;
                    return Ok(lease);
                }
                // The key was lost before it could be used.
                Err(error)
                    if !has_own_key
                        && wait.left_ms() > 0
                        && (is_transient(&error) || error.kind() == Some(ApiErrorKind::NotHolder)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until acquisitions that failed or were dropped have freed their keys, for two seconds at most. Call it before the
    /// program exits.
    pub async fn finish_withdrawals(&self) {
        self.transport.withdrawals.closed().await;
    }

    async fn ask_for_lock(
        &self,
        request: &AcquireLock,
        claim: Option<String>,
        wait: Wait,
    ) -> Result<Reply, ClientError> {
        let mut call = self.post(["ctrl", "key", "acquire"], request)?;
        // Released controllers, and format level 1, know only the `Idempotency-Key`.
        call.idempotency_key = call.idempotency_key.or(claim.clone());
        (call.claim, call.wait) = (claim, Some(wait));
        let usual = Wait { whole_ms: self.options().deadline_ms, ..wait };
        let (mut is_unknown, mut warn_at_ms) = (false, 0);
        loop {
            let round = Wait::from_now(ROUND_MS_MIN);
            let last_retry_ms =
                if wait.whole_ms > 0 { wait.left_ms().saturating_add(LAST_RETRY_MS) } else { 0 };
            let deadline_ms = usual.left_ms().max(last_retry_ms.min(usual.whole_ms.max(LAST_RETRY_MS)));
            let options = RequestOptions { deadline_ms, ..self.options().clone() };
            let error = match self.transport.run(&call, &options).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let is_held = error.kind() == Some(ApiErrorKind::KeyHeld);
            if !is_held && !is_transient(&error) {
                return Err(error);
            }
            is_unknown = !is_held && (is_unknown || matches!(error, ClientError::OutcomeUnknown { .. }));
            if wait.left_ms() == 0 {
                return Err(match error {
                    ClientError::Unreachable { .. } | ClientError::Refused(..) if is_unknown => {
                        ClientError::OutcomeUnknown { detail: error.to_string() }
                    }
                    error => error,
                });
            }
            if !is_held && boot_ms() >= warn_at_ms {
                tracing::warn!(key = request.name, %error, "still waiting for the key");
                warn_at_ms = boot_ms() + WARN_EVERY_MS;
            }
            sleep(Duration::from_millis(round.left_ms().min(wait.left_ms()))).await;
        }
    }

    /// The deadlines of an acquisition, counted from `called_ms`. It is renewed first if the response is late, or is a replay,
    /// for which released controllers promise the time of the first response again.
    async fn confirm(
        &self,
        request: &AcquireLock,
        reply: &Reply,
        called_ms: u64,
    ) -> Result<LockLease, ClientError> {
        let (mut lease, mut asked_ms): (LockLease, _) = (reply.json()?, reply.sent_ms);
        let held =
            HeldLock { name: request.name.clone(), namespace: request.namespace.clone(), token: lease.token };
        for renewals in 0..CONFIRMATIONS_MAX {
            let may_be_replay = renewals == 0 && (reply.replayed || self.options().idempotency_key.is_some());
            if !may_be_replay && boot_ms().saturating_sub(asked_ms) < lease.renew_in_ms {
                break;
            }
            asked_ms = boot_ms();
            lease = self.renew_lock(&held).await?;
        }
        if boot_ms().saturating_sub(asked_ms) >= lease.soft_in_ms {
            // Released controllers know no withdrawal. Under the caller's own key, an earlier call may be at work.
            if self.options().idempotency_key.is_none() {
                let _ = self.release_lock(&held).await;
            }
            let detail = "the key was acquired, but the responses took longer than its lease".to_owned();
            return Err(ClientError::OutcomeUnknown { detail });
        }
        let from_call = |in_ms: u64| in_ms.saturating_add(asked_ms.saturating_sub(called_ms));
        Ok(LockLease {
            token: lease.token,
            renew_in_ms: from_call(lease.renew_in_ms),
            soft_in_ms: from_call(lease.soft_in_ms),
            hard_in_ms: from_call(lease.hard_in_ms),
        })
    }
}
