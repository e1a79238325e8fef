//! `POST /ctrl/connect`: acquires a key and starts its backend, or finds the backend that holds it.
//!
//! ```text
//!             held here? ──yes──▶ linearizable read ──a backend──▶ answer (no log entry)
//!   request ──┤                        │  └─other tag, or a program──▶ KeyHeld
//!             └─free──▶ propose Acquire ◀─free─┘
//!                          │   └──Acquired / Found──▶ answer
//!                          └──Leaving──▶ wait until the key is freed, then begin again
//! ```
//!
//! The local state may be stale, so it only chooses between reading and proposing. Every response comes from
//! a proposal's outcome or a linearizable read.

mod files;
mod held;
mod idle;
mod leaving;
mod placement;
mod template;
mod visitor;

pub use held::SharedRead;
pub use template::issue_key_url;
pub use visitor::check_user;

use crate::app::{App, Consistency};
use crate::drones::schedule::TimedView;
use crate::drones::shortage::Shortage;
use crate::error::{Failure, Outage};
use crate::files::settings::check_patterns;
use crate::http::responses::Replayable;
use crate::secrets::ids;
use crate::settings::shared_settings::connect_origin;
use crate::wakeups::Topic;
use held::FoundBackend;
use holdfast_api::defaults::choose_home;
use holdfast_api::files::FilesConfig;
use holdfast_api::http::{ConnectRequest, ConnectResponse, Permission, RunOptions, SpawnConfig};
use holdfast_api::limits::DRONE_MESSAGE_BYTES_MAX;
use holdfast_api::{ApiErrorKind, BackendState, KeyConfig};
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{BackendReads, Launch, acquisition_of};
use holdfast_state::entry::{Acquisition, Holder, Idempotency, IdempotencyRecord, Refusal};
use holdfast_state::log::ReplayReads;
use holdfast_state::starts::{StartDecision, StartReads, Starter};
use leaving::LeavingBackend;
use placement::Placement;
use serde::Serialize;
use serde_json::Value;
use std::mem::take;
use std::sync::OnceLock;
use std::time::Duration;
use template::PlannedTemplate;
use tokio::time::Instant;
use visitor::{Issued, Visitor};

/// Maximum size of an executable as re-serialized JSON, which can grow: `1e15` becomes `1000000000000000.0`.
const EXECUTABLE_BYTES_MAX: usize = 256 * 1024;
/// Upper bound on a spawn message without its executable. The other fields take a few KiB.
const SPAWN_EXTRA_BYTES_MAX: usize = 32 * 1024;
/// Maximum JSON nesting of an executable. Parsers stop at 127, and the spawn message adds some levels.
const EXECUTABLE_DEPTH_MAX: usize = 100;
const _: () = assert!(EXECUTABLE_BYTES_MAX + SPAWN_EXTRA_BYTES_MAX < DRONE_MESSAGE_BYTES_MAX);
/// Maximum retries after a generated backend id collides with an existing id.
const ID_TRIES_MAX: u32 = 3;

/// A validated connect request, with defaults filled in.
#[derive(Debug)]
struct Plan {
    key: KeyConfig,
    key_is_generated: bool,
    /// Whether the caller is limited to one namespace. If so, no other may use the new backend's subdomain.
    is_confined: bool,
    /// Whether the connect is part of a batch, where it returns [`Failure::would_wait`] instead of waiting.
    is_in_batch: bool,
    spawn: Option<PlannedSpawn>,
    template: Option<PlannedTemplate>,
    key_url_ttl_ms: Option<u64>,
    /// The ttl of a newly acquired key, or `None` for the cluster's default.
    own_ttl_ms: Option<u64>,
    visitor: Visitor,
    wait: Duration,
    received_at: Instant,
}

#[derive(Debug)]
pub struct PlannedSpawn {
    pub config: SpawnConfig,
    pub cluster: String,
    options: RunOptions,
    /// The executable and options for the drone. Built lazily: a connect to a held key does not need them.
    launch: OnceLock<Launch>,
}

