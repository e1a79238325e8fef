//! Requests that wait for the next save pass of a running backend.

use super::link::FilesSession;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::{FilesFailure, JobResult, Numbered};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

pub(super) const NOT_RUNNING: &str = "that backend is not running";

/// A pending save request, which fails if it is dropped.
pub(super) enum SaveWaiter {
    /// A request from the backend's socket, or from an exec command that has exited.
    Local(oneshot::Sender<JobResult>),
    Job(SaveJob),
}

pub(super) struct SaveJob {
    session: Arc<FilesSession>,
    /// The job's id, or `None` once the controller has the result.
    id: Option<u64>,
    _permit: OwnedSemaphorePermit,
}

impl SaveJob {
    pub(super) fn new(session: Arc<FilesSession>, id: u64, permit: OwnedSemaphorePermit) -> Self {
        Self { session, id: Some(id), _permit: permit }
    }

    fn respond(&mut self, body: JobResult) {
        if let Some(id) = self.id.take() {
            self.session.send(MessageFromDrone::FilesJobDone(Numbered { id, body }));
        }
    }
}

impl Drop for SaveJob {
    fn drop(&mut self) {
        self.respond(Err(FilesFailure::Failed(NOT_RUNNING.to_owned())));
    }
}

impl SaveWaiter {
    pub(super) fn respond(self, result: JobResult) {
        match self {
            Self::Local(sender) => drop(sender.send(result)),
            Self::Job(mut job) => job.respond(result),
        }
    }

    /// Returns the job's id if the job arrived in `session`. Ids restart at 1 in each session, so an id from
    /// an earlier session could acknowledge an unrelated job whose write is not saved yet.
    pub(super) fn job_in(&self, session: &Arc<FilesSession>) -> Option<u64> {
        match self {
            Self::Job(job) if Arc::ptr_eq(&job.session, session) => job.id,
            Self::Job(_) | Self::Local(_) => None,
        }
    }

    /// Suppresses the job's own response if it arrived in `session`. A successful commit in that session has
    /// listed the job's id, so the controller already has the result.
    pub(super) fn note_commit_in(&mut self, session: &Arc<FilesSession>) {
        if let Self::Job(job) = self
            && Arc::ptr_eq(&job.session, session)
        {
            job.id = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::link::ControllerLink;
    use tokio::sync::{Semaphore, mpsc};

    #[test]
    fn a_commit_ends_only_the_jobs_of_its_session_and_a_dropped_job_fails() {
        let link = ControllerLink::default();
        let (sender, mut sent) = mpsc::channel(8);
        let [earlier, present] = [(); 2].map(|()| {
            link.set_session(Some(&sender));
            link.session.borrow().clone().unwrap()
        });
        let permits = Arc::new(Semaphore::new(2));
        let mut waiters = [(&earlier, 1), (&present, 2)].map(|(session, id)| {
            let permit = Arc::clone(&permits).try_acquire_owned().unwrap();
            SaveWaiter::Job(SaveJob::new(Arc::clone(session), id, permit))
        });
        assert_eq!(waiters.each_ref().map(|waiter| waiter.job_in(&present)), [None, Some(2)]);
        waiters.iter_mut().for_each(|waiter| waiter.note_commit_in(&present));
        drop(waiters);
        let failed = Numbered { id: 1, body: Err(FilesFailure::Failed(NOT_RUNNING.to_owned())) };
        assert_eq!(sent.try_recv(), Ok(MessageFromDrone::FilesJobDone(failed)));
        assert!(sent.is_empty());
    }
}
