//! Builds and retries requests, and handles their expected refusals.

use super::error::{CliError, failed};
use backon::{Backoff, Retryable};
use futures::TryStreamExt;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{ClusterInfo, MemberInfo};
use holdfast_api::key_settings::KnownKey;
use holdfast_api::lock::AcquireLock;
use holdfast_client::{Client, ClientError, KeyFilter, RequestOptions};
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// Returns a constant backoff of `pause` that ends once `timeout` has elapsed. The limits in `backon` are
/// unsuitable because they count only the pauses, and not the time spent in attempts.
pub(crate) fn every(pause: Duration, timeout: Duration) -> impl Backoff {
    let began = Instant::now();
    std::iter::repeat(pause).take_while(move |_| began.elapsed() < timeout)
}

/// Retries `check` for up to `timeout`, and then returns its last error. Only `CliError::Failed` is retried.
pub(crate) async fn wait_until<T>(
    pause: Duration,
    timeout: Duration,
    check: impl AsyncFn() -> Result<T, CliError>,
) -> Result<T, CliError> {
    (|| check()).retry(every(pause, timeout)).when(|error| matches!(error, CliError::Failed(_))).await
}

pub(crate) fn adjusted(client: &Client, change: impl FnOnce(&mut RequestOptions)) -> Client {
    let mut options = client.options().clone();
    change(&mut options);
    client.with_options(options)
}

/// Returns a request for a lock with the default ttl, which does not wait for another holder.
pub(crate) fn lock_request(namespace: &str, name: &str, holder: &str) -> AcquireLock {
    let [namespace, name, holder] = [namespace, name, holder].map(str::to_owned);
    AcquireLock { name, namespace, holder, ..AcquireLock::default() }
}

/// Returns the row of one key in `keys list --all`, or `None` if the cluster knows nothing of the key.
pub(crate) async fn known_key(
    client: &Client,
    name: &str,
    namespace: &str,
) -> Result<Option<KnownKey>, ClientError> {
    let filter =
        KeyFilter { namespace: Some(namespace.into()), prefix: Some(name.into()), page_rows: Some(1) };
    // Check only the first row, since an exact name sorts before all longer names with that prefix.
    Ok(pin!(client.list_all_keys(filter)).try_next().await?.filter(|known| known.name == name))
}

pub(crate) fn leader_of(info: &ClusterInfo) -> Option<&MemberInfo> {
    info.members.iter().find(|member| Some(member.id) == info.leader)
}

/// Returns the leader's member id and URL.
pub(crate) async fn find_leader(client: &Client) -> Result<(u64, String), CliError> {
    let info = client.get_cluster().await?;
    let leader = leader_of(&info).and_then(|leader| Some((leader.id, leader.url.clone()?)));
    leader.ok_or_else(|| failed!("no leader is known; try again in a few seconds"))
}

pub(crate) fn if_found<T>(response: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match response {
        Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => Ok(None),
        response => response.map(Some),
    }
}

/// Maps `NotFound` and `Forbidden` to `None`, for reads that decide whether to warn or ask for confirmation.
/// Any other error must end the command, which would otherwise proceed without asking.
pub(crate) fn if_readable<T>(read: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match read {
        Err(error) if error.kind() == Some(ApiErrorKind::Forbidden) => Ok(None),
        read => if_found(read),
    }
}
