//! Guards and the backends below them. A guard ends its backend by the real timeline, whatever becomes of its drone.

use super::kill_ms;
use super::stalls::Stall;
use crate::invariants::{no_early_kill, observe, runs_under_its_key};
use crate::world::{ALARM_KEYS, MS, Moment, SECOND, StartFailure, World};
use holdfast_agent::{Desired, Input, Observation};
use holdfast_guard::{EndNow, OUTCOME_VERSION, OutcomeHead, Report, Timeline, TimelineStep, Update};

/// Longest time that a backend takes to end after SIGTERM, if it does so at all, in milliseconds.
const END_MS_MAX: u64 = 12_000;
/// A backend exits so long after its ready timeout, in case its drone has crashed and so has not terminated it.
const GIVES_UP_NS: u64 = 3 * SECOND;

/// See the module.
pub struct Guard {
    pub key: String,
    timeline: Timeline,
    pub told: Update,
    pub reports: Vec<Report>,
    /// The drone's process that it is connected to.
    pub drone: Option<u64>,
    /// The backend's processes run.
    runs: bool,
    never_ready: bool,
    /// The guard is dead, and a process is left that no drone can recognise. One that outlived its lease would be outside
    /// the fault model, so it still ends by the timeline.
    pub is_dead: bool,
    pub(super) stall: Option<Stall>,
    /// It has stalled at some time, so its backend may end for want of renewals.
    pub has_stalled: bool,
    /// It was given later deadlines than its first ones.
    pub was_renewed: bool,
    is_killing: bool,
    /// When it is woken next, in real time.
    wakes_ns: u64,
}

impl Guard {
    pub(super) fn hard_at(&self) -> i64 {
        self.timeline.hard_at()
    }
}

impl World {
    /// Starts a guard, which starts its backend unless that is too late.
    pub fn start_guard(
        &mut self,
        (machine, start): (usize, u64),
        backend: &str,
        key: String,
        token: u64,
        desired: Desired,
    ) {
        let now_ns = self.now_ns();
        let it = &self.machines[machine];
        let Some(drone) = it.process.as_ref().filter(|drone| drone.start == start) else { return };
        let update = desired.update(drone.clock);
        let timeline = Timeline::new(update);
        let may_start = timeline.may_start(it.clock.boot_ms(now_ns));
        let failure = if may_start { self.draw_start_failure(machine, backend, &key) } else { None };
        let runs = may_start && failure != Some(StartFailure::NotStarted);
        let guard = Guard {
            key: key.clone(),
            timeline,
            told: update,
            reports: Vec::new(),
            drone: Some(start),
            runs,
            never_ready: failure.is_some(),
            is_dead: false,
            stall: None,
            has_stalled: false,
            was_renewed: false,
            is_killing: false,
            wakes_ns: u64::MAX,
        };
        self.machines[machine].guards.insert(backend.to_owned(), guard);
        if !runs {
            self.counts.late_starts += u64::from(!may_start);
            let problem = if may_start { "the program is missing".to_owned() } else { String::new() };
            self.guard_says(machine, backend, Report::NotStarted { late: !may_start, problem });
            return self.backend_dies(machine, backend);
        }
        self.note(|| format!("machine {machine} runs {backend} of {key} with token {token}"));
        observe(|it| it.backend_started(&key, backend, token));
        let in_time =
            runs_under_its_key::starts(backend, self.machines[machine].boot_ms(now_ns), update.soft_boot_ms);
        observe(|it| it.check("runs_under_its_key", in_time));
        self.may_run(machine, backend, now_ns);
        self.counts.backends_started += 1;
        self.acknowledge(machine, backend);
        self.guard_says(machine, backend, Report::Started { pid: 1 });
        self.await_ready(machine, backend);
        if let Some(failure) = failure {
            self.plan_failure(machine, backend, failure);
        }
        if let Some(key) = ALARM_KEYS.into_iter().find(|name| *name == key) {
            self.begin_alarms_work(machine, backend, key, token);
        } else if self.dice.chance(200) {
            // Some end by themselves.
            let (ends_ns, id) = (self.dice.within(1_000..=120_000) * MS, backend.to_owned());
            self.after(ends_ns, move |world| world.backend_exits(machine, &id, Some(0)));
        }
        self.step_guard(machine, backend);
    }

    /// Has a backend end that runs and never becomes ready.
    fn plan_failure(&mut self, machine: usize, backend: &str, failure: StartFailure) {
        let exits_ns = match failure {
            StartFailure::NotStarted => return,
            StartFailure::Exits { after_ns } => after_ns,
            StartFailure::TimesOut { after_ns } => {
                let id = backend.to_owned();
                self.after(after_ns, move |world| {
                    let guard = world.machines[machine].guards.get(&id).filter(|guard| guard.runs);
                    let drone = guard.and_then(|guard| guard.drone);
                    world.tell_drone(
                        machine,
                        drone,
                        &id,
                        Observation::StartupTimeout("nothing listens".to_owned()),
                    );
                });
                after_ns + GIVES_UP_NS
            }
        };
        let id = backend.to_owned();
        self.after(exits_ns, move |world| world.backend_exits(machine, &id, Some(1)));
    }

