//! The one way in which a job reaches a drone, whichever controller has its session.
//!
//! Jobs use the peer connections, which are authenticated in every access mode, so they need no credentials.

use super::live_sessions::{LiveSessions, SessionRequest};
use crate::fleet::failed_visits::{self, SharedFailedVisits};
use crate::reach::Probers;
use holdfast_api::bulk::{self, Bulk};
use holdfast_api::code::{CodeJob, CodeReply};
use holdfast_api::exec::{ExecFailure, ExecQuery, ExecReply};
use holdfast_api::files::Save;
use holdfast_api::files_socket::{FilesFailure, FilesJob};
use holdfast_api::proxy::SAVE_TIMEOUT_MS_MAX;
use holdfast_core::records::DroneRecord;
use holdfast_raft_store::Store;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Time for the other controller to report that its drone has not responded.
const RELAY_MARGIN: Duration = Duration::from_millis(500);

/// What a drone can be asked to do.
pub trait DroneJob: Bulk + Clone + Serialize + DeserializeOwned {
    type Done: Bulk + Serialize + DeserializeOwned;
    type Failure: Serialize + DeserializeOwned;
    /// Makes the failure of a job whose outcome is unknown.
    const FAILED: fn(String) -> Self::Failure;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest;
}

impl DroneJob for FilesJob {
    type Done = Vec<Save>;
    type Failure = FilesFailure;
    const FAILED: fn(String) -> FilesFailure = FilesFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Files(self, to)
    }
}

impl DroneJob for ExecQuery {
    type Done = ExecReply;
    type Failure = ExecFailure;
    const FAILED: fn(String) -> ExecFailure = ExecFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Exec(self, to)
    }
}

impl DroneJob for CodeJob {
    type Done = CodeReply;
    type Failure = FilesFailure;
    const FAILED: fn(String) -> FilesFailure = FilesFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Code(self, to)
    }
}

/// A job with its destination. Controllers exchange it, and its result, as JSON or in [`bulk`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RelayedJob<J = FilesJob> {
    /// Only the sender needs it.
    #[serde(skip)]
    drone: DroneProcess,
    /// The member that has the drone's session.
    controller: u64,
    session: String,
    job: J,
    timeout_ms: u64,
}

/// What stays the same from one session of a drone to the next.
#[derive(Debug, Clone, Default, PartialEq)]
struct DroneProcess {
    cluster: String,
    name: String,
    incarnation: String,
}

impl<J: DroneJob> Bulk for RelayedJob<J> {
    fn payload(&mut self) -> Option<&mut Vec<u8>> {
        self.job.payload()
    }
}

impl<J: DroneJob> RelayedJob<J> {
    pub fn new(drone: &DroneRecord, job: J, timeout: Duration) -> Self {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        Self {
            drone: DroneProcess {
                cluster: drone.cluster.clone(),
                name: drone.name.clone(),
                incarnation: drone.incarnation.clone(),
            },
            controller: drone.session.controller,
            session: drone.session.id.clone(),
            job,
            timeout_ms,
        }
    }

    /// `None` if the drone has certainly not got the job, because its session has ended. A controller of
    /// version 0.4 reports that as a failure.
    pub async fn run(&self, store: &Store, sessions: &LiveSessions) -> Option<Result<J::Done, J::Failure>> {
        let job = self.for_latest_session(store);
        let controller = job.controller;
        if controller == store.id() {
            return job.run_here(sessions).await;
        }
        let message = bulk::encode(job).unwrap_or_default();
        let response = store.relay(controller, message, self.timeout() + RELAY_MARGIN).await;
        let result = response.and_then(|response| bulk::decode(&response).ok());
        result.unwrap_or_else(|| failed::<J>("the controller that has its session does not respond"))
    }

    /// A request may have chosen the drone minutes ago, and drones follow the leader.
    fn for_latest_session(&self, store: &Store) -> Self {
        let DroneProcess { cluster, name, incarnation } = &self.drone;
        match store.local().view.drone_by_name(cluster, name) {
            Ok(Some((_, drone))) if drone.incarnation == *incarnation => {
                Self::new(&drone, self.job.clone(), self.timeout())
            }
            _ => self.clone(),
        }
    }

    async fn run_here(self, sessions: &LiveSessions) -> Option<Result<J::Done, J::Failure>> {
        let limit = self.timeout();
        let result = async {
            let (to, result) = oneshot::channel();
            sessions.begin_job(&self.session, self.job.into_request(to)).await?;
            result.await.map_or_else(|_| failed::<J>("its session has ended"), Some)
        };
        timeout(limit, result).await.unwrap_or_else(|_| failed::<J>("it has not responded in time"))
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.min(SAVE_TIMEOUT_MS_MAX))
    }
}

/// Passes the jobs and surveys of other controllers to these sessions.
pub fn serve(store: &Store, sessions: LiveSessions, probers: Probers, visits: SharedFailedVisits) {
    store.serve_relayed(move |message| {
        let sessions = sessions.clone();
        let probers = probers.clone();
        let visits = visits.clone();
        Box::pin(async move {
            let response = if let Ok(job) = serde_json::from_slice::<RelayedJob<FilesJob>>(&message) {
                serde_json::to_vec(&job.run_here(&sessions).await)
            } else if let Ok(job) = bulk::decode::<RelayedJob<ExecQuery>>(&message) {
                bulk::encode(job.run_here(&sessions).await)
            } else if let Ok(job) = bulk::decode::<RelayedJob<CodeJob>>(&message) {
                bulk::encode(job.run_here(&sessions).await)
            } else if let Ok(survey) = serde_json::from_slice(&message) {
                serde_json::to_vec(&probers.survey(&survey).await)
            } else if let Ok(step) = serde_json::from_slice(&message) {
                serde_json::to_vec(&probers.run_path_step(&step).await)
            } else if message == failed_visits::REQUEST {
                serde_json::to_vec(&*visits.lock())
            } else {
                serde_json::to_vec(&failed::<FilesJob>(
                    "the controller that has its session does not know this job",
                ))
            };
            response.unwrap_or_default()
        })
    });
}

fn failed<J: DroneJob>(why: &str) -> Option<Result<J::Done, J::Failure>> {
    Some(Err(J::FAILED(why.to_owned())))
}
