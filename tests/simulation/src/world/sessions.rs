//! Sessions of drones, on the controllers' side. What a session decides is the code of `controller/src/session`; here is what
//! connects it: queues, proposals, and a connection that delays, breaks and keeps its order.

use super::{SECOND, World};
use crate::invariants::observe;
use crate::raft::Owner;
use crate::runtime::enter;
use holdfast_api::drone::{Action, BackendReport, BackendsPage, MessageFromDrone, MessageToDrone};
use holdfast_controller::simulated::{
    Answers, Request, Tracker, answer_reports, is_recorded, kill_keyless, message, reports,
};
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::{ActionReads, DroneReads};
use holdfast_state::drones::{FromDrone, HeartbeatItem, Listed, Listing, ReportStates};
use holdfast_state::entry::{Outcome, Wakeup};
use holdfast_types::DroneId;
use std::collections::{BTreeSet, VecDeque};

/// How often a session looks at itself and at actions that are not acknowledged.
const TICK_NS: u64 = 2 * SECOND;
/// The same in production, and in runs with a lasting fault.
const PRODUCTION_TICK_NS: u64 = SECOND;
/// A drone that sends nothing for so long is gone.
const SILENCE_MAX_NS: u64 = 8 * SECOND;
/// A drone gives up a connection on which nothing arrives for so long.
const DRONE_SILENCE_NS: u64 = 3 * SECOND;
/// How long proposals may find no leader before the drone is sent to another controller.
const FAILING_MAX_NS: u64 = SECOND;
/// Actions that are sent in one turn.
const PER_TURN_MAX: usize = 128;

pub struct Session {
    pub name: String,
    pub owner: Owner,
    pub machine: usize,
    /// Number of the drone's process.
    pub drone_start: u64,
    pub drone_id: DroneId,
    actions: Tracker,
    listing: Option<Listing>,
    pages: VecDeque<BackendsPage>,
    is_listing: bool,
    pub is_listed: bool,
    events: VecDeque<BackendReport>,
    is_reporting: bool,
    unheld: u64,
    heard_ns: u64,
    /// When the last message in each direction arrives: one connection keeps their order.
    to_drone_ns: u64,
    to_host_ns: u64,
    is_broken: bool,
}

impl Session {
    pub fn new(
        name: String,
        owner: Owner,
        (machine, drone_start): (usize, u64),
        drone_id: DroneId,
        (now_ns, to_drone_ns): (u64, u64),
    ) -> Self {
        Self {
            name,
            owner,
            machine,
            drone_start,
            drone_id,
            actions: Tracker::default(),
            listing: None,
            pages: VecDeque::new(),
            is_listing: false,
            is_listed: false,
            events: VecDeque::new(),
            is_reporting: false,
            unheld: 0,
            heard_ns: now_ns,
            to_drone_ns,
            to_host_ns: 0,
            is_broken: false,
        }
    }

    /// Whether actions can reach its drone.
    pub fn is_usable(&self) -> bool {
        self.is_listed && !self.is_broken
    }
}

impl World {
    /// Sessions of a host whose drone's process lives and can be reached.
    pub(super) fn live_sessions(&self, host: usize) -> BTreeSet<String> {
        let here = self.sessions.values().filter(|session| session.owner.host == host && !session.is_broken);
        let live = here.filter(|session| self.drone_lives(session.machine, session.drone_start));
        live.map(|session| session.name.clone()).collect()
    }

    /// The controller of a host has ended: its connections break.
    pub(super) fn host_is_gone(&mut self, host: usize) {
        let here = self.sessions.iter().filter(|(_, session)| session.owner.host == host);
        let numbers: Vec<u64> = here.map(|(number, _)| *number).collect();
        for number in numbers {
            self.end_session(number, false);
        }
    }

    /// The controller of a host has stopped answering: its drones notice that after a while.
    pub(super) fn host_is_silent(&mut self, host: usize) {
        self.after(DRONE_SILENCE_NS, move |world| {
            if world.hosts[host].is_paused() {
                let here = world.sessions.iter().filter(|(_, session)| session.owner.host == host);
                let numbers: Vec<u64> = here.map(|(number, _)| *number).collect();
                numbers.into_iter().for_each(|number| world.break_session(number));
            }
        });
    }

    /// Breaks the sessions whose pings are not answered, which are not simulated one by one.
    pub(super) fn break_silent_sessions(&mut self) {
        let silent = self
            .sessions
            .iter()
            .filter(|(_, it)| !self.answers(it.owner.host, self.hosts.len() + it.machine));
        let numbers: Vec<u64> = silent.map(|(number, _)| *number).collect();
        numbers.into_iter().for_each(|number| self.break_session(number));
    }

