//! What a drone decides about leases. The real agent is asked: it is given the history that led to the present lease, and
//! then what arrives. So an answer depends on ages alone, and each question is asked once.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::{Ipv4Addr, SocketAddr};

use holdfast_agent::{Agent, DroneClock, Effect, Input, Start};
use holdfast_api::drone::{
    AcquiredKey, Action, ActionMessage, ControllerHandshake, MessageFromDrone, MessageToDrone,
    RenewKeysResponse, RenewedKey, VersionInfo,
};
use holdfast_api::http::RunOptions;
use holdfast_types::{KeyConfig, LeaseConfig};

use super::commands::{EXECUTABLE, KEY};
use super::config::Limits;
use super::state::BackendNumber;
use super::store::CLOCK_MS;

const CLUSTER: &str = "cluster";
const INCARNATION: &str = "i";
const BACKEND: &str = "b";
const SESSION: u64 = 1;

/// What becomes of a spawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spawned {
    /// It is started, and its guard holds the deadlines of a lease that began so long ago.
    Runs { lease_age_ms: i32 },
    /// It is reported as ended.
    Refused,
    /// Nothing is started or reported.
    Ignored,
}

/// The deadlines in the answer to a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Grant {
    /// They follow the timeline of this ttl, or the formed one.
    pub ttl_ms: Option<u64>,
    /// They count from so long ago.
    pub age_ms: i32,
}

/// Answers of the real agent about one backend.
pub(crate) struct Decisions {
    formed: LeaseConfig,
    max_ttl_ms: u64,
    ttl_ms: Option<u64>,
    /// The backend's timeline.
    lease: LeaseConfig,
    spawns: Mutex<HashMap<i32, Spawned>>,
    renewals: Mutex<HashMap<(i32, i32, Grant), Option<i32>>>,
}

/// The answer to a question, which is looked for once.
fn once<K: Hash + Eq + Copy, V: Copy>(
    known: &Mutex<HashMap<K, V>>,
    question: K,
    answer: impl FnOnce() -> V,
) -> V {
    let mut known = known.lock();
    *known.entry(question).or_insert_with(answer)
}

impl Decisions {
    pub fn new(limits: &Limits, backend: BackendNumber) -> Decisions {
        Decisions {
            formed: limits.lease,
            max_ttl_ms: limits.longest().expiry_ms,
            ttl_ms: limits.ttl_ms(backend),
            lease: limits.lease_of(backend),
            spawns: Mutex::default(),
            renewals: Mutex::default(),
        }
    }

    /// What becomes of a spawn whose lease began so long ago.
    pub fn spawned(&self, lease_age_ms: i32) -> Spawned {
        once(&self.spawns, lease_age_ms, || {
            let mut agent = self.agent(CLOCK_MS);
            self.spawn(&mut agent, CLOCK_MS, CLOCK_MS - i64::from(lease_age_ms))
        })
    }

    /// Whether a renewal is asked for under a lease that began so long ago.
    pub fn asks(&self, lease_age_ms: i32) -> bool {
        self.renewed(lease_age_ms, 0, Grant { ttl_ms: self.ttl_ms, age_ms: 0 }).is_some()
    }

