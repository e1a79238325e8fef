//! Work that waits for the disk, which may hang: on threads of its own, so that none delays another one or the drone's loop.

use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, spawn_blocking};

/// Tasks that wait for the disk at a time: half of tokio's threads for blocking work, which name lookups need as well.
const TASKS_MAX: usize = 256;

/// Runs such work, a bounded number of tasks at a time.
#[derive(Debug, Clone)]
pub struct DiskTasks {
    turns: Arc<Semaphore>,
}

impl DiskTasks {
    /// None runs yet.
    pub fn new() -> Self {
        Self { turns: Arc::new(Semaphore::new(TASKS_MAX)) }
    }

    /// Does this in its turn. An error says that it panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        // It is never closed.
        let _turn = self.turns.acquire().await;
        spawn_blocking(work).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    #[tokio::test]
    async fn a_disk_that_hangs_leaves_threads_for_other_work() {
        let disk = DiskTasks::new();
        let (hanging, answer) = std::sync::mpsc::channel::<()>();
        let (answer, begun) = (Arc::new(Mutex::new(answer)), Arc::new(AtomicUsize::new(0)));
        // Tokio has 512 threads for blocking work.
        let tasks: Vec<_> = (0..512)
            .map(|_| {
                let (disk, answer, begun) = (disk.clone(), Arc::clone(&answer), Arc::clone(&begun));
                let work = move || {
                    begun.fetch_add(1, Ordering::Relaxed);
                    answer.lock().recv().is_err()
                };
                tokio::spawn(async move { disk.run(work).await })
            })
            .collect();
        while begun.load(Ordering::Relaxed) < TASKS_MAX {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let other = tokio::time::timeout(Duration::from_secs(10), spawn_blocking(|| ())).await;
        assert!(other.is_ok(), "no thread is left");
        assert_eq!(begun.load(Ordering::Relaxed), TASKS_MAX);
        drop(hanging);
        for task in tasks {
            assert!(task.await.unwrap().unwrap());
        }
    }
}
