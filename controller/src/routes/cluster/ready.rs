//! The liveness, readiness and version endpoints.

use crate::app::App;
use crate::error::Failure;
use crate::http::endpoints::Users;
use crate::http::operation::{JSON, Operation, Route, object_with};
use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_api::drone::VersionInfo;
use holdfast_api::http::StatusResponse;
use holdfast_api::schemas::{of_type, words};
use serde_json::{Value, json};
use std::time::Duration;
use utoipa::openapi::Type;

/// Timeout of the readiness check's read: enough for a follower's three round trips, but below a probe's 2 s.
const READY_DEADLINE: Duration = Duration::from_millis(1_800);

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/pub/health", "getHealth", "Check that the process is alive")
            .answers_with(
                JSON,
                object_with("status", words(&["ok"])),
                "The process is alive, with or without a leader.",
            )
            .serve_openly(health),
        Operation::get("/ctrl/ready", "getReady", "Check that the controller can serve")
            .answers_with(
                JSON,
                object_with("ready", of_type(Type::Boolean)),
                "It can serve linearizable reads.",
            )
            .refuses(503, "`NoLeader`: the message gives the reason.")
            .common(&[403])
            .serve_openly(ready),
        Operation::get("/ctrl/status", "getStatus", "Get the version")
            .answers::<StatusResponse>("This controller's version.")
            .serve(Users::All, status),
    ]
}

async fn health() -> Json<Value> {
    Json(json!({"status": "ok"}))
}

async fn status() -> Json<StatusResponse> {
    let version = VersionInfo::current();
    Json(StatusResponse { status: "ok".to_owned(), version: version.version, hash: version.git_hash })
}

/// Responds with 200 if the cluster is formed, a read succeeds, and the disk works. Otherwise with 503.
async fn ready(State(app): State<App>) -> Response {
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

/// Builds the 503 response of the readiness check. It also parses as an [`ApiError`](holdfast_api::ApiError).
pub fn not_ready(reason: &str) -> Response {
    let body: Value = json!({
        "ready": false,
        "reason": reason,
        "id": crate::secrets::ids::error_id(),
        "kind": "Other",
        "code": "NoLeader",
        "message": reason,
    });
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], Json(body)).into_response()
}
