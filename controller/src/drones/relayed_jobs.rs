//! Sends jobs to drones, relaying them through whichever controller has the drone's session.
//!
//! Jobs use the peer connections, which are authenticated in every access mode, so they need no credentials.
//!
//! A drone reconnects to a new leader without finishing its jobs, so they are resent in its next session.

use super::live_sessions::{LiveSessions, SessionRequest};
use crate::fleet::failed_visits::{self, SharedFailedVisits};
use crate::limits::turns::{CountWaiters, Turns};
use crate::reach::Probers;
use futures::future::BoxFuture;
use holdfast_api::bulk::{self, Bulk};
use holdfast_api::code::{CodeJob, CodeReply};
use holdfast_api::exec::{ExecFailure, ExecQuery, ExecReply};
use holdfast_api::files::Save;
use holdfast_api::files_socket::{FilesFailure, FilesJob};
use holdfast_api::proxy::SAVE_TIMEOUT_MS_MAX;
use holdfast_raft_store::Store;
use holdfast_state::backends::{DroneReads, DroneRecord};
use holdfast_types::KeyName;
use holdfast_types::time::whole_ms;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Extra timeout for a relayed job, so that the relaying controller can report the drone's timeout.
const RELAY_MARGIN: Duration = Duration::from_millis(500);
/// Maximum drone sessions that one job is sent to, since the job itself may be what breaks each session.
const SESSIONS_MAX: usize = 3;
const NEXT_SESSION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a job waits for a lagging replica to show a drone's new session, if the old one has ended.
const REPLICA_LAG_TIMEOUT: Duration = Duration::from_millis(300);
const SESSION_POLL: Duration = Duration::from_millis(20);

/// Part of the protocol between controllers: [`is_cut_off`] compares this text, so do not change it.
const SESSION_ENDED: &str = "its session has ended";
const RELAY_FAILED: &str = "the controller that has its session does not respond";

pub trait DroneJob: Bulk + Clone + Serialize + DeserializeOwned {
    type Done: Bulk + Serialize + DeserializeOwned;
    type Failure: PartialEq + Serialize + DeserializeOwned;
    /// Builds the error for a job whose outcome is unknown.
    const FAILED: fn(String) -> Self::Failure;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest;

    /// Returns true if the job is safe to resend, although the drone may have run it or still be running it.
    fn is_repeatable(&self) -> bool;
}

impl DroneJob for FilesJob {
    type Done = Vec<Save>;
    type Failure = FilesFailure;
    const FAILED: fn(String) -> FilesFailure = FilesFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Files(self, to)
    }

    /// Returns true. Even a job that replaces a key's files is safe to resend, because it runs under a lock
    /// on the key, and only one save can commit each time that the lock is held.
    fn is_repeatable(&self) -> bool {
        true
    }
}

impl DroneJob for ExecQuery {
    type Done = ExecReply;
    type Failure = ExecFailure;
    const FAILED: fn(String) -> ExecFailure = ExecFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Exec(self, to)
    }

    /// Returns false: a command could run twice if its start were resent. Clients retry other exec requests.
    fn is_repeatable(&self) -> bool {
        false
    }
}

impl DroneJob for CodeJob {
    type Done = CodeReply;
    type Failure = FilesFailure;
    const FAILED: fn(String) -> FilesFailure = FilesFailure::Failed;

    fn into_request(self, to: oneshot::Sender<Result<Self::Done, Self::Failure>>) -> SessionRequest {
        SessionRequest::Code(self, to)
    }

    /// A `Put` of code is not resent: the drone refuses a duplicate chunk, so the upload must restart.
    fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Put(_))
    }
}

/// A job with its destination. Controllers exchange it and its result as JSON or in the [`bulk`] format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RelayedJob<J = FilesJob> {
    /// Identifies the drone across sessions. Not serialized: only the job's first controller needs it.
    #[serde(skip)]
    drone: DroneProcess,
    /// The member that has the drone's session.
    controller: u64,
    session: String,
    job: J,
    timeout_ms: u64,
}

