//! Releases the key after all of the command's processes have exited.

use crate::common::adjusted;
use holdfast_api::lock::ReleaseLock;
use holdfast_client::{Client, ClientError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const RELEASE_MAX: Duration = Duration::from_secs(5);
const OUTAGE_MS_MAX: u64 = 600_000;
const PROBE_EVERY: Duration = Duration::from_secs(1);

const NO_RESPONSE: &str = "no controller answers";

/// Releases the key, trying for at most `RELEASE_MAX`. The error is the reason for a failure.
pub(super) async fn release(client: &Client, held: &ReleaseLock) -> Result<(), String> {
    let released = timeout(RELEASE_MAX, client.release_lock_with(held)).await.map_err(|_| NO_RESPONSE)?;
    released.map(drop).map_err(|error| error.to_string())
}

/// Releases a key once the cluster's outage is over. Cluster time stands still during an outage, so the key
/// would otherwise block the next command for up to a ttl afterwards.
///
/// Gives up and lets the key expire if no controller responds for `--timeout`: this machine may be cut off.
pub(super) async fn release_after_outage(client: &Client, held: &ReleaseLock) -> Result<(), String> {
    let retrying =
        adjusted(client, |it| (it.deadline_ms, it.all_unreachable_ms) = (OUTAGE_MS_MAX, OUTAGE_MS_MAX));
    tokio::select! {
        released = retrying.release_lock_with(held) => released.map(drop).map_err(|error| error.to_string()),
        () = until_cut_off(client) => Err(NO_RESPONSE.to_owned()),
    }
}

async fn until_cut_off(client: &Client) {
    let mut responded = Instant::now();
    loop {
        sleep(PROBE_EVERY).await;
        // Check that a controller is reachable with `status`, which succeeds even without a leader.
        if !matches!(client.status().await, Err(ClientError::Unreachable { .. })) {
            responded = Instant::now();
        } else if responded.elapsed() >= Duration::from_millis(client.options().deadline_ms) {
            return;
        }
    }
}
