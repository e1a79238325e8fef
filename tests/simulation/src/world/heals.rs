//! Everything heals: once faults have stopped, the cluster serves every key again, by itself and before long. This invariant
//! is about time, so it is polled, and fails at the end.

use super::clients::key_names;
use super::plan::Plan;
use super::registration::DRONE_CLUSTER;
use super::{MS, SECOND, World};
use crate::controller::{TERMINATED_KEEP_MS, index_of};
use crate::invariants::observe;
use holdfast_api::BackendStatus;
use holdfast_state::backends::{BACK_OFF_MS_MAX, BackendReads, BackendRecord, DroneReads};
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Table};

/// How long healing may take. A key whose drone can prove nothing ends by its expiry; what holds it then may be asked to end
/// and expire once more.
const HEAL_NS_MAX: u64 = 200 * SECOND;
/// How often it is looked at.
const LOOK_NS: u64 = 2 * SECOND;

/// Invariant 7: the state does not grow, because the records of ended backends are deleted.
fn is_swept(rows: &MemState, now_ms: u64) -> Result<(), String> {
    for ((_, id), value) in rows.rows().filter(|((table, _), _)| *table == Table::Backends) {
        let record: BackendRecord = decode(value).expect("the state can be read");
        let is_old = record.history.last().is_some_and(|(at_ms, _)| at_ms + 2 * TERMINATED_KEEP_MS < now_ms);
        if is_old && record.state().status() == BackendStatus::Terminated {
            return Err(format!("the record of {} is still kept", String::from_utf8_lossy(id)));
        }
    }
    Ok(())
}

impl World {
    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.note(|| "all faults end".to_owned());
        self.heal_count += 1;
        self.net.mend();
        self.mend_copies();
        self.plan = Plan::default();
        self.heals_since = Some(self.now_ns());
        self.served.clear();
        (0..self.hosts.len()).for_each(|host| self.heal_host(host));
        self.heal_machines();
        // A key that has found only the broken drone may be in its longest back-off when a sound one returns. So may a key
        // with an alarm.
        let may_back_off = self.options.broken_drone.is_some() || self.options.has_alarms;
        let back_off_ns = if may_back_off { BACK_OFF_MS_MAX * MS } else { 0 };
        let until_ns = self.now_ns() + HEAL_NS_MAX + back_off_ns;
        self.after(LOOK_NS, move |world| world.look_whether_healed(until_ns));
    }

    pub(super) fn heal_host(&mut self, host: usize) {
        let fails = std::mem::take(&mut self.hosts[host].disk().fails);
        self.mend_disk(host);
        if fails {
            self.kill_host(host);
        }
        self.hosts[host].starved_ns = 0;
        self.resume_host(host);
        self.start_host(host, None);
    }

    pub(super) fn heal_machines(&mut self) {
        for machine in 0..self.machines.len() {
            self.machines[machine].is_off = false;
            self.machines[machine].is_full = false;
            self.machines[machine].disk_hangs_until_ns = 0;
            self.resume_drone(machine);
            self.start_drone(machine);
        }
    }

    fn look_whether_healed(&mut self, until_ns: u64) {
        let Err(why) = self.is_healed() else {
            let took_ns = self.now_ns() - self.heals_since.unwrap_or(0);
            self.counts.healed(took_ns);
            self.note(|| "everything has healed".to_owned());
            self.begin_faults();
            return;
        };
        if self.now_ns() >= until_ns {
            let waited_s = (self.now_ns() - self.heals_since.unwrap_or(0)) / SECOND;
            return self.violated("heals", format!("{waited_s} s after the last fault: {why}"));
        }
        // What ends by itself meanwhile is started again: faults whose end was due later than the healing may still come.
        for host in 0..self.hosts.len() {
            self.start_host(host, None);
        }
        for machine in 0..self.machines.len() {
            self.start_drone(machine);
        }
        self.after(LOOK_NS, move |world| world.look_whether_healed(until_ns));
    }

    fn is_healed(&mut self) -> Result<(), String> {
        if self.options.checks_identity && !self.all_are_voters() {
            return Err("not every host has a voter".to_owned());
        }
        let leader = self.leading_host().ok_or("there is no leader")?;
        let leader = self.hosts[leader].controller().ok_or("the leader has just ended")?;
        for machine in &self.machines {
            let drone = leader.state.read(|view| view.drone_by_name(DRONE_CLUSTER, &machine.name));
            let is_listed =
                drone.expect("the state can be read").is_some_and(|(_, drone)| drone.session.is_listed);
            let has_session = machine.process.as_ref().is_some_and(|drone| drone.session.is_some());
            if !is_listed || !has_session {
                return Err(format!("drone {} has no session", machine.name));
            }
        }
        let was_asked_to_end = |backend: &String| {
            let record = leader.state.read(|view| view.backend(backend)).expect("the state can be read");
            record.is_some_and(|record| record.termination_asked.is_some())
        };
        let running = observe(|it| it.exclusion.backends());
        if let Some(backend) = running.into_iter().find(was_asked_to_end) {
            return Err(format!("{backend} was asked to end, and runs"));
        }
        if let Some(key) = key_names().find(|key| !self.served.contains(key)) {
            return Err(format!("key {key} has no backend that is ready"));
        }
        if let Some(key) = observe(|it| it.kept_keys_run.awaited()) {
            return Err(format!("key {key} is kept, and does not run"));
        }
        if let Some(key) = observe(|it| it.alarms_are_done.awaited()) {
            return Err(format!("the alarm of key {key} is not done"));
        }
        if let Some(key) = self.key_without_writes() {
            return Err(format!("key {key} has acknowledged no write"));
        }
        if let Some(host) = self.host_with_incomplete_copy(leader) {
            return Err(format!("the copy of host {host} is not complete"));
        }
        let leaders = leader.state.image();
        is_swept(&leaders.rows, leader.state.cluster_time_ms())?;
        for host in &self.hosts {
            let controller = host.controller().ok_or("a controller does not run")?;
            let image = controller.state.image();
            let (index, expected) = (index_of(image.last), index_of(leaders.last));
            if index != expected {
                return Err(format!("member {} has applied {index} of {expected}", controller.owner.member));
            }
            if image.rows != leaders.rows {
                return Err(format!(
                    "the state of member {} is not that of the leader",
                    controller.owner.member
                ));
            }
        }
        Ok(())
    }
}
