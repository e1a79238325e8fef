//! The raft thread: one single-threaded runtime for openraft's tasks, the peer connections and the timers.
//!
//! Each entry wakes a chain of a dozen short tasks. On one thread that costs no context switches, and busy
//! HTTP threads cannot delay a heartbeat. In return nothing may block here: files and databases belong to
//! other threads (`log-writer`, `state`, the blocking pool).

use parking_lot::Mutex;
use std::backtrace::Backtrace;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::panic::Location;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

thread_local! {
    /// True on the raft thread of a replica that has finished opening.
    static IS_RAFT: Cell<bool> = const { Cell::new(false) };
}

static DISK_WAITS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Marks code that may block on a disk. On a raft thread, logs an error once per call site.
#[track_caller]
pub(crate) fn may_wait_for_disk() {
    if IS_RAFT.get() {
        report(Location::caller());
    }
}

#[cold]
fn report(place: &Location<'_>) {
    if DISK_WAITS.lock().insert(place.to_string()) {
        tracing::error!(%place, backtrace = %Backtrace::capture(), "possible blocking disk IO on the raft thread");
    }
}

/// Call sites that may have blocked on a disk on a raft thread of this process. Tests expect none.
#[doc(hidden)]
pub fn disk_waits() -> BTreeSet<String> {
    DISK_WAITS.lock().clone()
}

/// Runs `work` on Tokio's blocking pool, and waits for its result. A panic becomes an error.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Runs blocking disk work that has no result: inline, or on a separate thread if this is a raft thread.
pub(crate) fn offload_disk_work(work: impl FnOnce() + Send + 'static) {
    if !IS_RAFT.get() {
        return work();
    }
    if let Err(error) = std::thread::Builder::new().name("raft-aside".into()).spawn(work) {
        tracing::warn!(%error, "failed to start a thread for disk work");
    }
}

/// The raft thread's handle. Dropping it ends the thread and all of its tasks soon after.
pub struct RaftThread {
    handle: Handle,
    end: oneshot::Sender<()>,
    thread: std::thread::JoinHandle<()>,
}

impl RaftThread {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().thread_name("raft-blocking").build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name("raft".into()).spawn(move || {
            let _ = runtime.block_on(ended);
            // Let this thread block on the disk again, since dropping its tasks may close files.
            IS_RAFT.set(false);
        })?;
        Ok(Self { handle, end, thread })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Enables the check for disk waits on this thread. Call it after opening, which may block.
    pub async fn forbid_disk_waits(&self) {
        let _ = self.handle.spawn(async { IS_RAFT.set(true) }).await;
    }

    /// Stops the thread and joins it. Must not be called on the raft thread itself.
    pub fn end(self) {
        drop(self.end);
        if self.thread.join().is_err() {
            tracing::error!("the raft thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_wait_on_the_raft_thread_is_named() {
        let thread = RaftThread::start().unwrap();
        let look = || crate::system::files::sync_dir(std::path::Path::new("/"));
        thread.handle().spawn(async move { look() }).await.unwrap().unwrap();
        assert!(disk_waits().is_empty(), "it is being opened");
        thread.forbid_disk_waits().await;
        thread.handle().spawn_blocking(look).await.unwrap().unwrap();
        assert!(disk_waits().is_empty(), "another thread of its runtime");
        thread.handle().spawn(async move { look() }).await.unwrap().unwrap();
        let places = disk_waits();
        assert!(
            places.len() == 1 && places.iter().all(|place| place.contains("raft_thread.rs")),
            "{places:?}"
        );
        tokio::task::spawn_blocking(|| thread.end()).await.unwrap();
    }
}
