//! Waits for disk space after a write has failed for want of it.
//!
//! Such a write ends the replica, because no one knows what is on disk. Once there is space, the program starts again
//! from what was synced, by `exec` under the same process id. That releases everything that RocksDB and the runtime
//! held, locks included, since every descriptor is close-on-exec. Until then this process answers on its address why it
//! does not serve.

use crate::http::access;
use crate::lifecycle::not_serving;
use crate::routes::cluster::metrics::Scrape;
use crate::server::listener::{self, Limits};
use crate::settings::config::Settings;
use axum::Router;
use holdfast_raft_store::disk::{free_bytes, has_room, remove_leftovers};
use std::future::Future;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How often free space is checked.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Waits until there is space, and returns true; or until `stop` resolves, and returns false.
pub async fn wait(settings: &Settings, reason: &str, stop: impl Future<Output = ()>) -> bool {
    tracing::error!(%reason, dir = %settings.store.data_dir.display(), "waiting for disk space");
    holdfast_logging::notify_started("waiting for disk space");
    let dir = settings.store.data_dir.clone();
    let reserve = settings.store.disk_reserve_bytes;
    let space = async {
        let mut has_leftovers = true;
        loop {
            // An unfinished snapshot may take the space that this replica needs. It can't be deleted while the ended
            // replica still holds the directory, which takes a moment.
            if has_leftovers {
                match remove_leftovers_in(&dir).await {
                    Ok(()) => has_leftovers = false,
                    Err(error) => tracing::debug!(%error, "unfinished snapshots are not deleted yet"),
                }
            }
            match has_room(&dir, reserve) {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "the free disk space can't be read"),
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    let served = async {
        match TcpListener::bind(settings.listen).await {
            Ok(listener) => {
                let never = CancellationToken::new();
                let router = access::guard(router(settings, reason), Arc::default(), settings, None);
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

async fn remove_leftovers_in(dir: &Path) -> std::io::Result<()> {
    let dir = dir.to_owned();
    tokio::task::spawn_blocking(move || remove_leftovers(&dir)).await.map_err(std::io::Error::other)?
}

fn router(settings: &Settings, reason: &str) -> Router {
    let dir = settings.store.data_dir.clone();
    let reserve = settings.store.disk_reserve_bytes;
    let metrics = move |scrape: &mut Scrape, reason: &str| {
        scrape.reason("failed", "Whether this replica has failed, and why", Some(reason));
        scrape.gauge("disk_full", "Whether less than the reserve is free", 1);
        if let Ok(free) = free_bytes(&dir) {
            scrape.gauge("disk_free_bytes", "Free bytes of the data directory's file system", free);
        }
        scrape.gauge("disk_reserve_bytes", "Bytes to keep free", reserve);
    };
    let reason = reason.to_owned();
    not_serving::router(move || reason.clone(), metrics)
}

/// Executes this program again with the same arguments. Returns only if that fails.
pub fn restart() -> std::io::Error {
    tracing::info!("there is disk space again; restarting");
    holdfast_logging::flush();
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}
