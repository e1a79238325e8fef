//! Deduplicates the jobs that a controller resends in a new session while they are still running.

use holdfast_agent::files::Result;
use holdfast_api::files_record::Save;
use holdfast_api::files_socket::FilesJob;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::OnceCell;

type JobSuccess = OnceCell<Vec<Save>>;

/// The running jobs that write to the store. The keeper's limit on concurrent jobs bounds their number.
#[derive(Default)]
pub(super) struct RunningJobs(Mutex<Vec<(FilesJob, Weak<JobSuccess>)>>);

impl RunningJobs {
    /// Shares the result of an identical running job. Runs `attempt` only if there is none or it fails.
    pub(super) async fn run_or_join(
        &self,
        job: FilesJob,
        attempt: impl Future<Output = Result<Vec<Save>>>,
    ) -> Result<Vec<Save>> {
        match job {
            FilesJob::Restore { .. }
            | FilesJob::Delete { .. }
            | FilesJob::Fork { .. }
            | FilesJob::TakeOver {} => {
                let success = self.enter(job);
                let saves = success.get_or_try_init(|| attempt).await?;
                Ok(saves.clone())
            }
            // Always run these jobs afresh: they must see changes made since an identical job began.
            FilesJob::Look { .. }
            | FilesJob::Save { .. }
            | FilesJob::History { .. }
            | FilesJob::Rescue {} => attempt.await,
        }
    }

    fn enter(&self, job: FilesJob) -> Arc<JobSuccess> {
        let mut jobs = self.0.lock();
        jobs.retain(|(_, success)| success.strong_count() > 0);
        let running = jobs.iter().find(|(other, _)| *other == job).and_then(|(_, success)| success.upgrade());
        running.unwrap_or_else(|| {
            let success = Arc::new(JobSuccess::new());
            jobs.push((job, Arc::downgrade(&success)));
            success
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_agent::files::Failure;
    use holdfast_api::KeyConfig;
    use std::cell::Cell;

    fn key() -> KeyConfig {
        KeyConfig { name: "k".to_owned(), namespace: String::new(), tag: String::new() }
    }

    /// Begins `second`, which must succeed, while `first` is in progress. Returns the number of attempts.
    async fn attempts(first: FilesJob, first_result: Result<Vec<Save>>, second: FilesJob) -> u32 {
        let jobs = RunningJobs::default();
        let count = &Cell::new(0);
        let attempt = |result: Result<Vec<Save>>| async move {
            count.set(count.get() + 1);
            tokio::task::yield_now().await;
            result
        };
        let first = jobs.run_or_join(first, attempt(first_result));
        let second = jobs.run_or_join(second, attempt(Ok(Vec::new())));
        let (_, result) = tokio::join!(biased; first, second);
        assert!(result.is_ok());
        count.get()
    }

    #[tokio::test]
    async fn a_repeated_job_that_writes_runs_again_only_if_the_first_attempt_fails() {
        let restore = |token| FilesJob::Restore { key: key(), token, save: None };
        assert_eq!(attempts(restore(1), Ok(Vec::new()), restore(1)).await, 1);
        assert_eq!(attempts(restore(1), Err(Failure::Changed), restore(1)).await, 2);
        assert_eq!(attempts(restore(1), Ok(Vec::new()), restore(2)).await, 2);
        let history = || FilesJob::History { key: key() };
        assert_eq!(attempts(history(), Ok(Vec::new()), history()).await, 2);
    }
}
