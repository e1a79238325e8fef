//! The process of a drone: the agent, when it wakes, and its session with a controller.

use super::Machine;
use super::discovery::ASK_NS;
use super::files::KeySlot;
use crate::controller::ALARM_FILES_KEY;
use crate::invariants::observe;
use crate::runtime::EXACT_PPM;
use crate::world::{FILES_KEYS, Handshake, Job, MS, Moment, SECOND, World};
use holdfast_agent::{Agent, Desired, DroneClock, Input, RenewalWait, Start};
use holdfast_api::drone::{Action, ControllerHandshake, Heartbeat, MessageFromDrone, MessageToDrone};
use holdfast_api::lease::heartbeat_ms;
use std::collections::BTreeMap;

/// Longest pause between two attempts to connect.
const BACKOFF_MAX_NS: u64 = SECOND;
/// How far a wall clock may be stepped between two starts, in milliseconds: by years, or so little that deadlines of the earlier
/// process still look plausible.
const WALL_STEPS_MS: [u64; 3] = [100_000_000_000, 30_000, 8_000];

/// See the module.
pub struct DroneProcess {
    pub start: u64,
    pub agent: Agent,
    pub clock: DroneClock,
    pub incarnation: String,
    /// The session's number, and the same for the agent.
    pub session: Option<(u64, u64)>,
    sessions: u64,
    /// Number and host of the attempt to connect that is awaited.
    pub(super) attempt: Option<(u64, usize)>,
    /// The host of its latest session.
    pub host: usize,
    /// Until when it tries other hosts before each of these, in real time.
    pub avoided: BTreeMap<usize, u64>,
    /// `None` if it never leaves a controller for an overdue renewal.
    pub(super) renewal_wait: Option<RenewalWait>,
    /// The host that it has chosen for its next attempt.
    pub(super) moves_to: Option<usize>,
    /// What is wanted of each backend by now.
    pub wanted: BTreeMap<String, Desired>,
    /// The task of each key with files.
    pub(super) files: BTreeMap<&'static str, KeySlot>,
    /// When the agent is woken next, in real time.
    wakes_ns: u64,
    /// What has to wait until it continues, while it is paused.
    pub deferred: Option<Vec<Job>>,
}

impl Machine {
    pub(super) fn drone(&mut self, start: u64) -> Option<&mut DroneProcess> {
        self.process.as_mut().filter(|drone| drone.start == start)
    }
}

impl World {
    /// Starts the drone of a machine, unless it runs.
    pub fn start_drone(&mut self, machine: usize) {
        if self.machines[machine].process.is_some() || self.machines[machine].is_off {
            return;
        }
        let start = self.number();
        let step_ms_max = WALL_STEPS_MS[self.dice.index(WALL_STEPS_MS.len())];
        let step_ms = self.dice.within(0..=2 * step_ms_max) as i64 - step_ms_max as i64;
        let (now_ns, seed) = (self.now_ns(), self.dice.roll());
        // Drones that stay get late responses, which searches better for broken safety.
        let leaves = self.options.lasting.is_some() || self.dice.chance(500);
        let it = &mut self.machines[machine];
        it.wall_ms += step_ms;
        let clock = DroneClock::with_offset(it.wall_ms);
        let incarnation = format!("in-{start}");
        let begin = Start {
            clock,
            incarnation: incarnation.clone(),
            boot_id: it.boot_id.clone(),
            cluster_id: it.cluster_id.clone(),
            found: it.directories.keys().cloned().collect(),
            guarded: it.guards.keys().cloned().collect(),
            seed,
        };
        let (agent, effects) = Agent::new(begin, clock.of_boot_ms(it.boot_ms(now_ns)));
        it.process = Some(DroneProcess {
            start,
            renewal_wait: leaves.then(RenewalWait::default),
            moves_to: None,
            agent,
            clock,
            incarnation,
            session: None,
            sessions: 0,
            attempt: None,
            host: 0,
            avoided: BTreeMap::new(),
            wanted: BTreeMap::new(),
            files: BTreeMap::new(),
            wakes_ns: u64::MAX,
            deferred: None,
        });
        self.note(|| format!("drone {machine} starts"));
        for effect in effects {
            self.carry_out(machine, start, effect);
        }
        if self.options.has_files {
            let with_alarms = self.options.has_alarms.then_some(ALARM_FILES_KEY);
            FILES_KEYS
                .into_iter()
                .chain(with_alarms)
                .for_each(|key| self.keep_files((machine, start), key, None));
        }
        self.wake_drone(machine, start);
        self.connect_drone(machine, start);
    }

