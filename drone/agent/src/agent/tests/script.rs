//! An agent that is led step by step.

use super::*;
use crate::journal::DirVerdict;
use holdfast_api::drone::BackendsPage;

/// An agent and what it did in the latest step.
pub(super) struct Script {
    pub(super) agent: Agent,
    pub(super) now: i64,
    pub(super) effects: Vec<Effect>,
}

impl Script {
    /// A drone that was started on these directories, and is connected in session 1.
    pub(super) fn new(found: &[&str]) -> Self {
        let start = Start {
            clock: DroneClock::with_offset(0),
            incarnation: "in-2".into(),
            boot_id: "boot-1".into(),
            cluster_id: Some("c-1".into()),
            found: found.iter().map(|id| (*id).to_owned()).collect(),
            guarded: BTreeSet::new(),
            seed: 1,
        };
        let (agent, effects) = Agent::new(start, START);
        let mut script = Self { agent, now: START, effects };
        for id in found {
            assert!(script.effects.contains(&Effect::Look { backend: (*id).to_owned() }));
        }
        script.step(Input::Connected { session: 1, handshake: handshake("c-1") });
        if script.page().is_some() {
            script.step(message(1, MessageToDrone::AckBackends {}));
        }
        script
    }

    pub(super) fn step(&mut self, input: Input) -> &mut Self {
        self.effects = self.agent.step(input, self.now);
        self.agent.check();
        self
    }

    pub(super) fn after(&mut self, ms: i64) -> &mut Self {
        self.now += ms;
        self.step(Input::Tick)
    }

    pub(super) fn spawn(&mut self, id: &str, key: &str) -> &mut Self {
        let spawn = spawn_action(key, 7, self.now, Some("in-2"));
        self.step(action(1, &format!("spawn-{id}"), id, spawn))
    }

    pub(super) fn created(&mut self, id: &str) -> &mut Self {
        self.step(Input::Created { backend: id.into(), result: Ok(address(1)) })
    }

    pub(super) fn not_created(&mut self, id: &str, left: bool) -> &mut Self {
        let result = Err(CreateFailure::Failed { problem: "the disk is full".into(), left });
        self.step(Input::Created { backend: id.into(), result })
    }

    pub(super) fn terminate(&mut self, id: &str, kind: TerminationKind) -> &mut Self {
        self.step(action(1, &format!("end-{id}-{kind:?}"), id, terminate_action(kind)))
    }

    pub(super) fn noted(&mut self, id: &str, kind: TerminationKind) -> &mut Self {
        self.step(Input::EndNoted { backend: id.into(), kind: Some(kind) })
    }

    pub(super) fn looked(
        &mut self,
        id: &str,
        verdict: DirVerdict,
        end: Option<TerminationKind>,
    ) -> &mut Self {
        let end = end.map(|kind| EndNote {
            boot_id: "boot-1".into(),
            kind,
            reason: TerminationReason::External,
            kill_boot_ms: self.now + 5_000,
        });
        let judged = Some(Box::new(Judged { verdict, end }));
        self.step(Input::Looked { backend: id.into(), judged })
    }

    pub(super) fn greeted(&mut self, id: &str) -> &mut Self {
        let told =
            Update { soft_boot_ms: self.now + 20_000, hard_boot_ms: self.now + 30_000, ..Update::default() };
        self.step(Input::Greeted { backend: id.into(), told })
    }

    pub(super) fn observe(&mut self, id: &str, observation: Observation) -> &mut Self {
        self.step(Input::Observed { backend: id.into(), observation })
    }

    pub(super) fn messages(&self) -> impl Iterator<Item = &MessageFromDrone> {
        self.effects.iter().filter_map(|effect| match effect {
            Effect::Send(message) => Some(&**message),
            _ => None,
        })
    }

    /// What was acknowledged in the latest step.
    pub(super) fn acknowledged(&self) -> Vec<&str> {
        let acks = self.messages().filter_map(|message| match message {
            MessageFromDrone::AckAction { action_id } => Some(action_id.as_str()),
            _ => None,
        });
        acks.collect()
    }

    /// What was reported in the latest step.
    pub(super) fn reported(&self) -> Vec<BackendStatus> {
        let statuses = self.messages().flat_map(|message| match message {
            MessageFromDrone::BackendEvent(event) => vec![event.state.status()],
            MessageFromDrone::BackendReport(report) => report.states().map(|it| it.status()).collect(),
            _ => Vec::new(),
        });
        statuses.collect()
    }

    pub(super) fn page(&self) -> Option<&BackendsPage> {
        self.messages().find_map(|message| match message {
            MessageFromDrone::Backends(page) => Some(page),
            _ => None,
        })
    }

    pub(super) fn wanted(&self, id: &str) -> Option<Desired> {
        self.effects.iter().rev().find_map(|effect| match effect {
            Effect::SetDesired { backend, desired } if backend == id => Some(*desired),
            _ => None,
        })
    }

    pub(super) fn starts(&self, id: &str) -> bool {
        self.effects.iter().any(|e| matches!(e, Effect::Start { spawn, .. } if spawn.backend == id))
    }

    pub(super) fn does_nothing(&self) {
        assert!(self.effects.is_empty(), "{:?}", self.effects);
    }
}

pub(super) fn record(id: &str, key: &str) -> Record {
    Record {
        boot_id: "boot-1".into(),
        data_id: None,
        backend: id.into(),
        key: KeyConfig { name: key.into(), ..KeyConfig::default() },
        token: 7,
        address: address(2),
        soft_boot_ms: START + 20_000,
        hard_boot_ms: START + 30_000,
        options: Default::default(),
        contained: false,
        is_container: false,
        guard_log: None,
        lease: None,
        live: None,
    }
}

pub(super) fn guarded(id: &str) -> DirVerdict {
    DirVerdict::Guarded(record(id, &format!("key-{id}")))
}
