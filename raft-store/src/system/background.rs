//! Threads for a replica's periodic work. They hold its files, so stopping the replica joins them.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// A background thread. Dropping this signals it to stop, and [`Background::end`] also joins it.
pub(crate) struct Background {
    /// The stop signal. Nothing is sent: the thread notices when this sender is dropped.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

/// The background thread's end of the stop signal.
pub(crate) struct Ended(Receiver<()>);

impl Ended {
    /// Sleeps for `duration`. Returns false early if the thread should stop.
    pub(crate) fn pause(&self, duration: Duration) -> bool {
        self.0.recv_timeout(duration) == Err(RecvTimeoutError::Timeout)
    }
}

impl Background {
    pub(crate) fn start(name: &str, run: impl FnOnce(&Ended) + Send + 'static) -> io::Result<Self> {
        let (running, ended) = channel();
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || run(&Ended(ended)))?;
        Ok(Self { running, thread })
    }

    /// Signals the thread to stop and joins it, which blocks while it waits for the disk.
    pub(crate) fn end(self) {
        drop(self.running);
        if self.thread.join().is_err() {
            tracing::warn!("a background thread has panicked");
        }
    }
}
