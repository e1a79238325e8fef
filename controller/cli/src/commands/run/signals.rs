//! Signals to `holdfast run` that are meant for its command.

use super::decisions::code_of;
use crate::common::CliError;
use crate::common::interrupt::{Signals, is_ignored};
use nix::libc;
use std::process::ExitCode;
use tokio::signal::unix::SignalKind;

/// What is passed on.
const FORWARDED: [SignalKind; 6] = [
    SignalKind::interrupt(),
    SignalKind::terminate(),
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// Re-raises a caught signal. A shell stops its script after Ctrl-C only if the child died of the signal.
pub(crate) fn die_of(signal: i32) -> ExitCode {
    // SIGQUIT must not overwrite the command's core file.
    let _ = nix::sys::prctl::set_dumpable(false);
    // SAFETY: integers alone, and the default action runs no code of this program.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
    // The first process of a PID namespace cannot signal itself.
    ExitCode::from(code_of(signal))
}

/// Catches what is [`FORWARDED`] from now on, except the signals that this program ignores.
pub(crate) fn catch_forwarded() -> Result<Signals, CliError> {
    Signals::catch(FORWARDED.into_iter().filter(|kind| !is_ignored(kind.as_raw_value())))
}
