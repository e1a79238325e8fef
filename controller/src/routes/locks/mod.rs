//! Keys that programs hold themselves, without a drone.

mod attempt;
mod holders;
mod round;

use crate::app::App;
use crate::error::Failure;
use crate::http::args::{Clients, Write, id_header};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::{Replayable, update};
use crate::http::waited::Waited;
use crate::reporting::metrics::HolderKind;
use crate::routes::keys::check_key;
use crate::wakeups::Topic;
use attempt::{Attempt, claim_id};
use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use holdfast_api::http::{CLAIM_HEADER, MANAGED_HEADER};
use holdfast_api::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use holdfast_api::lock::{
    AcquireLock, HeldLock, LockLease, ReleaseLock, ReleaseResult, STOPPED_STATUS, WithdrawClaim,
};
use holdfast_api::schemas::{matching, words};
use holdfast_api::{ApiErrorKind, KeyConfig, LeaseConfig};
use holdfast_keys::{KeyReads, Lock, LockToken, RenewOutcome, Withdrawal};
use holdfast_state::alarms::AlarmReads;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::FileReads;
use holdfast_state::key_settings::SettingsReads;
use holdfast_state::log::Command;
use holdfast_tables::ClusterRecord;
use holdfast_tables::codec::FORMAT_LEVEL_LOCK_ENDS;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// How long a stopped holder that wants its key again waits, so that a standby gets it first. A standby at a
/// follower learns later than the holder that the key is free.
const STANDBYS_FIRST: Duration = Duration::from_millis(250);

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

/// What the clients say of an acquisition besides its body.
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
    let slots = app.connects.begin(clients)?;
    let request: AcquireLock = write.json()?;
    let key = request.key()?;
    caller.check_namespace(&key.namespace)?;
    // A lock on the key of a sleeping application would keep that application from starting.
    if caller.is_for_locks() && is_for_backends(&app, &key)? {
        return Err(Caller::no_backends());
    }
    let cluster = app.cluster_for(request.ttl_ms).await?;
    let level = app.store.local().view.format_level()?;
    let expiry_ms = request.ttl_ms.map(|ttl_ms| checked_ttl(ttl_ms, &cluster, level)).transpose()?;
    let wait = Duration::from_millis(waited.share_of(request.wait_ms.unwrap_or(0)));
    let lock = Lock { key: key.clone(), holder: request.holder, expiry_ms };
    let attempt = Attempt::new(&app, slots, lock, claim.as_deref(), is_managed, write.idempotency);
    tokio::select! {
        lock = wait_for_lock(&app, &key, attempt, wait, waited) => lock,
        () = caller.withdrawn(&app) => Err(Failure::withdrawn()),
    }
}

/// Whether the key has files, an alarm or a host name at this replica, which may lag.
fn is_for_backends(app: &App, key: &KeyConfig) -> Result<bool, Failure> {
    let view = app.store.local().view;
    Ok(view.files(key)?.is_some_and(|files| !files.is_deleted())
        || view.alarm(&key.namespace, &key.name)?.is_some()
        || !view.key_settings(&key.namespace, &key.name)?.hosts.is_empty())
}

/// The expiry of a key, in milliseconds of cluster time.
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

/// Only a log entry proves that a key is held: the local queue and state may be stale (invariant 8).
async fn wait_for_lock(
    app: &App,
    KeyConfig { namespace, name, .. }: &KeyConfig,
    mut attempt: Attempt,
    wait: Duration,
    Waited(waited_ms): Waited,
) -> Result<Replayable<Json<LockLease>>, Failure> {
    let received = Instant::now();
    let deadline = received + wait;
    // A request that is new while the holder is stopping most likely comes from that holder.
    let mut may_be_stopped =
        !wait.is_zero() && waited_ms.is_none_or(|ms| ms < 1_000) && is_stopped(app, namespace, name)?;
    let queued = if wait.is_zero() {
        None
    } else {
        Some((app.open.waiting_connects.take()?, app.turns.join(namespace, name, waited_ms.unwrap_or(0))))
    };
    loop {
        if let Some((_, ticket)) = &queued {
            tokio::select! {
                biased;
                () = ticket.first() => {}
                // Those ahead of it would wait for the key that its own program holds.
                () = attempt.held_already() => {}
                () = sleep_until(deadline) => {}
                failure = app.interrupted() => return Err(failure),
            }
        }
        // It begins before the proposal that may find the key held.
        let topic = || Topic::Key { namespace: namespace.clone(), name: name.clone() };
        let freed = queued.is_some().then(|| app.wakeups.subscribe(topic()));
        if may_be_stopped && !is_stopped(app, namespace, name)? {
            may_be_stopped = false;
            sleep_until(deadline.min(Instant::now() + STANDBYS_FIRST)).await;
        }
        let asked = Instant::now();
        let answer = attempt.propose().await?;
        let outcome = match answer.outcome {
            // The key may be about to expire, and its first attempt may be withdrawn. A renewal settles both.
            Outcome::Locked { token, .. } if answer.replayed => {
                let held = LockToken { namespace: namespace.clone(), name: name.clone(), token };
                match app.propose(Command::RenewLock(held), None).await?.outcome {
                    Outcome::Refused(Refusal::NotHolder) => continue,
                    renewed => renewed,
                }
            }
            outcome => outcome,
        };
        match outcome {
            Outcome::Locked { token, lease } => {
                attempt.hand_over();
                if !answer.replayed {
                    app.metrics.acquired(HolderKind::Program);
                }
                return Ok(Replayable {
                    body: Json(granted(token, &lease, asked - received)),
                    replayed: answer.replayed,
                });
            }
            Outcome::Refused(Refusal::Held { .. })
                if let Some(mut freed) = freed
                    && Instant::now() < deadline =>
            {
                tokio::select! {
                    () = freed.changed() => {}
                    () = sleep_until(deadline) => {}
                    failure = app.interrupted() => return Err(failure),
                }
            }
            Outcome::Refused(Refusal::NotHolder) => {
                let message = "this request was withdrawn, or the key that it acquired earlier has been released or has \
                               expired; acquire it again with a new Idempotency-Key";
                return Err(Failure::new(ApiErrorKind::NotHolder, message));
            }
            other => return Err(Failure::unexpected(&other)),
        }
    }
}

