//! Catches signals, so that a command can clean up or pass them on.

use super::error::CliError;
use nix::libc;
use std::future::poll_fn;
use std::ptr::null;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub(crate) struct Signals(Vec<(i32, Signal)>);

impl Signals {
    pub(crate) fn catch(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Self, CliError> {
        let caught = kinds.into_iter().map(|kind| Ok((kind.as_raw_value(), signal(kind)?)));
        caught
            .collect::<Result<_, _>>()
            .map(Self)
            .map_err(|error| CliError::io("listening for signals", error))
    }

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

    /// Runs `work`. If a signal comes first, drops `work` and fails with `message`.
    pub(crate) async fn abort<T>(
        mut self,
        work: impl Future<Output = Result<T, CliError>>,
        message: &str,
    ) -> Result<T, CliError> {
        tokio::select! {
            biased;
            _ = self.next() => Err(CliError::Failed(message.to_owned())),
            done = work => done,
        }
    }
}

/// Returns true if this program was started with the signal ignored, as under `nohup`.
pub(crate) fn is_ignored(number: i32) -> bool {
    // SAFETY: all zeros is a valid value of this struct of integers.
    let mut now: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: a null action changes nothing, and `now` is valid for writes.
    let rc = unsafe { libc::sigaction(number, null(), &raw mut now) };
    rc == 0 && now.sa_sigaction == libc::SIG_IGN
}

/// Installs handlers for SIGINT, SIGTERM and, unless it is ignored, SIGHUP.
pub(crate) fn signals() -> Result<Signals, CliError> {
    let hangup = (!is_ignored(libc::SIGHUP)).then(SignalKind::hangup);
    Signals::catch([SignalKind::terminate(), SignalKind::interrupt()].into_iter().chain(hangup))
}