/// The identity of a drone's process, which stays the same across its sessions.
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
        Self {
            drone: DroneProcess {
                cluster: drone.cluster.clone(),
                name: drone.name.clone(),
                incarnation: drone.incarnation.clone(),
            },
            controller: drone.session.controller,
            session: drone.session.id.clone(),
            job,
            timeout_ms: whole_ms(timeout),
        }
    }

    /// Runs the job on its drone. Returns `None` if it was never delivered, because the session has ended.
    pub async fn run(&self, store: &Store, sessions: &LiveSessions) -> Option<Result<J::Done, J::Failure>> {
        let deadline = Instant::now() + self.timeout();
        let mut last = None;
        for attempt in 1..=SESSIONS_MAX {
            let job = self.for_latest_session(store, deadline.saturating_duration_since(Instant::now()));
            let session = job.session.clone();
            let result = job.run_once(store, sessions).await;
            let wait = match &result {
                None => REPLICA_LAG_TIMEOUT,
                Some(Err(why)) if self.job.is_repeatable() && is_cut_off::<J>(why) => NEXT_SESSION_TIMEOUT,
                Some(_) => return result,
            };
            // If this attempt was not delivered, keep the previous error: that attempt may have taken effect.
            last = result.or(last);
            let until = deadline.min(Instant::now() + wait);
            if attempt == SESSIONS_MAX || !self.wait_for_session_after(store, &session, until).await {
                break;
            }
        }
        last
    }

    async fn run_once(self, store: &Store, sessions: &LiveSessions) -> Option<Result<J::Done, J::Failure>> {
        let controller = self.controller;
        if controller == store.id() {
            return self.run_here(sessions).await;
        }
        let limit = self.timeout() + RELAY_MARGIN;
        let message = bulk::encode(self).unwrap_or_default();
        let response = store.relay(controller, message, limit).await;
        let result = response.and_then(|response| bulk::decode(&response).ok());
        result.unwrap_or_else(|| failed::<J>(RELAY_FAILED))
    }

    /// Returns the drone's current record, or `None` if it has restarted or is gone.
    fn latest_record(&self, store: &Store) -> Option<DroneRecord> {
        let DroneProcess { cluster, name, incarnation } = &self.drone;
        let (_, drone) = store.local().view.drone_by_name(cluster, name).ok()??;
        (drone.incarnation == *incarnation).then_some(drone)
    }

    /// Readdresses the job to the drone's current session, since the drone may have reconnected.
    fn for_latest_session(&self, store: &Store, timeout: Duration) -> Self {
        match self.latest_record(store) {
            Some(drone) => Self::new(&drone, self.job.clone(), timeout),
            None => Self { timeout_ms: whole_ms(timeout), ..self.clone() },
        }
    }

    /// Waits for the drone to open a session other than `ended`. Returns false on timeout or a restart.
    async fn wait_for_session_after(&self, store: &Store, ended: &str, until: Instant) -> bool {
        while Instant::now() < until {
            match self.latest_record(store).map(|drone| drone.session.id != ended) {
                Some(false) => sleep(SESSION_POLL).await,
                Some(true) => return true,
                None => break,
            }
        }
        false
    }

    async fn run_here(self, sessions: &LiveSessions) -> Option<Result<J::Done, J::Failure>> {
        let limit = self.timeout();
        let result = async {
            let (to, result) = oneshot::channel();
            sessions.begin_job(&self.session, self.job.into_request(to)).await?;
            result.await.map_or_else(|_| failed::<J>(SESSION_ENDED), Some)
        };
        timeout(limit, result).await.unwrap_or_else(|_| failed::<J>("it has not responded in time"))
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.min(SAVE_TIMEOUT_MS_MAX))
    }
}

/// Serves the requests that other controllers relay here, such as drone jobs. `waits` handles lock waits.
pub fn serve(
    store: &Store,
    sessions: LiveSessions,
    probers: Probers,
    visits: SharedFailedVisits,
    turns: Turns,
    waits: impl Fn(&[u8]) -> Option<BoxFuture<'static, Vec<u8>>> + Send + Sync + 'static,
) {
    store.serve_relayed(move |message| {
        if let Some(response) = waits(&message) {
            return response;
        }
        let sessions = sessions.clone();
        let probers = probers.clone();
        let visits = visits.clone();
        let turns = turns.clone();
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
            } else if let Ok(CountWaiters { waiters_of: (namespace, name) }) =
                serde_json::from_slice(&message)
            {
                serde_json::to_vec(&turns.count(KeyName { namespace: &namespace, name: &name }))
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

/// Returns true if a job failed only because its connection broke. The drone may still have run it.
pub fn is_cut_off<J: DroneJob>(failure: &J::Failure) -> bool {
    [SESSION_ENDED, RELAY_FAILED].into_iter().any(|why| *failure == J::FAILED(why.to_owned()))
}

fn failed<J: DroneJob>(why: &str) -> Option<Result<J::Done, J::Failure>> {
    Some(Err(J::FAILED(why.to_owned())))
}
