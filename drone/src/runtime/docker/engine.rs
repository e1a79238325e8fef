//! The connection to the container engine. Backends that already run never wait for it, so that a restarted
//! drone can adopt them while the engine is down.

use super::preflight::{self, PreflightError};
use bollard::Docker;
use bollard::errors::Error as EngineError;
use bollard::models::SystemVersion;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info, warn};

/// Timeout for requests to the engine, except image pulls.
pub(super) const ENGINE_MAX: Duration = Duration::from_secs(60);

pub(super) const REACH_INTERVAL: Duration = Duration::from_secs(1);

/// The last known state of the engine, which may be upgraded or replaced at any time.
#[derive(Debug, Clone, Default)]
struct Access {
    client: Option<Docker>,
    /// False for another engine with Docker's API. Set together with `client`.
    is_docker: bool,
    /// `Ok` if the engine's processes are visible here. `None` until the first check.
    visible: Option<Result<(), String>>,
}

/// The engine, shared by all backends. One task [identifies](Engine::identify) and [checks](Engine::check) it.
#[derive(Debug, Clone)]
pub(super) struct Engine {
    socket: PathBuf,
    access: Arc<watch::Sender<Access>>,
}

impl Engine {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self { socket, access: Arc::default() }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    pub(super) fn client(&self) -> Option<Docker> {
        self.access.borrow().client.clone()
    }

    pub(super) async fn reached(&self) -> Docker {
        self.wait_for(|access| access.client.clone()).await
    }

    /// Waits until the engine has been reached, and returns true if it is Docker itself.
    pub(super) async fn is_docker(&self) -> bool {
        self.wait_for(|access| access.client.as_ref().map(|_| access.is_docker)).await
    }

    /// Returns the client once the engine is checked. Fails if containers' processes would not be visible.
    pub(super) async fn usable(&self) -> io::Result<Docker> {
        let usable = self.wait_for(|access| access.client.clone().zip(access.visible.clone())).await;
        let (client, visible) = usable;
        visible.map(|()| client).map_err(io::Error::other)
    }

    /// Returns true if the engine's processes are visible, so that an empty scan proves a container gone.
    pub(super) fn shows_processes(&self) -> bool {
        matches!(self.access.borrow().visible, Some(Ok(())))
    }

    async fn wait_for<T>(&self, known: impl Fn(&Access) -> Option<T>) -> T {
        let mut changes = self.access.subscribe();
        loop {
            if let Some(known) = known(&changes.borrow_and_update()) {
                return known;
            }
            // This cannot fail, since `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// Connects to the engine, retrying forever.
    pub(super) async fn reach(&self) {
        while let Err(e) = self.identify().await {
            warn!("--docker-socket {}: {e}; trying again", self.socket.display());
            sleep(REACH_INTERVAL).await;
        }
        info!(socket = %self.socket.display(), "reached the container engine");
    }

    /// Connects to the engine, and records whether it is Docker.
    pub(super) async fn identify(&self) -> Result<(), EngineError> {
        // Name no API version, since an upgraded or rolled-back engine may refuse a negotiated one.
        let client = Docker::connect_with_host(&format!("unix://{}", self.socket.display()))?;
        let client = client.with_timeout(ENGINE_MAX);
        let other = other_engine(&client.version().await?);
        self.access.send_modify(|access| {
            if let Some(name) = other.as_ref().filter(|_| access.is_docker || access.client.is_none()) {
                warn!(
                    "the container engine is {name}, not Docker: it may ignore isolation, and files may not be \
                     copied from its containers"
                );
            }
            access.client = Some(client);
            access.is_docker = other.is_none();
        });
        Ok(())
    }

    /// Checks that the drone can see the engine's processes. While the engine is unreachable, the last result
    /// is kept. Returns false if the check should be retried soon.
    pub(super) async fn check(&self) -> bool {
        let visible = match preflight::check(&self.socket).await {
            Ok(()) => Ok(()),
            Err(PreflightError::Unreachable { .. }) if self.shows_processes() => return true,
            Err(e @ PreflightError::Unreachable { .. }) => {
                warn!("{e}; trying again");
                return false;
            }
            Err(e) => {
                error!("no container is started: {e}");
                Err(e.to_string())
            }
        };
        self.access.send_modify(|access| access.visible = Some(visible));
        true
    }
}

/// Returns the engine's name, or `None` for Docker, whose first component is called "Engine".
fn other_engine(version: &SystemVersion) -> Option<String> {
    match version.components.iter().flatten().next() {
        Some(first) if first.name == "Engine" => None,
        Some(first) => Some(format!("{} {}", first.name, first.version)),
        None => Some("unnamed".to_owned()),
    }
}

pub(super) fn is_not_found(error: &EngineError) -> bool {
    matches!(error, EngineError::DockerResponseServerError { status_code: 404, .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn containers_are_started_only_once_their_processes_can_be_seen() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock");
        let engine = Engine::new(socket.clone());
        assert!(engine.client().is_none() && !engine.shows_processes());
        assert!(engine.usable().now_or_never().is_none() && engine.reached().now_or_never().is_none());
        assert!(!engine.check().await, "an engine that is away says nothing about its processes");
        let listener = UnixListener::bind(&socket).unwrap();
        let client = Docker::connect_with_host(&format!("unix://{}", socket.display())).unwrap();
        engine.access.send_modify(|access| access.client = Some(client));
        assert!(engine.reached().now_or_never().is_some());
        assert!(engine.usable().now_or_never().is_none());
        engine.access.send_modify(|access| access.visible = Some(Err("hidden".into())));
        assert!(engine.usable().await.is_err() && !engine.shows_processes());
        assert!(engine.check().await, "it is checked again");
        assert!(engine.usable().await.is_ok() && engine.shows_processes());
        drop(listener);
        assert!(engine.check().await && engine.shows_processes(), "the result outlasts a restart");
    }
}
