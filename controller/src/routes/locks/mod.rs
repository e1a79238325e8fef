//! Keys that programs hold themselves, without a drone.

mod attempt;
mod forwarded;
mod holders;
mod queue;
mod round;

use crate::app::App;
use crate::error::Failure;
use crate::http::args::{Clients, Write, id_header};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::Replayable;
use crate::http::waited::Waited;
use crate::limits::client_limits::Client;
use crate::reporting::metrics::HolderKind;
use crate::routes::keys::check_key;
use attempt::{ClaimAnswer, claim_id, claim_proposal};
use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use forwarded::wait_at_leader;
use holdfast_api::http::{CLAIM_HEADER, MANAGED_HEADER};
use holdfast_api::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use holdfast_api::lock::{
    AcquireLock, HeldLock, LockLease, ReleaseLock, ReleaseResult, STOPPED_STATUS, WithdrawClaim,
};
use holdfast_api::schemas::{matching, words};
use holdfast_api::{ApiErrorKind, KeyConfig, LeaseConfig};
use holdfast_keys::{Grant, Lock, LockToken, RenewOutcome, Withdrawal};
use holdfast_state::alarms::AlarmReads;
use holdfast_state::entry::{Refusal, WasHeld};
use holdfast_state::files::FileReads;
use holdfast_state::key_settings::SettingsReads;
use holdfast_state::log::Command;
use holdfast_tables::ClusterRecord;
use holdfast_tables::codec::FORMAT_LEVEL_LOCK_ENDS;
use holdfast_types::{FencingToken, KeyName};
use queue::{LockWait, looks_held};
use std::time::Duration;

pub use attempt::Attempt;
pub use forwarded::serve_forwarded_waits;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::post("/ctrl/key/acquire", "acquireKey", "Acquire a key for the calling program")
            .about(
                "Take only the token from the response. Renew at once, start the work when that succeeds, and count every \
                 deadline from just before you sent the latest renewal that succeeded. The deadlines in this response count \
                 from when the last attempt was sent, and include most of that attempt's wait. Send a claim or an \
                 `Idempotency-Key`: without one, a retry finds the key already held. With one, a retry renews the key. If \
                 the connection closes before the response, the key is freed again.",
            )
            .header(
                CLAIM_HEADER,
                matching("^[!-~]+$", IDEMPOTENCY_KEY_BYTES_MAX),
                "A random id, shared by all attempts of one request and never reused. It replaces the `Idempotency-Key`, \
                 and is stored only while the key is held.",
            )
            .header(
                MANAGED_HEADER,
                words(&["true"]),
                "Marks a lock whose program releases it by itself. `holdfast lock release` then refuses it.",
            )
            .waits()
            .body::<AcquireLock>()
            .answers::<LockLease>("The caller holds the key.")
            .recorded()
            .refuses(
                409,
                "`KeyHeld`: the key is still held after any wait. `NotHolder`: the key was acquired under this \
                 `Idempotency-Key`, and has since been released or expired.",
            )
            .serve(Users::Lockers, acquire),
        Operation::post("/ctrl/key/renew", "renewKey", "Renew a key")
            .about(
                "Read `CLOCK_BOOTTIME` just before you send each attempt. If the attempt succeeds, count the deadlines from \
                 that reading. Any other outcome extends no deadline.",
            )
            .body::<HeldLock>()
            .answers::<LockLease>("New deadlines, counted from when this attempt was sent.")
            .refuses(409, "`NotHolder`: stop work immediately. `RenewalPrevented`: the old deadlines still apply.")
            .refuses(STOPPED_STATUS, "`RenewalPrevented`: the key was stopped. End the work gracefully, and then release it.")
            .serve(Users::Lockers, renew),
        round::route(),
        Operation::post("/ctrl/key/release", "releaseKey", "Release a key after the work that relies on it has stopped")
            .body::<ReleaseLock>()
            .answers::<ReleaseResult>("`updated` indicates whether the token was holding the key.")
            .serve(Users::Lockers, release),
        Operation::post("/ctrl/key/withdraw", "withdrawClaim", "Abandon an acquisition whose token never arrived")
            .about("Frees the key if the claim holds it, and rejects later attempts with the same claim.")
            .body::<WithdrawClaim>()
            .answers::<ReleaseResult>("`updated` indicates whether the claim was holding the key.")
            .serve(Users::Lockers, withdraw),
        holders::route(),
    ]
}

