//! Adopts or cleans up the backends that earlier drones have left, each independently of the others.

use super::guards::GUARD_TIMEOUT_MS;
use super::{Agent, Backend, Effect, End, Phase, RETRY_MS};
use crate::backend_state::{Changes, Desired, Left, Lifecycle, Observation};
use crate::journal::{DirVerdict, Judged, Record};
use holdfast_api::lease::EXPIRY_MS_MAX;
use holdfast_api::{TerminationKind, TerminationReason};
use holdfast_types::guard::{EndNow, Update};
use tracing::{info, warn};

impl Agent {
    /// Registers a backend whose directory was found at startup, and requests a read of that directory.
    pub(super) fn found_directory(&mut self, id: String) {
        self.effects.push(Effect::Look { backend: id.clone() });
        self.add_backend(id, Backend::new(Phase::Unread));
        self.alive += 1;
        self.unread += 1;
    }

    pub(super) fn looked(&mut self, id: &str, judged: Option<Judged>, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if !matches!(backend.phase, Phase::Unread) {
            return;
        }
        let Some(Judged { verdict, end }) = judged else {
            // Retry a failed read, which does not mean that the directory is empty.
            self.timers.set(&id.to_owned(), Some(now.saturating_add(RETRY_MS)));
            return;
        };
        self.timers.set(&id.to_owned(), None);
        self.unread -= 1;
        if let Some(note) = end {
            backend.noted.durable = backend.noted.durable.max(Some(note.kind));
            let kill_at =
                if note.boot_id == self.boot_id { self.clock.of_boot_ms(note.kill_boot_ms) } else { now };
            // A termination requested while the disk was read wins only if it is more forceful.
            let asked = backend.end.filter(|end| end.kind > note.kind);
            let kind = asked.map_or(note.kind, |end| end.kind);
            backend.end = Some(End { kind, reason: note.reason, kill_at });
        }
        match verdict {
            DirVerdict::Finished => self.drop_finished(id, now),
            DirVerdict::Guarded(record) => {
                let address = record.address;
                self.know(id, &record, now);
                info!(backend = id, key = record.key.name, token = record.token, "found inherited backend");
                if let Some(backend) = self.backends.get_mut(id) {
                    backend.phase = Phase::Connecting;
                    backend.address = Some(address);
                }
                self.delay_spawns(id, &record);
                self.set_greeting_timeout(id, now);
                let Record { lease, live, .. } = record;
                self.effects.push(Effect::Connect { backend: id.to_owned(), address, lease, live });
            }
            DirVerdict::Ended(record, reports) => {
                self.know(id, &record, now);
                let observations: Vec<_> = reports.iter().filter_map(Observation::of).collect();
                self.ended(id, observations, now);
            }
            DirVerdict::OtherBoot(record) => {
                self.know(id, &record, now);
                self.ended(id, vec![Observation::Lost], now);
            }
            DirVerdict::Unguarded(record) => {
                warn!(backend = id, "the backend has no guard: killing its leftover processes");
                self.know(id, &record, now);
                self.delay_spawns(id, &record);
                self.kill_leftovers(id);
            }
            DirVerdict::Damaged(damage) => {
                warn!(backend = id, "unusable backend journal: {damage}; killing its leftover processes");
                self.kill_leftovers(id);
            }
            DirVerdict::Elsewhere(record) => self.handle_moved_dir(id, &record, now),
            DirVerdict::Newer(version) => {
                warn!(
                    backend = id,
                    "a newer holdfast-drone has started it, with a journal of version {version}: this one cannot renew its \
                     key, and its guard ends it at its deadline"
                );
                self.let_expire(id, now);
            }
        }
        self.settle_end_acks(id);
    }

    /// Loads a backend's journal record, and begins any termination that was stored or requested.
    fn know(&mut self, id: &str, record: &Record, now: i64) {
        let deadlines = self.deadlines_from_boot(record.soft_boot_ms, record.hard_boot_ms, now);
        let Some(backend) = self.backends.get_mut(id) else { return };
        backend.token = Some(record.token);
        backend.lease = record.lease;
        backend.options = record.options.clone();
        let lifecycle = backend.lifecycle.get_or_insert_with(|| Lifecycle::new(record.address));
        let states = backend.end.map(|end| lifecycle.end(end.kind, end.reason).states).unwrap_or_default();
        self.admission.adopted(id, deadlines.soft_terminate_at);
        self.carry_out(id, Changes { states, end: None }, now, now);
    }

