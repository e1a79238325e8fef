//! Messages about keys' files: the drone's queries, which are served concurrently, and the jobs sent to it.

use super::drone::Drone;
use crate::files::queries::{QueryingDrone, calls_for};
use crate::websocket::End;
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_record::{FilesChange, Verdict};
use holdfast_api::files_socket::{
    FilesFailure, FilesJob, FilesQuery, FilesReply, JobResult, Numbered, QUERIES_MAX,
};
use holdfast_link::flow_control::Lane;
use holdfast_types::PendingRequests;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// Maximum jobs per session that await the drone's reply. Each proxy can request one save per backend.
pub(super) const JOBS_MAX: usize = 4096;
/// About the size of one key in a reply, in bytes.
const KEY_BYTES: usize = 1024;

pub struct Replied {
    reply: Numbered<Result<FilesReply, FilesFailure>>,
    /// The ids of the save jobs sent to the drone that count as done if this query commits a save.
    jobs: Vec<u64>,
}

#[derive(Debug, Default)]
pub struct Files {
    waiting: VecDeque<Numbered<FilesQuery>>,
    in_flight: usize,
    jobs: PendingRequests<(FilesJob, oneshot::Sender<JobResult>)>,
}

impl Files {
    /// Queues a query. Drops it without a response if [`QUERIES_MAX`] are pending.
    pub fn push(&mut self, query: Numbered<FilesQuery>) {
        if self.waiting.len() + self.in_flight < QUERIES_MAX {
            self.waiting.push_back(query);
        }
    }

    /// Starts the next query, unless the outbox is busy. `store` is where the drone says that it saves files.
    pub fn next(
        &mut self,
        drone: &Drone,
        store: Option<&str>,
    ) -> Option<impl Future<Output = Replied> + Send + use<>> {
        let Numbered { id, body } = self.waiting.pop_front_if(|_| !drone.outbox.is_busy())?;
        self.in_flight += 1;
        // Only these queries must match an administrator's job. Others skip searching thousands of jobs.
        let needs_job = matches!(
            body,
            FilesQuery::Own { .. } | FilesQuery::Change { change: FilesChange::Replace { .. }, .. }
        );
        let has_job = needs_job && self.jobs.values().any(|(job, _)| calls_for(job, &body));
        let caller = store.zip(drone.data_id.clone()).map(|(store, data_id)| QueryingDrone {
            app: drone.app.clone(),
            drone_id: drone.id,
            data_id,
            store: store.to_owned(),
            is_admin: drone.is_admin,
            has_job,
        });
        let jobs = if let FilesQuery::Commit(small) = &body { small.jobs.clone() } else { Vec::new() };
        Some(async move {
            let body = match caller {
                Some(caller) => caller.reply(body).await,
                None => Err(FilesFailure::Refused("this drone has announced no store for files".to_owned())),
            };
            Replied { reply: Numbered { id, body }, jobs }
        })
    }

    pub fn finish(&mut self, Replied { reply, jobs }: Replied, drone: &mut Drone) -> Result<(), End> {
        self.in_flight -= 1;
        if reply.body.as_ref().is_ok_and(|reply| reply.verdict == Verdict::Done) {
            for id in jobs {
                self.job_done(Numbered { id, body: Ok(Vec::new()) });
            }
        }
        // Give a reply about a single key priority, since a backend's start is waiting for it.
        let lane = match reply.body.as_ref().map_or(0, |reply| reply.keys.len()) {
            0 | 1 => Lane::FIRST,
            keys => Lane::of_size(keys * KEY_BYTES),
        };
        drone.send_in(lane, None, &MessageToDrone::FilesReply(reply))
    }

    pub fn send_job(
        &mut self,
        job: FilesJob,
        to: oneshot::Sender<JobResult>,
        drone: &mut Drone,
    ) -> Result<(), End> {
        // Prune the oldest jobs whose callers are gone. All callers time out, so no job stays forever.
        while let Some((&oldest, (_, caller))) = self.jobs.first_key_value()
            && caller.is_closed()
        {
            self.jobs.remove(oldest);
        }
        if self.jobs.len() >= JOBS_MAX {
            let _ = to.send(Err(FilesFailure::Failed(format!("it has {JOBS_MAX} jobs already"))));
            return Ok(());
        }
        let id = self.jobs.insert((job.clone(), to));
        drone.send(&MessageToDrone::FilesJob(Numbered { id, body: job }))
    }

    pub fn job_done(&mut self, done: Numbered<JobResult>) {
        if let Some((_, to)) = self.jobs.remove(done.id) {
            let _ = to.send(done.body);
        }
    }
}
