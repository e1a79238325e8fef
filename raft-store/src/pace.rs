//! Backpressure that starts requests no faster than Tokio drains its run queue.
//!
//! A renewal waits in that queue five times. When the CPU is saturated, hundreds of clients make each wait
//! 100 ms or more. So only [`AHEAD_MAX`] requests may start during one such wait, and the others stay outside
//! the queue. A started request holds no permit, so slow commits and long requests do not lower the rate.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// Most requests that may start in the time that one task spends waiting in Tokio's run queue.
const AHEAD_MAX: usize = 32;
/// How many permits are returned at once: half of them, so that requests can use the other half meanwhile.
const HALF: usize = AHEAD_MAX / 2;
/// The longest wait for the run queue before permits are returned anyway, so that peers' proposals start even
/// if the runtime is stuck.
const PASS_MAX: Duration = Duration::from_millis(250);

/// A rate limiter that admits requests in FIFO order. Threads outside the Tokio runtime must not share a
/// `Pace` with tasks inside it: if the runtime is stuck, the permits that those tasks took do not come back.
#[derive(Debug)]
pub struct Pace {
    runtime: Handle,
    permits: Arc<Semaphore>,
    begun: AtomicUsize,
}

impl Pace {
    /// Creates a limiter for the current Tokio runtime. Panics outside of one.
    pub fn of_this_runtime() -> Self {
        let permits = Arc::new(Semaphore::new(AHEAD_MAX));
        Self { runtime: Handle::current(), permits, begun: AtomicUsize::new(0) }
    }

    /// Waits until a request may start. Cancel-safe.
    pub async fn begin(&self) {
        self.begin_many(1).await;
    }

    /// Like [`Self::begin`], for work that counts as `requests` requests, capped at half of all permits.
    pub async fn begin_many(&self, requests: usize) {
        let requests = requests.clamp(1, HALF);
        let Ok(permit) = self.permits.acquire_many(requests as u32).await else { return };
        permit.forget();
        if self.begun.fetch_add(requests, Ordering::Relaxed) % HALF + requests >= HALF {
            self.return_permits_after_a_pass();
        }
    }

    fn return_permits_after_a_pass(&self) {
        let permits = self.permits.clone();
        let is_inside = Handle::try_current().is_ok_and(|current| current.id() == self.runtime.id());
        if is_inside && self.runtime.metrics().global_queue_depth() < AHEAD_MAX {
            // Tokio's global queue is short, so one yield on this worker is enough delay for the permits.
            self.runtime.spawn(async move {
                tokio::task::yield_now().await;
                permits.add_permits(HALF);
            });
            return;
        }
        // Return the permits once an empty task has passed the queue. Spawn it from another thread, so that
        // it joins the global queue like tasks woken by a commit, not a worker's local queue, which has
        // priority.
        let runtime = self.runtime.clone();
        self.runtime.spawn_blocking(move || {
            let (passed, wait) = mpsc::channel::<()>();
            runtime.spawn(async move { drop(passed) });
            let _ = wait.recv_timeout(PASS_MAX);
            permits.add_permits(HALF);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use std::time::Instant;

    #[test]
    fn a_runtime_that_is_stuck_slows_requests_and_does_not_stop_them() {
        let stuck = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let pace = stuck.block_on(async { Pace::of_this_runtime() });
        let began = Instant::now();
        (0..=2 * AHEAD_MAX).for_each(|_| block_on(pace.begin()));
        assert!(began.elapsed() >= 2 * PASS_MAX);
    }

    #[tokio::test]
    async fn requests_do_not_wait_for_the_bound_while_the_runtime_works() {
        let (pace, began) = (Pace::of_this_runtime(), Instant::now());
        for round in 0..200 * AHEAD_MAX {
            pace.begin_many(round % AHEAD_MAX).await;
        }
        assert!(began.elapsed() < 100 * PASS_MAX);
    }
}
