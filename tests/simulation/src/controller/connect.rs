//! A client's connect, as in `controller/src/connect/mod.rs`: it finds the backend of a key, or acquires the
//! key for a new one.

use super::{Controller, launch, propose, read};
use crate::dice::Dice;
use crate::invariants::{Choice, observe};
use crate::runtime::{SimInstant, SimRuntime, random};
use crate::world::FILES_KEYS;
use holdfast_api::{BackendStatus, KeyConfig, Labels};
use holdfast_controller::simulated::{AsOf, ConnectState, DroneList, step};
use holdfast_keys::KeyReads;
use holdfast_raft_store::ProposeError;
use holdfast_state::backends::{BackendReads, DroneReads, Spawn, Workload};
use holdfast_state::entry::{Holder, Outcome, Refusal, catch_refusal};
use holdfast_state::log::Command;
use holdfast_state::starts::{Acquire, NeedReads, StartFilesReads, Wanted};
use holdfast_types::files::FilesConfig;
use holdfast_types::{DroneId, KeyName};
use openraft::async_runtime::{AsyncRuntime, Instant};
use std::time::Duration;

/// How long a proposal or a read may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often a connect looks whether a key that it waits for is free.
const WAIT_POLL: Duration = Duration::from_millis(500);
/// How often other drones are proposed after `apply` has refused all that were proposed.
const NO_DRONE_TRIES_MAX: u32 = 2;
/// The log index that a connection token would name. The simulation issues none.
const NO_INDEX: u64 = 0;

/// A request.
#[derive(Debug, Clone)]
pub struct Connect {
    pub key: String,
    pub tag: String,
    pub cluster: String,
    /// How long to wait for a key whose backend is ending.
    pub wait: Duration,
    /// The new backend ends after this time, in cluster time.
    pub lifetime_limit_seconds: Option<u32>,
    pub ttl_ms: Option<u64>,
    /// Its memory limit; 0 without one.
    pub memory_bytes: u64,
    /// See [`crate::Options::ranks_drones`].
    pub ranks_drones: bool,
}

impl Connect {
    fn key_config(&self) -> KeyConfig {
        KeyConfig { name: self.key.clone(), namespace: String::new(), tag: self.tag.clone() }
    }

    fn files(&self) -> Option<FilesConfig> {
        FILES_KEYS
            .contains(&self.key.as_str())
            .then(|| FilesConfig::default().with_home(true).with_every_seconds(1))
    }

    /// The program and the memory limit that a command names.
    fn workload(&self) -> (String, u64) {
        ("backend".to_owned(), self.memory_bytes)
    }
}

/// The answer to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Connected {
    Acquired {
        backend: String,
        token: u64,
    },
    Found {
        backend: String,
        token: u64,
        is_ready: bool,
    },
    /// Nothing was done, for this reason.
    Refused(String),
    /// Something may have been done.
    Unknown,
}

pub(super) fn backend_id() -> String {
    format!("ba-{:012x}", random() >> 16)
}

/// Handles a request at this controller.
pub async fn connect(controller: &Controller, request: &Connect) -> Connected {
    let until = SimInstant::now() + request.wait;
    loop {
        match round(controller, request).await {
            Ok(ConnectState::Done { holder, spawned: true, .. }) => {
                return Connected::Acquired { backend: holder.backend_id, token: holder.token.0 };
            }
            Ok(ConnectState::Done { holder, .. }) => {
                let is_ready = holder.state.status() == BackendStatus::Ready;
                return Connected::Found { backend: holder.backend_id, token: holder.token.0, is_ready };
            }
            Ok(ConnectState::Leaving(_)) if SimInstant::now() < until => SimRuntime::sleep(WAIT_POLL).await,
            Ok(ConnectState::Leaving(_)) => return Connected::Refused("the key is still held".to_owned()),
            Err(answer) => return answer,
        }
    }
}

fn refused(why: impl ToString) -> Connected {
    Connected::Refused(why.to_string())
}

async fn round(controller: &Controller, request: &Connect) -> Result<ConnectState, Connected> {
    let now_ms = controller.now_ms();
    let held = controller
        .state
        .read(|view| view.key(KeyName { namespace: "", name: &request.key }).expect("the state can be read"));
    if held.is_some_and(|key| key.expires_at_ms > now_ms)
        && let Some(step) = look(controller, request).await?.0
    {
        return Ok(step);
    }
    acquire(controller, request).await
}

/// Reads who holds the key, linearizably. Also returns cluster time and term of the read.
async fn look(
    controller: &Controller,
    request: &Connect,
) -> Result<(Option<ConnectState>, u64, u64), Connected> {
    let at = read(controller, DEADLINE).await.ok_or_else(|| refused("no leader confirmed the read"))?;
    let key = request.key_config();
    let found = controller.state.read(|view| catch_refusal(view.find_backend(&key, None, at.now_ms)));
    let found = found.expect("the state can be read");
    let found = found.map_err(|refusal| refused(format!("{refusal:?}")))?;
    let step = found.map(|found| step(found, AsOf { now_ms: at.now_ms, index: NO_INDEX }, false));
    Ok((step, at.now_ms, at.term))
}