impl PlannedSpawn {
    pub fn new(
        mut config: SpawnConfig,
        default_cluster: Option<&str>,
        request_id: Option<&str>,
    ) -> Result<Self, Failure> {
        let cluster =
            config.cluster.clone().or_else(|| default_cluster.map(str::to_owned)).ok_or_else(|| {
                Failure::new(
                    ApiErrorKind::NoClusterProvided,
                    "spawn_config.cluster is missing, and this controller has no --default-cluster",
                )
            })?;
        choose_home(&mut config);
        config.files.iter().try_for_each(|files| check_patterns(&files.exclude))?;
        let options = RunOptions { request_id: request_id.map(str::to_owned), ..config.run_options() };
        check_executable(&config.executable)?;
        Ok(Self { config, cluster, options, launch: OnceLock::new() })
    }

    pub fn launch(&self) -> &Launch {
        self.launch.get_or_init(|| Launch::new(self.config.executable.clone(), self.options.clone()))
    }
}

impl Plan {
    fn new(
        request: ConnectRequest,
        default_cluster: Option<&str>,
        request_id: Option<&str>,
    ) -> Result<Self, Failure> {
        request.check()?;
        let wait = Duration::from_millis(request.capped_wait_ms());
        let visitor = Visitor {
            user: request.user,
            auth: request.auth,
            token_ttl_ms: request.token_ttl_ms,
            issuer: None,
        };
        visitor.check()?;
        if request.template.is_some() && request.spawn_config.is_some() {
            return Err(Failure::invalid("template", "cannot be given together with spawn_config"));
        }
        if request.spawn_config.as_ref().is_some_and(|config| config.use_static_token) {
            visitor.check_static()?;
        }
        if request.spawn_config.as_ref().is_some_and(|config| config.allow.contains(&Permission::Alarm)) {
            let problem = "can have `alarm` only in a template, from which the alarm starts the key";
            return Err(Failure::invalid("spawn_config.allow", problem));
        }
        if request.spawn_config.as_ref().is_some_and(|config| config.egress.is_some()) {
            let problem = "can be set only in a template, which an administrator stores";
            return Err(Failure::invalid("spawn_config.egress", problem));
        }
        let spawn = request.spawn_config.map(|config| PlannedSpawn::new(config, default_cluster, request_id));
        let key_is_generated = request.key.is_none();
        Ok(Self {
            key: request.key.unwrap_or_else(|| KeyConfig { name: ids::key_name(), ..KeyConfig::default() }),
            key_is_generated,
            is_confined: false,
            is_in_batch: false,
            spawn: spawn.transpose()?,
            template: None,
            key_url_ttl_ms: request.key_url_ttl_ms,
            own_ttl_ms: None,
            visitor,
            wait,
            received_at: Instant::now(),
        })
    }

    /// Adds the caller's restrictions to the plan, and the ttl that the cluster grants.
    async fn complete(&mut self, app: &App, requester: &Requester<'_>) -> Result<(), Failure> {
        self.visitor.issuer = requester.issuer.map(str::to_owned);
        if self.key_is_generated {
            requester.confined_to.unwrap_or_default().clone_into(&mut self.key.namespace);
        }
        self.is_confined = requester.confined_to.is_some();
        self.is_in_batch = requester.batch.is_some();
        if let Some(ttl_ms) = self.spawn.as_ref().and_then(|spawn| spawn.config.ttl_ms) {
            self.own_ttl_ms = app.cluster_for(Some(ttl_ms)).await?.own_ttl_ms(Some(ttl_ms));
        }
        Ok(())
    }

    fn check_may_wait(&self) -> Result<(), Failure> {
        if self.is_in_batch { Err(Failure::would_wait()) } else { Ok(()) }
    }

    fn topic(&self) -> Topic {
        Topic::key(self.key.as_name())
    }

    fn may_have_files(&self) -> bool {
        let of_template = self.template.as_ref().map(|from| from.record.template.launch.options());
        let options = self.spawn.as_ref().map(|spawn| &spawn.options).or(of_template);
        options.is_some_and(|options| options.files.is_some())
    }

    fn starter(&self) -> Starter {
        Starter::Connect { is_generated: self.key_is_generated }
    }

    fn read_template(&mut self, app: &App, point: ReadPoint, name: String) -> Result<ReadPoint, Failure> {
        let template = PlannedTemplate::read(app, &point, name, &self.key)?;
        self.key_url_ttl_ms.map_or(Ok(()), |ttl_ms| template.check(&self.key, &self.visitor, ttl_ms))?;
        self.template = Some(template);
        Ok(point)
    }

