//! Starts keys from templates, and runs the leader's loop that starts the keys to be kept running.
//!
//! Nothing here decides who holds a key. A start is only a proposal, which `apply` checks again, so one from a deposed leader or a
//! stale replica does no harm.

pub mod alarms;
mod namespace_turns;
pub mod unsaved_alarms;

use crate::app::App;
use crate::blocking::read_state;
use crate::drones::kept_files::KeptFiles;
use crate::drones::schedule::{DroneList, DronePresence, WantedStart};
use crate::drones::shortage::Shortage;
use crate::error::Failure;
use crate::reporting::metrics::HolderKind;
use crate::secrets::ids;
use futures::future::join_all;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_raft_store::Answer;
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::{BackendReads, Workload};
use holdfast_state::entry::Outcome;
use holdfast_state::files::CodeReads;
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::Command;
use holdfast_state::starts::{NeedReads, Start, Starter, VersionChoiceReads};
use holdfast_state::templates::{Template, TemplateReads, TemplateRecord, VersionReads};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use namespace_turns::{DueRange, NamespaceTurns};
use rand::RngExt;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use unsaved_alarms::keep_settling;

pub const START_INTERVAL: Duration = Duration::from_millis(100);
/// The start loop's interval while keys with due alarms are held back by the limit on starts in flight. It is
/// short, or even a fast drone would get only [`STARTS_PER_DRONE_MAX`] starts per [`START_INTERVAL`].
const HURRIED_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum starts per pass of the leader's loop. This leaves half of the proposal queue to clients' connects.
const STARTS_PER_PASS_MAX: usize = 128;
/// Maximum starts in flight per drone, so that it can keep renewing its other keys after a mass failure.
const STARTS_PER_DRONE_MAX: usize = 16;
/// Limits a namespace's starts in flight at one drone, so that one tenant cannot take every slot.
const STARTS_PER_NAMESPACE_MAX: usize = 12;
/// The longest that a start counts as in flight, so that slow image pulls do not block other starts.
const IN_FLIGHT_MS_MAX: u64 = 3_000;

/// A start from a template, with the drones to propose for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedStart {
    pub key: KeyConfig,
    pub template: String,
    pub candidates: Vec<DroneId>,
    pub memory_bytes: u64,
    pub trial_version: Option<u64>,
    /// The reason why `candidates` is empty, if it is.
    pub shortage: Option<Shortage>,
}

impl PlacedStart {
    pub fn with_ids(self, by: Starter, backend_id: String, secret_token: String) -> Command {
        let Self { key, template, candidates, memory_bytes, trial_version, .. } = self;
        let start =
            Start { key, template, by, backend_id, secret_token, candidates, memory_bytes, trial_version };
        Command::Start(Box::new(start))
    }

    pub fn command(self, by: Starter) -> Command {
        self.with_ids(by, ids::backend_id(), ids::secret())
    }
}

/// Proposes a command to start a key in the background, with no client's connect request waiting for it.
pub async fn propose(app: &App, command: Command) -> Result<Answer, Failure> {
    let answer = app.propose(command, None).await?;
    if matches!(answer.outcome, Outcome::Acquired(_) | Outcome::HeldFor { is_new: true, .. }) {
        app.metrics.acquired(HolderKind::Backend);
    }
    Ok(answer)
}

/// Returns true if no key can be acquired: just after a restore, while replicas' checksums differ, or because
/// a restored cluster has replaced this one.
pub fn are_frozen<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<bool, StateError> {
    Ok(view.quarantine_left_ms(now_ms)?.is_some()
        || view.checksums()?.split.is_some()
        || view.successors()?.superseded_by.is_some())
}

/// Chooses the version and the drones for starts from templates.
pub struct Placer<'a, R: ReadState, F> {
    pub view: &'a View<R>,
    pub drones: &'a DroneList,
    pub presence: &'a DronePresence<F>,
    /// If given, only drones whose last heartbeat was recorded in this term are chosen.
    pub own_term: Option<u64>,
    /// Whether a start may wait briefly for the key's files to be saved, so as to move off a crowded drone.
    pub may_wait: bool,
}

