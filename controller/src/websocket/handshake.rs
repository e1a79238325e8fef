//! The handshake, which is the first frame in each direction.

use super::end::End;
use crate::app::App;
use axum::extract::ws::{Message, WebSocket};
use futures::StreamExt;
use futures::stream::SplitStream;
use holdfast_api::FieldError;
use holdfast_api::drone::{ControllerHandshake, VersionInfo};
use holdfast_api::names::check_text;
use serde::de::DeserializeOwned;
use std::time::Duration;

pub const BYTES_MAX: usize = 64 * 1024;
const TIMEOUT: Duration = Duration::from_secs(5);
/// Longest incarnation, data id, version or git hash, in bytes.
pub const TEXT_BYTES_MAX: usize = 128;

pub async fn receive<H: DeserializeOwned>(
    app: &App,
    stream: &mut SplitStream<WebSocket>,
    check: impl Fn(&H) -> Result<(), FieldError>,
) -> Result<H, End> {
    let text = tokio::select! {
        first = tokio::time::timeout(TIMEOUT, first_text(stream)) => {
            first.map_err(|_| End::bad_message("no handshake arrived in time"))??
        }
        () = app.stopping.cancelled() => return Err(End::try_other_controller("this controller is stopping")),
    };
    read(&text, check).map_err(End::bad_message)
}

async fn first_text(stream: &mut SplitStream<WebSocket>) -> Result<String, End> {
    loop {
        match stream.next().await {
            Some(Ok(Message::Text(text))) => return Ok(text.as_str().to_owned()),
            Some(Ok(Message::Binary(_))) => return Err(End::bad_message("binary frames are not supported")),
            Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
            Some(Ok(Message::Close(_)) | Err(_)) | None => return Err(End::Gone),
        }
    }
}

/// Parses and checks a handshake. The error is the reason for the close frame.
pub fn read<H: DeserializeOwned>(
    text: &str,
    check: impl Fn(&H) -> Result<(), FieldError>,
) -> Result<H, String> {
    if text.len() > BYTES_MAX {
        return Err(format!("the handshake is {} bytes, at most {BYTES_MAX} are allowed", text.len()));
    }
    let handshake = serde_json::from_str(text).map_err(|error| format!("not a handshake: {error}"))?;
    check(&handshake).map_err(|error| error.to_string())?;
    Ok(handshake)
}

pub fn check_version(version: &VersionInfo) -> Result<(), FieldError> {
    check_text("version.version", &version.version, TEXT_BYTES_MAX)?;
    check_text("version.git_hash", &version.git_hash, TEXT_BYTES_MAX)
}

/// Builds the controller's handshake, with `resumed` unset.
pub fn answer(app: &App) -> Result<ControllerHandshake, End> {
    let cluster = app.store.local().view.cluster()?;
    Ok(ControllerHandshake {
        version: VersionInfo::current(),
        name: App::controller_name(app.store.id()),
        cluster_id: cluster.as_ref().map(|cluster| cluster.cluster_id.clone()),
        lease: cluster.as_ref().map(|cluster| cluster.lease),
        max_ttl_ms: cluster.and_then(|cluster| cluster.max_ttl_ms),
        resumed: false,
        parts: true,
        conditions: true,
        files: true,
        small_saves: true,
        reports: true,
        alarms: true,
        closes: true,
        undelivered: true,
        certificates: true,
        addresses: true,
    })
}
