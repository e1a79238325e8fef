//! Releases a lease, and keeps trying in the background if that fails. The clock that expires leases stops
//! while the cluster is down, so the key would otherwise stay held for up to a ttl after the outage.

use crate::background::ReleaseRetries;
use crate::client::Client;
use crate::error::ClientError;
use crate::lock::is_rejection;
use crate::policy::{BACKOFF_MS_MAX, RequestOptions};
use holdfast_api::lock::ReleaseLock;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

/// How long a release is retried in the background. After that the key expires.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// A lock release that continues in the background if it is dropped before it has a definite result.
struct PendingRelease {
    client: Client,
    held: ReleaseLock,
    is_settled: bool,
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        if !self.is_settled
            && let Ok(runtime) = Handle::try_current()
        {
            self.client.background.releases.is_failing.store(true, Ordering::Relaxed);
            // Use the default options, since the caller's deadline may be too short to try every controller.
            let request_id = self.client.options().request_id.clone();
            let client = self.client.with_options(RequestOptions { request_id, ..RequestOptions::default() });
            let held = self.held.clone();
            runtime.spawn(async move {
                if timeout(RETRY_MAX, retry(&client, &held)).await.is_err() {
                    tracing::warn!(key = held.name, "a key was not released, and is held until it expires");
                }
            });
        }
    }
}

pub(super) async fn release(client: Client, held: ReleaseLock) -> Result<bool, ClientError> {
    let mut pending = PendingRelease { client, held, is_settled: false };
    let released = pending.client.release_lock_with(&pending.held).await;
    pending.is_settled = is_settled(&released);
    released
}

fn is_settled(released: &Result<bool, ClientError>) -> bool {
    released.as_ref().err().is_none_or(is_rejection)
}

async fn retry(client: &Client, held: &ReleaseLock) {
    let ReleaseRetries { is_failing, queue, slots } = &client.background.releases;
    loop {
        let head = queue.lock().await;
        let _slot = slots.acquire().await;
        let _head = is_failing.load(Ordering::Relaxed).then_some(head);
        // Box the request, so that the futures of releases waiting in the queue stay small.
        let has_failed = !is_settled(&Box::pin(client.release_lock_with(held)).await);
        is_failing.store(has_failed, Ordering::Relaxed);
        if !has_failed {
            return;
        }
        sleep(Duration::from_millis(BACKOFF_MS_MAX)).await;
    }
}
