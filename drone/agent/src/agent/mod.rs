//! All of the drone's decisions, as one pure state machine: an input and the time go in, effects come out.
//! The drone's module `event_loop` carries the effects out and returns their results.
//!
//! ```text
//!                    spawn ──▶ Preparing ──durable──▶ Watched ──gone──▶ Over ──report acknowledged──▶ forgotten
//!                               (acknowledged only         ▲               ▲
//!                                from here on)             │ its guard     │ nothing is left
//!   directory at start ──▶ Unread ──▶ Connecting ──────────┘ greets        │
//!                            │            └──guard never greets──▶ Ending ─┤
//!                            ├──ended, other boot─────────────────────────▶┘
//!                            ├──unguarded, damaged──▶ Ending ──something may be left──▶ Unreported
//!                            └──of another machine, or a newer drone's──▶ Unreported (named; its key has to expire)
//! ```
//!
//! Backends are independent: one that waits for a disk, a guard or an unkillable process delays no other.
//!
//! Invariants, checked after every step of the property test in `tests/property.rs`:
//!
//! 1. **Never started after it was reported.** A spawn that was reported or acknowledged without being
//!    started is never started by this process, nor by a later one if a controller has applied the report. A
//!    spawn that this process has no room to remember is neither reported nor acknowledged.
//! 2. **Acknowledged means durable or carried out.** A spawn is acknowledged, and a live state reported, only
//!    after its record is durable. If that keeps failing, the backend is reported as ended. A termination is
//!    acknowledged only after its note is durable or the backend is gone. The next drone acts on the note.
//! 3. **Started at most once**, in this and all later processes, and only by a spawn for this process, before
//!    its soft deadline.
//! 4. **`terminated` only when no process is left**, as the guard, its outcome or a [`crate::Proof`] shows.
//! 5. **The list of backends is complete.** It names every one on the disk whose end is not acknowledged.
//! 6. **Only the newest session counts.** Older ones get no messages, and their requests are ignored.
//! 7. **A termination is never cancelled**, only escalated. After the drain, each request reaches the guard.
//! 8. **Every table and queue is bounded**: see `check`.
//! 9. **No renewal without a guard.** A key is not renewed after the hard deadline that its guard has last
//!    acknowledged with [`Observation::Holds`].
//! 10. **A planned end waits for open requests**, but not beyond `drain_seconds`, the soft deadline or an
//!     order to kill: see the module `drains`.

mod backend;
mod drains;
mod ends;
mod found;
mod guards;
mod interface;
mod load;
mod reload;
mod session;
mod spawns;
#[cfg(test)]
mod tests;

pub use interface::{CreateFailure, Effect, Input, Spawn};
pub use load::Load;

use crate::activity::{PortActivity, Tracker};
use crate::admission::Admission;
use crate::backend_state::{Changes, Desired, Observation};
use crate::clock::DroneClock;
use crate::lease::{Duty, LeaseKeeper};
use crate::outbox::Outbox;
use crate::tables::{Schedule, Table};
use backend::{Backend, End, Phase};
use drains::Drains;
use holdfast_api::drone::{BackendsDigest, MessageFromDrone, RenewItem, RenewKeysRequest};
use holdfast_api::http::RunOptions;
use holdfast_api::lease::{EXPIRY_MS_MAX, KILL_MS_MAX};
use holdfast_api::limits::RENEW_KEYS_MAX;
use holdfast_api::{BackendStatus, Deadlines, LeaseConfig, StartCause, TerminationKind, TerminationReason};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reload::PendingReload;
use session::Listing;
use std::collections::BTreeSet;
use tracing::{error, info, warn};

/// How long a stopping drone waits for its backends before it kills them, regardless of their grace periods.
pub const STOP_MS_MAX: i64 = 30_000;
/// How long a stopping drone waits for its backends after killing them.
pub const STOP_KILL_MS: i64 = 3_000;
/// How long a stopping drone waits for the last acknowledgements once its backends are gone.
pub const STOP_REPORT_MS: i64 = 3_000;
const DRAINING_AGAIN_MS: i64 = 1_000;
const RETRY_MS: i64 = 1_000;
/// Limit on a backend's actions that wait to become durable. Controllers resend any others.
const ACTIONS_PER_BACKEND_MAX: usize = 8;