    /// The drone that a guard is connected to asks the backend until it answers.
    pub fn await_ready(&mut self, machine: usize, backend: &str) {
        let (ready_ns, backend) = (self.dice.within(10..=2_000) * MS, backend.to_owned());
        self.after(ready_ns, move |world| {
            let guard =
                world.machines[machine].guards.get(&backend).filter(|guard| guard.runs && !guard.never_ready);
            if let Some(start) = guard.and_then(|guard| guard.drone) {
                let ready = Input::Observed { backend, observation: Observation::Ready };
                world.drone_learns(machine, start, ready);
            }
        });
    }

    /// The drone passes on what it wants by now.
    pub fn tell_guard(&mut self, machine: usize, start: u64, backend: &str) {
        let it = &mut self.machines[machine];
        let Some(drone) = it.process.as_ref().filter(|drone| drone.start == start) else { return };
        let Some(desired) = drone.wanted.get(backend) else { return };
        let update = desired.update(drone.clock);
        if it.guards.get(backend).is_none_or(|guard| guard.drone != Some(start)) {
            return;
        }
        let id = backend.to_owned();
        self.as_guard(machine, backend, move |world| {
            let Some(guard) = world.machines[machine].guards.get_mut(&id) else { return };
            guard.was_renewed |= update.soft_boot_ms > guard.told.soft_boot_ms;
            guard.told = update;
            guard.timeline.update(update);
            world.may_run(machine, &id, 0);
            world.acknowledge(machine, &id);
        });
        self.step_guard(machine, backend);
        if update.end == Some(EndNow::Hard) {
            // The drone kills a guard that does not kill.
            let id = backend.to_owned();
            self.after(kill_ms(backend) / 2 * MS, move |world| {
                world.as_drone((machine, start), move |world| {
                    if world.is_stalled(machine, &id) {
                        world.kill_guard(machine, &id);
                    }
                });
            });
        }
    }

    fn acknowledge(&mut self, machine: usize, backend: &str) {
        let Some(guard) = self.machines[machine].guards.get(backend) else { return };
        self.tell_drone(machine, guard.drone, backend, Observation::Holds(guard.hard_at()));
    }

    /// A backend may run until its guard has killed it, which begins at the hard deadline and not before `begins_ns`.
    fn may_run(&self, machine: usize, backend: &str, begins_ns: u64) {
        let it = &self.machines[machine];
        let Some(guard) = it.guards.get(backend).filter(|guard| guard.runs) else { return };
        let kill_ns = it.clock.real_ns_of(guard.timeline.hard_at()).max(begins_ns);
        let gone_ns = kill_ns.saturating_add(kill_ms(backend) * MS);
        observe(|it| it.may_run(&guard.key, backend, gone_ns));
        observe(|it| it.uses_timeline(backend, |timeline| timeline.guarded(backend, guard.told)));
    }

    /// The guard does what is due, and is woken when something else is.
    pub(super) fn step_guard(&mut self, machine: usize, backend: &str) {
        if self.is_stalled(machine, backend) {
            return;
        }
        let now_ns = self.now_ns();
        let clock = self.machines[machine].clock;
        loop {
            let Some(guard) = self.machines[machine].guards.get_mut(backend) else { return };
            match guard.timeline.due(clock.boot_ms(now_ns)) {
                TimelineStep::Wait => break,
                TimelineStep::Term { by_deadline } => {
                    if by_deadline {
                        self.counts.soft_deadlines += 1;
                        self.reached_soft_deadline(machine, backend);
                        self.guard_says(machine, backend, Report::SoftDeadline);
                    } else {
                        guard.reports.push(Report::EndAsked);
                    }
                    self.has_come(Moment::BackendEnds, machine);
                    // Some backends ignore it.
                    if self.dice.chance(700) {
                        let (ends_ns, id) = (self.dice.within(0..=END_MS_MAX) * MS, backend.to_owned());
                        self.after(ends_ns, move |world| world.backend_exits(machine, &id, Some(0)));
                    }
                }
                TimelineStep::Kill => {
                    let due =
                        no_early_kill::kills(backend, guard.told, &guard.reports, clock.boot_ms(now_ns));
                    observe(|it| it.check("no_early_kill", due));
                    self.kill_backend(machine, backend);
                }
            }
        }
        self.wake_guard(machine, backend);
    }

