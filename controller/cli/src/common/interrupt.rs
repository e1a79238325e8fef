//! Catches signals, so that a command can clean up or pass them on.

use super::error::CliError;
use std::future::poll_fn;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) struct Signals(Vec<(i32, Signal)>);

impl Signals {
    /// Catches these signals from now on.
    pub(crate) fn catch(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Self, CliError> {
        let caught = kinds.into_iter().map(|kind| Ok((kind.as_raw_value(), signal(kind)?)));
        caught
            .collect::<Result<_, _>>()
            .map(Self)
            .map_err(|error| CliError::io("listening for signals", error))
    }

    /// Waits for the next signal, and returns its number.
    pub(crate) async fn next(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Catches SIGINT and SIGTERM from now on. The future completes when one has arrived.
pub(crate) fn catch() -> Result<impl Future<Output = ()>, CliError> {
    let mut signals = Signals::catch([SignalKind::terminate(), SignalKind::interrupt()])?;
    Ok(async move {
        signals.next().await;
    })
}
