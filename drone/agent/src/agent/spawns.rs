//! Admits spawns, and makes each one durable before it is reported or started.

use super::{ACTIONS_PER_BACKEND_MAX, Agent, Backend, CreateFailure, Effect, End, Phase, RETRY_MS, Spawn};
use crate::admission::{BACKENDS_MAX, Verdict};
use crate::backend_state::{Desired, Lifecycle, Observation};
use holdfast_api::backend::message;
use holdfast_api::drone::AcquiredKey;
use holdfast_api::http::{Executable, RunOptions};
use holdfast_api::names::check_name;
use holdfast_api::{BackendState, BackendStatus, TerminationReason};
use std::net::SocketAddr;
use tracing::{debug, info, warn};

/// Limit on backends that may be running or have an unacknowledged end. Further spawns are deferred.
pub(super) const KNOWN_MAX: usize = 2 * BACKENDS_MAX;
/// How long to retry a failed write of a backend's journal. This allows only one retry, because a client may
/// be waiting, and another drone can start the backend once the failure is reported.
const CREATE_MS_MAX: i64 = RETRY_MS;
/// The message of a backend that was told to terminate before its spawn was accepted.
const EARLY_END_MESSAGE: &str = "its end was asked for before it came";

pub(super) struct Request {
    pub(super) executable: serde_json::Value,
    pub(super) key: AcquiredKey,
    pub(super) static_token: Option<String>,
    pub(super) incarnation: Option<String>,
}

impl Agent {
    pub(super) fn spawn(&mut self, action_id: String, id: &str, request: Request, now: i64) {
        let Request { executable, key, static_token, incarnation } = request;
        if incarnation.as_ref() != Some(&self.incarnation) {
            debug!(backend = id, incarnation, "spawn ignored: it does not name this incarnation");
            return;
        }
        if let Some(backend) = self.backends.get_mut(id) {
            match backend.phase {
                // Acknowledge the duplicate once the record is durable.
                Phase::Preparing { .. } => {
                    if backend.spawn_acks.len() < ACTIONS_PER_BACKEND_MAX
                        && !backend.spawn_acks.contains(&action_id)
                    {
                        backend.spawn_acks.push(action_id);
                    }
                }
                // Do not acknowledge the spawn: the backend found on disk may or may not stem from it.
                Phase::Unread | Phase::Unreported => {}
                // Send no acknowledgement. The `terminated` report serves as one, and also frees the key.
                Phase::Over => {}
                Phase::Ending if backend.lifecycle.is_none() => {}
                _ => self.acknowledge(action_id),
            }
            return;
        }
        if self.stopping.is_some() {
            // Ignore the spawn, so it is resent or expires. A restarted drone would forget having refused it.
            debug!(backend = id, "spawn ignored: this drone is stopping");
            return;
        }
        if self.reload.as_ref().is_some_and(|reload| reload.defers(key.deadlines.soft_terminate_at, now)) {
            debug!(backend = id, "spawn deferred: this drone is about to reload");
            return;
        }
        let key_name = (key.key.namespace.clone(), key.key.name.clone());
        if self.delaying.contains(&key_name) {
            debug!(backend = id, "spawn deferred: its key has an earlier backend");
            return;
        }
        if self.backends.len() >= KNOWN_MAX {
            warn!(backend = id, "spawn deferred: too many backends' ends are unacknowledged");
            return;
        }
        let own_lease = RunOptions::lease_of(&executable);
        let lease = own_lease.or(self.lease);
        let refused = match self.admission.judge(id, key.deadlines, lease, now) {
            Verdict::Start => None,
            Verdict::Repeated => return self.acknowledge(action_id),
            Verdict::NotOurTime => {
                warn!(
                    backend = id,
                    "spawn dropped without a report: its deadlines don't fit this drone's clock; its key expires"
                );
                return self.acknowledge(action_id);
            }
            Verdict::Full => {
                warn!(backend = id, "spawn deferred: this drone has {BACKENDS_MAX} backends");
                return;
            }
            Verdict::TooLate => {
                let reason = TerminationReason::KeyExpired;
                // Remember that the spawn was too late: a resend with later deadlines must not start.
                if !self.admission.remember_early_end(id, reason, lease, now) {
                    return;
                }
                Some((reason, "its soft deadline has passed".to_owned()))
            }
            Verdict::Ended(reason) => Some((reason, EARLY_END_MESSAGE.to_owned())),
        };
        let parsed = check_name("backend_id", id)
            .and_then(|()| Ok((Executable::parse(&executable)?, RunOptions::of(&executable)?)));
        let parsed = match (refused, parsed) {
            (None, Ok(parsed)) => Ok(parsed),
            (None, Err(e)) => Err((TerminationReason::InternalError, e.to_string())),
            (Some(refused), _) => Err(refused),
        };
        let (checked, options) = match parsed {
            Ok(parsed) => parsed,
            // Do not report a failure, which would free the key of a backend that may still be running.
            Err(_) if self.guarded_at_start.contains(id) => {
                warn!(
                    backend = id,
                    "spawn dropped without a report: an earlier drone started the backend; its key expires"
                );
                return self.acknowledge(action_id);
            }
            Err((reason, problem)) => {
                let request_id = RunOptions::request_id_of(&executable);
                warn!(backend = id, request_id, "not started: {problem}");
                self.refuse(id, key.token, (reason, &problem), false, now);
                return;
            }
        };
        let spawn = Box::new(Spawn {
            backend: id.to_owned(),
            executable: checked,
            key: key.key,
            token: key.token,
            static_token,
            deadlines: key.deadlines,
            options: options.clone(),
        });
        let mut backend = Backend::new(Phase::Preparing { spawn: spawn.clone(), give_up_at: None });
        backend.token = Some(spawn.token);
        backend.options = options;
        backend.lease = own_lease;
        backend.spawn_acks.push(action_id);
        self.add_backend(id.to_owned(), backend);
        self.alive += 1;
        if let Some(reload) = &mut self.reload {
            reload.add_start(id, now);
        }
        self.effects.push(Effect::Create(spawn));
    }

