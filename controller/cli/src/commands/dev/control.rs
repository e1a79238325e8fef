//! The socket on which other commands reach a running `holdfast dev`.
//!
//! ```text
//!   dev ──Welcome──▶ command      once the cluster is ready; `cluster ready` stops here
//!   dev ◀──Victim─── command
//!   dev ──Killed───▶ command
//!   dev ◀──(end)──── command      also if the command is interrupted
//!   dev ──new pid──▶ command      the victim has been started again
//! ```
//!
//! Each message is a line of JSON, and those from dev are `Result`s. dev serves one command at a time and
//! kills only its own children, so no pid file can go stale. The sockets are abstract and named after the
//! controllers' URLs: like ports, they belong to one network namespace and vanish with the process.

use crate::common::{CliError, failed};
use futures::future::select_all;
use nix::unistd::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

const LINE_BYTES_MAX: u64 = 64 * 1024;

/// dev's first message on a connection, which describes the running controllers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Welcome {
    pub(super) controller_urls: Vec<String>,
    pub(super) live_controllers: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Victim {
    Controller { url: String },
    Drone { cluster: String, name: String, wipe: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Killed {
    /// The killed process's label, such as `drone dr-a`.
    pub(super) label: String,
    pub(super) pid: u32,
}

/// Returns the socket name for a controller's URL. The leading NUL makes it an abstract socket.
fn socket_name(controller_url: &str) -> String {
    format!("\0holdfast-dev/{}", controller_url.replace("//localhost:", "//127.0.0.1:"))
}

/// The sockets on which `holdfast dev` listens. Connections wait in the backlog until [`Self::accept`].
pub(super) struct ControlSockets(Vec<UnixListener>);

impl ControlSockets {
    pub(super) fn bind(controller_urls: &[String]) -> Result<Self, CliError> {
        let listeners = controller_urls.iter().map(|url| UnixListener::bind(socket_name(url)));
        listeners.collect::<io::Result<_>>().map(Self).map_err(|error| {
            failed!("another `holdfast dev` seems to use these ports ({error}); choose another --base-port")
        })
    }

    pub(super) async fn accept(&self) -> io::Result<ControlConnection> {
        let (accepted, ..) = select_all(self.0.iter().map(|listener| Box::pin(listener.accept()))).await;
        Ok(ControlConnection(BufReader::new(accepted?.0)))
    }
}

pub(super) struct ControlConnection(BufReader<UnixStream>);

impl ControlConnection {
    pub(super) async fn find(controller_urls: &[String]) -> Option<Self> {
        for url in controller_urls {
            if let Ok(stream) = UnixStream::connect(socket_name(url)).await {
                return Some(Self(BufReader::new(stream)));
            }
        }
        None
    }

    /// Returns true if the peer runs as this user or root. Abstract sockets have no file permissions.
    pub(super) fn is_trusted(&self) -> bool {
        self.0.get_ref().peer_cred().is_ok_and(|peer| [0, geteuid().as_raw()].contains(&peer.uid()))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.0.write_all(line.as_bytes()).await
    }

    /// Reads one message. Returns `None` if the peer has closed the connection or the message is invalid.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        let mut line = String::new();
        (&mut self.0).take(LINE_BYTES_MAX).read_line(&mut line).await.ok()?;
        serde_json::from_str(&line).ok()
    }

    pub(super) async fn reply<T: DeserializeOwned>(&mut self, limit: Duration) -> Result<T, CliError> {
        let reply = timeout(limit, self.receive::<Result<T, String>>()).await.map_err(|_| dev_is_busy())?;
        reply.unwrap_or_else(|| Err("`holdfast dev` has stopped".to_owned())).map_err(CliError::Failed)
    }

    pub(super) async fn finish(&mut self) {
        // Ignore errors: if dev has exited, the next read fails.
        let _ = self.0.shutdown().await;
    }
}

pub(super) fn dev_is_busy() -> CliError {
    failed!(
        "`holdfast dev` is not ready: it is still starting, is suspended, or a `holdfast dev kill` is in \
         progress"
    )
}
