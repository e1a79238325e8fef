//! Catches signals, so that a command can clean up or pass them on.

use super::error::CliError;
pub(crate) use holdfast_settings::Signals;
use nix::libc;
use std::ptr::null;
use tokio::signal::unix::SignalKind;

pub(crate) fn listen_for(kinds: impl IntoIterator<Item = SignalKind>) -> Result<Signals, CliError> {
    Signals::catch(kinds).map_err(|error| CliError::io("listening for signals", error))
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

/// Installs the handlers of [`signals`] at once, and returns a future that completes on the first signal.
pub(crate) fn catch() -> Result<impl Future<Output = ()>, CliError> {
    let mut signals = signals()?;
    Ok(async move {
        signals.next().await;
    })
}