    /// Reports a backend as terminated if this machine has no trace of it, since its spawn may never arrive.
    /// The backend must never have reported a state: one that has may have run, and lost its directory.
    pub(super) fn end_unseen(&mut self, id: &str, token: u64, reason: TerminationReason, now: i64) {
        let has_trace = self.backends.contains(id)
            || self.admission.has_accepted(id)
            || self.found_at_start.contains(id)
            || self.guarded_at_start.contains(id);
        if has_trace || self.backends.len() >= KNOWN_MAX {
            return;
        }
        // Remember the termination, so that the spawn is refused if it still arrives.
        if self.admission.remember_early_end(id, reason, self.longest_lease(), now) {
            info!(backend = id, "not started: {EARLY_END_MESSAGE}");
            self.refuse(id, token, (reason, EARLY_END_MESSAGE), false, now);
        }
    }

    /// Reports a spawn as not started, which acknowledges it and frees its key. This process remembers the id
    /// until the soft deadline, so that the backend never starts. After a drone restart, the spawn is resent
    /// only if no controller applied the report, since that deletes the spawn. Nor can the old report be
    /// applied later, because a report counts only in its session.
    ///
    /// `on_disk` is true if the backend may have a directory.
    fn refuse(
        &mut self,
        id: &str,
        token: u64,
        (reason, problem): (TerminationReason, &str),
        on_disk: bool,
        now: i64,
    ) {
        let state = BackendState::Terminated {
            last_status: BackendStatus::Scheduled,
            termination: None,
            reason: Some(reason),
            exit_code: None,
            signal: None,
            message: Some(message(problem)),
        };
        let mut backend = Backend::new(Phase::Over);
        backend.on_disk = on_disk;
        backend.token = Some(token);
        backend.latest = Some(state.without_message());
        self.add_backend(id.to_owned(), backend);
        self.outbox.push(id, state, now, Some(token));
    }

