//! GET `/ctrl/ready`.

use crate::app::App;
use crate::error::Failure;
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use std::time::Duration;

/// How long a readiness check waits for a linearizable read. A follower needs up to three round trips; probes wait 2 s.
const READY_DEADLINE: Duration = Duration::from_millis(1_800);

/// 200 if this replica can serve linearizable reads of a formed cluster and its disk works, otherwise 503 with the
/// reason.
pub async fn ready(State(app): State<App>) -> Response {
    match check(&app).await {
        Ok(()) => Json(json!({"ready": true})).into_response(),
        Err(reason) => not_ready(&reason),
    }
}

async fn check(app: &App) -> Result<(), String> {
    if let Some(reason) = app.store.not_ready() {
        return Err(reason);
    }
    let point = app
        .store
        .linearizable(READY_DEADLINE)
        .await
        .map_err(|error| app.store.no_majority().unwrap_or_else(|| error.to_string()))?;
    match point.view.cluster() {
        Ok(Some(_)) => Ok(()),
        Ok(None) => Err("the cluster is not formed yet".to_owned()),
        Err(error) => Err(Failure::from(error).message),
    }
}

/// The refusal, which is also an [`ApiError`](holdfast_api::ApiError).
pub fn not_ready(reason: &str) -> Response {
    let body: Value = json!({
        "ready": false,
        "reason": reason,
        "id": crate::secrets::ids::error_id(),
        "kind": "Other",
        "code": "NoLeader",
        "message": reason,
    });
    let mut response = (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response();
    response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}
