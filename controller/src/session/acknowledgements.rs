//! Records a drone's acknowledgements of the actions sent to it, such as spawning a backend.

use super::actions::is_recorded;
use super::drone::Drone;
use crate::proposals::batcher::Urgency;
use crate::websocket::End;
use holdfast_raft_store::ProposeError;
use holdfast_state::drones::{ACKS_PER_ENTRY_MAX, FromDrone};
use holdfast_state::entry::{Outcome, Refusal};

/// Capacity of the queue of acknowledgements. If one is dropped, its action is resent.
const QUEUED_MAX: usize = 8192;

#[derive(Default)]
pub struct Acknowledgements {
    action_ids: Vec<String>,
    pub is_in_flight: bool,
}

pub struct Proposed(Result<Outcome, ProposeError>);

impl Acknowledgements {
    pub fn push(&mut self, action_id: String) {
        if is_recorded(&action_id) && self.action_ids.len() < QUEUED_MAX {
            self.action_ids.push(action_id);
        }
    }

    /// Starts proposing the queued acknowledgements, unless a proposal is in flight.
    pub fn next(
        &mut self,
        drone: &Drone,
        urgent: bool,
    ) -> Option<impl Future<Output = Proposed> + Send + use<>> {
        if self.is_in_flight || self.action_ids.is_empty() {
            return None;
        }
        self.is_in_flight = true;
        let count = self.action_ids.len().min(ACKS_PER_ENTRY_MAX);
        let action_ids = self.action_ids.drain(..count).collect();
        let command =
            FromDrone::AckActions { drone_id: drone.id, session: drone.session.clone(), action_ids };
        let app = drone.app.clone();
        let urgency = if urgent { Urgency::Now } else { Urgency::MayLinger };
        Some(async move { Proposed(app.proposals.batcher.propose(|| command.clone(), urgency).await) })
    }

    pub fn finish(&mut self, Proposed(answer): Proposed, drone: &Drone) -> Result<(), End> {
        self.is_in_flight = false;
        drone.recorded::<Result<(), Refusal>>("an acknowledgement", answer).map(drop)
    }
}

/// Tells all replicas that the drone closed its socket. An `AckActions` entry without actions means that.
pub fn closed(drone: &Drone) -> impl Future<Output = ()> + Send + use<> {
    let app = drone.app.clone();
    let session = drone.session.clone();
    let command = FromDrone::AckActions { drone_id: drone.id, session, action_ids: Vec::new() };
    // Do not retry. If this proposal is lost, the drone's missing heartbeats show later that it is gone.
    async move { drop(app.proposals.batcher.propose_once(command, Urgency::Now).await) }
}