#[derive(Debug, Clone, Copy)]
struct Stopping {
    /// When to kill the remaining backends, in drone time.
    kill_at: i64,
    /// When the stopping drone exits even if backends remain, in drone time.
    leave_at: i64,
    /// When the last backend ended, in drone time.
    over_at: Option<i64>,
}

/// Tracks which cluster this drone belongs to, and any move to another cluster.
#[derive(Debug, Default)]
struct Cluster {
    /// The cluster id that is stored on disk.
    known: Option<String>,
    /// The cluster id that is being written to disk.
    keeping: Option<String>,
    /// When to retry a failed write of the cluster id, in drone time.
    keep_again_at: Option<i64>,
    /// The cluster that the drone is moving to, and the drone time until which it waits for backends to end.
    moving_to: Option<(String, i64)>,
    /// The cluster id that the newest session's controller reported.
    session: Option<String>,
}

#[derive(Debug)]
pub struct Start {
    pub clock: DroneClock,
    pub incarnation: String,
    pub boot_id: String,
    pub cluster_id: Option<String>,
    /// The backends that have a directory.
    pub found: Vec<String>,
    /// The backends that have a live guard on this machine, even if their directory is gone or elsewhere.
    pub guarded: BTreeSet<String>,
    pub seed: u64,
}

#[derive(Debug)]
pub struct Agent {
    clock: DroneClock,
    incarnation: String,
    boot_id: String,
    started_at: i64,
    jitter: StdRng,
    keeper: LeaseKeeper,
    admission: Admission,
    outbox: Outbox,
    activity: Tracker,
    drains: Drains,
    backends: Table<String, Backend>,
    /// The digest of `backends`. Add and remove entries only through `add_backend` and `remove_backend`.
    digest: BackendsDigest,
    /// Inherited backends whose leases are not yet renewed or refused, by key. Spawns of that key wait.
    delaying: Table<(String, String), BTreeSet<String>>,
    /// The backends that had a live guard on this machine at startup.
    guarded_at_start: BTreeSet<String>,
    /// The backends that had a directory at startup, even those since dropped for a damaged journal.
    found_at_start: BTreeSet<String>,
    /// When each backend's current phase times out.
    timers: Schedule<String>,
    alive: usize,
    /// The number of backend directories, found at startup, that have not been read yet.
    unread: usize,
    session: Option<u64>,
    newest_session: u64,
    listing: Option<Listing>,
    /// The cluster's default lease timing, fixed when the cluster was formed.
    lease: Option<LeaseConfig>,
    /// The longest ttl that the cluster allows, if that exceeds the default in `lease`.
    max_ttl_ms: Option<u64>,
    cluster: Cluster,
    stopping: Option<Stopping>,
    reload: Option<PendingReload>,
    left: bool,
    /// When to tell the controller again that this drone is draining. `None` once that is acknowledged.
    say_draining_at: Option<i64>,
    effects: Vec<Effect>,
}

impl Agent {
    /// Creates an agent, and returns it with the effects that read the backends' directories.
    pub fn new(start: Start, now: i64) -> (Self, Vec<Effect>) {
        let Start { clock, incarnation, boot_id, cluster_id, found, guarded, seed } = start;
        let mut agent = Self {
            clock,
            incarnation,
            boot_id,
            started_at: now,
            jitter: StdRng::seed_from_u64(seed),
            keeper: LeaseKeeper::default(),
            admission: Admission::default(),
            outbox: Outbox::default(),
            activity: Tracker::default(),
            drains: Drains::default(),
            backends: Table::default(),
            digest: BackendsDigest::default(),
            delaying: Table::default(),
            guarded_at_start: guarded,
            found_at_start: found.iter().cloned().collect(),
            timers: Schedule::default(),
            alive: 0,
            unread: 0,
            session: None,
            newest_session: 0,
            listing: None,
            lease: None,
            max_ttl_ms: None,
            cluster: Cluster { known: cluster_id, ..Cluster::default() },
            stopping: None,
            reload: None,
            left: false,
            say_draining_at: None,
            effects: Vec::new(),
        };
        for backend in found {
            agent.found_directory(backend);
        }
        let effects = std::mem::take(&mut agent.effects);
        (agent, effects)
    }