    /// Defers spawns of this inherited backend's key until the backend's lease is renewed or refused, or the
    /// backend has ended.
    fn delay_spawns(&mut self, id: &str, record: &Record) {
        let key = (record.key.namespace.clone(), record.key.name.clone());
        if let Some(backend) = self.backends.get_mut(id) {
            backend.delays = Some(key.clone());
        }
        self.delaying.entry(key).or_default().insert(id.to_owned());
    }

    /// Applies the last `observations` of a backend that is gone, and reports its end.
    fn ended(&mut self, id: &str, observations: Vec<Observation>, now: i64) {
        let Some(lifecycle) = self.backends.get_mut(id).and_then(|backend| backend.lifecycle.as_mut()) else {
            return;
        };
        let mut states = Vec::new();
        for observation in observations.into_iter().chain([Observation::Gone]) {
            states.extend(lifecycle.learn(observation).states);
        }
        self.carry_out(id, Changes { states, end: None }, now, now);
        self.over(id, now);
    }

    /// Drops a backend whose end needs no report, usually because it was already acknowledged.
    pub(super) fn drop_finished(&mut self, id: &str, now: i64) {
        self.confirmed(id);
        self.admission.finished(id);
        let Some(backend) = self.remove_backend(id) else { return };
        // Acknowledge pending terminations, since the backend is gone.
        for (action_id, _) in backend.end_acks {
            self.acknowledge(action_id);
        }
        self.alive -= 1;
        self.finish_move(now);
    }

    fn handle_moved_dir(&mut self, id: &str, record: &Record, now: i64) {
        warn!(
            backend = id,
            "it may run on the machine that this data directory was moved from: its key has to expire"
        );
        if let Some(backend) = self.backends.get_mut(id) {
            backend.token = Some(record.token);
            backend.lease = record.lease;
        }
        self.let_expire(id, now);
    }

    /// Stops renewing the key of a backend whose end cannot be reported. The drone keeps listing the backend
    /// until the key has expired.
    pub(super) fn let_expire(&mut self, id: &str, now: i64) {
        self.release(id, Phase::Unreported);
        self.admission.adopted(id, i64::MAX);
        self.timers.set(&id.to_owned(), Some(now.saturating_add_unsigned(EXPIRY_MS_MAX)));
        self.finish_move(now);
    }

    fn kill_leftovers(&mut self, id: &str) {
        if let Some(backend) = self.backends.get_mut(id) {
            backend.phase = Phase::Ending;
        }
        // Set a timer for when the backend's key has surely expired, however long the cleanup takes.
        let (kill_ms, expiry_ms) = Self::kill_and_expiry_ms(self.lease_of(id));
        let over_at = self.started_at.saturating_add_unsigned(expiry_ms.saturating_add(kill_ms));
        self.timers.set(&id.to_owned(), Some(over_at));
        self.effects.push(Effect::EndLeft { backend: id.to_owned() });
    }

    /// Sets how long to wait for an inherited guard's first message before killing that guard: until the
    /// latest hard deadline that it can have, or only briefly if the backend is to be killed anyway.
    pub(super) fn set_greeting_timeout(&mut self, id: &str, now: i64) {
        let lease = self.lease_of(id);
        let (kill_ms, _) = Self::kill_and_expiry_ms(lease);
        let hard = lease.map_or(EXPIRY_MS_MAX, |lease| lease.hard_terminate_ms);
        let over_at = self.started_at.saturating_add_unsigned(hard).saturating_add_unsigned(kill_ms);
        let Some(backend) = self.backends.get_mut(id) else { return };
        let kills = backend
            .lifecycle
            .as_ref()
            .is_some_and(|lifecycle| lifecycle.end_kind() == Some(TerminationKind::Hard));
        let until = if kills { over_at.min(now) } else { over_at.max(now) };
        self.timers.set(&id.to_owned(), Some(until.saturating_add(GUARD_TIMEOUT_MS)));
    }

    /// Recomputes how long to wait for each inherited guard, once the cluster's lease timing is known.
    pub(super) fn set_greeting_timeouts(&mut self, now: i64) {
        let connecting = |backend: &Backend| matches!(backend.phase, Phase::Connecting);
        let ids: Vec<String> =
            self.backends.iter().filter(|(_, b)| connecting(b)).map(|(id, _)| id.clone()).collect();
        for id in ids {
            self.set_greeting_timeout(&id, now);
        }
    }

