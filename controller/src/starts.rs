//! Starting templates, and the leader's loop that does so for kept keys.
//!
//! Nothing here decides who holds a key. A start is only a proposal, which `apply` checks again, so one from a deposed leader or a
//! stale replica does no harm.

use crate::app::App;
use crate::drones::schedule::DroneList;
use crate::error::Failure;
use crate::reporting::metrics::HolderKind;
use crate::secrets::ids;
use futures::future::join_all;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_core::command::{Command, Start, Starter};
use holdfast_core::kv::{ReadState, StateError};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{KeyRecord, Template};
use holdfast_core::view::View;
use holdfast_raft_store::Answer;
use rand::Rng;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// Time between two rounds in which the leader starts kept keys.
pub const ROUND: Duration = Duration::from_millis(100);
/// Most starts of one round. They take at most half of the lane that they share with connects.
const STARTS_PER_ROUND_MAX: usize = 128;
/// Most starts in flight at one drone. After a mass failure it must go on renewing its other keys: each that lapsed would be one
/// more to start.
const STARTS_PER_DRONE_MAX: usize = 16;
/// A start is in flight until its program runs, but no longer than this, so that slow image pulls block no other template.
const IN_FLIGHT_MS_MAX: u64 = 3_000;

/// A kept key that the leader starts now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueStart {
    pub key: KeyConfig,
    pub template: String,
    pub candidates: Vec<i32>,
}

/// The command, with fresh random parts.
pub fn command(key: KeyConfig, template: String, by: Starter, candidates: Vec<i32>) -> Command {
    let (backend_id, secret_token) = (ids::backend_id(), ids::secret());
    Command::Start(Box::new(Start { key, template, by, backend_id, secret_token, candidates }))
}

/// Proposes a start that no connect waits for.
pub async fn propose(app: &App, command: Command) -> Result<Answer, Failure> {
    let answer = app.propose(command, None).await?;
    if matches!(answer.outcome, Outcome::Acquired(_) | Outcome::HeldFor { is_new: true, .. }) {
        app.metrics.acquired(HolderKind::Backend);
    }
    Ok(answer)
}

/// Drones to propose for a template; none while no key can be acquired. `presence` is the cluster time, and which drones have
/// closed their sockets.
pub fn candidates<R: ReadState>(
    view: &View<R>,
    drones: &DroneList,
    template: &Template,
    presence: (u64, impl Fn(i32) -> bool),
    rng: &mut impl Rng,
) -> Result<Vec<i32>, StateError> {
    if view.quarantine_left_ms(presence.0)?.is_some() || view.checksums()?.split.is_some() {
        return Ok(Vec::new());
    }
    let own_ttl_ms = view.cluster()?.and_then(|cluster| cluster.own_ttl_ms(template.ttl_ms));
    Ok(drones.having(&template.labels, own_ttl_ms).pick_present(
        &template.cluster,
        &template.pool,
        None,
        presence,
        rng,
    ))
}

/// The number of starts in flight at each drone. Only their keys are left in `started`.
fn in_flight<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    started: &mut Vec<KeyConfig>,
) -> Result<BTreeMap<i32, usize>, StateError> {
    let mut load = BTreeMap::new();
    for key in std::mem::take(started) {
        if let Some(id) = view.key(&key.namespace, &key.name)?.as_ref().and_then(KeyRecord::backend_id)
            && let Some(backend) = view.backend(id)?
            && backend.state().status() < BackendStatus::Waiting
            && now_ms.saturating_sub(backend.scheduled_at_ms()) < IN_FLIGHT_MS_MAX
        {
            *load.entry(backend.drone.id).or_default() += 1;
            started.push(key);
        }
    }
    Ok(load)
}

/// The starts of one round. Templates take turns at random, so one without a drone, or with many failing keys, blocks no other.
/// `started` carries the keys of recent starts from round to round.
pub fn due_starts<R: ReadState>(
    view: &View<R>,
    drones: &DroneList,
    (now_ms, has_closed): (u64, impl Fn(i32) -> bool),
    started: &mut Vec<KeyConfig>,
    rng: &mut impl Rng,
) -> Result<Vec<DueStart>, StateError> {
    let (mut starts, mut load) = (Vec::new(), in_flight(view, now_ms, started)?);
    let mut templates = view.awaited_templates()?;
    templates.shuffle(rng);
    for template in templates {
        let Some(record) = view.template(&template)? else { continue };
        let mut pick = || candidates(view, drones, &record.template, (now_ms, &has_closed), rng);
        if pick()?.is_empty() {
            continue;
        }
        for key in view.due_keys(&template, record.version, now_ms, STARTS_PER_ROUND_MAX - starts.len())? {
            let mut candidates = pick()?;
            candidates.retain(|drone| {
                let load = load.entry(*drone).or_default();
                *load += 1;
                *load <= STARTS_PER_DRONE_MAX
            });
            if candidates.is_empty() {
                continue;
            }
            started.push(key.clone());
            starts.push(DueStart { key, template: template.clone(), candidates });
        }
    }
    Ok(starts)
}

/// Starts kept keys while this controller leads.
pub async fn keep_keys(app: App) {
    let mut rounds = tokio::time::interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut leader, mut started) = (app.store.leader(), Vec::new());
    while leader
        .wait_for(|leader| leader.as_ref().is_some_and(|leader| leader.id == app.store.id()))
        .await
        .is_ok()
    {
        started = round(&app, started).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "kept keys cannot be started");
            Vec::new()
        });
        rounds.tick().await;
    }
}

async fn round(app: &App, mut started: Vec<KeyConfig>) -> Result<Vec<KeyConfig>, StateError> {
    let local = app.store.local();
    if local.view.template_counts()?.due_starts == 0 {
        return Ok(started);
    }
    let drones = app.drones.get(|| (app.store.local().view, local.now_ms)).await?;
    let closed = app.closed_sessions.clone();
    let due = tokio::task::spawn_blocking(move || {
        due_starts(
            &local.view,
            &drones,
            (local.now_ms, |id| closed.contains(id)),
            &mut started,
            &mut rand::rng(),
        )
        .map(|due| (due, started))
    });
    let (due, started) = due.await.map_err(|error| StateError::Read(error.to_string()))??;
    // A key that is not started stays due.
    join_all(
        due.into_iter()
            .map(|due| propose(app, command(due.key, due.template, Starter::Leader, due.candidates))),
    )
    .await;
    Ok(started)
}