    /// Processes an input at the drone time `now`, which must never decrease, and returns the effects.
    pub fn step(&mut self, input: Input, now: i64) -> Vec<Effect> {
        // Handle deadlines first, so that a response that was queued past its deadline counts as late.
        self.due(now);
        self.take(input, now);
        self.poll_drains(now);
        self.continue_reload(now);
        self.say(now);
        std::mem::take(&mut self.effects)
    }

    fn take(&mut self, input: Input, now: i64) {
        match input {
            Input::Tick => {}
            Input::Connected { session, handshake } => self.connected(session, handshake, now),
            Input::Message { session, message } if self.session == Some(session) => {
                self.message(*message, now);
            }
            Input::Lost { session } if self.session == Some(session) => self.lost(),
            // Ignore events of a replaced session.
            Input::Message { .. } | Input::Lost { .. } => {}
            Input::Created { backend, result } => self.created(&backend, result, now),
            Input::EndNoted { backend, kind } => self.end_noted(&backend, kind, now),
            Input::Looked { backend, judged } => self.looked(&backend, judged.map(|judged| *judged), now),
            Input::Greeted { backend, told } => self.greeted(&backend, told, now),
            Input::GuardEnded { backend } => self.guard_ended(backend),
            Input::LeftEnded { backend, left } => self.leftovers_killed(&backend, left, now),
            Input::Observed { backend, observation } => self.observed(&backend, observation, now),
            Input::NotLive { backend, problem } => self.not_live(&backend, problem, now),
            Input::Connections(found) => self.connections(found, now),
            Input::DrainingPolled { quiet } => self.drains_polled(&quiet, now),
            Input::ClusterIdKept { durable } => self.cluster_id_kept(durable, now),
            Input::Stop => self.stop(now),
            Input::Leave => self.begin_reload(now),
        }
    }

    fn due(&mut self, now: i64) {
        let mut renewals = Vec::new();
        let jitter = &mut self.jitter;
        for duty in self.keeper.due(now, || jitter.random_range(0.5..=1.0)) {
            match duty {
                Duty::RenewNow { backend, .. } if !self.is_guarded(&backend, now) => {}
                Duty::RenewNow { backend, token } => renewals.push(RenewItem { backend, token }),
                Duty::SoftTerminate { backend, reason } => {
                    warn!(backend, "its key was not renewed in time: ending it");
                    self.finish_drain(&backend, now);
                    self.end(&backend, End { kind: TerminationKind::Soft, reason, kill_at: i64::MAX }, now);
                }
                Duty::HardTerminate { backend, reason } => {
                    warn!(backend, "its key was not renewed in time: killing it");
                    self.end(&backend, End { kind: TerminationKind::Hard, reason, kill_at: now }, now);
                }
            }
        }
        for keys in renewals.chunks(RENEW_KEYS_MAX) {
            self.send(MessageFromDrone::RenewKeys(RenewKeysRequest { local_time: now, keys: keys.to_vec() }));
        }
        self.time_out_drains(now);
        while let Some(backend) = self.timers.pop_due(now) {
            self.timer_fired(&backend, now);
        }
        if let Some(stopping) = self.stopping
            && now >= stopping.kill_at
            && !stopping.is_killing()
        {
            self.stopping = Some(Stopping { kill_at: i64::MAX, ..stopping });
            self.end_all(TerminationKind::Hard, TerminationReason::Swept, now, now);
        }
        if self.cluster.keep_again_at.is_some_and(|at| now >= at) {
            self.cluster.keep_again_at = None;
            if let Some(id) = self.cluster.keeping.clone() {
                self.effects.push(Effect::KeepClusterId(id));
            }
        }
        self.finish_move(now);
        self.admission.tidy(now);
    }

