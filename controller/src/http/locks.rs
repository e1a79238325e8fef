//! Keys that programs hold themselves, without a drone.

use super::answers::{Replayable, update};
use super::args::{Clients, Write};
use super::caller::Caller;
use super::keys::check_key;
use crate::app::App;
use crate::error::Failure;
use crate::reporting::metrics::HolderKind;
use crate::wakeups::Topic;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::DrainResult;
use holdfast_api::lock::{AcquireLock, HeldLock, LockLease};
use holdfast_api::{ApiErrorKind, LeaseConfig};
use holdfast_core::command::{Command, Idempotency, Lock, LockToken};
use holdfast_core::outcome::{Outcome, Refusal};
use std::time::Duration;
use tokio::time::Instant;

/// How often a request in the queue looks whether another attempt of it has acquired the key. Changes of the key don't wake it,
/// so that they don't wake the whole queue.
const RECORD_POLL_EVERY: Duration = Duration::from_millis(500);

/// POST `/ctrl/key/acquire`.
pub async fn acquire(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    write: Write,
) -> Result<Replayable<Json<LockLease>>, Failure> {
    let _in_progress = app.connects.begin(clients)?;
    let request: AcquireLock = write.json()?;
    let key = request.key()?;
    caller.check_namespace(&key.namespace)?;
    let expiry_ms = match request.ttl_ms {
        Some(ttl_ms) => Some(checked_ttl(ttl_ms, &app.cluster().await?.lease)?),
        None => None,
    };
    let deadline = Instant::now() + Duration::from_millis(request.capped_wait_ms());
    let lock = Lock { key, holder: request.holder, expiry_ms };
    tokio::select! {
        lock = wait_for_lock(&app, lock, write.idempotency, deadline) => lock,
        () = caller.withdrawn(&app) => Err(Failure::withdrawn()),
    }
}

/// The expiry of a key, in milliseconds of cluster time.
fn checked_ttl(ttl_ms: u64, cluster: &LeaseConfig) -> Result<u64, Failure> {
    if ttl_ms > cluster.expiry_ms {
        let problem =
            format!("must be at most {}, the expiry of this cluster, got {ttl_ms}", cluster.expiry_ms);
        return Err(Failure::invalid("ttl_ms", problem));
    }
    match cluster.with_expiry(ttl_ms) {
        Ok(_) => Ok(ttl_ms),
        Err(error) => Err(Failure::invalid("ttl_ms", format!("is too short: the {error}"))),
    }
}

async fn wait_for_lock(
    app: &App,
    lock: Lock,
    idempotency: Option<Idempotency>,
    deadline: Instant,
) -> Result<Replayable<Json<LockLease>>, Failure> {
    let received = Instant::now();
    let (namespace, name) = (&lock.key.namespace, &lock.key.name);
    let _place = if deadline > received { Some(app.open.waiting_connects.take()?) } else { None };
    let turn = tokio::select! {
        // The place in the queue is taken first, and a request that has its turn at once reads nothing.
        biased;
        turn = app.turns.wait(namespace, name, deadline) => turn,
        // Those ahead of it would wait for the key that its own program holds.
        () = answer_recorded(app, idempotency.as_ref()) => None,
    };
    // The program of a repeated request may hold the key already, or its first attempt may have the turn. Only an entry tells
    // (invariant 8).
    if turn.is_none() && idempotency.is_none() {
        return Err(Failure::new(ApiErrorKind::KeyHeld, "the key is held, and others wait for it"));
    }
    let topic = Topic::Key { namespace: namespace.clone(), name: name.clone() };
    // It begins before the proposal that may find the key held.
    let mut freed = app.wakeups.subscribe(topic);
    loop {
        let asked = Instant::now();
        let answer = app.propose(Command::Lock(lock.clone()), idempotency.clone()).await?;
        match answer.outcome {
            Outcome::Locked { token, lease } => {
                let body = Json(granted(token, &lease, asked - received, answer.replayed));
                if !answer.replayed {
                    app.metrics.acquired(HolderKind::Program);
                }
                return Ok(Replayable { body, replayed: answer.replayed });
            }
            Outcome::Refused(Refusal::Held { .. }) if Instant::now() < deadline => tokio::select! {
                () = freed.changed() => {}
                // One more proposal tells who holds it.
                () = tokio::time::sleep_until(deadline) => {}
                () = app.stopping.cancelled() => return Err(Failure::stopping()),
            },
            Outcome::Refused(Refusal::NotHolder) => {
                let message = "the key was acquired under this Idempotency-Key before, and was released or has expired since; \
                               acquire it again under another one";
                return Err(Failure::new(ApiErrorKind::NotHolder, message));
            }
            other => return Err(Failure::unexpected(&other)),
        }
    }
}