    /// Returns the recorded result of an earlier request with the same `Idempotency-Key`.
    fn recorded(
        &self,
        point: &ReadPoint,
        idempotency: &Idempotency,
    ) -> Result<Option<IdempotencyRecord>, Failure> {
        let view = &point.view;
        let command = self.acquire(Placement::default());
        Ok(view.recorded(&command, idempotency, view.format_level()?)?.1)
    }
}

/// Rejects an executable that is too large or too deeply nested for a drone to parse.
fn check_executable(executable: &Value) -> Result<(), Failure> {
    const FIELD: &str = "spawn_config.executable";
    if is_deeper(executable, EXECUTABLE_DEPTH_MAX) {
        return Err(Failure::invalid(FIELD, format!("has more than {EXECUTABLE_DEPTH_MAX} levels")));
    }
    check_json_bytes(FIELD, executable, EXECUTABLE_BYTES_MAX)
}

fn check_json_bytes(field: &'static str, value: &impl Serialize, bytes_max: usize) -> Result<(), Failure> {
    let bytes = serde_json::to_vec(value).map_or(usize::MAX, |json| json.len());
    if bytes > bytes_max {
        let problem = format!("is {bytes} bytes of JSON, at most {bytes_max} are allowed");
        return Err(Failure::invalid(field, problem));
    }
    Ok(())
}

/// Returns true if `value` is nested deeper than `levels`, which also bounds the recursion.
fn is_deeper(value: &Value, levels: usize) -> bool {
    let inner = |value: &Value| is_deeper(value, levels - 1);
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(inner),
        Value::Object(fields) => levels == 0 || fields.values().any(inner),
        _ => false,
    }
}

/// The time and log index at which a connect was decided. A revocation at a later index voids its token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AsOf {
    pub now_ms: u64,
    pub index: u64,
}

impl AsOf {
    fn read_at(point: &ReadPoint) -> Self {
        Self { now_ms: point.now_ms, index: point.applied }
    }
}

/// The state of a connect after it has read the key or proposed to acquire it.
#[derive(Debug, PartialEq, Eq)]
pub enum ConnectState {
    Done {
        holder: Box<Holder>,
        spawned: bool,
        /// The key's ttl, or `None` for the cluster's default.
        own_ttl_ms: Option<u64>,
        as_of: AsOf,
        replayed: bool,
    },
    /// The key's backend is ending. The key may be free soon.
    Leaving(Box<Holder>),
}

/// Converts the result of a proposal or a read into the connect's next state.
pub fn step(acquisition: Acquisition, as_of: AsOf, replayed: bool) -> ConnectState {
    match acquisition {
        Acquisition::Held { holder, is_new, own_ttl_ms } => {
            ConnectState::Done { holder, spawned: is_new, own_ttl_ms, as_of, replayed }
        }
        Acquisition::Leaving(holder) => ConnectState::Leaving(holder),
    }
}

/// Decides the connect from the state at `point`. Returns `None` if the key can be acquired.
fn decide(plan: &Plan, point: &ReadPoint) -> Result<Option<ConnectState>, Failure> {
    let found = match &plan.template {
        None => point.view.find_backend(&plan.key, None, point.now_ms)?,
        Some(template) => {
            match point.view.start_decision(&plan.key, &template.name, &plan.starter(), point.now_ms)? {
                StartDecision::Held(found) => Some(found),
                StartDecision::Free(_) => None,
            }
        }
    };
    Ok(found.map(|found| step(found, AsOf::read_at(point), false)))
}

pub struct Requester<'a> {
    /// The only namespace that the caller may use, if any. A generated key is created in it.
    pub confined_to: Option<&'a str>,
    /// The digest of the caller's access token.
    pub issuer: Option<&'a str>,
    pub batch: Option<&'a SharedRead>,
}

