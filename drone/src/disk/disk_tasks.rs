//! Runs each disk operation on its own thread, so that a hung one blocks neither others nor the event loop.

use crate::blocking::run_blocking;
use std::io;
use tokio::sync::Semaphore;

/// Limit on concurrent disk tasks: half of tokio's blocking threads, since DNS lookups need some too.
const TASKS_MAX: usize = 256;

static PERMITS: Semaphore = Semaphore::const_new(TASKS_MAX);

/// Runs `work` on a blocking thread that holds a permit until `work` ends. Fails if `work` panics.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    run_blocking(&PERMITS, move || Ok(work())).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;
    use tokio::task::spawn_blocking;

    #[tokio::test]
    async fn a_disk_that_hangs_leaves_threads_for_other_work() {
        let (hanging, answer) = std::sync::mpsc::channel::<()>();
        let answer = Arc::new(Mutex::new(answer));
        let begun = Arc::new(AtomicUsize::new(0));
        let spawn_caller = |_| {
            let answer = Arc::clone(&answer);
            let begun = Arc::clone(&begun);
            let work = move || {
                begun.fetch_add(1, Ordering::Relaxed);
                answer.lock().recv().is_err()
            };
            tokio::spawn(run(work))
        };
        // Tokio has 512 threads for blocking work.
        let impatient: Vec<_> = (0..512).map(spawn_caller).collect();
        while begun.load(Ordering::Relaxed) < TASKS_MAX {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // These callers give up, as after a timeout, but the work that has begun keeps its threads.
        for task in impatient {
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
        }
        let tasks: Vec<_> = (0..512).map(spawn_caller).collect();
        let other = tokio::time::timeout(Duration::from_secs(10), spawn_blocking(|| ())).await;
        assert!(other.is_ok(), "no thread is left");
        assert_eq!(begun.load(Ordering::Relaxed), TASKS_MAX);
        drop(hanging);
        for task in tasks {
            assert!(task.await.unwrap().unwrap());
        }
    }
}
