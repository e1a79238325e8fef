//! Limits the threads of each kind of blocking work, so that one hung resource cannot take all of tokio's.

use std::io;
use tokio::sync::Semaphore;

/// Runs `work` on a blocking thread once `threads` has a permit. Started work runs to completion, and keeps
/// its permit, even if this future is dropped.
pub async fn run_blocking<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    // The semaphore is never closed.
    let permit = threads.acquire().await;
    tokio::task::spawn_blocking(move || (work(), permit).0).await?
}