    /// Nothing arrives on a session's connection any more. Both sides notice it by the silence.
    pub fn break_session(&mut self, number: u64) {
        let Some(session) = self.sessions.get_mut(&number).filter(|session| !session.is_broken) else {
            return;
        };
        session.is_broken = true;
        let machine = session.machine;
        let start = session.drone_start;
        let host = session.owner.host;
        self.after(DRONE_SILENCE_NS, move |world| world.drone_lost(machine, start, number, false));
        // A controller that was paused handles first what had arrived, however old it is by then.
        self.after(SILENCE_MAX_NS, move |world| {
            world.defers(host, move |world| drop(world.sessions.remove(&number)));
        });
    }

    /// The controller closes a session, or its process has ended.
    pub fn end_session(&mut self, number: u64, waits: bool) {
        let Some(session) = self.sessions.remove(&number) else { return };
        let machine = session.machine;
        let start = session.drone_start;
        let to = self.hosts.len() + machine;
        let trip_ns = self.net.trip(&mut self.dice, session.owner.host, to).unwrap_or(DRONE_SILENCE_NS);
        // The drone first gets what was sent before, and so the answer to its handshake.
        let at_ns = (self.now_ns() + trip_ns).max(session.to_drone_ns + 1);
        self.at(at_ns, move |world| world.drone_lost(machine, start, number, waits));
    }

    /// Sends a message to the drone.
    fn tell(&mut self, number: u64, message: MessageToDrone) {
        let Some(session) = self.sessions.get(&number).filter(|session| !session.is_broken) else { return };
        let host = session.owner.host;
        let machine = session.machine;
        let start = session.drone_start;
        check_timelines(&message);
        let to = self.hosts.len() + machine;
        let Some(trip_ns) = self.net.trip(&mut self.dice, host, to) else {
            return self.break_session(number);
        };
        let now_ns = self.now_ns();
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let at_ns = (now_ns + trip_ns).max(session.to_drone_ns + 1);
        session.to_drone_ns = at_ns;
        self.at(at_ns, move |world| world.drone_hears((machine, start), number, message));
    }

    /// A drone sends a message in a session.
    pub fn drone_says(&mut self, number: u64, message: MessageFromDrone) {
        let Some(session) = self.sessions.get(&number).filter(|session| !session.is_broken) else { return };
        let host = session.owner.host;
        let from = self.hosts.len() + session.machine;
        let Some(trip_ns) = self.net.trip(&mut self.dice, from, host) else {
            return self.break_session(number);
        };
        let now_ns = self.now_ns();
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let at_ns = (now_ns + trip_ns).max(session.to_host_ns + 1);
        session.to_host_ns = at_ns;
        self.at(at_ns, move |world| {
            world.defers(host, move |world| world.hear(number, message));
        });
    }

    fn hear(&mut self, number: u64, message: MessageFromDrone) {
        let now_ns = self.now_ns();
        let Some(session) = self.sessions.get_mut(&number) else { return };
        session.heard_ns = now_ns;
        let owner = session.owner;
        let drone_id = session.drone_id;
        let name = session.name.clone();
        match message {
            MessageFromDrone::Heartbeat(heartbeat) => {
                let is_measured = self.options.measures_wrong_clocks && self.heals_since.is_none();
                let item = HeartbeatItem {
                    drone_id,
                    session: name,
                    local_time_ms: heartbeat.local_time,
                    clock_error_ppm: is_measured.then_some(if session.machine < 2 { 200_000 } else { 0 }),
                };
                self.record_heartbeat(owner, item);
            }
            MessageFromDrone::RenewKey(request) => {
                self.renew(number, Request::single(request, self.instant(owner.host)));
            }
            MessageFromDrone::RenewKeys(mut request) => {
                self.leave_out_a_key(&mut request);
                self.renew(number, Request::batch(request, self.instant(owner.host)));
            }
            MessageFromDrone::BackendEvent(event) => {
                session.events.push_back(event.into());
                self.report(number);
            }
            MessageFromDrone::BackendReport(report) => {
                session.events.push_back(report);
                self.report(number);
            }
            MessageFromDrone::AckAction { action_id } => {
                if is_recorded(&action_id) {
                    let action_ids = vec![action_id];
                    let command = FromDrone::AckActions { drone_id, session: name, action_ids };
                    self.propose(number, command, u64::MAX, Box::new(|_, _| {}));
                }
            }
            MessageFromDrone::BackendMetrics(_)
            | MessageFromDrone::Logs(_)
            | MessageFromDrone::FilesQuery(_)
            | MessageFromDrone::FilesJobDone(_)
            | MessageFromDrone::AlarmQuery(_)
            | MessageFromDrone::ExecReply(_)
            | MessageFromDrone::CodeJobDone(_)
            | MessageFromDrone::Reach(_)
            | MessageFromDrone::TestPort(_)
            | MessageFromDrone::Condition(_) => {}
            MessageFromDrone::Draining {} => {
                let command = FromDrone::Stopping { drone_id, session: name };
                let then = move |world: &mut World, answer: Result<Outcome, ProposeError>| {
                    if answer.is_ok() {
                        world.tell(number, MessageToDrone::AckDraining {});
                    }
                };
                self.propose(number, command, now_ns + SECOND, Box::new(then));
            }
            MessageFromDrone::BackendActivity(activity) => {
                // No backend here has an idle limit.
                let acknowledged =
                    MessageToDrone::AckActivity { activity_id: activity.activity_id, again: Vec::new() };
                self.tell(number, acknowledged);
            }
            MessageFromDrone::Backends(page) => {
                session.pages.push_back(page);
                self.compare(number);
            }
        }
    }

