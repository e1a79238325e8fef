//! `POST /ctrl/connect`; the work is in [`crate::connect`].

use super::answers::Replayable;
use super::args::{Clients, Write};
use super::caller::Caller;
use super::request_log::RequestId;
use super::waited::Waited;
use crate::app::App;
use crate::error::Failure;
use crate::limits::log_budget;
use crate::reporting::metrics::HolderKind;
use axum::Json;
use axum::extract::State;
use holdfast_api::http::{ConnectRequest, ConnectResponse, Connected};
use std::time::Instant;

pub async fn connect(
    State(app): State<App>,
    caller: Caller,
    Clients(clients): Clients,
    RequestId(request_id): RequestId,
    waited: Waited,
    write: Write,
) -> Result<Replayable<Json<Connected>>, Failure> {
    let _in_progress = app.connects.begin(clients)?;
    let mut request: ConnectRequest = write.json()?;
    request.wait_ms = Some(waited.share_of(request.capped_wait_ms()));
    if let Some(key) = &request.key {
        caller.check_namespace(&key.namespace)?;
    }
    // A key without a name of its own is made in the caller's namespace.
    let namespace = caller.namespace().unwrap_or_default();
    let connecting = crate::connect::connect(
        &app,
        (request, write.json()?),
        namespace,
        write.idempotency,
        request_id.as_deref(),
    );
    let began = Instant::now();
    let connected = tokio::select! {
        connected = connecting => {
            let spawned = connected.as_ref().ok().map(|connected| connected.response.spawned);
            app.metrics.connected(spawned, began.elapsed());
            connected?
        }
        // It may wait for long, and must not start anything for someone who was locked out meanwhile.
        () = caller.withdrawn(&app) => return Err(Failure::withdrawn()),
    };
    if connected.response.spawned && !connected.replayed {
        app.metrics.acquired(HolderKind::Backend);
    }
    if let Some(request_id) = &request_id
        && log_budget::take_line()
    {
        let ConnectResponse { backend_id: backend, spawned, .. } = &connected.response;
        tracing::info!(target: "holdfast::request", request_id, backend, spawned, "connected");
    }
    let mut body = Connected::from(connected.response);
    body.ttl_ms = Some(connected.ttl_ms);
    Ok(Replayable { body: Json(body), replayed: connected.replayed })
}