/// The headers of an acquisition: an id shared by all its retries, and whether the holder releases the lock
/// by itself when its work ends.
struct ClaimHeaders {
    claim: Option<String>,
    is_managed: bool,
}

impl<S: Sync> FromRequestParts<S> for ClaimHeaders {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let claim = id_header(&parts.headers, CLAIM_HEADER)?;
        match parts.headers.get(MANAGED_HEADER) {
            Some(value) if value != "true" => {
                Err(Failure::invalid(MANAGED_HEADER, "must be true, or absent"))
            }
            value => Ok(Self { claim, is_managed: value.is_some() }),
        }
    }
}

async fn acquire(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    waited: Waited,
    ClaimHeaders { claim, is_managed }: ClaimHeaders,
    write: Write,
) -> Result<Replayable<Json<LockLease>>, Failure> {
    let (mut attempt, wait_ms) = begin(&app, &caller, clients, claim.as_deref(), is_managed, write).await?;
    let limit = Duration::from_millis(waited.attempt_wait_ms(wait_ms));
    let wait = LockWait::begin(Duration::from_millis(waited.0.unwrap_or(0)), limit);
    let _slot = (!limit.is_zero()).then(|| app.open.waiting_connects.take()).transpose()?;
    let Replayable { body, replayed } = tokio::select! {
        lease = take_lock(&app, &mut attempt, wait, true) => lease?,
        () = caller.withdrawn(&app) => return Err(Failure::withdrawn()),
    };
    attempt.hand_over();
    Ok(Replayable { body: Json(body), replayed })
}

/// Acquires a lock without queueing, or fails with [`Failure::would_wait`]. The key is freed again unless the
/// caller marks the token as delivered, with [`Attempt::hand_over`].
pub async fn acquire_now(
    app: &App,
    caller: &Caller,
    client: Option<Client>,
    claim: Option<&str>,
    is_managed: bool,
    write: Write,
) -> Result<(Replayable<LockLease>, Attempt), Failure> {
    let (mut attempt, wait_ms) = begin(app, caller, client, claim, is_managed, write).await?;
    let wait = LockWait::begin(Duration::ZERO, Duration::from_millis(Waited(None).attempt_wait_ms(wait_ms)));
    Ok((take_lock(app, &mut attempt, wait, false).await?, attempt))
}

/// Validates an acquisition, and returns its attempt and its `wait_ms`.
async fn begin(
    app: &App,
    caller: &Caller,
    client: Option<Client>,
    claim: Option<&str>,
    is_managed: bool,
    write: Write,
) -> Result<(Attempt, u64), Failure> {
    let slots = app.connects.begin(client)?;
    let request: AcquireLock = write.json()?;
    let key = request.key()?;
    caller.check_namespace(&key.namespace)?;
    // Refuse `lock` tokens a key that backends use, since a lock would keep a stopped backend from starting.
    if caller.is_for_locks() && is_for_backends(app, &key)? {
        return Err(Caller::no_backends());
    }
    let cluster = app.cluster_for(request.ttl_ms).await?;
    let level = app.store.local().view.format_level()?;
    let expiry_ms = request.ttl_ms.map(|ttl_ms| checked_ttl(ttl_ms, &cluster, level)).transpose()?;
    let lock = Lock { key: key.clone(), holder: request.holder, expiry_ms };
    let has_random_claim = claim.is_none() && write.idempotency.is_none();
    let mut attempt =
        Attempt::new(app, key, claim_proposal(lock, claim, is_managed, write.idempotency), slots);
    attempt.has_random_claim = has_random_claim;
    Ok((attempt, request.wait_ms.unwrap_or(0)))
}

/// Returns true if the local, possibly stale, state has files, an alarm or a host name for the key.
fn is_for_backends(app: &App, key: &KeyConfig) -> Result<bool, Failure> {
    let view = app.store.local().view;
    Ok(view.files(key)?.is_some_and(|files| !files.is_deleted())
        || view.alarm(key.as_name())?.is_some()
        || !view.key_settings(key.as_name())?.hosts.is_empty())
}