    /// Ends the drone's process at once. Its guards and their backends go on.
    pub fn kill_drone(&mut self, machine: usize) {
        let Some(drone) = self.machines[machine].process.take() else { return };
        drone.files.values().for_each(KeySlot::cancel);
        for guard in self.machines[machine].guards.values_mut() {
            guard.drone = None;
        }
        if let Some((session, _)) = drone.session {
            self.break_session(session);
        }
        self.note(|| format!("drone {machine} crashes"));
    }

    pub fn pause_drone(&mut self, machine: usize) {
        let Some(drone) = self.machines[machine].process.as_mut().filter(|it| it.deferred.is_none()) else {
            return;
        };
        drone.deferred = Some(Vec::new());
        self.note(|| format!("drone {machine} is paused"));
    }

    pub fn resume_drone(&mut self, machine: usize) {
        let Some(deferred) = self.machines[machine].process.as_mut().and_then(|drone| drone.deferred.take())
        else {
            return;
        };
        self.note(|| format!("drone {machine} continues"));
        for job in deferred {
            job(self);
        }
    }

    pub fn drone_lives(&self, machine: usize, start: u64) -> bool {
        self.machines[machine].process.as_ref().is_some_and(|it| it.start == start && it.deferred.is_none())
    }

    /// Does something as the drone's process, once that is not paused.
    pub fn as_drone(&mut self, (machine, start): (usize, u64), job: impl FnOnce(&mut World) + 'static) {
        let Some(drone) = self.machines[machine].drone(start) else { return };
        match &mut drone.deferred {
            Some(deferred) => deferred.push(Box::new(job)),
            None => job(self),
        }
    }

    /// The agent takes an input, and what it wants is carried out.
    pub fn drone_learns(&mut self, machine: usize, start: u64, input: Input) {
        self.as_drone((machine, start), move |world| {
            let now_ns = world.now_ns();
            let boot_ms = world.machines[machine].boot_ms(now_ns);
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let now = drone.clock.of_boot_ms(boot_ms);
            let effects = drone.agent.step(input, now);
            for effect in effects {
                world.carry_out(machine, start, effect);
            }
            let Some(drone) = world.machines[machine].drone(start) else { return };
            if drone.agent.has_stopped(now) {
                world.kill_drone(machine);
                return;
            }
            world.wake_drone(machine, start);
        });
    }

    /// Has the agent woken when it next has something to do.
    pub fn wake_drone(&mut self, machine: usize, start: u64) {
        let (now_ns, clock) = (self.now_ns(), self.machines[machine].clock);
        let Some(drone) = self.machines[machine].drone(start) else { return };
        let Some(wakes) = drone.agent.next_wake() else { return };
        let wakes_ns = clock.real_ns_of(drone.clock.to_boot_ms(wakes)).max(now_ns + MS);
        if drone.wakes_ns <= wakes_ns {
            return;
        }
        drone.wakes_ns = wakes_ns;
        self.at(wakes_ns, move |world| {
            world.as_drone((machine, start), move |world| {
                if let Some(drone) = world.machines[machine].drone(start) {
                    drone.wakes_ns = u64::MAX;
                }
                world.drone_learns(machine, start, Input::Tick);
            });
        });
    }

    pub(super) fn connect_drone(&mut self, machine: usize, start: u64) {
        self.as_drone((machine, start), move |world| {
            let leader = world.leading_host();
            // It asks the controllers which one leads. Some do not know, or are wrong.
            let random = world.dice.index(world.hosts.len());
            let host = match world.options.lasting {
                Some(_) => world.discover(machine),
                None => leader.filter(|_| world.dice.chance(700)),
            };
            let host = host.unwrap_or(random);
            let attempt = world.number();
            let it = &mut world.machines[machine];
            let (name, data_id) = (it.name.clone(), it.data_id.clone());
            let Some(drone) = it.drone(start) else { return };
            if drone.attempt.is_some() || (drone.session.is_some() && drone.moves_to.is_none()) {
                return;
            }
            let host = drone.moves_to.take().unwrap_or(host);
            drone.attempt = Some((attempt, host));
            let incarnation = drone.incarnation.clone();
            let digest = drone.agent.backends_digest();
            world.drone_connects(
                host,
                Handshake { machine, start, attempt, name, incarnation, data_id, digest },
            );
        });
    }

    /// Whether the drone still waits for the end of this attempt.
    pub fn drone_awaits(&self, machine: usize, start: u64, attempt: u64) -> bool {
        let drone = self.machines[machine].process.as_ref().filter(|drone| drone.start == start);
        drone.is_some_and(|drone| drone.attempt.is_some_and(|(number, _)| number == attempt))
    }

