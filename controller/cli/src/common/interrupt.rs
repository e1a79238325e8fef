//! Catches signals, so that a command can clean up or pass them on.

use super::error::CliError;
pub(crate) use holdfast_settings::Signals;
use nix::libc;
use std::ptr::null;
use tokio::signal::unix::SignalKind;

pub(crate) fn listen_for(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Signals, CliError> {
    Signals::catch(kinds).map_err(|error| CliError::io("listening for signals", error))
}

/// Runs `work`. If one of `signals` comes first, drops `work` and fails with `message`.
pub(crate) async fn abort_on<T>(
    mut signals: Signals,
    work: impl Future<Output = Result<T, CliError>>,
    message: &str,
) -> Result<T, CliError> {
    tokio::select! {
        biased;
        _ = signals.next() => Err(CliError::Failed(message.to_owned())),
        done = work => done,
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
    listen_for([SignalKind::terminate(), SignalKind::interrupt()].into_iter().chain(hangup))
}
