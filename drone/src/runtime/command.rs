//! What a runtime gets and gives for a command that runs in a backend.

use futures::future::BoxFuture;
use holdfast_api::exec::TerminalSize;
use std::io;
use std::pin::Pin;
use tokio::io::AsyncWrite;
use tokio::sync::{mpsc, watch};

/// Most bytes in one [`OutputPiece`].
pub(crate) const PIECE_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub enum OutputPiece {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
}

pub struct CommandStreams {
    /// The command waits while this is full.
    pub output: mpsc::Sender<OutputPiece>,
    /// Of its terminal, if it has one.
    pub sizes: watch::Receiver<TerminalSize>,
}

pub struct RunningCommand {
    /// Only a shutdown ends the input. The command does not notice if this is dropped.
    pub input: Pin<Box<dyn AsyncWrite + Send>>,
    /// Serves the streams until the command has exited, and returns its code. If it is dropped before, the
    /// command and its children are ended, except for those under `nohup`.
    pub exit: BoxFuture<'static, io::Result<i32>>,
    /// Checks, when first polled, whether the command has exited. `exit` may still be serving its output.
    pub has_exited: BoxFuture<'static, bool>,
    /// Ends the command and all its children. `exit` completes once they are gone.
    pub kill: Box<dyn FnOnce() + Send + Sync>,
}

/// Marks an error after which the command has certainly not run.
pub(super) fn not_started(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, cause)
}