impl<R: ReadState, F: Fn(DroneId) -> bool> Placer<'_, R, F> {
    /// Chooses the template version and the drones for starting a free key. Prefers a new version that awaits
    /// its test run (trial), if a drone can run it now, or can once the last holder's files are saved.
    pub fn place(
        &self,
        key: &KeyConfig,
        name: &str,
        current: &TemplateRecord,
        rng: &mut impl RngExt,
    ) -> Result<PlacedStart, StateError> {
        if let Some((version, template)) = self.view.trial_for(key, name)? {
            let placed = self.place_version(key, name, version, &template, rng)?;
            if matches!(placed.shortage, None | Some(Shortage::Files { is_brief: true, .. })) {
                return Ok(PlacedStart { trial_version: Some(version), ..placed });
            }
        }
        let chosen = self.view.version_for(key, name, current, self.presence.now_ms)?;
        self.place_version(key, name, chosen.version, &chosen.template, rng)
    }

    fn place_version(
        &self,
        key: &KeyConfig,
        name: &str,
        version: u64,
        template: &Template,
        rng: &mut impl RngExt,
    ) -> Result<PlacedStart, StateError> {
        let Self { view, drones, presence, own_term, may_wait } = self;
        let Template { cluster, pool, labels, launch, ttl_ms, .. } = template;
        let memory_bytes = launch.memory_bytes();
        let mut need = view.need(key, Workload::Template(name.to_owned()), Some(version), memory_bytes)?;
        need.needs_isolation = launch.needs_isolation();
        need.code_store = view.code_store(launch)?;
        let own_ttl_ms = view.cluster()?.and_then(|cluster| cluster.own_ttl_ms(*ttl_ms));
        let is_kept = view.key_rules(key.as_name())?.operators_keep().is_some();
        let wanted =
            WantedStart { key, cluster, pool, labels, launch, own_ttl_ms, is_kept, may_wait: *may_wait };
        let (candidates, shortage) = match drones.candidates(view, wanted, need, *own_term, presence, rng)? {
            Ok(candidates) => (candidates, None),
            Err(shortage) => (Vec::new(), Some(shortage)),
        };
        Ok(PlacedStart {
            key: key.clone(),
            template: name.to_owned(),
            shortage,
            candidates,
            memory_bytes,
            trial_version: None,
        })
    }
}

/// The namespaces of the starts in flight at each drone.
#[derive(Default)]
struct StartsInFlight(BTreeMap<DroneId, Vec<String>>);

impl StartsInFlight {
    fn add(&mut self, drone: DroneId, namespace: &str) {
        self.0.entry(drone).or_default().push(namespace.to_owned());
    }

    /// Adds a start if the drone is below its limits, and returns whether it was added.
    fn admit(&mut self, drone: DroneId, namespace: &str) -> bool {
        let all = self.0.get(&drone).map_or(&[][..], Vec::as_slice);
        let own = all.iter().filter(|of| *of == namespace).count();
        let has_room = all.len() < STARTS_PER_DRONE_MAX && own < STARTS_PER_NAMESPACE_MAX;
        if has_room {
            self.add(drone, namespace);
        }
        has_room
    }
}

/// Returns the starts that are still in flight, and removes all others from `started`.
fn in_flight<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    started: &mut Vec<KeyConfig>,
) -> Result<StartsInFlight, StateError> {
    let mut load = StartsInFlight::default();
    for key in std::mem::take(started) {
        if let Some(id) = view.key(key.as_name())?.as_ref().and_then(KeyRecord::backend_id)
            && let Some(backend) = view.backend(id)?
            && backend.state().status() < BackendStatus::Waiting
            && now_ms.saturating_sub(backend.scheduled_at_ms()) < IN_FLIGHT_MS_MAX
        {
            load.add(backend.drone.id, &key.namespace);
            started.push(key);
        }
    }
    Ok(load)
}

/// The state that one pass of starts carries over to the next.
#[derive(Debug, Default)]
pub struct StartLoop {
    started: Vec<KeyConfig>,
    /// Per queue and template: where the scan for due keys resumes, and the namespaces' round-robin state.
    cursors: BTreeMap<(StartQueue, String), (Vec<u8>, NamespaceTurns)>,
    is_hurried: bool,
}

