//! A drone leaves a controller that does not answer a renewal in time, as in `drone/src/session/mod.rs`: it
//! opens a session at another one, and uses the old one until then.

use super::discovery::ASK_NS;
use crate::world::{MS, World};

impl World {
    /// Real time, in the unit of [`holdfast_agent::RenewalWait`].
    pub(super) fn wait_clock_ms(&self) -> i64 {
        (self.now_ns() / MS) as i64
    }

    /// The drone asks for a renewal. Repetitions do not restart the wait.
    pub(super) fn renewal_requested(&mut self, machine: usize) {
        let now_ms = self.wait_clock_ms();
        let Some(drone) = &mut self.machines[machine].process else { return };
        let Some(wait) = drone.renewal_wait.as_mut().filter(|wait| wait.since().is_none()) else { return };
        wait.requested(now_ms);
        let room_ms = drone.agent.renewal_room_ms();
        let (start, timeout_ns) = (drone.start, wait.timeout_ms(room_ms) * MS);
        // The search for another controller takes its time too.
        self.leave_if_unanswered((machine, start), now_ms, timeout_ns + ASK_NS);
    }

    fn leave_if_unanswered(&mut self, (machine, start): (usize, u64), since_ms: i64, in_ns: u64) {
        let check = move |world: &mut World| {
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let is_unanswered =
                drone.renewal_wait.as_ref().is_some_and(|wait| wait.since() == Some(since_ms));
            if drone.session.is_none() || !is_unanswered {
                return;
            }
            let (current, is_moving) = (drone.host, drone.attempt.is_some());
            // There may be no other controller yet, and a move may fail.
            world.leave_if_unanswered((machine, start), since_ms, 2 * ASK_NS);
            let Some(other) = world.alternative_to(current, machine).filter(|_| !is_moving) else { return };
            world.note(|| format!("drone {machine} leaves host {current} for {other}: a renewal is overdue"));
            world.counts.sessions_left += 1;
            let Some(drone) = world.machines[machine].drone(start) else { return };
            drone.moves_to = Some(other);
            world.avoid_controller(machine, current);
            world.connect_drone(machine, start);
        };
        self.after(in_ns, move |world| world.as_drone((machine, start), check));
    }
}