fn checked_ttl(ttl_ms: u64, cluster: &ClusterRecord, level: u32) -> Result<u64, Failure> {
    if ttl_ms > cluster.ceiling_ms() {
        let problem = format!(
            "must be at most {}, the longest ttl of this cluster, got {ttl_ms}; `holdfast cluster max-ttl` raises it",
            cluster.ceiling_ms()
        );
        return Err(Failure::invalid("ttl_ms", problem));
    }
    match cluster.lock_lease(Some(ttl_ms), level) {
        Ok(_) => Ok(ttl_ms),
        Err(error) => Err(Failure::invalid("ttl_ms", format!("is too short: the {error}"))),
    }
}

/// Returns true if a request should try to acquire the lock once before it queues behind other waiters.
fn is_worth_a_try(app: &App, key: &KeyConfig, may_queue: bool) -> bool {
    // A follower always proposes a request that may not wait, since its state may not show a release yet.
    let is_unsure = !may_queue && app.leader_id() != Some(app.store.id());
    is_unsure || (app.turns.count(key.as_name()) == 0 && !looks_held(app, key))
}

/// Proposes the lock request, and queues while the key is held. Never refuses a request without proposing it,
/// since the local queue and state may be stale (invariant 8).
async fn take_lock(
    app: &App,
    attempt: &mut Attempt,
    wait: LockWait,
    may_queue: bool,
) -> Result<Replayable<LockLease>, Failure> {
    let mut is_first = true;
    loop {
        let is_direct =
            wait.is_over() || (std::mem::take(&mut is_first) && is_worth_a_try(app, &attempt.key, may_queue));
        let ClaimAnswer { answer, asked } = if is_direct {
            attempt.propose().await?
        } else if may_queue {
            // Box the future, so that it does not bloat every acquisition of a free key.
            Box::pin(wait_at_leader(app, attempt, wait)).await?
        } else {
            return Err(Failure::would_wait());
        };
        let result = match answer.outcome.reply()? {
            // This is the recorded response to an earlier attempt, whose lock may be about to expire or be
            // withdrawn. So renew the lock before returning it.
            Ok(Grant { token, .. }) if answer.replayed => {
                let KeyConfig { namespace, name, .. } = attempt.key.clone();
                let held = LockToken { namespace, name, token };
                match app.propose(Command::RenewLock(held), None).await?.outcome.reply()? {
                    Err(Refusal::NotHolder) => continue,
                    renewed => renewed,
                }
            }
            result => result,
        };
        match result {
            Ok(Grant { token, lease }) => {
                if !answer.replayed {
                    app.metrics.acquired(HolderKind::Program);
                }
                let body = granted(token, &lease, asked - wait.received);
                return Ok(Replayable { body, replayed: answer.replayed });
            }
            Err(Refusal::Held { .. }) if asked < wait.deadline => {}
            Err(Refusal::NotHolder) => {
                let message = "this request was withdrawn, or the key that it acquired earlier has been released or has \
                               expired; acquire it again with a new Idempotency-Key";
                return Err(Failure::new(ApiErrorKind::NotHolder, message));
            }
            Err(refusal) => return Err(refusal.into()),
        }
    }
}

/// Builds the lease for a lock request that was queued for `waited`. The client counts deadlines from when it
/// sent the request, so the wait is added to each. Only 90 % of it is added, because the two clocks may each
/// drift by 5 % in opposite directions.
pub fn granted(token: FencingToken, lease: &LeaseConfig, waited: Duration) -> LockLease {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(0) / 10 * 9;
    LockLease {
        token: token.0,
        renew_in_ms: lease.renew_ms + waited_ms,
        soft_in_ms: lease.soft_terminate_ms + waited_ms,
        hard_in_ms: lease.hard_terminate_ms + waited_ms,
    }
}

fn held(caller: &Caller, HeldLock { name, namespace, token }: HeldLock) -> Result<LockToken, Failure> {
    check_key(KeyName { namespace: &namespace, name: &name })?;
    caller.check_namespace(&namespace)?;
    Ok(LockToken { namespace, name, token: FencingToken(token) })
}

