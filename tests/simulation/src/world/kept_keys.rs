//! Tells the invariant `kept_keys_run` when a kept key must run: while a fault lasts and while everything heals, if the leader
//! has a quorum and a sound drone fits.

use super::fleet::TEMPLATE_BYTES;
use super::lasting::ROUND_TRIP_NS_MAX;
use super::templates::template_keys;
use super::{MS, SECOND, World};
use crate::controller::Controller;
use crate::invariants::{has_wrong_clock, observe};
use holdfast_state::backends::DroneReads;
use holdfast_state::kept::KeptReads;
use holdfast_tables::StateError;
use holdfast_types::KeyName;

const POLL_NS: u64 = 200 * MS;
/// A slower leader does not count as a majority. `progress` bounds how long it may lead.
const COMMIT_NS_MAX: u64 = ROUND_TRIP_NS_MAX + 10 * MS;
/// A machine is powered off at most this long after a lasting fault has begun.
const POWER_OFF_NS_MAX: u64 = 20 * SECOND;

impl World {
    pub(super) fn poll_kept_keys(&mut self) {
        let leader =
            (self.phase.is_some() || self.heals_since.is_some()).then(|| self.able_leader()).flatten();
        for key in template_keys() {
            let must_start = leader.is_some_and(|leader| self.must_start(&key, leader));
            observe(|it| {
                if leader.is_none() {
                    it.kept_keys_run.may_fail_again(&key);
                }
                if !must_start {
                    return it.kept_keys_run.excuse(&key);
                }
                // The leader starts an expired key once a sweep has freed it.
                let lease_ms = it.keys.held(&key).map_or(0, |held| held.ttl_ms + self.sweep_pause_ms);
                let in_time = it.kept_keys_run.waits(&key, lease_ms, self.now_ns());
                it.check("kept_keys_run", in_time);
            });
        }
        self.after(POLL_NS, Self::poll_kept_keys);
    }

    /// The newest leader, if it reaches a quorum.
    fn able_leader(&self) -> Option<&Controller> {
        let (_, member) = observe(|it| it.one_leader_per_term.newest())?;
        let host = self.host_of(member).filter(|host| self.leads(*host))?;
        self.commit_ns_min(host).filter(|ns| *ns <= COMMIT_NS_MAX)?;
        self.hosts[host].controller().map(|controller| &**controller)
    }

    fn must_start(&self, key: &str, leader: &Controller) -> bool {
        let is_wanted = observe(|it| {
            let rules = &it.starts_are_allowed.rules;
            rules.kept.contains_key(key)
                && !rules.suspended.contains(key)
                && it.exclusion.running(key).is_none()
        });
        if !is_wanted {
            return false;
        }
        let fits = |machine: usize| {
            let Some(drone) = &self.machines[machine].process else { return false };
            let Some(session) = drone.session.and_then(|(number, _)| self.sessions.get(&number)) else {
                return false;
            };
            let record =
                leader.state.read(|view| view.drone(session.drone_id)).expect("the state can be read");
            session.is_usable()
                && self.machines[machine].breakage.is_none()
                && record.as_ref().is_some_and(|record| record.scheduling().has_memory_for(TEMPLATE_BYTES, 0))
                && self.answers(session.owner.host, leader.owner.host)
                && self.net.round_trip_ns(session.owner.host, leader.owner.host) <= ROUND_TRIP_NS_MAX
                && record.is_some_and(|record| !record.stopping && !has_wrong_clock(&record))
        };
        (0..self.machines.len()).any(fits) && !is_held_back(key, leader).expect("the state can be read")
    }

    /// The machine under a kept key loses power until everything heals.
    pub(super) fn plan_power_off(&mut self) {
        let in_ns = self.dice.below(POWER_OFF_NS_MAX);
        self.after_in_phase(in_ns, |world| {
            let is_kept = |key| observe(|it| it.starts_are_allowed.rules.kept.contains_key(key));
            let found =
                world.machines.iter().position(|it| it.guards.values().any(|guard| is_kept(&guard.key)));
            if let Some(machine) = found {
                world.machines[machine].is_off = true;
                world.reboot(machine);
            }
        });
    }
}

/// Whether the key backs off, or the cluster is in quarantine.
fn is_held_back(key: &str, leader: &Controller) -> Result<bool, StateError> {
    let now_ms = leader.state.cluster_time_ms();
    leader.state.read(|view| {
        let due = view.key_rules(KeyName { namespace: "", name: key })?.keep.and_then(|keep| keep.due);
        Ok(due.is_some_and(|due| due.at_ms > now_ms) || view.quarantine_left_ms(now_ms)?.is_some())
    })
}
