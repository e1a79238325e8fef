//! Acquires a key for this program. The wait can have any length, and cancelling it leaves no key held.

use crate::client::Client;
use crate::error::ClientError;
use crate::policy::RequestOptions;
use crate::transport::{Attempts, Call, Reply, Wait, random_idempotency_key};
use holdfast_api::ApiErrorKind;
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::lock::{AcquireLock, HeldLock, LockLease, WithdrawClaim};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Maximum renewals of a new lock before it is returned. One is needed if a response arrives after the next
/// renewal was due.
const CONFIRMATIONS_MAX: usize = 3;
/// Shortest interval between retries while waiting for a key. It equals the controllers' `Retry-After`.
pub(crate) const ROUND_MS_MIN: u64 = 1_000;
/// Minimum time between two warnings that the cluster is not responding while a call waits for a key.
pub(crate) const WARN_EVERY_MS: u64 = 60_000;
/// Timeout for undoing a failed or cancelled acquisition. If that fails too, the key is left to expire.
pub(crate) const WITHDRAW_MS: u64 = 2_000;

/// Returns whether `error` is a temporary failure of the network or the cluster, so that a retry may succeed.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Unreachable { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::Refused(_, 429 | 502..=504)
    )
}

/// Whether a controller or a gateway has rejected the request itself, so that a retry would fail too.
pub(crate) fn is_rejection(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(_, status) => (400..500).contains(status) && !matches!(status, 408 | 429),
        // A gateway's error page is a rejection, except for a 408. (429 and 502-504 are not `BadResponse`.)
        ClientError::BadResponse { detail, .. } => !detail.starts_with("status 408"),
        _ => false,
    }
}

/// A guard for a lock acquisition whose result the caller has not received. Dropping it frees the key.
struct Unsettled {
    /// The client that will free the key. It is pinned to the granting cluster once `token` is known.
    client: Client,
    /// The request that cancels the acquisition, naming it by its random id. `None` if nothing needs undoing.
    claim: Option<WithdrawClaim>,
    /// The fencing token, once known. The key is then freed by a plain release instead of withdrawing
    /// `claim`, because the cluster must store a record of each withdrawal.
    token: Option<u64>,
}

impl Unsettled {
    /// Frees the key in a spawned task, which outlives the caller's future.
    fn withdraw(&mut self) -> Option<JoinHandle<()>> {
        let runtime = Handle::try_current().ok()?;
        let claim = self.claim.take()?;
        let token = self.token;
        let client = self
            .client
            .with_options(RequestOptions { all_unreachable_ms: 0, ..self.client.options().clone() });
        let running = client.transport.withdrawals.subscribe();
        let withdrawal = async move {
            match token {
                Some(token) => client
                    .release_lock(&HeldLock { name: claim.name, namespace: claim.namespace, token })
                    .await
                    .map(drop),
                None => client.run(&client.post(["ctrl", "key", "withdraw"], &claim)?).await.map(drop),
            }
        };
        Some(runtime.spawn(async move {
            let _ = timeout(Duration::from_millis(WITHDRAW_MS), withdrawal).await;
            drop(running);
        }))
    }
}

impl Drop for Unsettled {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl Client {
    /// Acquires a key for this program without renewing it. [`Lease`](crate::Lease) does both.
    ///
    /// Waits up to `wait_ms` (`u64::MAX` is forever), even through outages. The returned deadlines count from
    /// the moment when this function was called.
    ///
    /// If the call fails or its future is dropped, a key acquired meanwhile is freed (see
    /// [`Self::finish_withdrawals`]). It is not freed if the options have an `Idempotency-Key`, since an
    /// earlier call may be using it.
    pub async fn acquire_lock(&self, request: &AcquireLock) -> Result<LockLease, ClientError> {
        self.acquire(request, false).await.map(|(lease, _)| lease)
    }