    /// Sends the due draining notice, backend list pages, activity notices and state reports.
    fn say(&mut self, now: i64) {
        if self.session.is_none() {
            return;
        }
        if self.say_draining_at.is_some_and(|at| now >= at) {
            self.say_draining_at = Some(now.saturating_add(DRAINING_AGAIN_MS));
            self.send(MessageFromDrone::Draining {});
        }
        self.list(now);
        while let Some(activity) = self.activity.message(now) {
            self.send(MessageFromDrone::BackendActivity(activity));
        }
        for report in self.outbox.flush(now) {
            self.send(report);
        }
    }

    /// Returns the drone time at which the agent next needs a tick, which may be in the past.
    pub fn next_wake(&self) -> Option<i64> {
        let stopping = self.stopping.map(|s| s.kill_at.min(s.leave_at));
        let moving = self.cluster.moving_to.as_ref().map(|(_, until)| *until);
        let reload = self.reload.as_ref().map(|reload| reload.check_at);
        let always = [
            self.keeper.next_wake(),
            self.timers.next(),
            stopping,
            self.cluster.keep_again_at,
            moving,
            reload,
        ];
        let connected =
            [self.outbox.next_wake(), self.activity.next_wake(), self.say_draining_at, self.listing_wake()];
        let connected = if self.session.is_some() { connected.into_iter().flatten().min() } else { None };
        always.into_iter().flatten().chain(connected).chain(self.drains.next_wake()).min()
    }

    /// Returns true if the drone may exit: for a reload, or because its shutdown is complete or timed out.
    pub fn has_stopped(&mut self, now: i64) -> bool {
        if self.left {
            return true;
        }
        let Some(stopping) = &mut self.stopping else { return false };
        if self.alive == 0 {
            let over_at = *stopping.over_at.get_or_insert(now);
            stopping.leave_at = stopping.leave_at.min(over_at.saturating_add(STOP_REPORT_MS));
            // Wait until the controller knows that this drone is draining, or it would still count as ready.
            let awaits_ack = self.session.is_some() && self.say_draining_at.is_some();
            if self.outbox.is_empty() && !(awaits_ack && now < over_at.saturating_add(DRAINING_AGAIN_MS)) {
                return true;
            }
        }
        let late = now >= stopping.leave_at;
        if late {
            error!("shutdown timed out with backends running or unreported; their guards keep the deadlines");
        }
        late
    }