    pub(super) fn timer_fired(&mut self, id: &str, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        match &backend.phase {
            Phase::Unread => self.effects.push(Effect::Look { backend: id.to_owned() }),
            Phase::Preparing { spawn, .. } => self.effects.push(Effect::Create(spawn.clone())),
            Phase::Connecting => {
                warn!(backend = id, "the guard's greeting timed out: killing guard and backend");
                self.kill_leftovers(id);
            }
            Phase::Unreported => {
                info!(backend = id, "dropping an unreported backend: its key has expired");
                self.remove_backend(id);
                self.admission.adopted(id, now);
                self.admission.finished(id);
                self.effects.push(Effect::Forget { backend: id.to_owned() });
            }
            // The backend's key has expired, so stop deferring new spawns of that key.
            Phase::Ending => self.confirmed(id),
            Phase::Watched => self.await_guard(id, now),
            Phase::Over => {}
        }
    }

    /// Adopts an inherited backend whose guard has sent its greeting. `told` is the guard's current state.
    pub(super) fn greeted(&mut self, id: &str, told: Update, now: i64) {
        let deadlines = self.deadlines_from_boot(told.soft_boot_ms, told.hard_boot_ms, now);
        let told_end = told.end.map(|end| match end {
            EndNow::Soft { kill_boot_ms } => (TerminationKind::Soft, self.clock.of_boot_ms(kill_boot_ms)),
            EndNow::Hard => (TerminationKind::Hard, deadlines.hard_terminate_at),
        });
        // While the drone moves to another cluster, ignore the lease timing, which is the new cluster's.
        let lease = if self.cluster.moving_to.is_none() { self.lease_of(id) } else { None };
        let (kill_ms, expiry_ms) = Self::kill_and_expiry_ms(lease);
        let Some(backend) = self.backends.get_mut(id) else { return };
        let (Phase::Connecting, Some(lifecycle), Some(token), Some(address)) =
            (&backend.phase, &mut backend.lifecycle, backend.token, backend.address)
        else {
            return;
        };
        let desired = Desired {
            deadlines,
            end: told_end.map(|(kind, _)| kind),
            kill_at: told_end.map_or(deadlines.hard_terminate_at, |(_, kill_at)| kill_at),
            kill_ms,
            expiry_ms,
            ready: told.ready,
            deliveries: 0,
        };
        // Continue a termination that the guard has begun. If no reason is on disk, it counts as external.
        let states = told_end
            .map(|(kind, _)| lifecycle.end(kind, TerminationReason::External).states)
            .unwrap_or_default();
        let end = lifecycle.end_kind();
        backend.phase = Phase::Watched;
        backend.desired = Some(desired);
        let noted_kill_at = backend.end.map(|end| end.kill_at);
        let noted_signal_at = noted_kill_at.map(|at| at.saturating_sub(backend.options.grace_ms()));
        let options = backend.options.clone();
        let own_lease = backend.lease;
        info!(backend = id, token, "adopted");
        self.timers.set(&id.to_owned(), None);
        self.keeper.acquired(id, token, deadlines, own_lease);
        self.effects.push(Effect::Adopt {
            backend: id.to_owned(),
            desired,
            address,
            options: Box::new(options),
        });
        self.guarded(id, deadlines.hard_terminate_at, now);
        // Find a stored or requested termination that the guard has not received.
        let news = end.filter(|kind| desired.end.is_none_or(|told| told < *kind));
        if let (Some(TerminationKind::Soft), Some(latest)) = (news, noted_signal_at) {
            self.begin_drain(id, latest, now);
        }
        // Give a full grace period even if the stored one is over, since the backend has had no SIGTERM yet.
        let kill_at = noted_kill_at.unwrap_or(i64::MIN).max(self.grace_until(id, now));
        self.carry_out(id, Changes { states, end: news }, kill_at, now);
        if let Some(kind) = desired.end {
            self.keeper.ending(id, kind);
        }
    }

    /// Rereads the directory of a backend whose guard exited before sending its greeting.
    pub(super) fn guard_ended(&mut self, id: String) {
        let Some(backend) = self.backends.get_mut(&id) else { return };
        if matches!(backend.phase, Phase::Connecting) {
            backend.phase = Phase::Unread;
            self.unread += 1;
            self.timers.set(&id, None);
            self.effects.push(Effect::Look { backend: id });
        }
    }

    /// Handles the completed cleanup of a backend that had no guard.
    pub(super) fn leftovers_killed(&mut self, id: &str, left: Left, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if !matches!(backend.phase, Phase::Ending) {
            return;
        }
        if backend.lifecycle.is_some() {
            match left {
                Left::Nothing => self.ended(id, vec![Observation::Lost], now),
                Left::Unknown => {
                    warn!(
                        backend = id,
                        "nothing proves that all its processes have ended: its key has to expire"
                    );
                    self.let_expire(id, now);
                }
            }
            return;
        }
        // The key is unknown without a journal record, so drop the backend unreported. The key expires.
        self.effects.push(Effect::Forget { backend: id.to_owned() });
        self.drop_finished(id, now);
    }
}
