//! The trait that runs backends, and its two implementations: processes and containers.

pub mod command;
mod command_link;
pub mod docker;
mod evidence;
mod guard_process;
pub(crate) mod guard_program;
mod leftovers;
mod mount;
pub mod mount_base;
mod permit;
pub mod process;
mod proof;
pub mod supervised;
mod terminal;
pub(crate) mod throttled_start;
mod vfork;
pub(crate) mod watcher;

use crate::backend_socket::{BackendSocket, Bound, Members, Reach};
use crate::inherited::adopt::Link;
use crate::logs::output_reader::Output;
use crate::resources::ports::own_ip;
use command::{CommandStreams, RunningCommand};
use futures::future::BoxFuture;
use holdfast_agent::{Desired, Left, Observation};
use holdfast_api::code::Code;
use holdfast_api::exec::ExecRequest;
use holdfast_api::files::{FilesConfig, Save};
use holdfast_api::http::Executable;
use holdfast_api::network::Egress;
use holdfast_api::{FieldError, KeyConfig};
use holdfast_guard::Credentials;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{OwnedMutexGuard, mpsc, watch};

/// Names the directory of its template's code in a backend's environment.
const ENV_CODE_DIR: &str = "HOLDFAST_CODE_DIR";

/// A backend to run.
#[derive(Clone)]
pub struct BackendSpec {
    /// Its name; safe as a file name.
    pub id: String,
    pub executable: Executable,
    pub key: KeyConfig,
    pub token: u64,
    /// One token for all connections.
    pub static_token: Option<String>,
    /// What proxies and probes send to it in `x-verified-proxy-secret`.
    pub proxy_secret: Option<String>,
    /// Where it has to listen.
    pub address: SocketAddr,
    /// What it may connect to, if its template says so.
    pub egress: Option<Egress>,
    /// Set if it must not start without its key's files.
    pub files_config: Option<FilesConfig>,
    /// Those files, once they are prepared.
    pub files: Option<FilesDir>,
    /// Its template's code, while that has yet to be fetched.
    pub code: Option<Box<Code>>,
    /// The directory of that code afterwards. The backend's journal keeps it from being evicted.
    pub code_dir: Option<PathBuf>,
    /// What serves its `HOLDFAST_SOCKET`. Without it the backend gets none.
    pub socket: Option<Arc<BackendSocket>>,
}

/// Shows no token, secret or variable.
impl std::fmt::Debug for BackendSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackendSpec").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A key's working copy. It is neither closed nor given to another backend while a clone of this exists.
#[derive(Debug, Clone)]
pub struct FilesDir {
    pub(crate) path: PathBuf,
    /// The time of the save that the key goes on from, if its home was lost.
    pub(crate) as_of: Option<String>,
    /// The save that was downloaded, if no backend has had the directory since.
    pub(crate) downloaded: Option<Save>,
    pub(crate) _permit: Arc<OwnedMutexGuard<()>>,
}

impl FilesDir {
    /// The variables for a backend that sees the directory at `seen_at`.
    fn env(&self, seen_at: &str) -> impl Iterator<Item = (String, String)> + use<> {
        let as_of = self.as_of.clone().map(|time| ("HOLDFAST_FILES_AS_OF".to_owned(), time));
        as_of.into_iter().chain([("HOLDFAST_FILES_DIR".to_owned(), seen_at.to_owned())])
    }

    /// Gives the files to `USER[:GROUP]`, whose number may differ from that on the drone that has saved them.
    /// Root gets only those of an archive, since it may have chosen other owners itself.
    async fn hand_over(&self, user: &str) -> io::Result<()> {
        let files = self.clone();
        let name = user.to_owned();
        let given = tokio::task::spawn_blocking(move || {
            let given = Credentials::find(&name).and_then(|user| {
                let is_all = files.downloaded.is_some_and(|save| save.is_from_archive() || user.uid() != 0);
                let give = if is_all { holdfast_files::hand_over_all } else { holdfast_files::hand_over };
                give(&files.path, user.uid(), user.gid())
            });
            // The start may have been cancelled, and a save must still wait for this.
            drop(files);
            given
        });
        given.await?.map_err(|e| io::Error::other(format!("cannot give the key's files to user {user}: {e}")))
    }
}