    /// Implements `acquire_lock`, and also returns a client pinned to the granting cluster.
    pub(crate) async fn acquire(
        &self,
        request: &AcquireLock,
        is_managed: bool,
    ) -> Result<(LockLease, Self), ClientError> {
        let call = self.post(["ctrl", "key", "acquire"], request)?;
        let mut call = Call { is_managed, batch_verb: Some("acquire"), ..call };
        let wait = Wait::from_now(request.wait_ms.unwrap_or(0));
        self.after_starting_watches().await;
        let has_own_key = self.options().idempotency_key.is_some();
        loop {
            let claim = (!has_own_key).then(|| WithdrawClaim {
                name: request.name.clone(),
                namespace: request.namespace.clone(),
                claim: random_idempotency_key(),
            });
            call.claim = claim.as_ref().map(|claim| claim.claim.clone());
            let mut unsettled = Unsettled { client: self.clone(), claim, token: None };
            let mut attempts = Attempts::default();
            let acquired = async {
                let reply = self.ask_for_lock(request, &call, wait, &mut attempts).await?;
                let lease: LockLease = reply.json()?;
                unsettled.client = self.pinned_to(reply.cluster);
                unsettled.token = Some(lease.token);
                unsettled.client.confirm(request, lease, &attempts, wait.began_ms).await
            };
            let error = match acquired.await {
                Ok(lease) => {
                    unsettled.claim = None;
                    return Ok((lease, unsettled.client.clone()));
                }
                Err(error) => error,
            };
            let is_lost = error.kind() == Some(ApiErrorKind::NotHolder);
            if is_lost || (unsettled.token.is_none() && !attempts.any_unknown) {
                unsettled.claim = None;
            }
            if let Some(withdrawal) = unsettled.withdraw() {
                let _ = withdrawal.await;
            }
            // Retry after a transient error, or if the key was lost or stopped before it could be used.
            let may_pass =
                is_lost || error.kind() == Some(ApiErrorKind::RenewalPrevented) || is_transient(&error);
            if has_own_key || wait.left_ms() == 0 || !may_pass {
                return Err(error);
            }
            sleep(Duration::from_millis(ROUND_MS_MIN.min(wait.left_ms()))).await;
        }
    }

    /// Waits up to two seconds for dropped acquisitions and holds to free their keys. Call it before the program exits.
    pub async fn finish_withdrawals(&self) {
        self.transport.withdrawals.closed().await;
    }

    async fn ask_for_lock(
        &self,
        request: &AcquireLock,
        call: &Call,
        wait: Wait,
        attempts: &mut Attempts,
    ) -> Result<Reply, ClientError> {
        let mut warn_at_ms = 0;
        loop {
            let round = Wait::from_now(ROUND_MS_MIN);
            let error = match self.transport.run_waiting(call, wait, self.options(), attempts).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            if is_transient(&error) && wait.left_ms() == 0 {
                return Err(match error {
                    ClientError::Unreachable { .. } | ClientError::Refused(..) if attempts.any_unknown => {
                        ClientError::OutcomeUnknown { detail: error.to_string() }
                    }
                    error => error,
                });
            }
            if !is_transient(&error) && (error.kind() != Some(ApiErrorKind::KeyHeld) || wait.left_ms() == 0) {
                return Err(error);
            }
            if is_transient(&error) && boot_ms() >= warn_at_ms {
                tracing::warn!(key = request.name, %error, "still waiting for the key");
                warn_at_ms = boot_ms() + WARN_EVERY_MS;
            }
            sleep(Duration::from_millis(round.left_ms().min(wait.left_ms()))).await;
        }
    }

    /// Returns a new lock's deadlines, counted from `called_ms`. Renews the lock first if renewal is already
    /// due, or if the response may replay an earlier attempt's and so overstate the time left.
    async fn confirm(
        &self,
        request: &AcquireLock,
        mut lease: LockLease,
        attempts: &Attempts,
        called_ms: u64,
    ) -> Result<LockLease, ClientError> {
        let mut asked_ms = attempts.last_sent_ms;
        let token = lease.token;
        let held = || HeldLock { name: request.name.clone(), namespace: request.namespace.clone(), token };
        for renewals in 0..CONFIRMATIONS_MAX {
            let may_be_replay =
                renewals == 0 && (attempts.any_unknown || self.options().idempotency_key.is_some());
            if !may_be_replay && boot_ms().saturating_sub(asked_ms) < lease.renew_in_ms {
                break;
            }
            asked_ms = boot_ms();
            lease = self.renew_lock(&held()).await?;
        }
        if boot_ms().saturating_sub(asked_ms) >= lease.soft_in_ms {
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
