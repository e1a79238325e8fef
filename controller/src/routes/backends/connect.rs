//! `POST /ctrl/connect`; the work is in [`crate::connect`].

use crate::app::App;
use crate::connect::{Requester, SharedRead};
use crate::error::Failure;
use crate::http::args::{Clients, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{NO_TEMPLATE, Operation, Route};
use crate::http::request_log::RequestId;
use crate::http::responses::Replayable;
use crate::http::waited::Waited;
use crate::limits::client_limits::Client;
use crate::limits::log_budget;
use crate::reporting::metrics::HolderKind;
use crate::routes::spawn_fields::check_executable_fields;
use axum::Json;
use axum::extract::State;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{ConnectRequest, ConnectResponse, check_auth_numbers};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::time::Instant;

/// The raw JSON of a connect's `auth`, before parsing rounds its numbers.
#[derive(serde::Deserialize)]
struct RawAuth<'a> {
    #[serde(borrow)]
    auth: &'a RawValue,
}

/// Rejects an `auth` with numbers that JSON parsing would round.
pub fn check_numbers(auth: &Map<String, Value>, write: &Write) -> Result<(), Failure> {
    if !auth.is_empty()
        && let Ok(RawAuth { auth }) = serde_json::from_slice(&write.body)
    {
        check_auth_numbers(auth.get())?;
    }
    Ok(())
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::post("/ctrl/connect", "connect", "Get the backend of a key, and start one if the key is free")
            .about("A request with a key is safe to retry. Without a key, a safe retry needs an `Idempotency-Key`.")
            .waits()
            .body::<ConnectRequest>()
            .answers::<ConnectResponse>("The backend, which may not be ready yet.")
            .recorded()
            .refuses(400, "`InvalidRequest`. `NoClusterProvided`: no cluster was given, and there is no default.")
            .refuses(404, NO_TEMPLATE)
            .refuses(
                409,
                "`KeyHeld`: the key is held by a program, with a different tag or template, or by a backend that is still \
                 terminating; or the key is kept for a template. \
                 `KeyUnheldNoSpawnConfig`: the key is free. `BackendIdUsed`: the id was used before. \
                 `ChangeUnsafe`: the key has files, and the start does not ask for them, or they belong to another template.",
            )
            .refuses(
                503,
                "`NoLeader`, `Overloaded`, `NoDroneAvailable`. `BackendFailing`: the key's most recent backends failed \
                 to start. `FilesUnavailable`: the key's files are on a drone that is lost, or has not saved them within \
                 the wait. Nothing was done.",
            )
            .checks_templates()
            .serve(Users::Connectors, connect),
    ]
}

async fn connect(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    RequestId(request_id): RequestId,
    waited: Waited,
    write: Write,
) -> Result<Replayable<Json<ConnectResponse>>, Failure> {
    let connected = tokio::select! {
        connected = checked_connect(&app, &caller, clients, request_id.as_deref(), waited, write, None) => connected?,
        // Abort a waiting connect if the caller's access token is revoked or expires.
        () = caller.withdrawn(&app) => return Err(Failure::withdrawn()),
    };
    Ok(Replayable { body: Json(connected.body), replayed: connected.replayed })
}

/// Validates and runs a connect request, alone or as one call of a `batch`.
pub async fn checked_connect(
    app: &App,
    caller: &Caller,
    client: Option<Client>,
    request_id: Option<&str>,
    waited: Waited,
    write: Write,
    batch: Option<&SharedRead>,
) -> Result<Replayable<ConnectResponse>, Failure> {
    let _in_progress = app.connects.begin(client)?;
    let mut request: ConnectRequest = write.json()?;
    request.spawn_config.iter().try_for_each(|config| check_executable_fields(&config.executable))?;
    check_numbers(&request.auth, &write)?;
    request.wait_ms = Some(waited.attempt_wait_ms(request.capped_wait_ms()));
    if let Some(key) = &request.key {
        caller.check_namespace(&key.namespace)?;
    }
    match &request.template {
        Some(name) => caller.check_start(app, name).await?,
        None => caller.check_template(None)?,
    }
    let requester = Requester { confined_to: caller.namespace(), issuer: caller.digest(), batch };
    let began = Instant::now();
    let connected = crate::connect::connect(app, request, requester, write.idempotency, request_id).await;
    if !connected.as_ref().is_err_and(Failure::is_would_wait) {
        let spawned = connected.as_ref().ok().map(|connected| connected.body.spawned);
        app.metrics.connected(spawned, began.elapsed());
    }
    let connected = match connected {
        // Replace the message, which could name a tag, holder or backend that this token may not see.
        Err(Failure { kind: kind @ ApiErrorKind::KeyHeld, .. }) if caller.templates().is_some() => {
            let message =
                "the key belongs to another tag, template or program, or its backend is still terminating";
            return Err(Failure::new(kind, message));
        }
        connected => connected?,
    };
    if connected.body.spawned && !connected.replayed {
        app.metrics.acquired(HolderKind::Backend);
    }
    if let Some(request_id) = request_id
        && log_budget::may_log_line()
    {
        let ConnectResponse { backend_id: backend, spawned, .. } = &connected.body;
        tracing::info!(target: "holdfast::request", request_id, backend, spawned, "connected");
    }
    Ok(connected)
}
