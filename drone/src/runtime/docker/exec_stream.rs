//! The connection on which the engine starts a command and carries its streams.
//!
//! bollard is not used here: it hides the socket, which the guard needs a copy of, and it mistakes terminal
//! output that begins with a byte below 3 for a frame header.

use crate::runtime::command::{OutputPiece, PIECE_BYTES_MAX};
use holdfast_api::exec::TerminalSize;
use serde_json::json;
use std::io;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};

const HEAD_BYTES_MAX: u64 = 16 * 1024;
/// Buffer space for output after a command's exit: more than the engine and the pipes can hold.
const LEFT_BYTES_MAX: usize = 8 << 20;
/// The minimum buffer space charged for a queued piece, to cover its allocation.
const PIECE_COST_MIN: usize = 32;
const STDOUT: u8 = 1;

pub(super) struct ExecStream {
    from: BufReader<UnixStream>,
    /// Without a terminal, the output comes in frames: the stream's number, three zeros, and a length.
    is_framed: bool,
    /// The stream number of the current frame, and how many of its bytes are unread.
    stream: u8,
    unread: usize,
    /// The engine could not start the command, and sends the reason as if it were standard output.
    pub has_failed: bool,
}

impl ExecStream {
    pub async fn start(mut engine: UnixStream, id: &str, terminal: Option<TerminalSize>) -> io::Result<Self> {
        let size = terminal.map(|size| [size.rows, size.columns]);
        let body = json!({"Detach": false, "Tty": terminal.is_some(), "ConsoleSize": size}).to_string();
        let request = format!(
            "POST /exec/{id}/start HTTP/1.1\r\nHost: engine\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        engine.write_all(request.as_bytes()).await?;
        let mut from = BufReader::with_capacity(PIECE_BYTES_MAX, engine);
        let mut head = String::new();
        let mut limited = (&mut from).take(HEAD_BYTES_MAX);
        while !head.ends_with("\r\n\r\n") && limited.read_line(&mut head).await? > 0 {}
        let status = head.lines().next().unwrap_or_default();
        if !matches!(status.split(' ').nth(1), Some("101" | "200")) {
            let body = String::from_utf8_lossy(from.buffer());
            return Err(io::Error::other(format!("the engine responds with {status:?} {}", body.trim())));
        }
        Ok(Self { from, is_framed: terminal.is_none(), stream: STDOUT, unread: 0, has_failed: false })
    }

    /// Returns the next bytes of the current stream, or an empty vector at the end.
    async fn read(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let buffered = match self.from.fill_buf().await {
                // Treat a reset as the end of the output: it means that the engine closed with input unread.
                Err(e) if e.kind() == io::ErrorKind::ConnectionReset => &[],
                buffered => buffered?,
            };
            if !self.is_framed {
                self.unread = buffered.len();
            }
            if self.unread > 0 || buffered.is_empty() {
                let bytes = buffered[..self.unread.min(buffered.len())].to_vec();
                self.from.consume(bytes.len());
                self.unread -= bytes.len();
                return Ok(bytes);
            }
            self.stream = self.from.read_u32().await?.to_be_bytes()[0];
            self.unread = self.from.read_u32().await? as usize;
        }
    }

    /// Forwards the output until it ends. Docker discards unread output 2 s after the command's exit, so once
    /// `exited` completes, the rest is buffered in memory without backpressure.
    pub async fn pass_on(
        mut self,
        to: mpsc::Sender<OutputPiece>,
        exited: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let room = &Semaphore::new(PIECE_BYTES_MAX);
        let (backlog, mut waiting) = mpsc::unbounded_channel();
        let read = async move {
            loop {
                let bytes = self.read().await?;
                if bytes.is_empty() {
                    return Ok(());
                }
                let permit = room.acquire_many(bytes.len().max(PIECE_COST_MIN) as u32).await;
                let is_stdout = !self.is_framed || (self.stream == STDOUT && !self.has_failed);
                let piece = if is_stdout { OutputPiece::Stdout } else { OutputPiece::Stderr };
                let _ = backlog.send((piece(bytes), permit));
            }
        };
        let send = async {
            while let Some((piece, _permit)) = waiting.recv().await {
                let _ = to.send(piece).await;
            }
        };
        let make_room = async {
            exited.await;
            room.add_permits(LEFT_BYTES_MAX);
            std::future::pending().await
        };
        tokio::select! {
            (read, ()) = futures::future::join(read, send) => read,
            never = make_room => never,
        }
    }
}