    /// Keeps a backend from counting as idle before `until`, replacing any earlier such time. Returns false
    /// if it is already terminating. The next [`Agent::step`] notifies the controller.
    pub fn keep_awake(&mut self, id: &str, until: i64, now: i64) -> bool {
        let is_running = self.backends.get(id).is_some_and(|backend| {
            matches!(backend.phase, Phase::Connecting | Phase::Watched)
                && backend.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.end_kind().is_none())
        });
        if is_running {
            self.activity.keep_awake(id, until, now);
        }
        is_running
    }

    /// Returns the backends that may still be running, whose directories must be kept.
    pub fn in_use(&self) -> impl Iterator<Item = &String> {
        self.backends.iter().filter(|(_, backend)| backend.is_alive()).map(|(id, _)| id)
    }

    /// Returns the shortest time from any key's due renewal to its soft deadline, or `None` without keys.
    pub fn renewal_room_ms(&self) -> Option<u64> {
        self.keeper.room_ms(self.lease)
    }

    /// Returns an upper bound on the lease timing of any key, once the cluster's settings are known.
    fn longest_lease(&self) -> Option<LeaseConfig> {
        let formed = self.lease?;
        let own = LeaseConfig::of_ttl(self.max_ttl_ms.unwrap_or(formed.expiry_ms));
        Some(LeaseConfig {
            renew_ms: formed.renew_ms.max(own.renew_ms),
            soft_terminate_ms: formed.soft_terminate_ms.max(own.soft_terminate_ms),
            hard_terminate_ms: formed.hard_terminate_ms.max(own.hard_terminate_ms),
            expiry_ms: formed.expiry_ms.max(own.expiry_ms),
        })
    }

    /// Returns the lease timing of a backend's key, or the longest possible while its record is unknown.
    fn lease_of(&self, id: &str) -> Option<LeaseConfig> {
        match self.backends.get(id).filter(|backend| backend.token.is_some()) {
            Some(backend) => backend.lease.or(self.lease),
            None => self.longest_lease(),
        }
    }

    /// Returns the time allowed for a kill to take effect, and the furthest that a deadline can lie ahead.
    fn kill_and_expiry_ms(lease: Option<LeaseConfig>) -> (u64, u64) {
        lease.map_or((KILL_MS_MAX, EXPIRY_MS_MAX), |lease| (lease.kill_ms(), lease.expiry_ms))
    }

    fn send(&mut self, message: MessageFromDrone) {
        if self.session.is_some() {
            self.effects.push(Effect::Send(Box::new(message)));
        }
    }

    fn acknowledge(&mut self, action_id: String) {
        self.send(MessageFromDrone::AckAction { action_id });
    }

    fn stop(&mut self, now: i64) {
        if self.stopping.is_some() {
            warn!("asked to stop again: killing the backends");
            let leave_at = now.saturating_add(STOP_KILL_MS);
            self.stopping = Some(Stopping { kill_at: i64::MAX, leave_at, over_at: None });
            self.end_all(TerminationKind::Hard, TerminationReason::Swept, now, now);
            return;
        }
        info!(backends = self.alive, "stopping");
        self.reload = None;
        // Announce draining, since any new backend would be terminated at once.
        self.say_draining_at = Some(now);
        let kill_at = now.saturating_add(STOP_MS_MAX);
        let leave_at = kill_at.saturating_add(STOP_KILL_MS);
        self.stopping = Some(Stopping { kill_at, leave_at, over_at: None });
        self.drain_all(now);
        self.end_all(TerminationKind::Soft, TerminationReason::Swept, kill_at, now);
    }

    /// Reports a backend's state changes, and forwards a termination to the lease keeper and the guard.
    fn carry_out(&mut self, id: &str, changes: Changes, kill_at: i64, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        // For a start that the leader initiated, send the `waiting` report at once instead of batching it.
        // The leader uses these reports to pace its further starts.
        let is_paced = matches!(backend.options.started_by, Some(StartCause::Keep | StartCause::Alarm));
        for state in changes.states {
            let status = state.status();
            info!(backend = id, %status, "reports");
            backend.latest = Some(state.without_message());
            self.outbox.push(id, state, now, backend.token);
            if is_paced && status == BackendStatus::Waiting {
                self.outbox.release(id, now);
            }
        }
        if let Some(kind) = changes.end
            && (kind == TerminationKind::Hard || self.drains.until(id).is_none())
        {
            self.drains.remove(id);
            self.keeper.ending(id, kind);
            if let Some(desired) = &mut backend.desired {
                desired.end = Some(kind);
                desired.kill_at = kill_at;
                desired.deliveries += 1;
                let desired = *desired;
                self.set_desired(id, desired);
                self.await_guard(id, now);
            }
        }
    }

    /// Returns false if the backend was spawned without an idle limit, so its connections need no polling.
    pub fn may_have_idle_limit(&self, id: &str) -> bool {
        self.backends.get(id).is_none_or(|backend| !backend.options.no_idle_limit)
    }

    /// Returns the drone time at which a terminating backend's grace period ends. The period starts `now`, or
    /// when the wait for the backend's open requests ends.
    fn grace_until(&self, id: &str, now: i64) -> i64 {
        let options = self.backends.get(id).map(|backend| &backend.options);
        let from = self.drains.until(id).unwrap_or(now);
        from.saturating_add(options.map_or_else(|| RunOptions::default().grace_ms(), RunOptions::grace_ms))
    }

    fn set_desired(&mut self, id: &str, desired: Desired) {
        self.effects.push(Effect::SetDesired { backend: id.to_owned(), desired });
    }

    fn observed(&mut self, id: &str, observation: Observation, now: i64) {
        if let Observation::Metrics(metrics) = observation {
            self.send(MessageFromDrone::BackendMetrics(metrics));
            return;
        }
        let Some(backend) = self.backends.get_mut(id) else { return };
        if !matches!(backend.phase, Phase::Watched) {
            return;
        }
        if let Observation::ConnectionsAt(target) = observation {
            backend.scan_target = Some(target);
            if backend.connections_watched {
                self.watch_connections(id);
            }
            return;
        }
        if let Observation::Holds(hard_boot_ms) = observation {
            return self.guarded(id, self.clock.of_boot_ms(hard_boot_ms), now);
        }
        if observation == Observation::MayBeLeft {
            self.let_expire(id, now);
            return;
        }
        let ready = observation == Observation::Ready;
        let gone = observation == Observation::Gone;
        let exited = matches!(observation, Observation::Exited { .. });
        let failed = matches!(observation, Observation::Failed(_) | Observation::StartedTooLate);
        let Some(lifecycle) = &mut backend.lifecycle else { return };
        let changes = lifecycle.learn(observation);
        let ends_softly = lifecycle.end_kind() == Some(TerminationKind::Soft);
        let first_answer =
            backend.desired.as_mut().filter(|desired| ready && !desired.ready).map(|desired| {
                desired.ready = true;
                *desired
            });
        if let Some(desired) = first_answer {
            // Record readiness in the guard, so that a restarted drone does not probe the backend again.
            self.set_desired(id, desired);
        }
        self.carry_out(id, changes, self.grace_until(id, now), now);
        if ready {
            self.watch_connections(id);
        }
        if failed || (exited && !ends_softly) {
            // The backend has failed or exited, so stop renewing its key. The exception is an exit during a
            // soft termination, since the key must stay held for the rest of the grace period.
            self.keeper.ending(id, TerminationKind::Hard);
        }
        if gone {
            self.over(id, now);
        }
    }

    fn watch_connections(&mut self, id: &str) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        let (Some(token), Some(scan_target)) = (backend.token, backend.effective_scan_target()) else {
            return;
        };
        backend.connections_watched = true;
        self.effects.push(Effect::WatchConnections { backend: id.to_owned(), token, scan_target });
    }

    fn connections(&mut self, found: Vec<(String, u64, Option<PortActivity>)>, now: i64) {
        for (id, token, seen) in found {
            if self.backends.get(&id).is_some_and(|backend| backend.connections_watched) {
                self.activity.seen(&id, token, seen, now);
            }
        }
    }

    /// Releases the resources of a backend that is gone and whose end has been queued for reporting.
    fn over(&mut self, id: &str, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if !backend.is_alive() {
            return;
        }
        // Acknowledge all pending actions, since the backend's end has carried them out.
        let acks = std::mem::take(&mut backend.spawn_acks).into_iter();
        let acks: Vec<String> = acks.chain(backend.end_acks.drain(..).map(|(id, _)| id)).collect();
        self.release(id, Phase::Over);
        for action_id in acks {
            self.acknowledge(action_id);
        }
        self.timers.set(&id.to_owned(), None);
        self.finish_move(now);
    }

    /// Stops supervising a backend and renewing its key, and moves it to `phase`, which must not be live.
    fn release(&mut self, id: &str, phase: Phase) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        backend.phase = phase;
        backend.desired = None;
        backend.connections_watched = false;
        self.effects.push(Effect::Release { backend: id.to_owned(), address: backend.address });
        self.keeper.ended(id);
        self.activity.forget(id);
        self.drains.remove(id);
        self.confirmed(id);
        self.alive -= 1;
    }

    /// Lets spawns for an inherited backend's key proceed. Called once that backend's lease renewal is
    /// answered, or the backend has ended.
    fn confirmed(&mut self, id: &str) {
        let Some(key) = self.backends.get_mut(id).and_then(|backend| backend.delays.take()) else { return };
        self.delaying.remove_member(&key, id);
    }

    /// Converts an inherited backend's deadlines to this process's drone time, with a renewal due at once.
    fn deadlines_from_boot(&self, soft_boot_ms: i64, hard_boot_ms: i64, now: i64) -> Deadlines {
        let soft_terminate_at = self.clock.of_boot_ms(soft_boot_ms);
        Deadlines {
            renew_at: now.min(soft_terminate_at.saturating_sub(1)),
            soft_terminate_at,
            hard_terminate_at: self.clock.of_boot_ms(hard_boot_ms),
        }
    }
}

impl Stopping {
    fn is_killing(&self) -> bool {
        self.kill_at == i64::MAX
    }
}
