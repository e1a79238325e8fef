//! Waits until every machine has rejoined the restored cluster or counts as lost. If the cluster became the
//! file store's owner any earlier, it would miss the saves on the absent machines.

use super::journal::RestoreJournal;
use super::this_machine::ThisMachine;
use crate::common::{CliError, failed};
use futures::TryStreamExt;
use holdfast_api::http::DroneInfo;
use holdfast_api::machine::{MachineRole, drone_name};
use holdfast_client::{Client, DroneFilter};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(500);
/// How long to wait for a drone without a machine record. Such a drone's machine was probably removed.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The machines and drones without which the restore continues.
pub(super) struct GivenUp {
    pub(super) machines: Vec<String>,
    pub(super) drones: Vec<DroneInfo>,
}

/// Whether a machine's controller votes and its drone is connected; `None` for a role that it lacks.
#[derive(Clone, Copy)]
struct MachineFacts {
    votes: Option<bool>,
    is_connected: Option<bool>,
    /// Whether the operator has confirmed that the machine stays off.
    is_off: bool,
    /// Whether the operator named the machine in `--lost`.
    is_named: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum MachineVerdict {
    Back,
    Lost,
    AwaitController,
    AwaitDrone,
}

impl MachineFacts {
    fn verdict(self) -> MachineVerdict {
        let is_alive = self.votes == Some(true) || self.is_connected == Some(true);
        match self {
            // Keep a machine named in `--lost` if its controller has rejoined, but do not wait for its drone.
            Self { is_named: true, votes: Some(true), .. } => MachineVerdict::Back,
            Self { is_named: true, .. } => MachineVerdict::Lost,
            Self { is_off: true, .. } if !is_alive => MachineVerdict::Lost,
            Self { votes: Some(false), .. } => MachineVerdict::AwaitController,
            Self { is_connected: Some(false), .. } => MachineVerdict::AwaitDrone,
            _ => MachineVerdict::Back,
        }
    }
}

/// Returns true if the drone is connected. A drone known only from the backup has no heartbeat.
fn is_connected(drone: &DroneInfo) -> bool {
    drone.last_heartbeat_age_ms.is_some() && drone.state.as_deref() != Some("silent")
}

pub(super) async fn wait(
    here: &ThisMachine,
    client: &Client,
    journal: &RestoreJournal,
) -> Result<GivenUp, CliError> {
    let began = Instant::now();
    let mut printed = String::new();
    loop {
        let members = client.get_cluster().await?.members;
        let machines = client.list_machines().await?;
        let mut drones: Vec<DroneInfo> = client.list_drones(DroneFilter::default()).try_collect().await?;
        let votes = |id| members.iter().any(|it| it.id == id && ["leader", "follower"].contains(&&*it.role));
        let verdicts = Vec::from_iter(machines.iter().map(|machine| {
            let drone = drone_name(&machine.name);
            let has = |role| machine.roles.contains(&role);
            let facts = MachineFacts {
                votes: has(MachineRole::Controller).then(|| machine.member.is_some_and(votes)),
                is_connected: has(MachineRole::Drone)
                    .then(|| drones.iter().any(|it| it.name == drone && is_connected(it))),
                is_off: machine.address.parse().is_ok_and(|address| journal.off.contains(&address)),
                is_named: here.args.lost.contains(&machine.name),
            };
            (&machine.name, facts.verdict())
        }));
        let those =
            |wanted| Vec::from_iter(verdicts.iter().filter(|it| it.1 == wanted).map(|it| it.0.clone()));
        let join = format!("holdfast restore --join {}@{}", journal.cluster_id, here.machine.address);
        let awaited =
            awaited_text(&those(MachineVerdict::AwaitController), &those(MachineVerdict::AwaitDrone), &join);
        if awaited.is_empty() {
            drones.retain(|drone| !is_connected(drone) && !drone.lost && drone.unsaved_files.is_some());
            let has_machine =
                |drone: &DroneInfo| machines.iter().any(|it| drone_name(&it.name) == drone.name);
            if drones.iter().all(has_machine) || began.elapsed() >= RECONNECT_TIMEOUT {
                return Ok(GivenUp { machines: those(MachineVerdict::Lost), drones });
            }
        } else if began.elapsed() >= Duration::from_millis(here.args.wait_timeout_ms) {
            return Err(failed!("still {awaited}"));
        } else if awaited != printed {
            here.out.note(&awaited);
            printed = awaited;
        }
        sleep(POLL).await;
    }
}

fn awaited_text(controllers: &[String], drones: &[String], join: &str) -> String {
    const IF_LOST: &str = "if a machine is lost, repeat this command with --lost NAME";
    match (controllers, drones) {
        ([], []) => String::new(),
        ([], _) => format!("waiting for the drones of: {}; {IF_LOST}", drones.join(", ")),
        _ => format!(
            "waiting for the controllers of: {}; {IF_LOST}. Run this on each:\n  {join}",
            controllers.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::MachineVerdict::{AwaitController, AwaitDrone, Back, Lost};
    use super::*;

    #[test]
    fn a_machine_is_awaited_unless_the_operator_has_given_it_up() {
        let absent =
            MachineFacts { votes: Some(false), is_connected: Some(false), is_off: false, is_named: false };
        for (facts, verdict) in [
            (absent, AwaitController),
            (MachineFacts { votes: Some(true), ..absent }, AwaitDrone),
            (MachineFacts { votes: None, ..absent }, AwaitDrone),
            (MachineFacts { votes: None, is_connected: None, ..absent }, Back),
            (MachineFacts { is_off: true, ..absent }, Lost),
            (MachineFacts { is_off: true, is_connected: Some(true), ..absent }, AwaitController),
            (MachineFacts { is_named: true, ..absent }, Lost),
            (MachineFacts { is_named: true, votes: Some(true), ..absent }, Back),
        ] {
            assert_eq!(facts.verdict(), verdict);
        }
    }
}
