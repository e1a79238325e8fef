//! A cluster with drones that send heartbeats and renew their keys, for tests of placement and of trials.

use super::templates::{CONNECT, placed, start};
use super::{
    LEASE, Replica, acquire, form, heartbeat, key, list, listed, plain, register_from, renew, report, spawn,
    stamp, state_of, tables_agree, with_level,
};
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads, DroneRecord, Spawn};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::Command;
use holdfast_state::templates::{TemplateReads, VersionReads};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::{
    BackendState, BackendStatus, DroneCondition, DroneId, KeyConfig, TerminationKind, TerminationReason,
};

/// Of two drones that are alike, `apply` chooses the first.
pub const BOTH: &[i32] = &[1, 2];
/// How long terminated backends are kept.
pub const KEEP_MS: u64 = 3_600_000;

/// The tables are checked after every entry.
#[derive(Default)]
pub struct Fleet {
    pub replica: Replica,
    pub now_ms: u64,
    /// The drone that sends neither heartbeats nor renewals.
    pub silent: Option<i32>,
}

impl Fleet {
    pub fn formed() -> Self {
        Self::at_level(FORMAT_LEVEL_MAX)
    }

    pub fn at_level(format_level: u32) -> Self {
        let mut fleet = Self::default();
        fleet.apply(with_level(form(LEASE, KEEP_MS), format_level));
        for &id in BOTH {
            fleet.register(id, "i1");
        }
        fleet
    }

    /// A process of a drone that has no backends connects.
    pub fn register(&mut self, id: i32, incarnation: &str) {
        let (name, session, address) =
            (format!("d{id}"), format!("s{id}-{incarnation}"), format!("10.0.0.{id}"));
        self.apply(register_from(&name, incarnation, &session, true, Some(name.as_str()), &address));
        let differences = list(&self.replica.view(), id, &[]);
        self.apply(listed(&differences));
        self.beat(id);
    }

    pub fn apply(&mut self, command: Command) -> Outcome {
        let (applied, _) = self.replica.apply(1, stamp(self.now_ms), &plain(command));
        tables_agree(&self.replica.state);
        applied.outcome
    }

    pub fn drone(&self, id: i32) -> DroneRecord {
        self.replica.view().drone(DroneId(id)).unwrap().unwrap()
    }

    pub fn backend(&self, id: &str) -> BackendRecord {
        self.replica.view().backend(id).unwrap().unwrap()
    }

    pub fn drone_of(&self, id: &str) -> i32 {
        self.backend(id).drone.id.0
    }

    fn beat(&mut self, id: i32) {
        let item = heartbeat(id, &self.drone(id).session.id, i64::try_from(self.now_ms).unwrap());
        self.apply(Command::Heartbeats(vec![item]));
        let backends = self.replica.view().drone_backends(DroneId(id), None, usize::MAX).unwrap();
        for (backend_id, token) in backends {
            self.apply(renew(id, &backend_id, Some(token.0)));
        }
    }

    pub fn advance(&mut self, ms: u64) {
        let (until_ms, silent) = (self.now_ms + ms, self.silent);
        while self.now_ms < until_ms {
            self.now_ms = until_ms.min(self.now_ms + LEASE.renew_ms);
            for &id in BOTH.iter().filter(|id| Some(**id) != silent) {
                self.beat(id);
            }
        }
    }

    pub fn set_condition(&mut self, drone_id: i32, condition: DroneCondition) {
        let session = self.drone(drone_id).session.id;
        assert_eq!(
            self.apply(Command::DroneCondition { drone_id: DroneId(drone_id), session, condition }),
            Outcome::Done
        );
    }

    /// A name that no key or backend has yet.
    pub fn new_name(&self) -> String {
        format!("n{}", self.replica.index)
    }

    /// Returns the id of the new backend.
    pub fn acquired(&mut self, command: Command) -> Result<String, Refusal> {
        match self.apply(command) {
            Outcome::Acquired(holder) => Ok(holder.backend_id),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    pub fn spawn(
        &mut self,
        key: KeyConfig,
        program: &str,
        memory_bytes: u64,
        drones: &[i32],
    ) -> Result<String, Refusal> {
        let spawn = Spawn { program: program.to_owned(), memory_bytes, ..spawn(&self.new_name(), drones) };
        self.acquired(acquire(key, Some(spawn)))
    }

    /// A connect with a `spawn_config` that any format level takes.
    pub fn connect(&mut self, name: &str, drones: &[i32]) -> Result<String, Refusal> {
        self.spawn(key(name, ""), "", 0, drones)
    }

    /// Starts the template `t`, and asks for the version on trial if there is one.
    pub fn start(&mut self, name: &str, drones: &[i32]) -> Result<String, Refusal> {
        let trial = self.replica.view().trial("t").unwrap();
        let command = start(key(name, ""), "t", CONNECT, &self.new_name(), drones);
        self.acquired(placed(command, 0, trial.map(|trial| trial.version)))
    }

    /// Whether the leader would start a key of the template `t` now, which an operator or its alarm keeps.
    pub fn is_due(&self, name: &str) -> bool {
        let view = self.replica.view();
        let version = view.template("t").unwrap().unwrap().version;
        [StartQueue::Kept, StartQueue::Alarms].into_iter().any(|queue| {
            view.due_keys(queue, "t", version, self.now_ms, 10).unwrap().contains(&key(name, ""))
        })
    }

    fn report(&mut self, id: &str, state: BackendState) {
        let drone_id = self.drone_of(id);
        let session = self.drone(drone_id).session.id;
        self.apply(report(drone_id, &session, id, state, None));
    }

    pub fn ready(&mut self, id: &str) {
        self.report(id, state_of(BackendStatus::Ready));
    }

    fn end(&mut self, id: &str, reason: Option<TerminationReason>, exit_code: Option<i32>) {
        let (last_status, termination) =
            (self.backend(id).state().status(), reason.map(|_| TerminationKind::Hard));
        self.report(
            id,
            BackendState::Terminated {
                last_status,
                termination,
                reason,
                exit_code,
                signal: None,
                message: None,
            },
        );
    }

    pub fn exit(&mut self, id: &str, code: i32) {
        self.end(id, None, Some(code));
    }

    /// Its drone has killed it.
    pub fn kill(&mut self, id: &str, reason: TerminationReason) {
        self.end(id, Some(reason), None);
    }

    /// An operator terminates it.
    pub fn stop(&mut self, id: &str) {
        let (kind, reason) = (TerminationKind::Hard, TerminationReason::External);
        self.apply(Command::Terminate { backend_id: id.to_owned(), kind, reason });
        self.kill(id, reason);
    }

    /// Its drone is silent until its key has expired and was freed, and then comes back.
    pub fn lose(&mut self, id: &str) {
        let BackendRecord { key: KeyConfig { namespace, name, .. }, drone, .. } = self.backend(id);
        self.silent = Some(drone.id.0);
        self.advance(2 * LEASE.expiry_ms);
        assert_eq!(self.apply(Command::RevokeKey { namespace, name }), Outcome::Updated(true));
        self.silent = None;
        self.beat(drone.id.0);
    }
}