pub async fn connect(
    app: &App,
    request: ConnectRequest,
    requester: Requester<'_>,
    idempotency: Option<Idempotency>,
    request_id: Option<&str>,
) -> Result<Replayable<ConnectResponse>, Failure> {
    let template_name = request.template.clone();
    let mut plan = Plan::new(request, app.settings.default_cluster.as_deref(), request_id)?;
    plan.complete(app, &requester).await?;
    let mut connect = Connect {
        app,
        template_name,
        idempotency,
        batch: requester.batch,
        deadline: Instant::now() + plan.wait,
        may_restart_idle: !plan.key_is_generated,
        leaving: None,
        plan,
    };
    loop {
        match connect.find_or_acquire().await? {
            Some((ConnectState::Done { holder, spawned, own_ttl_ms, as_of, replayed }, files)) => {
                let body = connect.response(holder, spawned, own_ttl_ms, as_of).await?;
                return Ok(Replayable { body: ConnectResponse { files, ..body }, replayed });
            }
            Some((ConnectState::Leaving(holder), _)) => connect.wait_for_release(holder).await?,
            None => {}
        }
    }
}

struct Connect<'a> {
    app: &'a App,
    plan: Plan,
    template_name: Option<String>,
    idempotency: Option<Idempotency>,
    /// The batch's shared read. Only the first attempt may use it, since later ones need fresh state.
    batch: Option<&'a SharedRead>,
    deadline: Instant,
    /// Whether this connect may still reset its backend's idle timer, which it does at most once.
    may_restart_idle: bool,
    leaving: Option<LeavingBackend>,
}

impl Connect<'_> {
    /// Reads the state linearizably, or returns `None` if the connect should go straight to a Raft proposal.
    async fn read(&mut self) -> Result<Option<ReadPoint>, Failure> {
        let app = self.app;
        let shared = self.batch.take();
        let point = match self.template_name.clone() {
            Some(name) => Some(self.plan.read_template(app, held::read(app, shared).await?, name)?),
            None if self.idempotency.is_none() => held::read_unless_free(app, &self.plan, shared).await?,
            None => None,
        };
        // With an Idempotency-Key, always propose: only `apply` replays an earlier request's result.
        Ok(point.filter(|_| self.idempotency.is_none()))
    }

    /// Returns the key's state and its backend's `files`, or `None` if another attempt is needed.
    async fn find_or_acquire(&mut self) -> Result<Option<(ConnectState, Option<FilesConfig>)>, Failure> {
        let point = self.read().await?;
        let Self { app, ref plan, ref idempotency, deadline, ref mut may_restart_idle, .. } = *self;
        if let Some(point) = &point
            && let Some(FoundBackend { backend_id, mut backend }) = held::find(plan, point)?
        {
            if idle::is_due(plan, &backend, point.now_ms) && take(may_restart_idle) {
                idle::restart(app, plan, backend_id).await?;
                return Ok(None);
            }
            let files = backend.start.as_mut().and_then(|start| start.files.take());
            let state = step(acquisition_of(&backend_id, backend), AsOf::read_at(point), false);
            return Ok(Some((state, files)));
        }
        if let Some(idempotency) = idempotency
            && take(may_restart_idle)
        {
            idle::restart_before_proposal(app, plan, idempotency).await?;
        }
        match Box::pin(acquire(app, plan, point, idempotency.as_ref(), deadline)).await {
            Err(Failure { files: Some(Outage::Brief), .. }) if Instant::now() < deadline => {
                plan.check_may_wait()?;
                Box::pin(files::wait(app, plan, deadline)).await.map(|()| None)
            }
            acquired => acquired.map(Some),
        }
    }

    /// Waits for the terminating backend `holder` to release the key. The first call for a backend only
    /// subscribes to changes and returns, so that the caller rereads the key and misses no change.
    async fn wait_for_release(&mut self, holder: Box<Holder>) -> Result<(), Failure> {
        if let Some(leaving) = self.leaving.as_mut().filter(|leaving| leaving.id == holder.backend_id) {
            return Box::pin(leaving.wait(self.app, self.deadline, &holder)).await;
        }
        self.plan.check_may_wait()?;
        self.leaving = Some(LeavingBackend::subscribe(self.app, &self.plan, holder.backend_id));
        Ok(())
    }

    /// Builds the response, with a connection token and any requested key URL.
    async fn response(
        &self,
        mut holder: Box<Holder>,
        spawned: bool,
        own_ttl_ms: Option<u64>,
        as_of: AsOf,
    ) -> Result<ConnectResponse, Failure> {
        let Self { app, plan, .. } = self;
        let cluster = app.cluster().await?;
        let issued = plan.visitor.issue_token(&cluster.token_secret, &holder, spawned, as_of)?;
        let as_of = AsOf { index: as_of.index.max(holder.token.index()), ..as_of };
        let ttl_ms = own_ttl_ms.unwrap_or(cluster.lease.expiry_ms);
        holder.cluster = app.names.borrow().public_host(holder.cluster);
        let mut body = respond(&app.settings.advertise_url, *holder, spawned, issued, ttl_ms);
        let Some(template) = &plan.template else { return Ok(body) };
        if let Some(ttl_ms) = plan.key_url_ttl_ms {
            let secret = body.secret_token.clone().unwrap_or_default();
            // Use the response's key: a replayed request gets the key that its first attempt generated.
            let url =
                template.key_url(&cluster.token_secret, &body.key, &plan.visitor, secret, ttl_ms, as_of)?;
            body.key_url = Some(url.key_url);
            body.key_url_expires_at = Some(url.expires_at);
        }
        body.template = Some(template.name.clone());
        Ok(body)
    }
}