/// Completes when this replica knows that another attempt of a request has acquired the key.
async fn answer_recorded(app: &App, idempotency: Option<&Idempotency>) {
    let Some(Idempotency { key, .. }) = idempotency else { return std::future::pending().await };
    while !has_record(app, key) {
        tokio::time::sleep(RECORD_POLL_EVERY).await;
    }
}

fn has_record(app: &App, idempotency_key: &str) -> bool {
    let local = app.store.local();
    matches!(local.view.idempotency(idempotency_key), Ok(Some(record)) if record.expires_at_ms > local.now_ms)
}

/// The deadlines of a program whose request waited here for so long before the key was acquired.
///
/// The program counts from when it sent the request. Without the wait, a long one would use up the lease before it begins. The
/// two clocks may be 5 % off in opposite directions, so a tenth is left out. A recorded answer tells of an acquisition that may
/// be older than the request that asks for it again: then nothing is added.
fn granted(token: u64, lease: &LeaseConfig, waited: Duration, replayed: bool) -> LockLease {
    let waited = if replayed { Duration::ZERO } else { waited };
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(0) / 10 * 9;
    LockLease {
        token,
        renew_in_ms: lease.renew_ms + waited_ms,
        soft_in_ms: lease.soft_terminate_ms + waited_ms,
        hard_in_ms: lease.hard_terminate_ms + waited_ms,
    }
}

fn held(caller: &Caller, write: &Write) -> Result<LockToken, Failure> {
    let HeldLock { name, namespace, token } = write.json()?;
    check_key(&name, &namespace)?;
    caller.check_namespace(&namespace)?;
    Ok(LockToken { namespace, name, token })
}

/// POST `/ctrl/key/renew`. An `Idempotency-Key` has no effect: a recorded answer would tell of an older renewal.
pub async fn renew(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<LockLease>, Failure> {
    match app.propose(Command::RenewLock(held(&caller, &write)?), None).await?.outcome {
        Outcome::Locked { token, lease } => Ok(Json(granted(token, &lease, Duration::ZERO, false))),
        other => Err(Failure::unexpected(&other)),
    }
}

/// POST `/ctrl/key/release`. Answers whether the token held the key until now.
pub async fn release(
    State(app): State<App>,
    caller: Caller,
    write: Write,
) -> Result<Replayable<Json<DrainResult>>, Failure> {
    let command = Command::Unlock(held(&caller, &write)?);
    update(&app, command, Write { idempotency: None, ..write }).await
}

#[cfg(test)]
mod exclusion_test;

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_ttl_is_safe_and_never_longer_than_the_clusters() {
        let cluster = LeaseConfig::default();
        assert_eq!(checked_ttl(60_000, &cluster), Ok(60_000));
        for (ttl_ms, problem) in [(60_001, "at most 60000"), (0, "too short"), (199, "too short")] {
            let failure = checked_ttl(ttl_ms, &cluster).unwrap_err();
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
            ttl_ms in 1_000_u64..=60_000,
            program in 0.95_f64..=1.05,
            controller in 0.95_f64..=1.05,
            leader in 0.95_f64..=1.05,
        ) {
            let lease = LeaseConfig::default().with_expiry(ttl_ms).unwrap();
            // The controller receives the request after `sent_ms`, and asks for the key after the wait.
            let measured = Duration::from_millis((waited_ms as f64 * controller) as u64);
            let granted = granted(7, &lease, measured, false);
            let acquired_ms = (sent_ms + waited_ms + answered_ms) as f64;
            let ended_ms = granted.hard_in_ms as f64 / program + lease.kill_ms() as f64;
            let expired_ms = acquired_ms + lease.expiry_ms as f64 / leader;
            prop_assert!(ended_ms <= expired_ms, "{ended_ms} > {expired_ms}");
        }
    }
}
