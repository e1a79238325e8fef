//! Which controller a drone connects to in a run with a lasting fault, as in `holdfast_link::discovery`.
//! In other runs it is often
//! a random one, which searches better for broken safety but says nothing about the time that a drone needs.

use crate::runtime::enter;
use crate::world::{MS, SECOND, World};

/// A controller that could not be used is tried last for this long.
const AVOID_NS: u64 = 5 * SECOND;
/// How long a drone waits for the controllers to name their leader, if some are silent.
pub(super) const ASK_NS: u64 = 150 * MS;
/// How often a drone asks its controller whether another one leads.
const LEADER_CHECK_NS: u64 = 3 * SECOND;

impl World {
    /// The host that a host calls the leader, if it answers the drone.
    fn leader_named_by(&self, host: usize, machine: usize) -> Option<usize> {
        let running =
            self.hosts[host].running.as_ref().filter(|_| self.answers(host, self.hosts.len() + machine))?;
        let controller = running.controller.as_ref()?;
        self.host_of(enter(running.process, || controller.leader())?)
    }

    fn avoids(&self, machine: usize, host: usize) -> bool {
        let until_ns = self.machines[machine].process.as_ref().and_then(|drone| drone.avoided.get(&host));
        until_ns.is_some_and(|until_ns| *until_ns > self.now_ns())
    }

    /// The drone has lost its controller, or could not connect to it.
    pub(super) fn avoid_controller(&mut self, machine: usize, host: usize) {
        let until_ns = self.now_ns() + AVOID_NS;
        if let Some(drone) = &mut self.machines[machine].process {
            drone.avoided.insert(host, until_ns);
        }
    }

    /// One that calls itself the leader, else one that others call so even if it is silent, else one that answers.
    pub(super) fn discover(&mut self, machine: usize) -> Option<usize> {
        let mut hosts: Vec<usize> = (0..self.hosts.len()).collect();
        self.dice.shuffle(&mut hosts);
        hosts.retain(|host| self.answers(*host, self.hosts.len() + machine));
        let named = hosts.iter().filter_map(|host| Some((*host, self.leader_named_by(*host, machine)?)));
        let leader =
            named.filter(|(_, named)| !self.avoids(machine, *named)).max_by_key(|(by, named)| by == named);
        leader
            .map(|(_, named)| named)
            .or(hosts.iter().copied().min_by_key(|host| self.avoids(machine, *host)))
    }

    /// Another controller than `current` that knows of a leader; if possible that leader.
    pub(super) fn alternative_to(&self, current: usize, machine: usize) -> Option<usize> {
        let others = (0..self.hosts.len()).filter(|host| *host != current);
        let named = others.filter_map(|host| Some((host, self.leader_named_by(host, machine)?)));
        named.max_by_key(|(host, named)| (!self.avoids(machine, *host), host == named)).map(|(host, _)| host)
    }

    /// Moves a session to the leader, if the drone reaches that.
    pub(super) fn follow_leader(&mut self, machine: usize, number: u64) {
        self.after(LEADER_CHECK_NS, move |world| {
            let drone = world.machines[machine].process.as_ref();
            let Some(drone) = drone.filter(|it| it.session.is_some_and(|(session, _)| session == number))
            else {
                return;
            };
            let is_better = |named: &usize| {
                *named != drone.host
                    && !world.avoids(machine, *named)
                    && world.leader_named_by(*named, machine) == Some(*named)
            };
            match world.leader_named_by(drone.host, machine).filter(is_better) {
                Some(_) => world.end_session(number, false),
                None => world.follow_leader(machine, number),
            }
        });
    }
}
