//! The Unix socket on which a backend talks to its drone, in HTTP and JSON.
//!
//! ```text
//!   backend ──▶ paths ──▶ server ──▶ routes ─┬─▶ event loop ──▶ agent (awake)
//!                           │                ├─▶ alarms ──▶ controller
//!                         caller             └─▶ files (save)
//! ```
//!
//! The runtime creates the socket before it starts the guard, and a drone that adopts the backend binds the same path again.
//! In between, connections are refused.
//!
//! Invariants:
//!
//! 1. Callers outside the backend are refused, and do not count against its limits.
//! 2. A backend has at most one message in the event loop's queue, and one alarm request in the session.
//! 3. `PUT /awake` succeeds only after the agent has accepted it and it is written for the next drone.

mod alarms;
mod caller;
mod paths;
mod refusal;
mod request;
mod routes;
mod server;

pub use alarms::AlarmLink;
pub use caller::Members;
pub use paths::{Bound, Reach, SOCKET_NAME, read_awake, remove};
pub use request::check_socket_request;

use crate::blocking::run_blocking;
use crate::channels::event::Event;
use crate::disk::data_dir::BackendsDir;
use alarms::BackendAlarm;
use futures::future::BoxFuture;
use governor::{DefaultDirectRateLimiter, RateLimiter};
use holdfast_agent::DroneClock;
use holdfast_api::KeyConfig;
use holdfast_api::files_socket::FilesFailure;
use holdfast_api::http::RunOptions;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::{fmt, io};
use tokio::sync::{Mutex, OwnedRwLockReadGuard, RwLock, Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::warn;

pub const ENV_SOCKET: &str = "HOLDFAST_SOCKET";
const CONNECTIONS_MAX: usize = 16;

/// Limits the threads that do blocking IO in the data directory for backend sockets.
static DISK_THREADS: Semaphore = Semaphore::const_new(32);

pub trait SavesFiles: Send + Sync {
    /// Succeeds once a committed save contains everything written to the key's files before this call.
    fn save_for_backend(
        self: Arc<Self>,
        key: KeyConfig,
        token: u64,
    ) -> BoxFuture<'static, Result<(), FilesFailure>>;

    /// Saves the key's files after an exec command, even if the backend has ended. Retries across elections.
    fn save_for_command(
        self: Arc<Self>,
        key: KeyConfig,
        token: u64,
    ) -> BoxFuture<'static, Result<(), FilesFailure>>;

    /// Returns the lock that callers read-lock to keep the key's backend from being paused for a save.
    fn stop_gate(&self, key: &KeyConfig) -> Arc<RwLock<()>>;
}

pub struct SocketServices {
    pub clock: DroneClock,
    pub dirs: BackendsDir,
    pub events: mpsc::Sender<Event>,
    pub alarms: Arc<AlarmLink>,
    /// Saves backends' files. `None` without `--files-store`.
    pub files: Option<Arc<dyn SavesFiles>>,
}

pub struct BackendSocket {
    services: SocketServices,
    backend: String,
    key: KeyConfig,
    token: u64,
    options: RunOptions,
    alarm: BackendAlarm,
    alarm_changes: DefaultDirectRateLimiter,
    /// Serializes changes to how long the backend stays awake, so the agent and the disk see the same order.
    awake_lock: Arc<Mutex<()>>,
    /// Limits pending saves. A save keeps its permit even if its caller has given up.
    saves: Arc<Semaphore>,
    /// The backend's soft deadline in drone time, set by the event loop.
    pub(crate) soft_deadline: AtomicI64,
    /// The drone time until which the backend stays awake, set by the event loop.
    pub(crate) awake_until: AtomicI64,
    /// Cancelled by the event loop once all the backend's processes are gone.
    pub(crate) closed: CancellationToken,
}

impl fmt::Debug for BackendSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the socket of {}", self.backend)
    }
}

impl BackendSocket {
    /// Creates the socket's state without doing any IO.
    pub(crate) fn new(
        services: SocketServices,
        backend: &str,
        key: KeyConfig,
        token: u64,
        options: RunOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            alarm: BackendAlarm::new(Arc::clone(&services.alarms), backend, token),
            services,
            backend: backend.to_owned(),
            key,
            token,
            options,
            alarm_changes: RateLimiter::direct(routes::ALARM_CHANGES),
            awake_lock: Arc::default(),
            saves: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            soft_deadline: AtomicI64::new(0),
            awake_until: AtomicI64::new(0),
            closed: CancellationToken::new(),
        })
    }

    /// Binds the socket. If that fails, returns an error if the backend's `allow` option grants any request,
    /// and otherwise `None`. Connections queue until [`Self::serve`] is called.
    pub(crate) async fn create(&self, reach: Reach) -> io::Result<Option<Bound>> {
        let dir = self.dir();
        match spawn_blocking(move || paths::create(&dir, reach)).await? {
            Ok(bound) => Ok(Some(bound)),
            Err(e) if self.options.allow.is_empty() => {
                warn!(
                    backend = self.backend,
                    "cannot create {ENV_SOCKET}; the backend starts without it: {e}"
                );
                Ok(None)
            }
            Err(e) => Err(io::Error::other(format!("cannot create {ENV_SOCKET}, which `allow` needs: {e}"))),
        }
    }

    pub(crate) fn serve(self: &Arc<Self>, listener: UnixListener, members: Members) {
        self.spawn(server::accept_forever(Arc::clone(self), listener, Arc::new(members)));
    }

    /// Rebinds and serves an adopted backend's socket. Does nothing if the socket's directory is gone.
    pub(crate) fn rebind(self: &Arc<Self>, members: Members) {
        let socket = Arc::clone(self);
        self.spawn(async move {
            let mut pauses = server::FAILURE_PAUSES;
            for attempt in 0u64.. {
                let dir = socket.dir();
                match run_blocking(&DISK_THREADS, move || paths::bind(&dir)).await {
                    Ok(listener) => return socket.serve(listener, members),
                    Err(e) if e.kind() == io::ErrorKind::NotFound => return,
                    Err(e) if attempt == 0 => {
                        warn!(backend = socket.backend, "cannot bind the backend socket: {e}; retrying");
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(pauses.next_pause()).await;
            }
        });
    }

    pub(crate) fn key(&self) -> &KeyConfig {
        &self.key
    }

    fn saver(&self) -> Option<Arc<dyn SavesFiles>> {
        if self.options.files.is_some() { self.services.files.clone() } else { None }
    }

    /// Waits until no save has the backend's processes frozen, and prevents a freeze while the returned lock
    /// is held. Returns `None` if the backend's files are not being saved.
    pub(crate) async fn between_stops(&self) -> Option<OwnedRwLockReadGuard<()>> {
        Some(self.saver()?.stop_gate(&self.key).read_owned().await)
    }

    /// Waits until all the backend's writes are saved. Succeeds at once if the backend has no files.
    pub(crate) async fn save_any_files(&self) -> Result<(), FilesFailure> {
        let Some(saver) = self.saver() else { return Ok(()) };
        saver.save_for_command(self.key.clone(), self.token).await
    }

    /// Keeps the backend from counting as idle for `for_ms`, or longer if the backend has asked for longer.
    pub(crate) async fn note_use(&self, for_ms: i64) {
        let _ = self.services.events.send(Event::InUse { backend: self.backend.clone(), for_ms }).await;
    }

    /// Spawns a task that is cancelled when the backend ends.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let closed = self.closed.clone();
        tokio::spawn(async move { closed.run_until_cancelled(task).await });
    }

    fn dir(&self) -> PathBuf {
        self.services.dirs.path().join(&self.backend)
    }
}
