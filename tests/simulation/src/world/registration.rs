//! A drone connects to a controller, which registers a session for it, as in `controller/src/session/registration.rs`.

use super::sessions::Session;
use super::{SECOND, World};
use crate::controller::{Controller, propose};
use crate::raft::Owner;
use crate::runtime::{SimInstant, spawn_in};
use holdfast_api::drone::{BackendsDigest, ControllerHandshake, VersionInfo};
use holdfast_api::{DroneCondition, Offer};
use holdfast_controller::simulated::is_owned_elsewhere;
use holdfast_state::backends::DroneReads;
use holdfast_state::drones::RegisterDrone;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_types::DroneId;
use openraft::async_runtime::Instant;
use std::collections::BTreeSet;
use std::time::Duration;

/// Name of the cluster that drones belong to.
pub const DRONE_CLUSTER: &str = "c:1";
/// How long everything between a drone's handshake and the answer may take.
const REGISTER_DEADLINE: Duration = Duration::from_millis(1800);
/// How long a drone of the last release waits for the answer. A later one waits longer.
const CONNECT_TIMEOUT_NS: u64 = 2 * SECOND;

/// What a drone says of itself.
#[derive(Debug, Clone)]
pub struct Handshake {
    pub machine: usize,
    /// Number of the drone's process.
    pub start: u64,
    /// Number of the attempt to connect.
    pub attempt: u64,
    pub name: String,
    pub incarnation: String,
    pub data_id: String,
    pub digest: Option<BackendsDigest>,
}

enum Registered {
    /// The drone's number.
    As(DroneId),
    NameTaken,
    Failed,
}

async fn register(
    controller: &Controller,
    handshake: &Handshake,
    session: &str,
    live: BTreeSet<String>,
    condition: DroneCondition,
) -> Registered {
    let until = SimInstant::now() + REGISTER_DEADLINE;
    let mut register = RegisterDrone {
        cluster: DRONE_CLUSTER.to_owned(),
        name: handshake.name.clone(),
        pool: String::new(),
        incarnation: handshake.incarnation.clone(),
        data_id: Some(handshake.data_id.clone()),
        address: format!("10.0.0.{}", handshake.machine),
        session: session.to_owned(),
        controller: controller.owner.member,
        take_over: false,
        offer: Offer::default(),
        own_leases: true,
        digest: handshake.digest,
        condition,
        ..RegisterDrone::default()
    };
    let left = || until - SimInstant::now();
    let attempt = |register| propose(controller, Command::RegisterDrone(register), left());
    let is_refused = |register: &RegisterDrone| {
        controller.state.read(|view| is_owned_elsewhere(view, register)).expect("the state can be read")
    };
    if is_refused(&register) {
        return Registered::NameTaken;
    }
    let Ok(mut answer) = attempt(register.clone()).await else { return Registered::Failed };
    if answer.outcome == Outcome::Refused(Refusal::NameTaken) {
        if !controller.state.reaches(answer.index, left()).await {
            return Registered::Failed;
        }
        if is_refused(&register) {
            return Registered::NameTaken;
        }
        let old = controller.state.read(|view| view.drone_by_name(DRONE_CLUSTER, &handshake.name));
        register.take_over = match old.expect("the state can be read") {
            None => false,
            Some((_, old)) if old.incarnation == handshake.incarnation => true,
            // Another incarnation's session: here it can be asked, elsewhere its heartbeats decide.
            Some((_, old)) => {
                old.session.controller == controller.owner.member && !live.contains(&old.session.id)
            }
        };
        if register.take_over {
            let Ok(second) = attempt(register).await else { return Registered::Failed };
            answer = second;
        }
    }
    match answer.outcome {
        Outcome::Registered { drone_id } if controller.state.reaches(answer.index, left()).await => {
            Registered::As(drone_id)
        }
        Outcome::Refused(Refusal::NameTaken) => Registered::NameTaken,
        _ => Registered::Failed,
    }
}

impl World {
    /// A drone connects to a host. It hears of the end of the attempt by `drone_retries`, or is connected.
    pub fn drone_connects(&mut self, host: usize, handshake: Handshake) {
        let (machine, start, attempt) = (handshake.machine, handshake.start, handshake.attempt);
        self.after(CONNECT_TIMEOUT_NS, move |world| world.drone_retries(machine, start, attempt, false));
        let from = self.hosts.len() + machine;
        let Some(trip_ns) = self.net.trip(&mut self.dice, from, host) else { return };
        self.after(trip_ns, move |world| {
            if world.hosts[host].controller().is_none_or(|it| it.due_raise().is_some()) {
                return world.drone_retries(machine, start, attempt, false);
            }
            world.defers(host, move |world| world.register(host, handshake));
        });
    }

    fn register(&mut self, host: usize, handshake: Handshake) {
        let Some(controller) = self.hosts[host].controller().cloned() else { return };
        let Some(running) = &self.hosts[host].running else { return };
        let process = running.process;
        let owner = controller.owner;
        let condition = self.condition(handshake.machine);
        let live = self.live_sessions(host);
        let number = self.number();
        spawn_in(process, async move {
            let name = format!("se-{number}");
            let registered = register(&controller, &handshake, &name, live, condition).await;
            super::later(move |world| world.registered(owner, number, name, &handshake, registered));
        });
    }

    fn registered(
        &mut self,
        owner: Owner,
        number: u64,
        name: String,
        handshake: &Handshake,
        registered: Registered,
    ) {
        let Handshake { machine, start, attempt, .. } = *handshake;
        let drone_id = match registered {
            Registered::As(drone_id) => drone_id,
            Registered::NameTaken => return self.drone_retries(machine, start, attempt, true),
            Registered::Failed => return self.drone_retries(machine, start, attempt, false),
        };
        // The drone has given up, or was connected elsewhere.
        if !self.drone_awaits(machine, start, attempt) {
            return;
        }
        let Some(controller) = self.controller(owner) else { return };
        let cluster = controller.state.read(|view| view.cluster().expect("the state can be read"));
        let record = controller.state.read(|view| view.drone(drone_id).expect("the state can be read"));
        let resumed = record.is_some_and(|it| it.session.id == name && it.session.is_listed);
        let answer = ControllerHandshake {
            version: VersionInfo { version: String::new(), git_hash: String::new() },
            name: format!("co-{}", owner.member),
            cluster_id: cluster.as_ref().map(|cluster| cluster.cluster_id.clone()),
            lease: cluster.as_ref().map(|cluster| cluster.lease),
            max_ttl_ms: cluster.map(|cluster| cluster.ceiling_ms()),
            resumed,
            parts: false,
            conditions: false,
            files: false,
            alarms: false,
            closes: false,
            undelivered: false,
            small_saves: false,
            reports: true,
            certificates: false,
            addresses: false,
        };
        self.note(|| format!("drone {machine} has session {name} at host {}", owner.host));
        let (now_ns, to) = (self.now_ns(), self.hosts.len() + machine);
        let trip_ns = self.net.trip(&mut self.dice, owner.host, to);
        // The first message on the connection.
        let at_ns = now_ns + trip_ns.unwrap_or(0);
        let mut session = Session::new(name, owner, (machine, start), drone_id, (now_ns, at_ns));
        session.is_listed = resumed;
        self.sessions.insert(number, session);
        self.counts.drone_sessions += 1;
        self.counts.resumed_sessions += u64::from(resumed);
        if trip_ns.is_some() {
            self.at(at_ns, move |world| world.drone_connected((machine, start), attempt, number, answer));
        } else {
            self.break_session(number);
        }
        self.watch_session(number);
        self.send_actions(number);
    }
}
