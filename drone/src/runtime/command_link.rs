//! The drone's connection to the guard that supervises a command, and the command's input.

use super::terminal;
use holdfast_guard::{
    COMMAND_SOCKET, CommandOrder, CommandReport, Supervision, line, path_in, send_with_descriptors,
};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::pipe;

struct Orders {
    stream: UnixStream,
    /// Set while the guard's response to [`CommandOrder::Kill`] is outstanding.
    is_killing: AtomicBool,
}

impl Orders {
    /// Sends an order. The socket has room for all orders, so this fails only if the guard is gone.
    fn send(&self, order: &CommandOrder) {
        let _ = line(order).and_then(|line| (&self.stream).write_all(&line));
    }
}

/// A connection to a command's guard. Dropping it interrupts the command if it is still running.
pub(super) struct CommandLink {
    reports: Lines<BufReader<tokio::net::UnixStream>>,
    orders: Arc<Orders>,
}

impl Drop for CommandLink {
    fn drop(&mut self) {
        let _ = self.orders.stream.shutdown(Shutdown::Both);
    }
}

impl CommandLink {
    pub async fn connect(dir: &File) -> io::Result<Self> {
        let stream = tokio::net::UnixStream::connect(path_in(dir, COMMAND_SOCKET)).await?.into_std()?;
        let reports = BufReader::new(tokio::net::UnixStream::from_std(stream.try_clone()?)?).lines();
        let orders = Arc::new(Orders { stream, is_killing: AtomicBool::default() });
        Ok(Self { reports, orders })
    }

    /// Gives the guard copies of the non-blocking `streams`. Fails if the guard refuses the command.
    pub async fn supervise(
        &mut self,
        supervision: &Supervision,
        streams: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        send_with_descriptors(&self.orders.stream, &line(supervision)?, streams)?;
        match self.next_report().await? {
            CommandReport::Refused(why) => {
                Err(io::Error::other(format!("the backend's guard refuses: {why}")))
            }
            _ => Ok(()),
        }
    }

    pub async fn send(&mut self, line: &[u8]) -> io::Result<()> {
        self.reports.get_mut().write_all(line).await
    }

    /// Reads the guard's next report. Cancel-safe.
    pub async fn next_report(&mut self) -> io::Result<CommandReport> {
        let text =
            self.reports.next_line().await?.ok_or_else(|| io::Error::other("the backend has ended"))?;
        let report = serde_json::from_str(&text)?;
        if report == CommandReport::Killed {
            self.orders.is_killing.store(false, Ordering::Relaxed);
        }
        Ok(report)
    }

    /// Waits for the children of a killed command to exit. Call this after the command itself has exited.
    pub async fn finish(mut self) -> io::Result<()> {
        if self.orders.is_killing.load(Ordering::Relaxed)
            && let Ok(CommandReport::Refused(why)) = self.next_report().await
        {
            return Err(not_killed(&why));
        }
        Ok(())
    }

    pub fn killer(&self) -> Box<dyn FnOnce() + Send + Sync> {
        let orders = Arc::clone(&self.orders);
        Box::new(move || {
            orders.is_killing.store(true, Ordering::Relaxed);
            orders.send(&CommandOrder::Kill);
        })
    }

    /// Wraps `to`, a non-blocking pipe, terminal or socket, as the command's input. `None` means no input.
    pub fn input(&self, to: Option<OwnedFd>) -> io::Result<Pin<Box<dyn AsyncWrite + Send>>> {
        let is_terminal = to.as_ref().is_some_and(IsTerminal::is_terminal);
        let to = to.map(pipe::Sender::from_owned_fd_unchecked).transpose()?;
        Ok(Box::pin(CommandInput { to, is_terminal, orders: Arc::clone(&self.orders) }))
    }
}

pub(super) fn not_killed(why: &str) -> io::Error {
    io::Error::other(format!("it could not be killed, and may still be running: {why}"))
}

struct CommandInput {
    to: Option<pipe::Sender>,
    is_terminal: bool,
    orders: Arc<Orders>,
}

impl AsyncWrite for CommandInput {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { to: Some(to), is_terminal, .. } = self.get_mut() else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        // Set the terminal's `IUTF8` flag, which container engines leave off, so that backspace erases a
        // whole UTF-8 character. Repeat at every erase key, since a shell restores the flags it started with.
        if *is_terminal && bytes.iter().any(|byte| terminal::ERASE_KEYS.contains(byte)) {
            terminal::erase_whole_characters(&*to);
        }
        Pin::new(to).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(to) = self.to.take() {
            // `shutdown` fails on a pipe. A pipe closes when the guard drops its descriptor on `EndInput`.
            let _ = socket2::SockRef::from(&to).shutdown(Shutdown::Write);
            self.orders.send(&CommandOrder::EndInput);
        }
        Poll::Ready(Ok(()))
    }
}
