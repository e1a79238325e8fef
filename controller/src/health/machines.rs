//! Checks each joined machine's roles against the cluster's state and the machine's own report.

use super::drone_state::{any_problem, drone_state};
use crate::drones::clock_census::ClockCensus;
use crate::fleet::machine_reports::MachineReports;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{MachineInfo, PEER_PORT};
use holdfast_raft_store::MemberStatus;
use holdfast_state::backends::DroneReads;
use holdfast_state::files::FileReads;
use holdfast_state::machines::{MachineReads, MachineRecord};
use holdfast_tables::{ReadState, StateError, View};
use std::net::{IpAddr, SocketAddr};

/// How long a machine has after joining to start its programs.
const START_MS_MAX: u64 = 30_000;

pub struct Survey<'a, R: ReadState> {
    pub view: &'a View<R>,
    pub now_ms: u64,
    pub members: &'a [MemberStatus],
    pub reports: &'a MachineReports,
}

impl<R: ReadState> Survey<'_, R> {
    pub fn all(&self) -> Result<Vec<MachineInfo>, StateError> {
        let machines = self.view.machines()?;
        self.reports.set_machines(machines.len());
        let clocks = ClockCensus::read(self.view, self.now_ms)?;
        let described =
            machines.into_iter().map(|(digest, machine)| self.describe(&digest, machine, &clocks));
        let mut machines = described.collect::<Result<Vec<_>, _>>()?;
        machines.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(machines)
    }

    pub fn describe(
        &self,
        digest: &str,
        machine: MachineRecord,
        clocks: &ClockCensus,
    ) -> Result<MachineInfo, StateError> {
        let drone = machine.drone().map(|name| self.view.drone_by_name(&machine.cluster, &name));
        let drone = drone.transpose()?.flatten().map(|(_, drone)| drone).zip(self.view.demand()?);
        let stores = self.view.files_stores()?;
        let (report, is_overdue) = self.reports.of(digest, self.now_ms);
        let mut info = MachineInfo {
            member: self.members.iter().find(|member| runs(&machine, member)).map(|member| member.id),
            drone_state: drone
                .as_ref()
                .map(|(drone, demand)| drone_state(drone, self.now_ms, demand, clocks, &stores).to_owned()),
            drone_problem: drone.as_ref().and_then(|(drone, _)| any_problem(drone, clocks)),
            name: machine.name,
            address: machine.address,
            roles: machine.roles,
            join_token: machine.join_token,
            joined_at: machine.joined_at_ms,
            problems: Vec::new(),
            report,
        };
        info.problems = problems(&info, is_overdue, self.now_ms);
        Ok(info)
    }

    pub fn judge(&self) -> Result<Health, StateError> {
        let machines = self.all()?;
        let problems = machines.iter().filter(|machine| !machine.problems.is_empty()).map(|machine| {
            let name = &machine.name;
            let advice = match machine.report {
                Some(_) => "see `journalctl -u 'holdfast-*'` there".to_owned(),
                None => format!(
                    "start its units or repeat an interrupted `holdfast join`; if it is dead, run `holdfast machines remove {name}`"
                ),
            };
            Finding::of(Kind::MachineProblem, format!("machine {name}: {}", machine.problems.join("; ")))
                .with_advice(advice)
        });
        Ok(Health::new(super::first_of_each_kind(problems.collect()), Vec::new()))
    }
}

/// Returns true if `member` runs on `machine`. Also checks the role, since a machine can claim any address.
pub fn runs(machine: &MachineRecord, member: &MemberStatus) -> bool {
    let own = machine.address.parse::<IpAddr>().map(|address| SocketAddr::new(address, PEER_PORT));
    machine.roles.contains(&MachineRole::Controller)
        && own.is_ok_and(|own| member.peer_addr.parse() == Ok(own))
}

/// Lists a machine's problems. Omits unreachable members and failing drones, which other checks report.
fn problems(machine: &MachineInfo, is_silent: bool, now_ms: u64) -> Vec<String> {
    let is_settled = now_ms.saturating_sub(machine.joined_at) > START_MS_MAX;
    let has = |role| is_settled && machine.roles.contains(&role);
    let drone = machine.drone_state.as_deref();
    let seen_here = [
        (is_settled && is_silent, "it does not report, so it is down, or holdfast-renew is not running"),
        (has(MachineRole::Controller) && machine.member.is_none(), "its controller is not a member"),
        (has(MachineRole::Drone) && drone.is_none(), "its drone is not registered"),
        (drone == Some("silent"), "its drone is not connected"),
    ];
    let seen_here = seen_here.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned());
    seen_here.chain(machine.report.iter().flat_map(|report| report.problems.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_role_is_a_problem_once_the_machine_has_had_time_to_start() {
        let machine: MachineInfo = serde_json::from_value(serde_json::json!({
            "name": "m", "address": "10.0.0.1", "roles": ["controller", "drone"], "join_token": "t", "joined_at": 0,
            "report": {"problems": ["its proxy is not running"]},
        }))
        .unwrap();
        assert_eq!(problems(&machine, true, START_MS_MAX), ["its proxy is not running"]);
        assert_eq!(problems(&machine, true, START_MS_MAX + 1).len(), 4);
    }
}
