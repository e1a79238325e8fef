//! The types through which a runtime runs an exec command in a backend.

use futures::future::BoxFuture;
use holdfast_api::exec::TerminalSize;
use std::io;
use std::pin::Pin;
use tokio::io::AsyncWrite;
use tokio::sync::{mpsc, watch};

pub(crate) const PIECE_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub enum OutputPiece {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
}

pub struct CommandStreams {
    /// The command's output. A full channel blocks the command.
    pub output: mpsc::Sender<OutputPiece>,
    pub sizes: watch::Receiver<TerminalSize>,
}

pub struct RunningCommand {
    /// The command's standard input. Only a shutdown closes it; dropping it has no effect on the command.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    /// Pumps the streams until the command exits, and returns its exit code. Dropping it early kills the
    /// command and its children, except those under `nohup`.
    pub exit: BoxFuture<'static, io::Result<i32>>,
    /// Resolves to whether the command's process has exited, even while `exit` is still forwarding output.
    pub has_exited: BoxFuture<'static, bool>,
    /// Kills the command and all its children. `exit` completes once they are gone.
    pub kill: Box<dyn FnOnce() + Send + Sync>,
}

/// Marks an error after which the command has certainly not run.
pub(super) fn not_started(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, cause)
}
