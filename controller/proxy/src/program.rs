//! Reads the command line, prepares the process and serves until a signal comes.
//!
//! This is not in `main.rs`, which would compile the library's async functions a second time.

use crate::config::Config;
use crate::limits::Limits;
use crate::server::Server;
use futures::FutureExt;
use holdfast_api::Build;
use holdfast_settings::{Signals, raise_open_files};
use std::net::TcpListener;
use std::path::Path;
use std::process::ExitCode;
use tokio::signal::unix::SignalKind;

pub fn run_program() -> ExitCode {
    // Take the listener first, so that invalid settings do not leave an unserved port open. SAFETY: this is
    // the only call, and a process runs the program once.
    let inherited = unsafe { holdfast_logging::take_stored_listener() }.unwrap_or_else(|error| {
        holdfast_logging::line(&format!("holdfast-proxy: cannot take the port over from systemd: {error}"));
        None
    });
    let config = match Config::read(std::env::args_os(), |name| std::env::var_os(name)) {
        Ok(config) => config,
        Err(error) => return holdfast_settings::report(&error),
    };
    holdfast_logging::start(&config.log, config.log_format);
    tracing::info!("holdfast-proxy {}", Build::current());
    let limits = config.limits(raise_open_files());
    // One runtime thread is enough, since the server starts its own threads for connections.
    let ran = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start: {error}"))
        .and_then(|runtime| runtime.block_on(run(config, limits, inherited)));
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            holdfast_logging::line(&format!("holdfast-proxy: {error}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(config: Config, limits: Limits, inherited: Option<TcpListener>) -> Result<(), String> {
    let mut signals = Signals::catch([SignalKind::terminate(), SignalKind::interrupt()])
        .map_err(|error| format!("cannot receive signals: {error}"))?;
    let restart_signal = config.restart_signal.map(|signal| signal as i32);
    let server = Server::start(config, limits, inherited).await.map_err(|error| error.to_string())?;
    holdfast_logging::notify_started("listening");
    let is_restart = tokio::select! {
        signal = signals.next() => restart_signal == Some(signal),
        () = holdfast_tls::keep_fresh(server.certificates()) => false,
    };
    tracing::info!("stopping; a second signal ends open connections at once");
    let hurry = signals.next().map(drop);
    if is_restart {
        keep_port_open(&server);
        server.stop_for_restart(hurry).await;
    } else {
        server.stop(hurry).await;
    }
    Ok(())
}

fn keep_port_open(server: &Server) {
    if let Some((systemd, socket)) = std::env::var_os("NOTIFY_SOCKET").zip(server.socket())
        && let Err(error) = holdfast_logging::store_listener(Path::new(&systemd), socket)
    {
        tracing::warn!(%error, "systemd cannot keep the port open until the next start");
    }
}
