//! Helpers for building responses, shared by the handlers.

use super::args::Write;
use crate::app::App;
use crate::error::Failure;
use axum::Json;
use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use holdfast_api::http::{DrainResult, REPLAYED_HEADER};
use holdfast_api::templates::StartedFrom;
use holdfast_state::backends::BackendRecord;
use holdfast_state::entry::Changed;
use holdfast_state::log::Command;
use std::time::Duration;
use tokio::sync::Semaphore;

/// How often a silent stream sends a comment, so that proxies keep it open.
pub const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Tells nginx to forward a response as it arrives. By default it waits until a buffer is full.
pub const UNBUFFERED: [(&str, &str); 1] = [("x-accel-buffering", "no")];

/// Limits concurrent scans of the state, which could otherwise starve renewals of CPU.
static SCANS: Semaphore = Semaphore::const_new(2);

/// A response, and whether it is replayed from an earlier request with the same `Idempotency-Key`.
pub struct Replayable<T> {
    pub body: T,
    pub replayed: bool,
}

impl<T> Replayable<T> {
    pub fn with_body<U>(self, body: U) -> Replayable<U> {
        Replayable { body, replayed: self.replayed }
    }
}

impl<T: IntoResponse> IntoResponse for Replayable<T> {
    fn into_response(self) -> Response {
        let mut response = self.body.into_response();
        if self.replayed {
            response.headers_mut().insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
        }
        response
    }
}

pub fn started_from(backend: &BackendRecord) -> StartedFrom {
    let (template, template_version) =
        backend.template.as_ref().map(|from| (from.name.clone(), from.version)).unzip();
    StartedFrom { template, template_version }
}

pub type Updated = Result<Replayable<Json<DrainResult>>, Failure>;

pub async fn update(app: &App, command: Command, write: Write) -> Updated {
    let answer = app.propose(command, write.idempotency).await?;
    let Changed(updated) = answer.outcome.reply()?;
    Ok(Replayable { body: Json(DrainResult { updated, remaining: None }), replayed: answer.replayed })
}

/// Runs a scan of the state on a blocking thread, subject to the limit on concurrent scans.
pub async fn scan<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let permit = SCANS.acquire().await;
    // Move the permit into the scan, so that it is held even if the client disconnects.
    let scan = move || {
        let _permit = permit;
        work()
    };
    match tokio::task::spawn_blocking(scan).await {
        Ok(result) => result,
        Err(error) => Err(Failure::internal(format!("a scan failed: {error}"))),
    }
}