/// Acquires a key that looked free in the read `point`, or in the local state if `point` is `None`. Also
/// returns the `files` setting of the key's backend.
async fn acquire(
    app: &App,
    plan: &Plan,
    point: Option<ReadPoint>,
    idempotency: Option<&Idempotency>,
    deadline: Instant,
) -> Result<(ConnectState, Option<FilesConfig>), Failure> {
    // Reject before proposing, so that a refused request does not consume its Idempotency-Key.
    if let (Some(idempotency), Err(refusal)) = (idempotency, plan.visitor.check_static())
        && would_record_static(plan, &app.store.local(), idempotency)?
        && would_record_static(plan, &app.read(Consistency::Linearizable).await?, idempotency)?
    {
        return Err(refusal);
    }
    let decided = match point {
        Some(point) if plan.template.is_some() => decide(plan, &point)?,
        Some(_) if plan.spawn.is_none() => return Err(Refusal::NoSpawnConfig.into()),
        Some(point) => match point.view.backoff_refusal(&plan.key, point.now_ms)? {
            Some(refusal) => return Err(refusal.into()),
            None => None,
        },
        None => None,
    };
    let step = match decided {
        Some(step) => step,
        None => propose(app, plan, idempotency, deadline).await?,
    };
    let files = match &step {
        ConnectState::Done { holder, spawned, replayed, .. } => {
            files::of_holder(app, plan, holder, *spawned && !replayed).await?
        }
        ConnectState::Leaving(_) => None,
    };
    Ok((step, files))
}

/// Returns true if the key's backend has a static token and the `Idempotency-Key` has no recorded result yet.
fn would_record_static(plan: &Plan, point: &ReadPoint, idempotency: &Idempotency) -> Result<bool, Failure> {
    let is_static = matches!(decide(plan, point), Ok(Some(ConnectState::Done { holder, .. })) if holder.static_token.is_some());
    Ok(is_static && plan.recorded(point, idempotency)?.is_none())
}