impl BackendSpec {
    /// Holdfast's variables for a backend, which override the user's. Of the key, only the name is passed.
    pub fn session_env(&self) -> Vec<(String, String)> {
        let mut env = vec![
            ("HOST".to_owned(), own_ip(self.address.ip()).to_string()),
            ("PORT".to_owned(), self.address.port().to_string()),
            ("SESSION_BACKEND_ID".to_owned(), self.id.clone()),
            ("SESSION_BACKEND_KEY".to_owned(), self.key.name.clone()),
            ("SESSION_BACKEND_FENCING_TOKEN".to_owned(), self.token.to_string()),
            ("HOLDFAST_KEY_ID".to_owned(), holdfast_api::key_url::label(&self.key)),
        ];
        if let Some(token) = &self.static_token {
            env.push(("SESSION_BACKEND_STATIC_TOKEN".to_owned(), token.clone()));
        }
        env.extend(self.proxy_secret.clone().map(|secret| ("HOLDFAST_PROXY_SECRET".to_owned(), secret)));
        env
    }

    /// For a drone that does not isolate. The spawn may have been scheduled before the flag was turned off.
    fn refuse_egress(&self) -> Result<(), FieldError> {
        match self.egress {
            Some(_) => Err(FieldError::new("egress", "needs a drone with --isolate-backends")),
            None => Ok(()),
        }
    }

    /// The default `HOME`, if that is to be the key's directory, which the backend sees at `seen_at`.
    fn home(&self, seen_at: &str) -> Option<(String, String)> {
        let is_home = self.files.is_some()
            && self.files_config.as_ref().is_some_and(|config| config.home == Some(true));
        is_home.then(|| ("HOME".to_owned(), seen_at.to_owned()))
    }

    async fn create_socket(&self, reach: Reach) -> io::Result<Option<Bound>> {
        let Some(socket) = &self.socket else { return Ok(None) };
        socket.create(reach).await
    }

    fn serve_socket(&self, bound: Option<Bound>, members: Members) {
        if let Some((socket, bound)) = self.socket.as_ref().zip(bound) {
            socket.serve(bound.listener, members);
        }
    }
}

/// A way to run backends.
///
/// Backends must end at the hard deadline of the latest [`Desired`], even if the drone dies.
pub trait Runtime: Send + Sync + 'static {
    /// Runs one backend until nothing of it is left. The last of its `observations` is always
    /// [`Observation::Gone`] or [`Observation::MayBeLeft`]. Dropping the future does not end the backend.
    fn run(
        &self,
        spec: BackendSpec,
        desired: watch::Receiver<Desired>,
        observations: mpsc::Sender<Observation>,
    ) -> BoxFuture<'static, ()>;

    /// Like [`Runtime::run`] for an earlier drone's backend, whose guard repeats all its reports. The initial
    /// `desired` is what the guard was last told.
    fn adopt(
        &self,
        id: String,
        link: Link,
        desired: watch::Receiver<Desired>,
        observations: mpsc::Sender<Observation>,
    ) -> BoxFuture<'static, ()>;

    /// Whether it starts a backend only in a PID namespace or a container.
    fn contains(&self) -> bool;

    /// Checks that its container engine responds. It succeeds at once without one.
    fn ping(&self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Streams the last `lines` lines of a backend's output, and with `follow` the rest until it ends.
    fn output(&self, backend: &str, lines: usize, follow: bool) -> Output;

    /// Starts a command in a running backend. Completes only once the process exists, so a stop finds it.
    fn exec(
        &self,
        backend: &str,
        request: ExecRequest,
        streams: CommandStreams,
    ) -> BoxFuture<'static, io::Result<RunningCommand>>;

    /// Ends whatever earlier drones may have left of a backend, its guard first; done when nothing of it is found any more.
    /// The result is [`Left::Nothing`] only with a [`holdfast_agent::Proof`].
    fn end_left(&self, id: String) -> BoxFuture<'static, Left>;
}
