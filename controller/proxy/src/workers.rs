//! One single-threaded runtime for each core. A client's connection stays on one runtime.
//!
//! Each request passes from a client connection's task to a backend connection's task. Running both on one
//! thread takes less CPU than work stealing.

use std::io;
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};

/// The number of tasks run between polls for IO and timers. Tokio's default of 61 interrupts a busy worker
/// too often, while a much higher value would let one fast download delay other connections.
const EVENT_INTERVAL: u32 = 256;

/// Returns the number of workers: as many as Tokio would start.
pub(crate) fn count() -> usize {
    let given = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|count| count.parse().ok());
    given.or_else(|| thread::available_parallelism().ok()).map_or(1, NonZero::get)
}

/// The threads that serve connections. They stop when this is dropped.
pub(crate) struct Workers {
    runtimes: Vec<Handle>,
    turn: AtomicUsize,
    /// The stop signal. Each thread holds a receiver until it has dropped its tasks.
    stop: watch::Sender<()>,
}

impl Workers {
    pub(crate) async fn start() -> io::Result<Self> {
        let mut runtimes = Vec::new();
        let stop = watch::Sender::new(());
        for _ in 0..count() {
            let (started, handle) = oneshot::channel();
            let mut stop = stop.subscribe();
            thread::Builder::new().name("worker".into()).spawn(
                move || match Builder::new_current_thread()
                    .event_interval(EVENT_INTERVAL)
                    .enable_all()
                    .build()
                {
                    Ok(runtime) => {
                        let _ = started.send(Ok(runtime.handle().clone()));
                        let _ = runtime.block_on(stop.changed());
                    }
                    Err(error) => drop(started.send(Err(error))),
                },
            )?;
            runtimes.push(handle.await.map_err(io::Error::other)??);
        }
        Ok(Self { runtimes, turn: AtomicUsize::new(0), stop })
    }

    /// Returns the runtime for the next connection, by round robin.
    pub(crate) fn next(&self) -> &Handle {
        &self.runtimes[self.turn.fetch_add(1, Ordering::Relaxed) % self.runtimes.len()]
    }

    /// Stops all workers, and waits until they have dropped their tasks.
    pub(crate) async fn stop(&self) {
        self.stop.send_replace(());
        self.stop.closed().await;
    }
}