    /// Proposes the reports that wait, one entry at a time.
    fn report(&mut self, number: u64) {
        let Some(session) = self.sessions.get_mut(&number) else { return };
        if session.is_reporting || session.events.is_empty() {
            return;
        }
        session.is_reporting = true;
        let events: Vec<BackendReport> = session.events.drain(..).collect();
        let drone_id = session.drone_id;
        let name = session.name.clone();
        let command =
            FromDrone::ReportStates(ReportStates { drone_id, session: name, reports: reports(&events) });
        let then = move |world: &mut World, answer: Result<Outcome, ProposeError>| {
            if let Some(session) = world.sessions.get_mut(&number) {
                session.is_reporting = false;
            }
            if let Ok(Outcome::Reported(outcomes)) = answer {
                world.answer(number, answer_reports(&events, &outcomes));
            }
            world.report(number);
        };
        self.propose(number, command, u64::MAX, Box::new(then));
    }

    pub(super) fn answer(&mut self, number: u64, answers: Answers) {
        for message in answers.messages {
            self.tell(number, message);
        }
        self.end_all_unheld(number, answers.unheld);
    }

    fn end_all_unheld(&mut self, number: u64, backends: Vec<String>) {
        for backend in backends {
            let Some(session) = self.sessions.get_mut(&number) else { return };
            session.unheld += 1;
            // Production numbers them anew in each session and ignores their acknowledgements. `intentions_survive` does not.
            let order = kill_keyless(session.drone_id, backend, (number << 32) + session.unheld);
            self.tell(number, order);
        }
    }

    /// Compares the next page of the drone's list with the state here.
    fn compare(&mut self, number: u64) {
        let Some(session) = self.sessions.get(&number).filter(|it| !it.is_listing && !it.is_listed) else {
            return;
        };
        let Some(controller) = self.controller(session.owner) else { return };
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let Some(page) = session.pages.pop_front() else { return };
        let drone_id = session.drone_id;
        let name = session.name.clone();
        let earlier = session.listing.take();
        let listing = controller.state.read(|view| {
            let mut listing = match earlier {
                Some(listing) => listing,
                None => {
                    let drone = view.drone(drone_id).expect("the state can be read");
                    let drone = drone.filter(|drone| drone.session.id == name)?;
                    Listing::begin(view, drone_id, &drone).expect("the state can be read")
                }
            };
            listing.page(view, &page.backends).expect("the state can be read");
            Some(listing)
        });
        let Some(listing) = listing else { return self.end_session(number, true) };
        if !page.last {
            session.listing = Some(listing);
            return self.tell(number, MessageToDrone::AckBackends {});
        }
        session.is_listing = true;
        let differences = listing.finish();
        self.record_list(number, differences.entries.into(), differences.not_held);
    }

