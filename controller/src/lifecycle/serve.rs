//! Opens the store, serves requests, and shuts down gracefully.

use crate::app::{App, spawn_until};
use crate::lifecycle::initial_cluster;
use crate::lifecycle::waiting;
use crate::routes;
use crate::server::listener::{self, Limits};
use crate::settings::config::{Access, OWNER_MARK, Settings};
use futures::future::OptionFuture;
use holdfast_api::FieldError;
use holdfast_files::{DirectoryError, DirectoryUse, check_directory};
use holdfast_logging::notify_started;
use holdfast_raft_store::{OpenError, Opened, Store};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How long a starting controller waits for a leader, and to catch up with it, before it listens anyway.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(1);
const BACKLOG: u32 = 1024;
/// How long a stopping leader waits for its successor.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
/// How long requests in flight may take to finish once this controller stops.
const FINISH_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("--data-dir is not usable: {0}")]
    DataDir(#[from] DirectoryError),
    /// The data directory or its cluster contradicts a flag.
    #[error("--{0}")]
    Unexpected(#[from] FieldError),
    #[error("can't listen on {addr}: {error}; choose another address with --listen or --pub-listen")]
    Listen { addr: SocketAddr, error: std::io::Error },
    #[error("this replica has failed: {0}")]
    Failed(String),
}

/// Serves until `stop`. Then hands over leadership, drains requests and drones, and closes the store.
pub async fn serve(settings: Settings, stop: impl Future<Output = ()>) -> Result<(), ServeError> {
    // Bind first, so that nothing is opened if the address is in use. Listen only when ready to respond, so
    // that until then a client is refused at once and tries another controller.
    let listen = settings.listen;
    let cannot_listen = |error| ServeError::Listen { addr: listen, error };
    let socket = holdfast_sockets::bind(listen).map_err(cannot_listen)?;
    if settings.access == Access::Owner {
        holdfast_sockets::check_owners_are_known()
            .map_err(|error| FieldError::new("auth", format!("owner is not usable: {error}")))?;
    }
    // Check at every start, since the directory may have moved to another file system.
    check_directory(&settings.store.data_dir, &[DirectoryUse::Controller])?;
    let mut stop = std::pin::pin!(stop);
    let (listener, store) = match Store::open(settings.store.clone()).await? {
        Opened::Member(store) => {
            if let Err(wrong) = settings.expected.check(&store) {
                store.stop().await;
                return Err(wrong.into());
            }
            tokio::select! {
                // Ignore a failed catch-up: some requests can be served without a leader.
                _ = store.linearizable(CATCH_UP_DEADLINE) => {}
                () = &mut stop => {
                    store.stop().await;
                    return Ok(());
                }
            }
            match socket.listen(BACKLOG) {
                Ok(listener) => (listener, store),
                Err(error) => {
                    store.stop().await;
                    return Err(cannot_listen(error));
                }
            }
        }
        Opened::Waiting(waiting) => {
            let mark = settings.store.data_dir.join(OWNER_MARK);
            if settings.access == Access::Owner
                && let Err(error) = std::fs::write(&mark, "")
            {
                waiting.close().await;
                return Err(ServeError::Failed(format!("creating {}: {error}", mark.display())));
            }
            // Keep this listener when the controller becomes a member, so that no client is refused.
            let listener = socket.listen(BACKLOG).and_then(TcpListener::into_std).map_err(cannot_listen)?;
            let waiting_listener =
                listener.try_clone().and_then(TcpListener::from_std).map_err(cannot_listen)?;
            tracing::info!(%listen, url = %settings.advertise_url, "listening");
            // Report readiness now, so that `systemctl start` returns and the operator can continue.
            notify_started("waiting for \"holdfast cluster init\" or \"holdfast cluster add\"");
            let is_member = waiting::wait(&waiting, &settings, waiting_listener, &mut stop).await;
            waiting.close().await;
            if !is_member.map_err(ServeError::Failed)? {
                return Ok(());
            }
            let store = Store::open_member(settings.store.clone()).await?;
            (TcpListener::from_std(listener).map_err(cannot_listen)?, store)
        }
    };
    tracing::info!(id = store.id(), %listen, url = %settings.advertise_url, "serving");
    notify_started(&format!("member {} at {}", store.id(), settings.advertise_url));
    let served = serve_on(listener, store.clone(), settings, stop).await;
    store.stop().await;
    served
}

/// Like [`serve`], on a listener and an open store. The caller closes the store.
pub async fn serve_on(
    listener: TcpListener,
    store: Store,
    settings: Settings,
    stop: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let stopping = CancellationToken::new();
    // Cancel all spawned tasks when this function returns or is dropped.
    let _end_all = stopping.clone().drop_guard();
    let tls = settings.tls.api.clone();
    let public_tls = settings.tls.public();
    let mut limits = Limits::of_process();
    let public = match settings.pub_listen {
        None => None,
        Some(addr) => {
            // The public listener gets half of the connections, so that the internet cannot crowd out drones.
            limits.connections /= 2;
            Some(TcpListener::bind(addr).await.map_err(|error| ServeError::Listen { addr, error })?)
        }
    };
    let expected = settings.expected.clone();
    let app = App::start(store.clone(), settings, limits.connections, stopping.clone())
        .map_err(|error| ServeError::Failed(format!("cannot start a thread: {error}")))?;
    crate::drones::relayed_jobs::serve(
        &store,
        app.sessions.clone(),
        app.probers.clone(),
        app.failed_visits.clone(),
        app.turns.clone(),
        crate::routes::locks::serve_forwarded_waits(&app),
    );
    spawn_until(&app.tasks, &stopping, crate::starts::run_start_loop(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::acme::order_certificates(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::acme::watch_dns(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::health::visits::follow_reports(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::health::clocks::measure_leader(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::files::backups::record_schedule(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::lifecycle::wall_clock::record_offsets(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::certificates::cluster_names::follow(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::files::undo::undo_trials(app.clone()));
    spawn_until(&app.tasks, &stopping, crate::code::release::release_code(app.clone()));
    let router = routes::router(app.clone());
    let public = public.map(|listener| {
        listener::serve(listener, public_tls, routes::public_router(app.clone()), limits, stopping.clone())
    });
    let server = listener::serve(listener, tls, router, limits, stopping.clone());
    let mut server = std::pin::pin!(async {
        tokio::join!(server, OptionFuture::from(public));
    });
    let ended = tokio::select! {
        () = &mut server => return Ok(()),
        () = stop => Ok(()),
        reason = store.failed() => Err(ServeError::Failed(reason)),
        wrong = initial_cluster::watch(&store, &expected) => Err(wrong.into()),
    };
    if ended.is_ok() {
        tracing::info!("stopping");
        // Keep serving during the transfer of leadership, so that no request waits for an election.
        tokio::select! {
            moved = store.transfer_leadership(None, TRANSFER_DEADLINE) => {
                if !moved {
                    tracing::warn!("leadership was not handed over in time");
                }
            }
            () = &mut server => {}
        }
    }
    stopping.cancel();
    app.tasks.close();
    let finish = async {
        server.await;
        app.tasks.wait().await;
    };
    if tokio::time::timeout(FINISH_DEADLINE, finish).await.is_err() {
        tracing::warn!("some requests did not finish in time");
    }
    ended
}
