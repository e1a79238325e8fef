//! Only the newest session of a drone counts. A report of an older one may come from an earlier process, which does not know
//! what its successor has started.

use super::Committed;
use holdfast_state::drones::FromDrone;
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_types::DroneId;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct NewestSessionCounts {
    /// By the drone's id.
    sessions: BTreeMap<DroneId, String>,
}

impl NewestSessionCounts {
    pub fn committed(&mut self, committed: &Committed<'_>) -> Result<(), String> {
        match (committed.proposal.map(|proposal| &proposal.command), committed.outcome) {
            (Some(Command::RegisterDrone(drone)), Some(Outcome::Registered { drone_id })) => {
                self.sessions.insert(*drone_id, drone.session.clone());
            }
            (Some(Command::Batch(commands)), Some(Outcome::Batch(outcomes))) => {
                for pair in commands.iter().zip(outcomes) {
                    if let (FromDrone::ReportStates(report), Outcome::Reported(handled)) = pair
                        && !handled.is_empty()
                        && self.sessions.get(&report.drone_id) != Some(&report.session)
                    {
                        return Err(format!(
                            "{report:?} is of an older session, and was handled: {handled:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}