    /// Has the differences recorded, one entry after the other.
    fn record_list(&mut self, number: u64, mut entries: VecDeque<Listed>, not_held: Vec<String>) {
        let Some(entry) = entries.pop_front() else {
            let Some(session) = self.sessions.get_mut(&number) else { return };
            (session.is_listing, session.is_listed) = (false, true);
            self.tell(number, MessageToDrone::AckBackends {});
            self.send_actions(number);
            return self.end_all_unheld(number, not_held);
        };
        let then = move |world: &mut World, answer: Result<Outcome, ProposeError>| match answer {
            Ok(Outcome::Done) => world.record_list(number, entries, not_held),
            _ => world.end_session(number, false),
        };
        self.propose(number, FromDrone::Listed(entry), u64::MAX, Box::new(then));
    }

    /// Something has changed in the state of a controller.
    pub fn woken(&mut self, owner: Owner, wakeups: &[Wakeup]) {
        let concerns = |drone: DroneId| {
            wakeups.iter().any(|wakeup| match wakeup {
                Wakeup::Actions { drone_id } | Wakeup::Session { drone_id, .. } => *drone_id == drone,
                Wakeup::Everything => true,
                _ => false,
            })
        };
        let here = self.sessions.iter().filter(|(_, session)| session.owner == owner);
        let numbers: Vec<u64> =
            here.filter(|(_, it)| concerns(it.drone_id)).map(|(number, _)| *number).collect();
        for number in numbers {
            self.send_actions(number);
        }
    }

    /// Sends new actions, if this is still the drone's session.
    pub(super) fn send_actions(&mut self, number: u64) {
        self.send_due(number, false);
    }

    fn send_due(&mut self, number: u64, again: bool) {
        let Some(owner) = self.sessions.get(&number).map(|session| session.owner) else { return };
        let Some(controller) = self.controller(owner) else { return };
        let Some(process) = self.hosts[owner.host].running.as_ref().map(|running| running.process) else {
            return;
        };
        let now = self.instant(owner.host);
        let now_ms = enter(process, || controller.now_ms());
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let drone_id = session.drone_id;
        let name = &session.name;
        let tracker = &mut session.actions;
        let due = controller.state.read(|view| {
            let drone = view.drone(drone_id).expect("the state can be read");
            if drone.is_none_or(|drone| drone.session.id != *name) {
                return None;
            }
            let look = |after, limit| view.due_actions(drone_id, name, after, now_ms, limit);
            let due = if again {
                tracker.again(now, PER_TURN_MAX, look)
            } else {
                tracker.fresh(now, PER_TURN_MAX, look)
            };
            Some(due.expect("the state can be read"))
        });
        // A newer session of this drone has taken over.
        let Some(due) = due else { return self.end_session(number, true) };
        for action in due {
            let action = message(drone_id, action, None).expect("executables are JSON");
            self.tell(number, MessageToDrone::Action(action));
        }
    }

    /// Looks at a session from time to time.
    pub(super) fn watch_session(&mut self, number: u64) {
        let tick_ns = if self.options.lasting.is_some() { PRODUCTION_TICK_NS } else { TICK_NS };
        self.after(tick_ns, move |world| {
            let Some(host) = world.sessions.get(&number).map(|session| session.owner.host) else { return };
            world.defers(host, move |world| world.tick(number));
        });
    }

    fn tick(&mut self, number: u64) {
        let Some(session) = self.sessions.get(&number) else { return };
        let owner = session.owner;
        let heard_ns = session.heard_ns;
        let Some(controller) = self.controller(owner) else { return };
        let now_ns = self.now_ns();
        let failing_since = self.hosts[owner.host].running.as_ref().and_then(|running| running.failing_since);
        let fails = failing_since.is_some_and(|since_ns| now_ns - since_ns > FAILING_MAX_NS);
        if fails || controller.endpoint.membership.dismissed() || now_ns - heard_ns > SILENCE_MAX_NS {
            return self.end_session(number, false);
        }
        self.send_due(number, false);
        self.send_due(number, true);
        self.watch_session(number);
    }
}

/// Tells the invariants of the deadlines in a message.
fn check_timelines(message: &MessageToDrone) {
    observe(|it| match message {
        MessageToDrone::Action(order) => {
            let Action::Spawn { executable, key, .. } = &order.action else { return };
            let backend = &order.backend_id;
            it.uses_timeline(backend, |timeline| timeline.spawned(backend, executable));
            it.uses_timeline(backend, |timeline| timeline.granted(backend, key.deadlines));
        }
        MessageToDrone::RenewKeysResponse(response) => {
            for key in &response.keys {
                let Some(deadlines) = key.deadlines else { continue };
                it.uses_timeline(&key.backend, |timeline| timeline.granted(&key.backend, deadlines));
            }
        }
        _ => {}
    });
}