/// Renews a lock. Ignores `Idempotency-Key`, since a replay would describe an older renewal.
async fn renew(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<LockLease>, Failure> {
    let command = Command::RenewLock(held(&caller, write.json()?)?);
    let result: Result<Grant, Refusal> = app.propose(command, None).await?.outcome.reply()?;
    app.metrics.renewed(renewal_of(result.clone()).ok().as_slice());
    let Grant { token, lease } = result?;
    Ok(Json(granted(token, &lease, Duration::ZERO)))
}

/// Converts the result of a single lock's renewal to the form that a batched renewal returns.
fn renewal_of(result: Result<Grant, Refusal>) -> Result<RenewOutcome, Refusal> {
    match result {
        Ok(Grant { lease, .. }) => Ok(RenewOutcome::RenewedFor(lease.expiry_ms)),
        Err(Refusal::RenewalPrevented) => Ok(RenewOutcome::Prevented),
        Err(Refusal::Stopped) => Ok(RenewOutcome::Stopped),
        Err(Refusal::NotHolder) => Ok(RenewOutcome::NotHolder),
        Err(other) => Err(other),
    }
}

async fn free(app: &App, command: Command) -> Result<ReleaseResult, Failure> {
    let WasHeld(updated) = app.propose(command, None).await?.outcome.reply()?;
    Ok(ReleaseResult { updated })
}

async fn release(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Json<ReleaseResult>, Failure> {
    release_now(&app, &caller, write).await.map(Json)
}

pub async fn release_now(app: &App, caller: &Caller, write: Write) -> Result<ReleaseResult, Failure> {
    let ReleaseLock { name, namespace, token, lost } = write.json()?;
    let held = held(caller, HeldLock { name, namespace, token })?;
    let is_given_back = lost && app.store.local().view.format_level()? >= FORMAT_LEVEL_LOCK_ENDS;
    let command = if is_given_back { Command::GiveBackLock(held) } else { Command::Unlock(held) };
    let released = free(app, command).await?;
    // Count only a lock that was still held. An expired one was counted when it expired.
    if lost && released.updated {
        app.metrics.lock_lost();
    }
    Ok(released)
}

async fn withdraw(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Json<ReleaseResult>, Failure> {
    let WithdrawClaim { name, namespace, claim } = write.json()?;
    let key = KeyName { namespace: &namespace, name: &name };
    check_key(key)?;
    caller.check_namespace(&namespace)?;
    let what = Withdrawal::Claim(claim_id(key, claim.as_bytes()));
    free(&app, Command::Withdraw { namespace, name, what }).await.map(Json)
}

#[cfg(test)]
mod exclusion_test;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_ttl_is_safe_and_never_longer_than_the_clusters() {
        let cluster = crate::test_records::cluster();
        for ttl_ms in [200, 60_000] {
            assert_eq!(checked_ttl(ttl_ms, &cluster, 2), Ok(ttl_ms));
        }
        let generous = ClusterRecord { max_ttl_ms: Some(600_000), ..cluster.clone() };
        assert_eq!(checked_ttl(600_000, &generous, 2), Ok(600_000));
        for (ttl_ms, problem) in [(60_001, "at most 60000"), (0, "too short"), (199, "too short")] {
            let failure = checked_ttl(ttl_ms, &cluster, 2).unwrap_err();
            assert!(
                failure.message.starts_with("ttl_ms") && failure.message.contains(problem),
                "{failure:?}"
            );
        }
    }

    proptest! {
        /// Real time is counted from when the program sends its request. All three clocks may be 5 % off.
        #[test]
        fn a_program_has_ended_its_work_before_another_holds_the_key(
            sent_ms in 0_u64..100_000,
            waited_ms in 0_u64..600_000,
            answered_ms in 0_u64..100_000,
            ttl_ms in 1_000_u64..=120_000,
            program in 0.95_f64..=1.05,
            controller in 0.95_f64..=1.05,
            leader in 0.95_f64..=1.05,
        ) {
            let lease = LeaseConfig::of_ttl(ttl_ms);
            // The controller receives the request after `sent_ms`, and asks for the key after the wait.
            let measured = Duration::from_millis((waited_ms as f64 * controller) as u64);
            let granted = granted(FencingToken(7), &lease, measured);
            let acquired_ms = (sent_ms + waited_ms + answered_ms) as f64;
            let ended_ms = granted.hard_in_ms as f64 / program + lease.kill_ms() as f64;
            let expired_ms = acquired_ms + lease.expiry_ms as f64 / leader;
            prop_assert!(ended_ms <= expired_ms, "{ended_ms} > {expired_ms}");
        }
    }
}
