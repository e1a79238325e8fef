//! The traits that run backends, and their two implementations: processes and containers.

pub mod agent_link;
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
mod watcher;

use crate::backend_socket::{BackendSocket, Bound, Members, Reach};
use crate::inherited::adopt::Link;
use crate::logs::output_reader::Output;
use crate::resources::ports::own_ip;
use agent_link::AgentLink;
use command::{CommandStreams, RunningCommand};
use futures::future::BoxFuture;
use holdfast_agent::Left;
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
use tokio::sync::OwnedMutexGuard;

const ENV_CODE_DIR: &str = "HOLDFAST_CODE_DIR";

#[derive(Clone)]
pub struct BackendSpec {
    /// The backend's id, which is safe to use as a file name.
    pub id: String,
    pub executable: Executable,
    pub key: KeyConfig,
    pub token: u64,
    /// The connection token that all users of the backend share, if any.
    pub static_token: Option<String>,
    /// The secret that proxies and probes send to the backend in `x-verified-proxy-secret`.
    pub proxy_secret: Option<String>,
    pub address: SocketAddr,
    pub egress: Option<Egress>,
    /// The settings of the key's files, if the backend needs them before it can start.
    pub files_config: Option<FilesConfig>,
    /// The key's working copy, once it is prepared.
    pub files: Option<FilesDir>,
    /// The template's code, until it has been fetched.
    pub code: Option<Box<Code>>,
    /// The directory of the fetched code. The backend's journal protects it from eviction.
    pub code_dir: Option<PathBuf>,
    /// The server for `HOLDFAST_SOCKET`. With `None` the backend gets no socket.
    pub socket: Option<Arc<BackendSocket>>,
}

/// Prints only the id, to keep tokens, secrets and variables out of logs.
impl std::fmt::Debug for BackendSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackendSpec").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A key's working copy. It is neither closed nor given to another backend while a clone of this exists.
#[derive(Debug, Clone)]
pub struct FilesDir {
    pub(crate) path: PathBuf,
    /// The time that the files date from, if a restore or the loss of the key's last drone rolled them back.
    pub(crate) as_of: Option<String>,
    /// The save that was downloaded into this directory, if no backend has used the directory since.
    pub(crate) downloaded: Option<Save>,
    pub(crate) _permit: Arc<OwnedMutexGuard<()>>,
}

impl FilesDir {
    /// Returns the environment variables for a backend that sees the directory at `seen_at`.
    fn env(&self, seen_at: &str) -> impl Iterator<Item = (String, String)> + use<> {
        let as_of = self.as_of.clone().map(|time| ("HOLDFAST_FILES_AS_OF".to_owned(), time));
        as_of.into_iter().chain([("HOLDFAST_FILES_DIR".to_owned(), seen_at.to_owned())])
    }

    /// Changes the files' owner to `user` (`USER[:GROUP]`), whose ids may differ between drones. If `user` is
    /// root, changes only a fresh import of an archive, since a root backend may have set owners on purpose.
    async fn hand_over(&self, user: &str) -> io::Result<()> {
        let files = self.clone();
        let name = user.to_owned();
        let given = tokio::task::spawn_blocking(move || {
            let given = Credentials::find(&name).and_then(|user| {
                let is_all = files.downloaded.is_some_and(|save| save.is_from_archive() || user.uid() != 0);
                let give = if is_all { holdfast_files::hand_over_all } else { holdfast_files::hand_over };
                give(&files.path, user.uid(), user.gid())
            });
            // Hold the working copy's lock until the chown is done. If the backend's start is cancelled, this
            // thread runs on, and a save of the files must wait for it.
            drop(files);
            given
        });
        given.await?.map_err(|e| io::Error::other(format!("cannot give the key's files to user {user}: {e}")))
    }
}

impl BackendSpec {
    /// Returns the environment variables that Holdfast sets for the backend, which override the user's.
    /// `SESSION_BACKEND_KEY` holds the key's name without its namespace.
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

    /// Rejects `egress` on a drone without isolation, which may have been turned off after scheduling.
    fn refuse_egress(&self) -> Result<(), FieldError> {
        match self.egress {
            Some(_) => Err(FieldError::new("egress", "needs a drone with --isolate-backends")),
            None => Ok(()),
        }
    }

    /// Returns the default `HOME` variable if `files.home` is set. The backend sees its files at `seen_at`.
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

/// Runs backends until they are gone. A runtime does that itself, and wrappers add to it.
///
/// Backends must end at the hard deadline of the latest [`AgentLink::desired`], even if the drone dies.
pub trait Runner: Send + Sync + 'static {
    /// Runs one backend until all its processes are gone. Its last observation is always `Gone` or
    /// `MayBeLeft`. Dropping the future does not end the backend.
    fn run(&self, spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()>;

    /// Like [`Runner::run`] for an earlier drone's backend, whose guard replays all its reports. The initial
    /// desired state is the last one that the guard received.
    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()>;

    /// Kills an inherited backend's guard and then its remaining processes, until none is found. Returns
    /// [`Left::Nothing`] only if a check ([`holdfast_agent::Proof`]) shows that the backend is gone.
    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left>;
}

/// Runs backends as processes or as containers, and gives access to them.
pub trait Runtime: Runner {
    /// Returns true if every backend is started in a PID namespace or a container.
    fn contains(&self) -> bool;

    /// Checks that the container engine responds. Always succeeds if the runtime has none.
    fn ping(&self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Streams the last `lines` lines of a backend's output, and with `follow` the rest until it ends.
    fn output(&self, backend: &str, lines: usize, follow: bool) -> Output;

    /// Starts a command in a running backend. Resolves once the command's process exists, so that freezing
    /// the backend's processes afterwards also freezes the command.
    fn exec(
        &self,
        backend: &str,
        request: ExecRequest,
        streams: CommandStreams,
    ) -> BoxFuture<'static, io::Result<RunningCommand>>;
}
