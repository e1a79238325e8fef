//! Reads the command line, prepares the process and serves until a signal comes.
//!
//! This is not in `main.rs`, which would compile much generic async code a second time.

use crate::lifecycle::disk_full;
use crate::lifecycle::restore::RestoreFlags;
use crate::lifecycle::serve::{ServeError, serve};
use crate::settings::config::Flags;
use clap::Parser;
use futures::FutureExt;
use holdfast_api::Build;
use holdfast_raft_store::OpenError;
use holdfast_settings::{Signals, raise_open_files};
use std::io::Write;
use std::process::ExitCode;
use std::time::Instant;
use tokio::signal::unix::SignalKind;

const WRONG_USE: u8 = 2;
const FAILED: u8 = 1;

fn print_error(error: &dyn std::fmt::Display) {
    holdfast_logging::line(&format!("holdfast-controller: {error}"));
}

fn fail(error: &dyn std::fmt::Display) -> ExitCode {
    print_error(error);
    ExitCode::from(FAILED)
}

fn restore(flags: RestoreFlags) -> ExitCode {
    raise_open_files();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format_args!("cannot start: {error}")),
    };
    match runtime.block_on(flags.run()) {
        Ok(done) => {
            let _ = writeln!(std::io::stdout(), "{done}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            ExitCode::from(if error.is_wrong_use() { WRONG_USE } else { FAILED })
        }
    }
}

/// Runs `holdfast-controller export DIR`, which prints a backup of a stopped controller's state for
/// `holdfast restore`. Reports omitted log entries on stderr.
fn export(data_dir: &std::path::Path) -> ExitCode {
    raise_open_files();
    create_private_files();
    match holdfast_raft_store::export_state(data_dir, &mut std::io::stdout().lock()) {
        Ok(left_out) => {
            if let Some(left_out) = left_out {
                holdfast_logging::line(&left_out);
            }
            ExitCode::SUCCESS
        }
        Err(error) => fail(&format_args!("{}: {error}", data_dir.display())),
    }
}

/// Sets the umask so that new files are private. Directories stay traversable, as they may hold mounts.
fn create_private_files() {
    use nix::sys::stat::{Mode, umask};
    let private = Mode::from_bits_truncate(0o066);
    umask(umask(private) | private);
}

/// Ignores SIGHUP, so that closing a terminal does not stop a replica, even after `disk_full::restart`. With
/// TLS, a handler is installed later that reloads the certificates.
///
/// Also ignores SIGXFSZ, so that a write beyond the file size limit fails instead of ending the process.
fn ignore_signals() {
    use nix::sys::signal::{SigHandler, Signal, signal};
    for ignored in [Signal::SIGHUP, Signal::SIGXFSZ] {
        // SAFETY: no handler is installed, so none of our code runs when the signal comes.
        if let Err(error) = unsafe { signal(ignored, SigHandler::SigIgn) } {
            print_error(&format_args!("{ignored} cannot be ignored: {error}"));
        }
    }
}

async fn stop() {
    match Signals::catch([SignalKind::terminate(), SignalKind::interrupt()]) {
        Ok(mut signals) => drop(signals.next().await),
        // Keep running without handlers: SIGKILL still works, and loses no acknowledged write.
        Err(error) => {
            tracing::error!(%error, "failed to install signal handlers");
            std::future::pending().await
        }
    }
}

pub fn run_program() -> ExitCode {
    ignore_signals();
    if let [_, first, data_dir] = &Vec::from_iter(std::env::args_os())[..]
        && first == "export"
    {
        return export(data_dir.as_ref());
    }
    if std::env::args_os().nth(1).is_some_and(|first| first == "restore") {
        return restore(RestoreFlags::parse_from(std::env::args_os().skip(1)));
    }
    let flags = match Flags::read(std::env::args_os(), |name| std::env::var_os(name)) {
        Ok(flags) => flags,
        Err(error) => return holdfast_settings::report(&error),
    };
    create_private_files();
    holdfast_logging::start(&flags.log, flags.log_format);
    tracing::info!("holdfast-controller {}", Build::current());
    let settings = match flags.settle() {
        Ok(settings) => settings,
        Err(error) => {
            return holdfast_settings::report(&holdfast_settings::usage_error(&error));
        }
    };
    raise_open_files();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&format_args!("cannot start: {error}")),
    };
    let certificates = settings.tls.certificates();
    if !certificates.is_empty() {
        runtime.spawn(holdfast_tls::keep_fresh(certificates));
    }
    // Share one signal listener between serving and waiting for the disk, so that no signal is missed.
    let stop = stop().shared();
    let started = Instant::now();
    let served = runtime.block_on(serve(settings.clone(), stop.clone()));
    match served {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if disk_full::can_wait(&error) => {
            let restarts = disk_full::recent_restarts(started.elapsed());
            if runtime.block_on(disk_full::wait(&settings, &error.to_string(), restarts, stop)) {
                let error = disk_full::restart(restarts);
                return fail(&format_args!("cannot restart: {error}"));
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            let wrong_use =
                matches!(error, ServeError::Open(OpenError::Config { .. }) | ServeError::Unexpected(_));
            ExitCode::from(if wrong_use { WRONG_USE } else { FAILED })
        }
    }
}