/// Whether this replica, which may lag, has the key as stopped.
fn is_stopped(app: &App, namespace: &str, name: &str) -> Result<bool, Failure> {
    Ok(app.store.local().view.key(namespace, name)?.is_some_and(|key| key.is_stopped))
}

/// The deadlines of a program whose request waited here for so long before the key was acquired or renewed.
///
/// The program counts from when it sent this attempt. Without the wait, a long one would use up the lease before it begins. The
/// two clocks may be 5 % off in opposite directions, so a tenth is left out.
fn granted(token: u64, lease: &LeaseConfig, waited: Duration) -> LockLease {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(0) / 10 * 9;
    LockLease {
        token,
        renew_in_ms: lease.renew_ms + waited_ms,
        soft_in_ms: lease.soft_terminate_ms + waited_ms,
        hard_in_ms: lease.hard_terminate_ms + waited_ms,
    }
}

fn held(caller: &Caller, HeldLock { name, namespace, token }: HeldLock) -> Result<LockToken, Failure> {
    check_key(&name, &namespace)?;
    caller.check_namespace(&namespace)?;
    Ok(LockToken { namespace, name, token })
}

/// POST `/ctrl/key/renew`. Ignores `Idempotency-Key`, since a replay would describe an older renewal.
async fn renew(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<LockLease>, Failure> {
    let outcome = app.propose(Command::RenewLock(held(&caller, write.json()?)?), None).await?.outcome;
    app.metrics.renewed(renewal_of(&outcome).as_slice());
    match outcome {
        Outcome::Locked { token, lease } => Ok(Json(granted(token, &lease, Duration::ZERO))),
        other => Err(Failure::unexpected(&other)),
    }
}

/// What the outcome of a single renewal would be in a round.
fn renewal_of(outcome: &Outcome) -> Option<RenewOutcome> {
    match outcome {
        Outcome::Locked { lease, .. } => Some(RenewOutcome::RenewedFor(lease.expiry_ms)),
        Outcome::Refused(Refusal::RenewalPrevented) => Some(RenewOutcome::Prevented),
        Outcome::Refused(Refusal::Stopped) => Some(RenewOutcome::Stopped),
        Outcome::Refused(Refusal::NotHolder) => Some(RenewOutcome::NotHolder),
        _ => None,
    }
}

/// POST `/ctrl/key/release`. Answers whether the token held the key until now.
type Released = Result<Replayable<Json<ReleaseResult>>, Failure>;

async fn free(app: &App, command: Command, write: Write) -> Released {
    let Replayable { body, replayed } = update(app, command, write).await?;
    Ok(Replayable { body: Json(ReleaseResult { updated: body.updated }), replayed })
}

async fn release(State(app): State<App>, caller: Caller, write: Write) -> Released {
    let ReleaseLock { name, namespace, token, lost } = write.json()?;
    let held = held(&caller, HeldLock { name, namespace, token })?;
    let was_stopped = is_stopped(&app, &held.namespace, &held.name)?;
    let is_given_back = lost && app.store.local().view.format_level()? >= FORMAT_LEVEL_LOCK_ENDS;
    let command = if is_given_back { Command::GiveBackLock(held) } else { Command::Unlock(held) };
    let released = free(&app, command, Write { idempotency: None, ..write }).await?;
    if was_stopped {
        sleep(STANDBYS_FIRST).await;
    }
    // A lock that is no longer held was counted when it expired.
    if lost && released.body.updated {
        app.metrics.lock_lost();
    }
    Ok(released)
}

/// POST `/ctrl/key/withdraw`. Answers whether the claim held the key until now.
async fn withdraw(State(app): State<App>, caller: Caller, write: Write) -> Released {
    let WithdrawClaim { name, namespace, claim } = write.json()?;
    check_key(&name, &namespace)?;
    caller.check_namespace(&namespace)?;
    let what = Withdrawal::Claim(claim_id(&namespace, &name, claim.as_bytes()));
    free(&app, Command::Withdraw { namespace, name, what }, Write { idempotency: None, ..write }).await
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
            let granted = granted(7, &lease, measured);
            let acquired_ms = (sent_ms + waited_ms + answered_ms) as f64;
            let ended_ms = granted.hard_in_ms as f64 / program + lease.kill_ms() as f64;
            let expired_ms = acquired_ms + lease.expiry_ms as f64 / leader;
            prop_assert!(ended_ms <= expired_ms, "{ended_ms} > {expired_ms}");
        }
    }
}