    /// Has a guard woken when it next has something to do.
    pub fn wake_guard(&mut self, machine: usize, backend: &str) {
        let (now_ns, clock) = (self.now_ns(), self.machines[machine].clock);
        let Some(guard) = self.machines[machine].guards.get_mut(backend) else { return };
        let Some(wakes) = guard.timeline.next_wake() else { return };
        let wakes_ns = clock.real_ns_of(wakes).max(now_ns);
        if guard.wakes_ns <= wakes_ns {
            return;
        }
        guard.wakes_ns = wakes_ns;
        let id = backend.to_owned();
        self.at(wakes_ns, move |world| {
            if let Some(guard) = world.machines[machine].guards.get_mut(&id) {
                guard.wakes_ns = u64::MAX;
                world.step_guard(machine, &id);
            }
        });
    }

    /// SIGKILL takes effect within the time that the lease allows for it.
    fn kill_backend(&mut self, machine: usize, backend: &str) {
        let Some(guard) = self.machines[machine].guards.get_mut(backend) else { return };
        if std::mem::replace(&mut guard.is_killing, true) {
            return;
        }
        self.counts.kills += 1;
        self.guard_says(machine, backend, Report::Killing);
        let (takes_ns, id) = (self.dice.within(0..=kill_ms(backend)) * MS, backend.to_owned());
        self.after(takes_ns, move |world| world.backend_exits(machine, &id, None));
    }

    /// The backend's main process has ended. Others may need to be killed.
    pub fn backend_exits(&mut self, machine: usize, backend: &str, code: Option<i32>) {
        let Some(guard) = self.machines[machine].guards.get(backend) else { return };
        if guard.runs {
            let (id, exited) =
                (backend.to_owned(), Report::Exited { code, signal: code.is_none().then_some(9) });
            self.as_guard(machine, backend, move |world| world.guard_says(machine, &id, exited));
            self.has_come(Moment::BackendEnds, machine);
        }
        let others_ns = if code.is_some() { self.dice.within(0..=kill_ms(backend)) * MS } else { 0 };
        let id = backend.to_owned();
        self.after(others_ns, move |world| world.backend_dies(machine, &id));
    }

    /// Nothing of the backend is left. Its guard says so, keeps that on the disk, and ends.
    fn backend_dies(&mut self, machine: usize, backend: &str) {
        self.backend_is_gone(machine, backend);
        if self.is_stalled(machine, backend) {
            let id = backend.to_owned();
            return self.as_guard(machine, backend, move |world| world.backend_dies(machine, &id));
        }
        let it = &mut self.machines[machine];
        let Some(mut guard) = it.guards.remove(backend) else { return };
        guard.reports.push(Report::Gone);
        if let Some(directory) = it.directories.get_mut(backend).filter(|_| !guard.is_dead) {
            directory.outcome = Some(outcome(&guard.reports));
        }
        self.tell_drone(machine, guard.drone, backend, Observation::Gone);
    }

    /// The guard is killed, and with it everything below it. It leaves no outcome.
    pub fn kill_guard(&mut self, machine: usize, backend: &str) {
        self.backend_is_gone(machine, backend);
        let Some(guard) = self.machines[machine].guards.remove(backend) else { return };
        self.note(|| format!("the guard of {backend} was killed"));
        self.tell_drone(
            machine,
            guard.drone,
            backend,
            Observation::Failed("its guard was killed".to_owned()),
        );
        self.tell_drone(machine, guard.drone, backend, Observation::Gone);
    }

    /// The processes of a backend do not run any more.
    pub fn backend_is_gone(&mut self, machine: usize, backend: &str) {
        let Some(guard) = self.machines[machine].guards.get_mut(backend) else { return };
        if std::mem::take(&mut guard.runs) {
            let key = guard.key.clone();
            observe(|it| it.backend_ended(&key, backend));
            observe(|it| it.held_for_something.idle(backend, self.now_ns()));
            self.note(|| format!("machine {machine} runs {backend} of {key} no more"));
        }
    }

    fn guard_says(&mut self, machine: usize, backend: &str, report: Report) {
        let Some(guard) = self.machines[machine].guards.get_mut(backend) else { return };
        let (drone, observation) = (guard.drone, Observation::of(&report));
        guard.reports.push(report);
        if let Some(observation) = observation {
            self.tell_drone(machine, drone, backend, observation);
        }
    }

    fn tell_drone(&mut self, machine: usize, drone: Option<u64>, backend: &str, observation: Observation) {
        let Some(start) = drone else { return };
        let backend = backend.to_owned();
        // In order: every report takes as long.
        self.after(MS, move |world| {
            world.drone_learns(machine, start, Input::Observed { backend, observation });
        });
    }
}

/// The file that a guard leaves.
fn outcome(reports: &[Report]) -> Vec<u8> {
    let head = serde_json::to_string(&OutcomeHead { version: OUTCOME_VERSION }).expect("it has no map");
    let lines = reports.iter().map(|report| serde_json::to_string(report).expect("it has no map"));
    let mut text: Vec<String> = std::iter::once(head).chain(lines).collect();
    text.push(String::new());
    text.join("\n").into_bytes()
}
