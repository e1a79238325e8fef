//! The command of [`crate::beats`] as a backend.

use crate::beats::Beats;
use crate::holdfast::hosted::Hosted;
use crate::problem::{During, Result, problem};
use holdfast_api::http::ConnectResponse;
use holdfast_tests::hosts::CLUSTER;
use serde_json::json;

/// Connects once to the key of `beats`, from the client's host. It is an error if the key has another ttl than was asked for.
pub async fn connect(
    hosted: &Hosted,
    beats: &Beats,
    pool: &str,
    ttl_s: Option<u64>,
) -> Result<ConnectResponse> {
    let ttl_ms = ttl_s.map(|ttl_s| ttl_s * 1_000);
    let executable = json!({"command": beats.command()?});
    let spawn = json!({"cluster": CLUSTER, "pool": pool, "executable": executable, "ready": "none", "ttl_ms": ttl_ms});
    let url = format!("{}/ctrl/connect", hosted.controllers[0].url());
    let answer =
        hosted.client.client().post(&url, json!({"key": {"name": beats.key}, "spawn_config": spawn})).await;
    let connected: ConnectResponse = answer.and_then(|answer| answer.success()).during(&beats.key)?;
    if ttl_ms.is_some() && connected.ttl_ms != ttl_ms {
        return problem(format!("{} has the ttl {:?} ms, not {ttl_ms:?}", beats.key, connected.ttl_ms));
    }
    Ok(connected)
}
