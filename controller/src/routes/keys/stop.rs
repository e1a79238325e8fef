//! POST `/ctrl/key/stop`: stops the holder of a fencing token, and waits until it has lost its key.

use super::check_key;
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::args::{Clients, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::waited::Waited;
use crate::wakeups::Topic;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::DrainResult;
use holdfast_api::lock::StopKey;
use holdfast_api::{ApiErrorKind, TerminationKind, TerminationReason};
use holdfast_keys::{KeyReads, LockToken};
use holdfast_state::entry::{Changed, Refusal, WasHeld};
use holdfast_state::log::Command;
use holdfast_types::FencingToken;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

pub fn routes() -> Vec<Route> {
    vec![
        Operation::post("/ctrl/key/stop", "stopKey", "End the holder of a key")
            .about(
                "Terminates a backend gracefully, or refuses all further renewals of a lock. The key stays held \
                 until its holder has ended or its lease has expired. Only this token is affected, so the \
                 request is safe to repeat.",
            )
            .waits()
            .body::<StopKey>()
            .answers::<DrainResult>("The token does not hold the key. `updated` indicates whether it did.")
            .refuses(
                409,
                "`KeyHeld`: the holder has not ended within the wait, and the stop stays in force.",
            )
            .checks_templates()
            .serve(Users::AuditedLockers, stop),
    ]
}

async fn stop(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    waited: Waited,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    let _slots = app.connects.begin(clients)?;
    let _waiting = app.open.waiting_connects.take()?;
    let StopKey { name, namespace, token, wait_ms } = write.json()?;
    let held = LockToken { namespace, name, token: FencingToken(token) };
    check_key(held.as_name())?;
    caller.check_namespace(&held.namespace)?;
    let deadline = Instant::now() + Duration::from_millis(waited.attempt_wait_ms(wait_ms.unwrap_or(0)));
    let updated = request_stop(&app, &caller, &held).await?;
    if updated {
        // The stop is already committed, so report `OutcomeUnknown` instead of a "nothing was done" error.
        let unknown = |message| Failure::new(ApiErrorKind::OutcomeUnknown, message);
        tokio::select! {
            ended = until_ended(&app, &held, deadline) => ended?,
            _ = app.interrupted() => {
                return Err(unknown("the holder was told to stop, but this controller cannot wait for its end"));
            }
            () = caller.withdrawn(&app) => return Err(Failure::withdrawn()),
        }
    }
    Ok(Json(DrainResult { updated, remaining: None }))
}

/// Asks the holder of `held.token` to stop. Returns false if that token does not hold the key.
async fn request_stop(app: &App, caller: &Caller, held: &LockToken) -> Result<bool, Failure> {
    let key = app.read(Consistency::Linearizable).await?.view.key(held.as_name())?;
    let Some(key) = key.filter(|key| key.token == held.token) else { return Ok(false) };
    let Some(id) = key.backend_id() else {
        caller.check_template(None)?;
        let WasHeld(_) = app.propose(Command::StopLock(held.clone()), None).await?.outcome.reply()?;
        return Ok(true);
    };
    if caller.is_for_locks() {
        return Err(Caller::no_backends());
    }
    caller.check_backend(app, id).await?;
    let kind = TerminationKind::Soft;
    let command = Command::Terminate { backend_id: id.to_owned(), kind, reason: TerminationReason::External };
    match app.propose(command, None).await?.outcome.reply()? {
        Ok(Changed(_)) | Err(Refusal::NoSuchBackend(_)) => Ok(true),
        Err(refusal) => Err(refusal.into()),
    }
}

/// Waits until `held` no longer holds its key. Local reads suffice, since this replica has seen it held.
async fn until_ended(app: &App, held: &LockToken, deadline: Instant) -> Result<(), Failure> {
    let mut freed = app.wakeups.subscribe(Topic::key(held.as_name()));
    while app.store.local().view.key(held.as_name())?.is_some_and(|key| key.token == held.token) {
        tokio::select! {
            () = freed.changed() => {}
            () = sleep_until(deadline) => {
                let message = "the holder was told to stop, and still holds the key";
                return Err(Failure::new(ApiErrorKind::KeyHeld, message));
            }
        }
    }
    Ok(())
}
