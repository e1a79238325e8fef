//! Recovers from a disk that refuses writes: out of bytes or inodes, over a quota or limit, or read-only.
//!
//! A failed write stops the replica, since the state on disk is then unknown. Once a trial write succeeds,
//! the program restarts by `exec`, which keeps the process id and closes all descriptors, including RocksDB's
//! locks. Until then, the HTTP listener only explains why it does not serve.

use crate::http::access;
use crate::lifecycle::not_serving;
use crate::lifecycle::serve::ServeError;
use crate::routes::cluster::metrics::Scrape;
use crate::server::listener::{self, Limits};
use crate::settings::config::Settings;
use axum::Router;
use holdfast_api::backoff::Backoff;
use holdfast_raft_store::disk::{
    check_writable, free_bytes, has_log, is_read_only, is_write_refused, remove_leftovers,
};
use parking_lot::Mutex;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const TRIAL_PAUSES: Backoff = Backoff::from_ms(250, 2_000);
/// Back-off between consecutive restarts, since a small test write can succeed while larger writes fail.
const RESTART_PAUSES: Backoff = Backoff::from_ms(250, 30_000);
/// Uptime after which the restart back-off is reset.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);
/// Internal environment variable that carries the number of consecutive restarts across `exec`.
const RESTARTS_VARIABLE: &str = "_HOLDFAST_DISK_RESTARTS";

/// Returns true if waiting may fix the error. A controller that starts on a read-only mount must exit
/// instead, because a systemd service does not see a later remount.
pub fn can_wait(error: &ServeError) -> bool {
    let failure = error.to_string();
    is_write_refused(&failure) && !(matches!(error, ServeError::DataDir(_)) && is_read_only(&failure))
}

/// Returns how many restarts in a row have preceded the failure of a replica that has run for `uptime`.
pub fn recent_restarts(uptime: Duration) -> u32 {
    let inherited = std::env::var(RESTARTS_VARIABLE).ok().and_then(|count| count.parse().ok());
    inherited.filter(|_| uptime < RECOVERED_AFTER).unwrap_or(0)
}

/// Waits until the disk accepts writes. Returns false if `stop` resolves first.
pub async fn wait(settings: &Settings, failure: &str, restarts: u32, stop: impl Future<Output = ()>) -> bool {
    let pause = RESTART_PAUSES.pause(restarts);
    let dir = settings.store.data_dir.display();
    tracing::error!(reason = %failure, %dir, ?pause, "waiting until the disk accepts writes");
    holdfast_logging::notify_started("waiting until the disk accepts writes");
    let reason = Arc::new(Mutex::new(failure.to_owned()));
    let space = until_writable(settings, pause, |cause| {
        tracing::warn!(cause, "the disk still refuses writes");
        *reason.lock() = format!("{failure}; the disk still refuses writes: {cause}");
    });
    let served = async {
        match holdfast_sockets::listen(settings.listen) {
            Ok(listener) => {
                let never = CancellationToken::new();
                let router = access::guard(router(settings, reason.clone()), Arc::default(), settings, None);
                let tls = settings.tls.api.clone();
                listener::serve(listener, tls, router, Limits::of_process(), never).await;
            }
            Err(error) => {
                tracing::warn!(%error, "can't listen, so clients don't learn why this controller does not serve")
            }
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = stop => false,
        () = space => true,
        () = served => false,
    }
}

/// Sleeps for `first_pause`, then retries a trial write until it succeeds. Reports each new cause of failure.
async fn until_writable(settings: &Settings, first_pause: Duration, report: impl Fn(&str)) {
    let dir = &settings.store.data_dir;
    let reserve = settings.store.disk_reserve_bytes;
    let had_log = has_log(dir);
    let mut pauses = TRIAL_PAUSES;
    let mut reported = String::new();
    tokio::time::sleep(first_pause).await;
    loop {
        let dir = dir.clone();
        let trial = tokio::task::spawn_blocking(move || {
            // Fail if the log is gone: an unmounted disk's mount point must not become a data directory.
            if had_log && !has_log(&dir) {
                return Err("the data directory has lost its files; mount its disk".to_owned());
            }
            // Delete unfinished snapshots. This fails while the old replica still holds the directory.
            if let Err(error) = remove_leftovers(&dir) {
                tracing::debug!(%error, "failed to delete unfinished snapshots");
            }
            check_writable(&dir, reserve)
        });
        let Err(cause) = trial.await.unwrap_or_else(|error| Err(error.to_string())) else { return };
        if cause != reported {
            report(&cause);
            reported = cause;
        }
        tokio::time::sleep(pauses.next_pause()).await;
    }
}

fn router(settings: &Settings, reason: Arc<Mutex<String>>) -> Router {
    let dir = settings.store.data_dir.clone();
    let reserve = settings.store.disk_reserve_bytes;
    let metrics = move |scrape: &mut Scrape, reason: &str| {
        scrape.reason("failed", "Whether this replica has failed, and why", Some(reason));
        scrape.gauge("disk_full", "Whether less than the reserve is free, or the disk refuses writes", 1);
        if let Ok(free) = free_bytes(&dir) {
            scrape.gauge("disk_free_bytes", "Free bytes of the data directory's file system", free);
        }
        scrape.gauge("disk_reserve_bytes", "Bytes to keep free", reserve);
    };
    not_serving::router(move || reason.lock().clone(), metrics)
}

/// Executes this program again with the same arguments. Returns only if that fails.
pub fn restart(restarts: u32) -> std::io::Error {
    tracing::info!("the disk accepts writes again; restarting");
    holdfast_logging::flush();
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program)
            .args(std::env::args_os().skip(1))
            .env(RESTARTS_VARIABLE, restarts.saturating_add(1).to_string())
            .exec(),
        Err(error) => error,
    }
}
