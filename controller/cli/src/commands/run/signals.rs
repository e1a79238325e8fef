//! Catches the signals that `holdfast run` forwards to its command.

use super::decisions::code_of;
use crate::common::CliError;
use crate::common::interrupt::{Signals, is_ignored, listen_for};
use nix::libc;
use signal_hook_registry::register_sigaction;
use std::process::ExitCode;
use std::sync::atomic::{AtomicI32, Ordering};
use tokio::signal::unix::SignalKind;

const FORWARDED: [SignalKind; 6] = [
    SignalKind::interrupt(),
    SignalKind::terminate(),
    SignalKind::hangup(),
    SignalKind::quit(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

/// The pid of the last sender of each [`FORWARDED`] signal. It is 0 for the kernel and for a sender outside this PID namespace.
static SENDERS: [AtomicI32; FORWARDED.len()] = [const { AtomicI32::new(0) }; _];

pub(super) fn last_sender(signal: i32) -> i32 {
    let at = FORWARDED.iter().position(|kind| kind.as_raw_value() == signal);
    at.map_or(0, |at| SENDERS[at].load(Ordering::SeqCst))
}

/// Re-raises a caught signal. A shell stops its script after Ctrl-C only if the child died of the signal.
pub(crate) fn reraise_signal(signal: i32) -> ExitCode {
    // Disable core dumps, so that re-raising SIGQUIT does not overwrite the command's core file.
    let _ = nix::sys::prctl::set_dumpable(false);
    // SAFETY: both calls take only integers, and the default action runs no code of this program.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
    // Reached only if this process is PID 1 of a namespace, which cannot kill itself with a signal.
    ExitCode::from(code_of(signal))
}

/// Installs handlers for the [`FORWARDED`] signals, except any that this process ignores.
pub(crate) fn catch_forwarded() -> Result<Signals, CliError> {
    let caught = || FORWARDED.into_iter().zip(&SENDERS).filter(|(kind, _)| !is_ignored(kind.as_raw_value()));
    // Register with Tokio first, or a signal between the two registrations would be lost.
    let signals = listen_for(caught().map(|(kind, _)| kind))?;
    for (kind, sender) in caught() {
        // SAFETY: the action only stores an integer, which is async-signal-safe.
        unsafe {
            register_sigaction(kind.as_raw_value(), |info| sender.store(info.si_pid(), Ordering::SeqCst))
        }
        .map_err(|error| CliError::io("listening for signals", error))?;
    }
    Ok(signals)
}