async fn propose(
    app: &App,
    plan: &Plan,
    idempotency: Option<&Idempotency>,
    deadline: Instant,
) -> Result<ConnectState, Failure> {
    let known = app.drone_list().await?;
    let mut placed = plan.place(app, &known, None)?;
    let mut refusals = 0_u32;
    let mut id_tries = 0;
    let mut is_refused = false;
    loop {
        if placed.is_err() || is_refused {
            // Refreshing the drone list can take 100 ms, which a batched call must not wait for.
            plan.check_may_wait()?;
            // This replica may lag, so read linearizably before giving up.
            let point = app.read(Consistency::Linearizable).await?;
            if idempotency.is_none()
                && let Some(step) = decide(plan, &point)?
            {
                return Ok(step);
            }
            let own_term = (refusals > 0).then_some(point.term);
            let present = app.drones.newer_than(Instant::now(), TimedView::of(point)).await?;
            placed = plan.place(app, &present, own_term)?;
            // If no drone fits after the first `NoDrone` refusal, also allow drones last heard in the
            // previous Raft term. The state machine still accepts those after a quick change of leader.
            if placed.is_err() && refusals == 1 {
                placed = plan.place(app, &present, None)?;
            }
            // Wait for a suitable drone. With an Idempotency-Key, skip the wait on the first try and propose
            // anyway, since replaying an earlier request's result needs no drone.
            if let Err(shortage) = &placed
                && (idempotency.is_none() || refusals > 0)
            {
                placed = Ok(wait_for_drone(app, plan, shortage.clone(), own_term, deadline).await?);
            }
        }
        let command = plan.acquire(placed.clone().unwrap_or_default());
        let answer = app.propose(command, idempotency.cloned()).await?;
        let acquired: Result<Acquisition, Refusal> = answer.outcome.reply()?;
        is_refused = acquired == Err(Refusal::NoDrone);
        match acquired {
            // Retry on `NoDrone`: drones may have just reconnected, or sent no heartbeat since an outage.
            _ if is_refused && (refusals == 0 || Instant::now() < deadline) => {
                refusals = refusals.saturating_add(1);
            }
            Err(Refusal::BackendIdUsed(_))
                if id_tries < ID_TRIES_MAX
                    && plan.spawn.as_ref().is_none_or(|spawn| spawn.config.id.is_none()) =>
            {
                id_tries += 1;
            }
            acquired => {
                let index = match idempotency {
                    Some(idempotency) if answer.replayed => first_index(app, plan, idempotency).await?,
                    _ => answer.index,
                };
                return Ok(step(acquired?, AsOf { now_ms: answer.cluster_time_ms, index }, answer.replayed));
            }
        }
    }
}

/// Returns the log index of a replayed request's first attempt. The retry's connection token is dated to that
/// index, so that any revocation since the first attempt also invalidates it.
async fn first_index(app: &App, plan: &Plan, idempotency: &Idempotency) -> Result<u64, Failure> {
    let point = app.read_back().await?;
    Ok(plan.recorded(&point, idempotency)?.map_or(0, |record| record.index))
}

/// Waits until a drone can take the backend. Fails at `deadline`, or once no suitable drone is connecting.
async fn wait_for_drone(
    app: &App,
    plan: &Plan,
    mut shortage: Shortage,
    own_term: Option<u64>,
    deadline: Instant,
) -> Result<Placement, Failure> {
    let _slot = app.open.waiting_connects.take()?;
    let mut interrupted = std::pin::pin!(app.interrupted());
    while shortage == Shortage::Connecting && Instant::now() < deadline {
        // All waiting connects share one refresh of the drone list, at most every 100 ms.
        let drones = tokio::select! {
            biased;
            failure = &mut interrupted => return Err(failure),
            newer = app.drones.newer_than(Instant::now(), TimedView::of(app.store.local())) => newer?,
        };
        match plan.place(app, &drones, own_term)? {
            Ok(placement) => return Ok(placement),
            Err(newer) => shortage = newer,
        }
    }
    Err(shortage.into())
}

fn respond(
    advertise_url: &str,
    holder: Holder,
    spawned: bool,
    issued: Issued,
    ttl_ms: u64,
) -> ConnectResponse {
    let Issued { token, secret: secret_token, expires_at_ms } = issued;
    ConnectResponse {
        spawned,
        status: holder.state.status(),
        url: url(&holder.cluster, holder.subdomain.as_deref(), &token),
        token,
        subdomain: holder.subdomain,
        secret_token,
        status_url: format!("{advertise_url}/pub/b/{}/status", holder.backend_id),
        drone: Some(holder.drone),
        key: holder.key,
        fencing_token: holder.token.0,
        address: match holder.state {
            BackendState::Ready { address } => Some(address),
            _ => None,
        },
        backend_id: holder.backend_id,
        ttl_ms: Some(ttl_ms),
        token_expires_at_ms: expires_at_ms,
        template: None,
        key_url: None,
        key_url_expires_at: None,
        files: None,
    }
}

fn url(cluster: &str, subdomain: Option<&str>, token: &str) -> String {
    format!("{}/{token}/", connect_origin(cluster, subdomain))
}

#[cfg(test)]
mod tests;