    /// The age of the lease that is in force after an answer arrived. The lease had the age `held_ms`, and the renewal was
    /// asked for `asked_ms` ago. None if nothing was asked for under this lease. Deadlines of a longer timeline give a negative age.
    pub fn renewed(&self, held_ms: i32, asked_ms: i32, grant: Grant) -> Option<i32> {
        if asked_ms >= held_ms {
            return None;
        }
        once(&self.renewals, (held_ms, asked_ms, grant), || {
            let ago = |ms: i32| CLOCK_MS - i64::from(ms);
            let mut agent = self.agent(ago(held_ms));
            self.spawn(&mut agent, ago(held_ms), ago(held_ms));
            let asked = agent.step(Input::Tick, ago(asked_ms)).into_iter().any(|effect| {
                matches!(effect, Effect::Send(message) if matches!(*message, MessageFromDrone::RenewKeys(_)))
            });
            if !asked {
                return None;
            }
            let deadlines = Some(self.formed.or_ttl(grant.ttl_ms).deadlines(ago(grant.age_ms)));
            let key = RenewedKey { backend: BACKEND.to_owned(), deadlines, refused: None };
            let answer = MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys: vec![key] });
            let effects = agent.step(message(answer), CLOCK_MS);
            Some(self.in_force(&effects).unwrap_or(held_ms))
        })
    }

    /// An agent that has started at this moment, with a session.
    fn agent(&self, now: i64) -> Agent {
        let start = Start {
            clock: DroneClock::with_offset(0),
            incarnation: INCARNATION.to_owned(),
            boot_id: "boot".to_owned(),
            cluster_id: Some(CLUSTER.to_owned()),
            found: Vec::new(),
            guarded: Default::default(),
            seed: 0,
        };
        let (mut agent, _) = Agent::new(start, now);
        let handshake = ControllerHandshake {
            files: false,
            alarms: false,
            closes: false,
            undelivered: false,
            small_saves: false,
            reports: true,
            certificates: false,
            addresses: false,
            version: VersionInfo::current(),
            name: "controller".to_owned(),
            cluster_id: Some(CLUSTER.to_owned()),
            lease: Some(self.formed),
            max_ttl_ms: Some(self.max_ttl_ms),
            resumed: false,
            parts: false,
            conditions: false,
        };
        agent.step(Input::Connected { session: SESSION, handshake }, now);
        agent
    }

    /// Gives an agent a spawn whose lease began at `from`.
    fn spawn(&self, agent: &mut Agent, now: i64, from: i64) -> Spawned {
        let options = RunOptions { lease: self.ttl_ms.map(|_| self.lease), ..RunOptions::default() };
        let executable = options.with(serde_json::from_str(EXECUTABLE).unwrap_or_default());
        let action = Action::Spawn {
            executable,
            key: AcquiredKey {
                key: KeyConfig { name: KEY.to_owned(), ..KeyConfig::default() },
                deadlines: self.lease.deadlines(from),
                token: 1,
            },
            static_token: None,
            incarnation: Some(INCARNATION.to_owned()),
        };
        let action = ActionMessage {
            action_id: "ak-1-0".to_owned(),
            backend_id: BACKEND.to_owned(),
            drone_id: 1,
            action,
            idle_as_of: None,
            scheduled_token: None,
        };
        let effects = agent.step(message(MessageToDrone::Action(action)), now);
        let is_durable = effects.iter().any(|effect| matches!(effect, Effect::Create(_)));
        if !is_durable {
            let reports = effects.iter().any(|effect| {
                matches!(effect, Effect::Send(message) if matches!(**message, MessageFromDrone::BackendEvent(_)))
            });
            return if reports { Spawned::Refused } else { Spawned::Ignored };
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 20_000));
        let effects = agent.step(Input::Created { backend: BACKEND.to_owned(), result: Ok(address) }, now);
        self.in_force(&effects).map_or(Spawned::Ignored, |lease_age_ms| Spawned::Runs { lease_age_ms })
    }

    /// The age of the lease whose deadlines the guard is given.
    fn in_force(&self, effects: &[Effect]) -> Option<i32> {
        let hard_terminate_at = effects.iter().rev().find_map(|effect| match effect {
            Effect::Start { desired, .. } | Effect::SetDesired { desired, .. } => {
                Some(desired.deadlines.hard_terminate_at)
            }
            _ => None,
        })?;
        let from = hard_terminate_at.saturating_sub_unsigned(self.lease.hard_terminate_ms);
        i32::try_from(CLOCK_MS - from).ok()
    }
}

fn message(message: MessageToDrone) -> Input {
    Input::Message { session: SESSION, message: Box::new(message) }
}
