//! The thread that a replica's Raft runs on: openraft's tasks, the peers' connections and the timers share one
//! single-threaded runtime.
//!
//! For one entry a dozen short tasks wake each other in a chain. On one thread that costs no context switches, and
//! busy HTTP threads can't delay a heartbeat. In return nothing may block here: files and databases belong to other
//! threads (`log-writer`, `state`, the blocking pool).

use parking_lot::Mutex;
use std::backtrace::Backtrace;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::panic::Location;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

thread_local! {
    /// Whether this is the thread of a replica that is open.
    static IS_RAFT: Cell<bool> = const { Cell::new(false) };
}

/// Places in the code that may have waited for a disk on a raft thread of this process.
static DISK_WAITS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Called first by everything that may wait for a disk. On the raft thread of an open replica it notes the caller
/// and logs it, once for each place in the code.
#[track_caller]
pub(crate) fn may_wait_for_disk() {
    if IS_RAFT.get() {
        report(Location::caller());
    }
}

#[cold]
fn report(place: &Location<'_>) {
    if DISK_WAITS.lock().insert(place.to_string()) {
        tracing::error!(%place, backtrace = %Backtrace::capture(), "the raft thread may wait for a disk here");
    }
}

/// Call sites that may have blocked on a disk on a raft thread of this process. Tests expect none.
#[doc(hidden)]
pub fn disk_waits() -> BTreeSet<String> {
    DISK_WAITS.lock().clone()
}

/// Runs blocking disk work that has no result: inline, or on a separate thread if this is a raft thread.
pub(crate) fn without_waiting(work: impl FnOnce() + Send + 'static) {
    if !IS_RAFT.get() {
        return work();
    }
    if let Err(error) = std::thread::Builder::new().name("raft-aside".into()).spawn(work) {
        tracing::warn!(%error, "a thread can't be started");
    }
}

/// A running thread. Dropping it ends the thread, and with it every task on it, soon after.
pub struct RaftThread {
    handle: Handle,
    end: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl RaftThread {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().thread_name("raft-blocking").build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name("raft".into()).spawn(move || {
            // It ends either because the sender asked for it or because the sender was dropped.
            let _ = runtime.block_on(ended);
            // What is dropped together with the runtime may wait for the disk.
            IS_RAFT.set(false);
        })?;
        Ok(Self { handle, end: Some(end), thread: Some(thread) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// From now on nothing on this thread may wait for a disk. Opening a replica may.
    pub async fn forbid_disk_waits(&self) {
        // It fails only if the thread has ended.
        let _ = self.handle.spawn(async { IS_RAFT.set(true) }).await;
    }

    /// Ends the thread and blocks until everything that ran on it is gone. Never call it on that thread.
    pub fn end(mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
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