/// Unlike production it also picks drones that have just fallen silent, which searches better for broken safety.
fn pick(controller: &Controller, request: &Connect, now_ms: u64, term: Option<u64>) -> Vec<DroneId> {
    let drones = controller.state.read(|view| DroneList::read(view, now_ms).expect("the state can be read"));
    let cluster = controller.state.read(|view| view.cluster().expect("the state can be read"));
    let own_ttl_ms = cluster.and_then(|cluster| cluster.own_ttl_ms(request.ttl_ms));
    let key = request.key_config();
    let labels = Labels::new();
    let (program, memory_bytes) = request.workload();
    let need = controller.state.read(|view| view.need(&key, Workload::Program(program), None, memory_bytes));
    let mut need = need.expect("the state can be read");
    let refusal = controller.state.read(|view| {
        let Some(demand) = view.demand()? else { return Ok(None) };
        let demand = &demand.with_own_ttl(own_ttl_ms);
        let files = request.files();
        let wanted =
            Wanted { cluster: &request.cluster, pool: "", labels: &labels, files: files.as_ref(), demand };
        view.add_files_need(&key, &mut need, wanted, now_ms)
    });
    if refusal.expect("the state can be read").is_some() {
        return Vec::new();
    }
    let suitable = drones.having(&labels, own_ttl_ms);
    let suitable = if request.ranks_drones { suitable.needing(&need, false) } else { suitable };
    let candidates = suitable.pick(&request.cluster, "", term, &mut Dice::new(random()));
    controller.state.read(|view| {
        let choice = Choice { rows: view.0, key: &key, own_ttl_ms, now_ms, own_term: term };
        observe(|it| it.drones_chosen(&choice, &candidates));
    });
    candidates
}

async fn acquire(controller: &Controller, request: &Connect) -> Result<ConnectState, Connected> {
    let mut candidates = pick(controller, request, controller.now_ms(), None);
    let mut no_drone_tries = 0;
    loop {
        if candidates.is_empty() {
            let (step, now_ms, term) = look(controller, request).await?;
            if let Some(step) = step {
                return Ok(step);
            }
            candidates = pick(controller, request, now_ms, Some(term));
            if candidates.is_empty() {
                return Err(refused(Refusal::NoDrone));
            }
        }
        let backend = backend_id();
        let command = command(request, backend.clone(), candidates.clone());
        match propose(controller, command, DEADLINE).await {
            Ok(answer) => match answer.outcome {
                Outcome::Acquired(holder) | Outcome::HeldFor { holder, is_new: true, .. } => {
                    observe(|it| {
                        let done = it.unknown_is_unknown.answered(&holder.backend_id);
                        it.check("unknown_is_unknown", done);
                    });
                    return Ok(done(holder, true, answer.cluster_time_ms));
                }
                Outcome::Found(holder) | Outcome::HeldFor { holder, .. } => {
                    return Ok(done(holder, false, answer.cluster_time_ms));
                }
                Outcome::Leaving(holder) => return Ok(ConnectState::Leaving(Box::new(holder))),
                Outcome::Refused(Refusal::NoDrone) if no_drone_tries < NO_DRONE_TRIES_MAX => {
                    no_drone_tries += 1;
                    candidates.clear();
                }
                Outcome::Refused(refusal) => return Err(refused(refusal)),
                other => return Err(refused(format!("unexpected outcome: {other:?}"))),
            },
            Err(ProposeError::OutcomeUnknown(_)) => return Err(Connected::Unknown),
            Err(error) => {
                observe(|it| {
                    let refused = it.unknown_is_unknown.refused(&backend);
                    it.check("unknown_is_unknown", refused);
                });
                return Err(refused(error));
            }
        }
    }
}

/// Clients do not look at the ttl: `keeps_its_timeline` checks it in the outcome.
fn done(holder: Holder, spawned: bool, now_ms: u64) -> ConnectState {
    ConnectState::Done {
        holder: Box::new(holder),
        spawned,
        own_ttl_ms: None,
        as_of: AsOf { now_ms, index: NO_INDEX },
        replayed: false,
    }
}

fn command(request: &Connect, backend_id: String, candidates: Vec<DroneId>) -> Command {
    let (program, memory_bytes) = request.workload();
    Command::Acquire(Box::new(Acquire {
        key: request.key_config(),
        ttl_ms: request.ttl_ms,
        spawn: Some(Spawn {
            backend_id,
            id_supplied: false,
            cluster: request.cluster.clone(),
            pool: String::new(),
            labels: Labels::new(),
            candidates,
            launch: launch(request.files()),
            lifetime_limit_seconds: request.lifetime_limit_seconds,
            max_idle_seconds: None,
            static_token: None,
            secret_token: String::new(),
            program,
            memory_bytes,
            ..Spawn::default()
        }),
        ..Acquire::default()
    }))
}