    /// An attempt to connect has failed.
    pub fn drone_retries(&mut self, machine: usize, start: u64, attempt: u64, waits: bool) {
        if !self.drone_awaits(machine, start, attempt) {
            return;
        }
        let Some(drone) = self.machines[machine].drone(start) else { return };
        let Some((_, host)) = drone.attempt.take() else { return };
        self.reconnect((machine, start), host, waits);
    }

    /// `host` has failed the drone.
    fn reconnect(&mut self, (machine, start): (usize, u64), host: usize, waits: bool) {
        self.avoid_controller(machine, host);
        let pause_ns = match self.options.lasting {
            _ if waits => BACKOFF_MAX_NS,
            _ if self.machines[machine].drone(start).is_some_and(|drone| drone.moves_to.is_some()) => 0,
            Some(_) => ASK_NS,
            None => self.dice.within(20 * MS..=BACKOFF_MAX_NS),
        };
        self.after(pause_ns, move |world| world.connect_drone(machine, start));
    }

    /// A controller has answered the handshake.
    pub fn drone_connected(
        &mut self,
        (machine, start): (usize, u64),
        attempt: u64,
        number: u64,
        handshake: ControllerHandshake,
    ) {
        self.as_drone((machine, start), move |world| {
            if !world.drone_awaits(machine, start, attempt) {
                return world.break_session(number);
            }
            if let Some((old, _)) = world.machines[machine].drone(start).and_then(|drone| drone.session) {
                world.break_session(old);
                world.drone_lost(machine, start, old, false);
            }
            let now_ms = world.wait_clock_ms();
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let Some((_, host)) = drone.attempt.take() else { return };
            drone.host = host;
            drone.sessions += 1;
            let session = drone.sessions;
            drone.session = Some((number, session));
            drone.renewal_wait.iter_mut().for_each(|wait| wait.new_session(now_ms));
            // Before the agent hears of it, so that acquisitions can count from it.
            world.beat(machine, start, number);
            world.drone_learns(machine, start, Input::Connected { session, handshake });
            if world.options.lasting.is_some() {
                world.follow_leader(machine, number);
            }
        });
    }

    /// Sends a heartbeat, and the next one after a while.
    fn beat(&mut self, machine: usize, start: u64, number: u64) {
        self.as_drone((machine, start), move |world| {
            let boot_ms = world.machines[machine].boot_ms(world.now_ns());
            let speed_ppm = world.machines[machine].clock.speed_ppm;
            let Some(drone) = world.machines[machine].drone(start) else { return };
            if drone.session.is_none_or(|(session, _)| session != number) {
                return;
            }
            let local_time = drone.clock.of_boot_ms(boot_ms);
            world.drone_says(number, MessageFromDrone::Heartbeat(Heartbeat { local_time }));
            let every_ms = heartbeat_ms(world.formation.lease.renew_ms);
            world.after(every_ms * MS * EXACT_PPM / speed_ppm, move |world| {
                world.beat(machine, start, number)
            });
        });
    }

    /// A controller has sent something.
    pub fn drone_hears(&mut self, (machine, start): (usize, u64), number: u64, message: MessageToDrone) {
        self.as_drone((machine, start), move |world| {
            let now_ms = world.wait_clock_ms();
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let Some((_, session)) = drone.session.filter(|(session, _)| *session == number) else { return };
            if let (MessageToDrone::RenewKeysResponse(_), Some(wait)) = (&message, &mut drone.renewal_wait) {
                wait.answered(now_ms);
            }
            if let MessageToDrone::Action(order) = &message {
                if let Action::Terminate { kind, .. } = order.action {
                    observe(|it| {
                        it.intentions_survive.ordered(machine, &order.action_id, &order.backend_id, kind)
                    });
                }
                world.has_come(Moment::ActionArrives, machine);
            }
            world.drone_learns(machine, start, Input::Message { session, message: Box::new(message) });
        });
    }

    /// A session is over. `waits`: another one has its name, so the drone does not connect at once.
    pub fn drone_lost(&mut self, machine: usize, start: u64, number: u64, waits: bool) {
        self.as_drone((machine, start), move |world| {
            let Some(drone) = world.machines[machine].drone(start) else { return };
            let Some((_, session)) = drone.session.take_if(|(session, _)| *session == number) else { return };
            let (host, is_moving) = (drone.host, drone.attempt.is_some());
            world.drone_learns(machine, start, Input::Lost { session });
            if !is_moving {
                world.reconnect((machine, start), host, waits);
            }
        });
    }
}
