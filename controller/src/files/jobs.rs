//! Has a drone read or write a store for an operator.

use crate::app::App;
use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_api::backend::message;
use holdfast_api::files::Save;
use holdfast_api::files_socket::{FilesFailure, FilesJob, JobResult};
use holdfast_core::records::DroneRecord;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// How long a request waits for jobs, whichever drones do them.
pub const JOBS_DEADLINE: Duration = Duration::from_secs(15);
/// How long a drone may take before the job is given to another, if there is one.
const DRONE_DEADLINE: Duration = Duration::from_secs(6);
/// Most drones that one request asks. If so many fail, the store is at fault.
const DRONES_MAX: usize = 3;

/// The drones that can do a job in a store, the best first.
pub struct Crew(Vec<DroneRecord>);

impl Crew {
    /// `drones` are the [`super::status::store_drones`].
    pub fn of(app: &App, store: &str, mut drones: Vec<(i32, DroneRecord)>) -> Result<Self, Failure> {
        drones.retain(|(_, drone)| drone.standing().condition.files_store() == Some(store));
        if drones.is_empty() {
            return Err(Failure::files_unavailable(format!(
                "no connected drone has the --files-store {store}"
            )));
        }
        drones.shuffle(&mut rand::rng());
        drones.sort_by_key(|(id, drone)| {
            let has_problem =
                drone.standing().condition.files.as_ref().is_some_and(|it| it.problem.is_some());
            (app.closed_sessions.contains(*id), has_problem, drone.session.controller != app.store.id())
        });
        Ok(Self(drones.into_iter().map(|(_, drone)| drone).collect()))
    }

    /// The controller that has the best drone's session.
    pub fn controller(&self) -> Option<u64> {
        self.0.first().map(|drone| drone.session.controller)
    }

    pub fn data_ids(&self) -> Vec<String> {
        self.0.iter().filter_map(|drone| drone.data_id.clone()).collect()
    }

    /// Gives the job to one drone of this controller after another, until one has a result. If the job writes and any drone has
    /// failed at it or not responded, the error is `OutcomeUnknown`.
    pub async fn run(&self, app: &App, job: &FilesJob) -> Result<Vec<Save>, Failure> {
        let deadline = Instant::now() + JOBS_DEADLINE;
        let writes = !matches!(job, FilesJob::History { .. });
        let here: Vec<_> = self.0.iter().filter(|drone| drone.session.controller == app.store.id()).collect();
        let (mut drones, mut causes) = (here.into_iter().take(DRONES_MAX).peekable(), Vec::new());
        while let Some(drone) = drones.next().filter(|_| Instant::now() < deadline) {
            let until = drones.peek().map_or(deadline, |_| deadline.min(Instant::now() + DRONE_DEADLINE));
            let silent = || FilesFailure::Failed("it has not responded in time".to_owned());
            let result =
                timeout_at(until, ask(app, drone, job.clone())).await.unwrap_or_else(|_| Some(Err(silent())));
            let failure = match result {
                Some(Ok(saves)) => return Ok(saves),
                Some(Err(failure)) => failure,
                None => continue,
            };
            let (cause, is_certain) = (message(&failure.to_string()), !writes || causes.is_empty());
            match failure {
                FilesFailure::NotFound(_) if is_certain => return Err(Failure::not_found(cause)),
                FilesFailure::Refused(_) if is_certain => {
                    return Err(Failure::new(ApiErrorKind::ChangeUnsafe, cause));
                }
                _ => causes.push(format!("drone {}: {cause}", drone.name)),
            }
        }
        Err(match causes.join("; ") {
            causes if causes.is_empty() => Failure::files_unavailable("no drone of their store is connected"),
            causes if writes => Failure::new(
                ApiErrorKind::OutcomeUnknown,
                format!("it may or may not have taken effect: {causes}"),
            ),
            causes => Failure::files_unavailable(causes),
        })
    }
}

/// `None` if the job was not sent, since the drone has no session at this controller.
pub async fn ask(app: &App, drone: &DroneRecord, job: FilesJob) -> Option<JobResult> {
    let result = app.sessions.begin_job(&drone.session.id, job).await?;
    Some(result.await.unwrap_or_else(|_| Err(FilesFailure::Failed("its session has ended".to_owned()))))
}

/// Sends a job whose result nobody waits for.
pub fn suggest(app: &App, drone: DroneRecord, job: FilesJob) {
    let app = app.clone();
    tokio::spawn(
        async move { timeout(DRONE_DEADLINE, app.sessions.begin_job(&drone.session.id, job)).await },
    );
}
