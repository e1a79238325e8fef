//! Guards that stall, for a while or for good. What they would do waits; the kernel, or a watchdog, still ends their backends.

use crate::world::{Job, MS, World};

/// How often a drone tries again to reach a guard that does not greet.
pub(super) const GREETING_POLL_NS: u64 = 500 * MS;

/// What a stalled guard has left undone.
#[derive(Default)]
pub struct Stall {
    deferred: Vec<Job>,
}

impl World {
    /// Stalls one of the guards of a machine, if possible one whose backend is ending. Returns whether there was one.
    pub fn stall_guard(&mut self, machine: usize, lasts_ns: Option<u64>) -> bool {
        let working =
            self.machines[machine].guards.iter().filter(|(_, it)| it.stall.is_none() && !it.is_dead);
        let (ending, others): (Vec<_>, Vec<_>) = working.partition(|(_, it)| it.told.end.is_some());
        let from = if ending.is_empty() { others } else { ending };
        if from.is_empty() {
            return false;
        }
        let backend = from[self.dice.index(from.len())].0.clone();
        self.note(|| format!("the guard of {backend} stalls"));
        if let Some(guard) = self.machines[machine].guards.get_mut(&backend) {
            (guard.stall, guard.has_stalled) = (Some(Stall::default()), true);
        }
        self.await_deadline(machine, backend.clone());
        if let Some(lasts_ns) = lasts_ns {
            self.after(lasts_ns, move |world| world.resume_guard(machine, &backend));
        }
        true
    }

    pub(super) fn is_stalled(&self, machine: usize, backend: &str) -> bool {
        self.machines[machine].guards.get(backend).is_some_and(|guard| guard.stall.is_some())
    }

    /// Does something as the guard, once that runs.
    pub(super) fn as_guard(&mut self, machine: usize, backend: &str, job: impl FnOnce(&mut World) + 'static) {
        match self.machines[machine].guards.get_mut(backend).and_then(|guard| guard.stall.as_mut()) {
            Some(stall) => stall.deferred.push(Box::new(job)),
            None => job(self),
        }
    }

    fn resume_guard(&mut self, machine: usize, backend: &str) {
        let Some(stall) = self.machines[machine].guards.get_mut(backend).and_then(|it| it.stall.take())
        else {
            return;
        };
        self.note(|| format!("the guard of {backend} continues"));
        stall.deferred.into_iter().for_each(|job| job(self));
        self.step_guard(machine, backend);
    }

    /// Ends the backend at the last deadline that its guard took. A process's guard dies with it; a container's stays.
    fn await_deadline(&mut self, machine: usize, backend: String) {
        let it = &self.machines[machine];
        let Some(guard) = it.guards.get(&backend).filter(|guard| guard.stall.is_some()) else { return };
        let left_ns = it.clock.real_ns_of(guard.hard_at()).saturating_sub(self.now_ns());
        if left_ns > 0 {
            // The clock may change its speed meanwhile.
            return self.after(left_ns.min(100 * MS), move |world| world.await_deadline(machine, backend));
        }
        if self.dice.chance(500) {
            return self.kill_guard(machine, &backend);
        }
        self.backend_is_gone(machine, &backend);
        self.backend_exits(machine, &backend, None);
    }
}