    /// Handles the result of creating a backend's record: starts the backend, retries or gives up.
    pub(super) fn created(&mut self, id: &str, result: Result<SocketAddr, CreateFailure>, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        let Phase::Preparing { spawn, give_up_at } = &mut backend.phase else { return };
        let address = match result {
            Ok(address) => address,
            Err(CreateFailure::Failed { problem, left }) => {
                let latest = now.saturating_add(CREATE_MS_MAX).min(spawn.deadlines.soft_terminate_at);
                let give_up_at = *give_up_at.get_or_insert(latest);
                if now < give_up_at && backend.end.is_none() && !left {
                    warn!(backend = id, "cannot persist the backend: {problem}; trying again");
                    self.timers.set(&id.to_owned(), Some(now.saturating_add(RETRY_MS).min(give_up_at)));
                    return;
                }
                warn!(backend = id, "not started: cannot persist the backend: {problem}");
                // Reporting the failure frees the key early, and also acknowledges any termination request.
                let reason = backend.end.map_or(TerminationReason::InternalError, |end| end.reason);
                let token = spawn.token;
                self.admission.gave_up(id, backend.lease.or(self.lease), now);
                let problem = format!("this drone's disk cannot take it: {problem}");
                self.refuse(id, token, (reason, &problem), true, now);
                self.alive -= 1;
                return self.finish_move(now);
            }
            Err(CreateFailure::Exists) => {
                warn!(
                    backend = id,
                    "not started: duplicate spawn, since the backend's directory or guard exists"
                );
                // Only acknowledge. The first backend with this id was reported as ended, or may still run.
                for action_id in std::mem::take(&mut backend.spawn_acks) {
                    self.acknowledge(action_id);
                }
                return self.drop_finished(id, now);
            }
        };
        let spawn = spawn.clone();
        let end = backend.end.take();
        // The backend's record is on disk. Its first report acknowledges the spawn, so send no acks.
        backend.spawn_acks.clear();
        backend.address = Some(address);
        let mut lifecycle = Lifecycle::new(address);
        let mut changes = lifecycle.begin();
        let late = now >= spawn.deadlines.soft_terminate_at;
        if late && end.is_none() {
            warn!(backend = id, "not started: the soft deadline passed while persisting the backend");
            lifecycle.learn(Observation::StartedTooLate);
        }
        if let Some(End { kind, reason, .. }) = end {
            changes.states.extend(lifecycle.end(kind, reason).states);
        }
        let starts = !late && end.is_none();
        if !starts {
            changes.states.extend(lifecycle.learn(Observation::Gone).states);
        }
        backend.lifecycle = Some(lifecycle);
        self.carry_out(id, changes, now, now);
        if starts {
            self.start(id, spawn, address, now);
        } else {
            self.over(id, now);
        }
    }

    fn start(&mut self, id: &str, spawn: Box<Spawn>, address: SocketAddr, now: i64) {
        let request_id = spawn.options.request_id.as_deref();
        info!(backend = id, key = spawn.key.name, token = spawn.token, %address, request_id, "starting");
        let deadlines = spawn.deadlines;
        let (kill_ms, expiry_ms) = Self::kill_and_expiry_ms(self.lease_of(id));
        let desired = Desired {
            deadlines,
            end: None,
            kill_at: deadlines.hard_terminate_at,
            kill_ms,
            expiry_ms,
            ready: false,
            deliveries: 0,
        };
        if let Some(backend) = self.backends.get_mut(id) {
            self.keeper.acquired(id, spawn.token, deadlines, backend.lease);
            backend.phase = Phase::Watched;
            backend.desired = Some(desired);
        }
        self.effects.push(Effect::Start { spawn, address, desired });
        self.guarded(id, deadlines.hard_terminate_at, now);
    }
}
