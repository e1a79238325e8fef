//! Reads the command line, prepares the process and serves until a signal comes.
//!
//! Async functions are compiled where they are polled, so `main.rs` would compile much generic code again.

use crate::lifecycle::disk_full;
use crate::lifecycle::restore::RestoreFlags;
use crate::lifecycle::serve::{ServeError, serve};
use crate::settings::config::Flags;
use clap::Parser;
use futures::FutureExt;
use holdfast_api::Build;
use holdfast_raft_store::OpenError;
use std::io::Write;
use std::process::ExitCode;
use std::time::Instant;
use tokio::signal::unix::{SignalKind, signal};

/// Exit code of wrong use.
const WRONG_USE: u8 = 2;
/// Exit code of a failure.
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
            // If stdout is closed, no one reads the result.
            let _ = writeln!(std::io::stdout(), "{done}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            ExitCode::from(if error.is_wrong_use() { WRONG_USE } else { FAILED })
        }
    }
}

/// `holdfast-controller export DIR` prints a backup of a stopped controller's state, for `holdfast restore`.
/// It names on stderr the log entries that it has left out.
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

/// Raises the limit to its maximum. Each drone and client needs a file, and a shell's default is 1,024.
fn raise_open_files() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files cannot be raised; it may be too low for more than a few hundred drones");
    }
}

/// Keeps others from reading the files that this process creates, even where the data directory cannot be made private. They may
/// still pass through the directories above it, which can also hold a drone's mounts.
fn create_private_files() {
    use nix::sys::stat::{Mode, umask};
    let private = Mode::from_bits_truncate(0o066);
    umask(umask(private) | private);
}

/// Ignores SIGHUP, so that a closing terminal does not end a replica. The program that `disk_full::restart` executes inherits
/// that. With TLS the signal is received later, and certificates are read again.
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

/// Completes when the process gets SIGTERM or SIGINT.
async fn stop() {
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        }
        // Then only SIGKILL ends it, which loses nothing that was acknowledged.
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "signals cannot be received");
            std::future::pending().await
        }
    }
}

/// Runs `holdfast-controller` in this process, and returns its exit code.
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
    // One listener for both phases: a new one would miss a signal sent while a failed replica closed.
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
