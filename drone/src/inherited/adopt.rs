//! Connects to the guards of backends that an earlier drone process has started.

use crate::disk::data_dir::BackendsDir;
use crate::disk::disk_tasks;
use holdfast_api::backoff::Backoff;
use holdfast_guard::{Hello, LINE_BYTES_MAX, SOCKET, path_in, processes};
use nix::errno::Errno;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tracing::debug;

/// Backoff between attempts to reach a guard that is alive but not listening.
const BACKOFF: Backoff = Backoff::from_ms(20, 1_000);

#[derive(Debug)]
pub struct Link {
    /// The guard's reports, starting with the first.
    pub reader: BufReader<OwnedReadHalf>,
    pub writer: OwnedWriteHalf,
    pub process: ProcessHandle,
    pub hello: Hello,
}

/// A pidfd, which refers to the same process even after its pid is reused.
#[derive(Debug)]
pub struct ProcessHandle {
    pid: i32,
    /// Becomes readable when the process exits.
    handle: AsyncFd<OwnedFd>,
}

impl ProcessHandle {
    pub(crate) fn new(pid: i32) -> io::Result<Self> {
        // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
        let handle = unsafe { AsyncFd::register_with_interest(pidfd(pid)?, Interest::READABLE) }?;
        Ok(Self { pid, handle })
    }

    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Returns true if `pid`, which was reported to an earlier drone, is still an unreaped child of this
    /// guard. Also returns true if the guard has exited, since the answer is then unknown.
    pub fn has_child(&self, pid: i32) -> io::Result<bool> {
        let Some(child) = processes::one(pid)? else { return Ok(false) };
        // Check for the guard's exit after reading the child's parent, since that exit changes the parent.
        Ok(child.parent == self.pid || processes::is_readable(self.handle.as_raw_fd()))
    }

    /// Sends SIGKILL. Succeeds if the process has already exited.
    pub fn kill(&self) -> io::Result<()> {
        processes::if_there(processes::signal(self.handle.get_ref(), libc::SIGKILL)).map(drop)
    }

    pub async fn ended(&self) -> io::Result<()> {
        self.handle.readable().await.map(drop)
    }
}

/// Like [`processes::handle`], but fails with `ESRCH` if the process does not exist.
pub fn pidfd(pid: i32) -> io::Result<OwnedFd> {
    processes::handle(pid)?.ok_or_else(|| Errno::ESRCH.into())
}

/// Connects to a backend's guard, which takes commands from the latest connection.
async fn connect(dirs: &BackendsDir, backend: &str) -> io::Result<Link> {
    let dirs = dirs.clone();
    let id = backend.to_owned();
    let connected = disk_tasks::run(move || {
        std::os::unix::net::UnixStream::connect(path_in(&dirs.open_dir(&id)?, SOCKET))
    });
    let stream = connected.await??;
    stream.set_nonblocking(true)?;
    let stream = UnixStream::from_std(stream)?;
    let pid = stream.peer_cred()?.pid().ok_or_else(|| io::Error::other("it has no process number"))?;
    // Open the pidfd first: the guard's greeting then proves that its pid had not been reused.
    let process = ProcessHandle::new(pid)?;
    let (reader, writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let mut first = Vec::new();
    (&mut reader).take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut first).await?;
    let hello: Hello = serde_json::from_slice(&first).map_err(io::Error::other)?;
    if hello.backend != backend {
        return Err(io::Error::other(format!("it guards {}", hello.backend)));
    }
    Ok(Link { reader, writer, process, hello })
}

/// Connects to a backend's guard, or returns `None` once the guard has exited. No timeout is needed: the
/// backend is killed at its lease deadline even if the guard is stopped or slow.
pub async fn reach(dirs: &BackendsDir, backend: &str) -> Option<Link> {
    let mut backoff = BACKOFF;
    loop {
        match connect(dirs, backend).await {
            Ok(link) => return Some(link),
            Err(e) => debug!(backend, "no greeting from the guard: {e}"),
        }
        let looked_at = dirs.clone();
        let id = backend.to_owned();
        // If the check fails, assume that the guard is alive.
        let lives = disk_tasks::run(move || looked_at.is_guarded(&id)).await.unwrap_or(true);
        if !lives {
            return None;
        }
        tokio::time::sleep(backoff.next_pause()).await;
    }
}
