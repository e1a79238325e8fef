//! Retries a request that is refused as `ChangeInProgress`, and shows the refusal's message as progress.

use super::WAIT_POLL;
use crate::common::format::clean;
use crate::common::{Out, progress};
use holdfast_api::ApiErrorKind;
use holdfast_client::{Client, ClientError};
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between progress lines when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Retries `ask` during a membership change. Gives up if there is no progress for `--timeout`.
pub(crate) async fn retry_if_changing<T, F: Future<Output = Result<T, ClientError>>>(
    client: &Client,
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    repeat(Duration::from_millis(client.options().deadline_ms), ask).await
}

pub(crate) async fn retry_until_done<T, F: Future<Output = Result<T, ClientError>>>(
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    repeat(Duration::MAX, ask).await
}

async fn repeat<T, F: Future<Output = Result<T, ClientError>>>(
    stall_timeout: Duration,
    ask: impl Fn() -> F,
) -> Result<T, ClientError> {
    let spinner = progress::spinner("waiting for the controllers");
    let mut message = String::new();
    let mut changed_at = Instant::now();
    let mut printed = String::new();
    let mut printed_at = Instant::now();
    loop {
        let response = ask().await;
        let latest = match &response {
            Err(ClientError::Refused(error, _)) if error.kind == ApiErrorKind::ChangeInProgress => {
                clean(&error.message)
            }
            _ => return response,
        };
        if latest != message {
            message = latest;
            changed_at = Instant::now();
            spinner.set_message(message.clone());
        }
        if changed_at.elapsed() >= stall_timeout {
            return response;
        }
        if spinner.is_hidden() && printed != message && printed_at.elapsed() >= LINE_INTERVAL {
            Out { json: false }.note(&message);
            printed.clone_from(&message);
            printed_at = Instant::now();
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::ApiError;
    use std::cell::Cell;

    #[tokio::test]
    async fn the_wait_lasts_while_the_progress_changes_and_ends_with_its_message() {
        let left = Cell::new(4_u64);
        let ask = || {
            left.set(left.get().saturating_sub(1));
            let message = format!("{} keys are left", left.get());
            let error = ApiError { id: String::new(), kind: ApiErrorKind::ChangeInProgress, message };
            std::future::ready(Err::<(), _>(ClientError::Refused(error, 409)))
        };
        let error = repeat(2 * WAIT_POLL, ask).await.unwrap_err();
        assert!(error.to_string().contains("0 keys are left"), "{error}");
    }
}