/// Returns the starts of one pass. Templates, and each template's namespaces, take turns at random, so that
/// none starves another. Keys that an operator has set to keep running come before keys with due alarms.
pub fn due_starts<R: ReadState>(
    view: &View<R>,
    drones: &DroneList,
    presence: &DronePresence<impl Fn(DroneId) -> bool>,
    StartLoop { started, cursors, is_hurried }: &mut StartLoop,
    rng: &mut impl RngExt,
) -> Result<Vec<PlacedStart>, StateError> {
    let now_ms = presence.now_ms;
    let mut starts = Vec::new();
    let mut load = in_flight(view, now_ms, started)?;
    let mut awaited = Vec::new();
    if !are_frozen(view, now_ms)? {
        for queue in [StartQueue::Kept, StartQueue::Alarms] {
            let mut templates = view.queued_templates(queue)?;
            templates.shuffle(rng);
            awaited.extend(templates.into_iter().map(|template| (queue, template)));
        }
    }
    let placer = Placer { view, drones, presence, own_term: None, may_wait: true };
    let mut last_cursors = std::mem::take(cursors);
    for (queue, template) in awaited {
        let Some(record) = view.template(&template)? else { continue };
        let limit = STARTS_PER_PASS_MAX - starts.len();
        let files = KeptFiles::of(view, &template, &record.template, now_ms)?;
        let of = (queue, template.clone());
        let last = last_cursors.remove(&of).unwrap_or_default();
        let (cursor, turns) = cursors.entry(of).or_insert(last);
        if limit == 0 {
            continue;
        }
        let was_at_front = cursor.is_empty();
        let front = match &files {
            Some(files) => files.next_due(queue, record.version, cursor, limit)?,
            None => view.due_keys(queue, &template, record.version, now_ms, limit)?,
        };
        let is_all = was_at_front && cursor.is_empty() && front.len() < limit;
        let range = DueRange { queue, template: &template, version: record.version, now_ms };
        for key in turns.mix(view, (!is_all).then_some(range), front, limit, rng)? {
            let mut placed = placer.place(&key, &template, &record, rng)?;
            if placed.shortage.is_some() && view.trial(&template)?.is_none() {
                // This template version may not use the key's saved files. Propose the start anyway, so that
                // the state machine makes the key wait for the template's next version.
                if matches!(placed.shortage, Some(Shortage::FilesNotAsked | Shortage::ForeignFiles)) {
                    starts.push(placed);
                    continue;
                }
                // For a template without files, skip its remaining keys: no drone would fit them either.
                if files.is_none() {
                    break;
                }
            }
            placed.candidates.retain(|drone| load.admit(*drone, &key.namespace));
            if !placed.candidates.is_empty() {
                started.push(key);
                starts.push(placed);
            } else if queue == StartQueue::Alarms && placed.shortage.is_none() {
                *is_hurried = true;
            }
        }
    }
    Ok(starts)
}

/// Returns a command for each new template version that passed its test run (trial), to make it current.
pub fn passed_trials<R: ReadState>(view: &View<R>) -> Result<Vec<Command>, StateError> {
    let mut passed = Vec::new();
    for (name, trial) in view.trials()? {
        if view.has_passed(&trial)? {
            passed.push(Command::EndTrial { name, version: trial.version, releases: true });
        }
    }
    Ok(passed)
}

/// While this controller leads: handles alarms, starts keys to be kept running, and ends version trials.
pub async fn run_start_loop(app: App) {
    tokio::join!(keep_starting(app.clone()), keep_settling(app));
}

async fn keep_starting(app: App) {
    let mut passes = tokio::time::interval(START_INTERVAL);
    passes.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut carried = StartLoop::default();
    while app.until_leader().await {
        alarms::ring(&app).await;
        let ended = tokio::select! {
            ended = start_pass(&app, carried) => ended,
            never = keep_ringing(&app) => match never {},
        };
        carried = ended.unwrap_or_else(|error| {
            tracing::warn!(%error, "kept keys cannot be started");
            StartLoop::default()
        });
        if std::mem::take(&mut carried.is_hurried) {
            passes.reset_after(HURRIED_INTERVAL);
        }
        passes.tick().await;
    }
}

/// Keeps firing due alarms while the loop starts keys, since starts can queue behind connects for seconds.
async fn keep_ringing(app: &App) -> ! {
    loop {
        tokio::time::sleep(START_INTERVAL).await;
        alarms::ring(app).await;
    }
}

async fn start_pass(app: &App, mut carried: StartLoop) -> Result<StartLoop, StateError> {
    let local = app.store.local();
    // Make each template version that passed its test run current. The next pass retries any failure.
    join_all(passed_trials(&local.view)?.into_iter().map(|release| propose(app, release))).await;
    if local.view.template_counts()?.due_starts == 0
        && (local.view.alarm_counts()?.rung == 0
            || local.view.queued_templates(StartQueue::Alarms)?.is_empty())
    {
        return Ok(carried);
    }
    let drones = app.drone_list().await?;
    let closed = app.closed_sessions.clone();
    let due = read_state(move || {
        let presence = DronePresence { now_ms: local.now_ms, has_closed: |id| closed.contains(id) };
        due_starts(&local.view, &drones, &presence, &mut carried, &mut rand::rng()).map(|due| (due, carried))
    });
    let (due, carried) = due.await?;
    // Ignore failures, since a key that was not started stays due.
    join_all(due.into_iter().map(|due| propose(app, due.command(Starter::Leader)))).await;
    Ok(carried)
}
