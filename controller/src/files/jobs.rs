//! Has drones run operators' jobs, such as a restore, in the store that holds keys' files.

use crate::app::App;
use crate::drones::relayed_jobs::RelayedJob;
use crate::error::Failure;
use holdfast_api::backend::message;
use holdfast_api::files::Save;
use holdfast_api::files_record::SaveFormat;
use holdfast_api::files_socket::{FilesFailure, FilesJob};
use holdfast_api::proxy::SAVE_TIMEOUT_MS_MAX;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_state::backends::{DroneRecord, DroneRows};
use holdfast_state::files::FileReads;
use rand::seq::SliceRandom;
use std::cmp::Reverse;
use std::time::Duration;
use tokio::time::Instant;

/// Total timeout of a job, across all drones that are tried.
pub const JOBS_DEADLINE: Duration = Duration::from_secs(15);
/// How long a drone may take before the job is given to another, if there is one.
const DRONE_DEADLINE: Duration = Duration::from_secs(6);
/// Timeout of copying one key's files to another, both per drone and in total. It copies every object.
const FORK_DEADLINE: Duration = Duration::from_millis(SAVE_TIMEOUT_MS_MAX);
/// Maximum drones tried per request. If that many fail, the fault is assumed to be in the file store.
const DRONES_MAX: usize = 3;

/// The drones that can do a job in a store, the best first.
pub struct StoreDrones(Vec<DroneRecord>);

impl StoreDrones {
    /// Selects and ranks the `drones` that use `store`. They come from [`super::status::store_drones`].
    pub fn of(app: &App, store: &str, mut drones: DroneRows) -> Result<Self, Failure> {
        drones.retain(|(_, drone)| drone.scheduling().condition.files_store() == Some(store));
        if drones.is_empty() {
            return Err(Failure::files_unavailable(format!(
                "no connected drone has the --files-store {store}"
            )));
        }
        drones.shuffle(&mut rand::rng());
        drones.sort_by_key(|(id, drone)| {
            let has_problem =
                drone.scheduling().condition.files.as_ref().is_some_and(|it| it.problem.is_some());
            // Prefer drones that read the newest save format, since another cluster's store may hold any.
            let format = Reverse(drone.scheduling().condition.files_format());
            (
                app.closed_sessions.contains(*id),
                has_problem,
                format,
                drone.session.controller != app.store.id(),
            )
        });
        Ok(Self(drones.into_iter().map(|(_, drone)| drone).collect()))
    }

    /// Keeps only the drones that can read the saves of `key`.
    pub fn reading(self, app: &App, key: &KeyConfig) -> Result<Self, Failure> {
        let format = app.store.local().view.files(key)?.map_or(SaveFormat::V1, |record| record.format);
        self.reading_format(format)
    }

    pub fn reading_format(mut self, format: SaveFormat) -> Result<Self, Failure> {
        self.0.retain(|drone| drone.scheduling().condition.files_format() >= format);
        if self.0.is_empty() {
            return Err(Failure::files_unavailable(
                "no connected drone of their store reads their format; upgrade the drones",
            ));
        }
        Ok(self)
    }

    /// Returns the drones that one request tries, in order.
    pub fn best(&self) -> &[DroneRecord] {
        &self.0[..self.0.len().min(DRONES_MAX)]
    }

    pub fn data_ids(&self) -> Vec<String> {
        self.0.iter().filter_map(|drone| drone.data_id.clone()).collect()
    }

    pub fn suggest_to_all(&self, app: &App, job: &FilesJob) {
        self.0.iter().for_each(|drone| suggest(app, drone, job.clone()));
    }

    /// Tries `job` on each drone in turn. Fails with `OutcomeUnknown` if a write may have taken effect.
    pub async fn run(&self, app: &App, job: &FilesJob) -> Result<Vec<Save>, Failure> {
        let (for_all, for_each) = match job {
            FilesJob::Fork { .. } => (FORK_DEADLINE, FORK_DEADLINE),
            _ => (JOBS_DEADLINE, DRONE_DEADLINE),
        };
        let deadline = Instant::now() + for_all;
        let writes = !matches!(job, FilesJob::History { .. });
        let mut drones = self.best().iter().peekable();
        let mut causes = Vec::new();
        while let Some(drone) = drones.next()
            && Instant::now() < deadline
        {
            let left = deadline.saturating_duration_since(Instant::now());
            let within = drones.peek().map_or(left, |_| left.min(for_each));
            let failure =
                match RelayedJob::new(drone, job.clone(), within).run(&app.store, &app.sessions).await {
                    Some(Ok(saves)) => return Ok(saves),
                    Some(Err(failure)) => failure,
                    None => continue,
                };
            let cause = message(&failure.to_string());
            let is_certain = !writes || causes.is_empty();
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

/// Sends `job` to `drone` without waiting for the result.
pub fn suggest(app: &App, drone: &DroneRecord, job: FilesJob) {
    let app = app.clone();
    let job = RelayedJob::new(drone, job, DRONE_DEADLINE);
    tokio::spawn(async move { job.run(&app.store, &app.sessions).await });
}
