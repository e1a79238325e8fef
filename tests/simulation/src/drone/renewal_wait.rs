//! A drone leaves a controller that does not answer a renewal in time, as in `drone/src/renewal_wait.rs`. The time follows the
//! shortest lease that it holds.

use super::discovery::ASK_NS;
use crate::world::{MS, SECOND, World};

/// The first timeout is a quarter of the time that the shortest lease leaves for a renewal, and at most this.
const FIRST_TIMEOUT_NS_MAX: u64 = 3 * SECOND;
/// A timeout is twice the previous wait, up to so many times the first one.
const GROWTH_MAX: u64 = 4;

/// The wait for the response to a renewal, in real time.
#[derive(Debug, Default)]
pub(super) struct RenewalWait {
    /// When this session sent its first request after the last response.
    since_ns: Option<u64>,
    /// How long the previous wait lasted, in any session.
    previous_ns: u64,
}

impl RenewalWait {
    pub(super) fn new_session(&mut self) {
        self.since_ns = None;
    }

    pub(super) fn finished(&mut self, now_ns: u64) {
        if let Some(since_ns) = self.since_ns.take() {
            self.previous_ns = now_ns - since_ns;
        }
    }
}

impl World {
    /// The drone asks for a renewal. Repetitions do not restart the wait.
    pub(super) fn renewal_requested(&mut self, machine: usize) {
        let now_ns = self.now_ns();
        let Some(drone) = &mut self.machines[machine].process else { return };
        let Some(wait) = drone.renewal_wait.as_mut().filter(|wait| wait.since_ns.is_none()) else { return };
        wait.since_ns = Some(now_ns);
        let room_ms = drone.agent.renewal_room_ms().filter(|_| !drone.is_released);
        let first_ns = room_ms.map_or(FIRST_TIMEOUT_NS_MAX, |ms| (ms * MS / 4).min(FIRST_TIMEOUT_NS_MAX));
        let (start, timeout_ns) =
            (drone.start, (2 * wait.previous_ns).clamp(first_ns, GROWTH_MAX * first_ns));
        // The search for another controller takes its time too.
        self.leave_if_unanswered((machine, start), now_ns, timeout_ns + ASK_NS);
    }

    fn leave_if_unanswered(&mut self, (machine, start): (usize, u64), since_ns: u64, in_ns: u64) {
        let check = move |world: &mut World| {
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let is_unanswered =
                drone.renewal_wait.as_ref().is_some_and(|wait| wait.since_ns == Some(since_ns));
            let Some((number, _)) = drone.session.filter(|_| is_unanswered) else { return };
            let (current, now_ns) = (drone.host, crate::runtime::now_ns());
            let Some(other) = world.alternative_to(current, machine) else {
                return world.leave_if_unanswered((machine, start), since_ns, 2 * ASK_NS);
            };
            let Some(drone) = world.machines[machine].drone(start) else { return };
            drone.renewal_wait.iter_mut().for_each(|wait| wait.finished(now_ns));
            drone.moves_to = Some(other);
            world.note(|| format!("drone {machine} leaves host {current} for {other}: a renewal is overdue"));
            world.counts.sessions_left += 1;
            world.break_session(number);
            world.drone_lost(machine, start, number, false);
        };
        self.after(in_ns, move |world| world.as_drone((machine, start), check));
    }
}
