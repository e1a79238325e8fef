//! Runs work while this program holds a key, and ends that work before another program can get the key.

mod watchdog;

use crate::client::Client;
use crate::error::ClientError;
use crate::lease::Lease;
use crate::lease_state::Lost;
use crate::lock::WITHDRAW_MS;
use holdfast_api::lock::AcquireLock;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// The minimum time to wait for a release before leaving it to the background.
const RELEASE_WAIT_MIN: Duration = Duration::from_millis(WITHDRAW_MS);

/// Why [`Client::hold`] did not return the result of its work.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HoldError {
    /// The key was not acquired, and the work has not begun.
    #[error(transparent)]
    NotAcquired(#[from] ClientError),
    /// The key was lost. The work was dropped, or has finished too late.
    #[error("the key {key:?} is lost: {}", cause(*why, *was_stopped))]
    #[non_exhaustive]
    Lost {
        /// The name of the key.
        key: String,
        /// The reason for the loss, as returned by [`Lease::lost`].
        why: Lost,
        /// Whether the key was stopped, as returned by [`Lease::was_stopped`].
        was_stopped: bool,
    },
    /// The thread that enforces the hard deadline could not be started, so the work has not begun.
    #[error("starting the watchdog thread: {0}")]
    NoWatchdog(std::io::Error),
}

fn cause(why: Lost, was_stopped: bool) -> &'static str {
    match why {
        Lost::Deadline if was_stopped => "it was stopped",
        Lost::Deadline => "it could not be renewed in time",
        Lost::NotHolder => "it was released or has expired",
    }
}

impl Client {
    /// Acquires a key as [`Lease::acquire`] does, runs `work` while it is held, and releases it.
    ///
    /// If the key is lost, `work` is dropped at the soft deadline, and the result is [`HoldError::Lost`]. **If `work`
    /// blocks its thread until the hard deadline, the client ends the process**, with exit status 1 and one line on
    /// standard error. See [`Self::with_end_process`]. Tasks and threads that `work` has spawned are not dropped with it,
    /// so keep tasks in a `JoinSet`, and run blocking code by `block_in_place` instead of `spawn_blocking`.
    ///
    /// The key is also released after a loss, and if this future is dropped ([`Self::finish_withdrawals`]). A
    /// failed release is not an error: it is retried in the background, as by [`Lease::release`].
    ///
    /// ```
    /// use holdfast_client::Client;
    /// use holdfast_client::types::AcquireLock;
    ///
    /// # use holdfast_fake_controller as fake;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn write_report(token: u64) -> u64 { token }
    /// # let controller = fake::Fake::start(|number, _| match number {
    /// #     0 => fake::json(r#"{"token":7,"renew_in_ms":30000,"soft_in_ms":40000,"hard_in_ms":50000}"#),
    /// #     _ => fake::json(r#"{"updated":true}"#),
    /// # }).await;
    /// # let url = controller.url.clone();
    /// let client = Client::new(vec![url])?;
    /// let request = AcquireLock { name: "nightly".into(), holder: "worker 1".into(), ..AcquireLock::default() };
    /// let report = client.hold(&request, async |lease| write_report(lease.token()).await).await?;
    /// # assert_eq!(report, 7);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn hold<T>(
        &self,
        request: &AcquireLock,
        work: impl AsyncFnOnce(&Lease) -> T,
    ) -> Result<T, HoldError> {
        let mut unreleased = Unreleased(None);
        let lease = &*unreleased.0.insert(Lease::acquire(self, request).await?);
        let armed = self.ends_process.then(|| watchdog::arm(&request.name, lease.states()));
        let armed = armed.transpose().map_err(HoldError::NoWatchdog)?;
        // Yield, so that a newly spawned renewal task starts before `work` can block this thread.
        tokio::task::yield_now().await;
        let result = until_lost(lease, work).await;
        drop(armed);
        let was_stopped = lease.was_stopped();
        if let Some(lease) = unreleased.0.take() {
            release(lease.left().max(RELEASE_WAIT_MIN), lease).await;
        }
        result.map_err(|why| HoldError::Lost { key: request.name.clone(), why, was_stopped })
    }
}

/// Runs `work` until it ends or the lease is lost. Either way `work` has been dropped when this returns.
async fn until_lost<T>(lease: &Lease, work: impl AsyncFnOnce(&Lease) -> T) -> Result<T, Lost> {
    let mut work = pin!(work(lease));
    // Check the lease before each poll of `work`, since `Lease::lost` wakes up late after a system suspend.
    let while_held =
        poll_fn(
            |context| if lease.is_held() { work.as_mut().poll(context).map(Some) } else { Poll::Ready(None) },
        );
    let value = tokio::select! {
        biased;
        value = while_held => value,
        why = lease.lost() => return Err(why),
    };
    match value {
        Some(value) if lease.is_held() => Ok(value),
        _ => Err(lease.lost().await),
    }
}

async fn release(limit: Duration, lease: Lease) {
    if let Ok(Err(error)) = timeout(limit, lease.release()).await {
        tracing::warn!(%error, "a key was not released after its work");
    }
}

/// Releases the lease in the background if [`Client::hold`] is dropped or its work panics.
struct Unreleased(Option<Lease>);

impl Drop for Unreleased {
    fn drop(&mut self) {
        if let Some(lease) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            let running = lease.client().transport.withdrawals.subscribe();
            runtime.spawn(async move {
                release(RELEASE_WAIT_MIN, lease).await;
                drop(running);
            });
        }
    }
}
