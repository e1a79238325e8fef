//! Records a drone's condition: the results of its own health checks.
//!
//! The drone sends each change once, without an acknowledgement. The session periodically reconciles the
//! latest condition with the drone's record, which repairs lost or reordered proposals.

use super::drone::Drone;
use crate::websocket::End;
use holdfast_api::backend::MESSAGE_BYTES_MAX;
use holdfast_api::files::check_store;
use holdfast_api::names::check_text;
use holdfast_api::network::MACHINE_ADDRESSES_MAX;
use holdfast_api::{DroneCondition, FieldError};
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::DroneReads;
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);

pub type Proposed = Result<Outcome, ProposeError>;

pub fn check(condition: &DroneCondition) -> Result<(), FieldError> {
    check_text("condition.problem", condition.problem.as_deref().unwrap_or_default(), MESSAGE_BYTES_MAX)?;
    if condition.public_addresses.len() > MACHINE_ADDRESSES_MAX {
        let problem = format!("must have at most {MACHINE_ADDRESSES_MAX} items");
        return Err(FieldError::new("condition.public_addresses", problem));
    }
    let Some(files) = &condition.files else { return Ok(()) };
    if files.store.is_empty() {
        return Err(FieldError::new("condition.files.store", "must not be empty"));
    }
    check_store("condition.files.store", &files.store)?;
    let collection_problem = files.collection_problem.as_deref().unwrap_or_default();
    check_text("condition.files.collection_problem", collection_problem, MESSAGE_BYTES_MAX)?;
    check_text("condition.files.problem", files.problem.as_deref().unwrap_or_default(), MESSAGE_BYTES_MAX)
}

#[derive(Debug, Default)]
pub struct Condition {
    /// The last reported condition, or `None` for a drone that makes no checks.
    latest: Option<DroneCondition>,
    /// Whether the drone's recorded condition may differ from `latest`, and so must be compared with it.
    is_due: bool,
    is_in_flight: bool,
    /// Whether the condition was already proposed in this tick of the session's timer.
    has_proposed: bool,
}

impl Condition {
    pub fn new(latest: Option<DroneCondition>) -> Self {
        Self { latest, is_due: true, ..Self::default() }
    }

    pub fn set(&mut self, condition: DroneCondition) {
        (self.latest, self.is_due) = (Some(condition), true);
    }

    pub fn files_store(&self) -> Option<&str> {
        self.latest.as_ref()?.files_store()
    }

    /// Allows one more proposal. If `compares`, rechecks the recorded condition even without a new report.
    pub fn tick(&mut self, compares: bool) {
        self.has_proposed = false;
        self.is_due |= compares;
    }

    /// Starts a proposal if the recorded condition differs from the latest, at most once per tick.
    pub fn next(
        &mut self,
        drone: &Drone,
    ) -> Result<Option<impl Future<Output = Proposed> + Send + use<>>, End> {
        if self.is_in_flight || self.has_proposed || !std::mem::take(&mut self.is_due) {
            return Ok(None);
        }
        let Some(latest) = &self.latest else { return Ok(None) };
        let view = drone.app.store.local().view;
        let record = view.drone(drone.id)?.filter(|record| record.session.id == drone.session);
        if record.is_none_or(|record| record.scheduling().condition == *latest) {
            return Ok(None);
        }
        let app = drone.app.clone();
        let session = drone.session.clone();
        let command = Command::DroneCondition { drone_id: drone.id, session, condition: latest.clone() };
        // Keep `is_due` set, so that the next tick checks the record again and repeats a failed proposal.
        (self.is_in_flight, self.has_proposed, self.is_due) = (true, true, true);
        Ok(Some(async move {
            app.proposals.proposer.propose(command, None, TIMEOUT).await.map(|answer| answer.outcome)
        }))
    }

    pub fn finish(&mut self, proposed: Proposed, drone: &Drone) -> Result<(), End> {
        self.is_in_flight = false;
        drone.recorded::<()>("a drone's condition", proposed).map(drop)
    }
}
