//! Follows the keys through the committed entries: who holds each, since when and until when. It reads what was asked and
//! what was answered, and not the state, which could be wrong.
//!
//! A round's command does not list its keys, so its proposer says which keys were named for it.

use super::{Committed, KeyTimeline};
use holdfast_api::{BackendStatus, LeaseConfig};
use holdfast_keys::{RenewKey, RenewOutcome, RenewRound, RenewStep, Renewer as RoundOwner};
use holdfast_state::drones::FromDrone;
use holdfast_state::entry::{Outcome, Wakeup};
use holdfast_state::log::Command;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A key that is held.
#[derive(Debug, Clone)]
pub struct Held {
    pub key: String,
    pub backend: String,
    pub token: u64,
    pub ttl_ms: u64,
    /// In cluster time.
    pub expires_at_ms: u64,
    /// When its leader appended the entry that acquired or renewed it last, in real time.
    pub extended_ns: u64,
    pub allow_renew: bool,
    pub is_stopped: bool,
    /// Its last renewal was refused as prevented. Its drone may not ask again, even if renewals are allowed by now.
    pub was_refused: bool,
}

/// Who has renewed a key.
#[derive(Debug)]
pub struct Renewer {
    pub backend: String,
    pub token: Option<u64>,
}

pub enum KeyEvent {
    Acquired {
        key: String,
        is_held: bool,
    },
    Freed {
        key: String,
        held: Held,
        is_reported: bool,
    },
    Confirmed {
        held: Option<Held>,
        token: u64,
    },
    Renewed {
        held: Option<Held>,
        by: Renewer,
    },
    /// An outcome names the ttl of a key.
    Answered {
        holder: String,
        expiry_ms: u64,
    },
}

/// The owner's row and all fields of a [`RenewRound`]. Requests that lead to equal commands have named the
/// same members.
type RoundId = (Vec<u8>, Option<u64>, u64, Vec<String>, u32);

fn round_id(owner: RoundOwner, round: &RenewRound) -> RoundId {
    (owner.row(), round.own_ttl_ms, round.serial, round.leave.clone(), round.members)
}

#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
pub struct RoundCounts {
    pub renewed: u64,
    pub refused: u64,
    /// Keys that a renewed round has left out, because they were not named.
    pub left_out: u64,
}

#[derive(Default)]
pub struct Keys {
    formed: LeaseConfig,
    ceiling_ms: u64,
    /// The ttl that the newest version of each template asks for.
    template_ttls: BTreeMap<String, Option<u64>>,
    /// Of every holder that there was. Of a program's only the expiry is certain.
    timelines: BTreeMap<String, KeyTimeline>,
    held: BTreeMap<String, Held>,
    /// The keys that each proposed round is meant for. They are kept, since a command may be repeated at any time.
    named: BTreeMap<RoundId, Vec<RenewKey>>,
    /// Keys that are free because they have expired.
    lapsed: BTreeSet<String>,
    pub expired: u64,
    pub released: u64,
    /// Keys that were acquired after they had expired.
    pub taken_over: u64,
    /// Keys that were acquired with a ttl below the formed expiry, and above it.
    pub shorter: u64,
    pub longer: u64,
    pub drone_rounds: RoundCounts,
    pub lock_rounds: RoundCounts,
}

impl Keys {
    /// The timeline of the key that a backend holds, or has held. A backend is unknown only if the log has forked, which
    /// `replicas_agree` reports; a run that goes on to look for two holders gives it the cluster's timeline.
    pub fn timeline(&self, backend: &str) -> KeyTimeline {
        self.timelines.get(backend).copied().unwrap_or(KeyTimeline { lease: self.formed, is_own: false })
    }

    /// The cluster is gone, and with it these keys.
    pub fn take_all(&mut self) -> Vec<Held> {
        std::mem::take(&mut self.held).into_values().collect()
    }

    /// The timeline that an acquisition must get.
    fn timeline_for(&self, command: &Command) -> KeyTimeline {
        match command {
            Command::Start(start) => self.timeline_of_template(&start.template),
            Command::Acquire(acquire) => self.timeline_of_ttl(acquire.ttl_ms),
            _ => self.timeline_of_ttl(command.lock().and_then(|lock| lock.expiry_ms)),
        }
    }

    fn timeline_of_template(&self, name: &str) -> KeyTimeline {
        self.timeline_of_ttl(self.template_ttls.get(name).copied().flatten())
    }

    fn timeline_of_ttl(&self, asked_ms: Option<u64>) -> KeyTimeline {
        let own_ms = asked_ms.map(|ms| ms.min(self.ceiling_ms)).filter(|ms| *ms != self.formed.expiry_ms);
        KeyTimeline { lease: self.formed.or_ttl(own_ms), is_own: own_ms.is_some() }
    }

    pub fn held(&self, key: &str) -> Option<&Held> {
        self.held.get(key)
    }

    pub fn all_held(&self) -> impl Iterator<Item = &Held> {
        self.held.values()
    }

    /// A session proposes these commands for the keys of a request.
    pub fn renewal_proposed(&mut self, requested: &[&RenewKey], commands: &[FromDrone]) {
        let (owners, steps): (Vec<_>, Vec<_>) = commands.iter().filter_map(step_of).unzip();
        if let Some(owner) = owners.first() {
            self.steps_proposed(*owner, requested, &steps);
        }
    }

    /// A round is meant for the requested keys of its ttl that no step lists.
    pub fn steps_proposed(&mut self, owner: RoundOwner, requested: &[&RenewKey], steps: &[RenewStep]) {
        let is_listed = |key: &RenewKey| {
            steps.iter().any(|step| matches!(step, RenewStep::ByName(keys) if keys.contains(key)))
        };
        for step in steps {
            let RenewStep::Round(round) = step else { continue };
            let named = requested.iter().copied().filter(|key| {
                let KeyTimeline { lease, is_own } = self.timeline(&renewer_of(owner, key).backend);
                is_own.then_some(lease.expiry_ms) == round.own_ttl_ms && !is_listed(key)
            });
            let named = named.cloned().collect();
            self.named.insert(round_id(owner, round), named);
        }
    }

    pub fn follow(&mut self, committed: &Committed<'_>) -> Vec<KeyEvent> {
        let mut events = Vec::new();
        let (Some(proposal), Some(outcome)) = (committed.proposal, committed.outcome) else { return events };
        let now_ms = committed.cluster_time_ms;
        match (&proposal.command, outcome) {
            (command, Outcome::Locked { token, .. })
                if committed.is_replayed
                    && let Some(lock) = command.lock() =>
            {
                return vec![KeyEvent::Confirmed {
                    held: self.held(&lock.key.name).cloned(),
                    token: token.0,
                }];
            }
            (Command::RenewLock(lock), Outcome::Locked { .. }) => {
                let by = Renewer { backend: program_name(lock.token.0), token: Some(lock.token.0) };
                events.push(self.renewed(by, committed));
            }
            (Command::RenewLocks { client, steps }, Outcome::Batch(outcomes)) => {
                for (step, outcome) in steps.iter().zip(outcomes) {
                    events.extend(self.follow_step(client.into(), step, outcome, committed));
                }
            }
            (Command::FormCluster(form), Outcome::Formed(true)) => {
                (self.formed, self.ceiling_ms) =
                    (form.lease, form.max_ttl_ms.unwrap_or(form.lease.expiry_ms));
            }
            (Command::RaiseMaxTtl { max_ttl_ms }, Outcome::Updated(true)) => self.ceiling_ms = *max_ttl_ms,
            (Command::PutTemplate { name, template }, Outcome::Stored { .. }) => {
                self.template_ttls.insert(name.clone(), template.ttl_ms);
            }
            (Command::SetAllowRenew { name, allow, .. }, Outcome::Updated(_)) => {
                if let Some(held) = self.held.get_mut(name) {
                    held.allow_renew = *allow && !held.is_stopped;
                }
            }
            (Command::StopLock(lock), Outcome::Updated(_)) => {
                if let Some(held) = self.held.get_mut(&lock.name).filter(|held| held.token == lock.token.0) {
                    held.allow_renew = false;
                    held.is_stopped = true;
                }
            }
            (Command::Batch(commands), Outcome::Batch(outcomes)) => {
                for (command, outcome) in commands.iter().zip(outcomes) {
                    let Some((owner, step)) = step_of(command) else { continue };
                    events.extend(self.follow_step(owner, &step, outcome, committed));
                }
            }
            _ => {}
        }
        for wakeup in committed.wakeups {
            if let Wakeup::KeyFreed { name, .. } = wakeup
                && let Some(held) = self.held.remove(name)
            {
                let is_reported = is_reported(&proposal.command, &held.backend);
                if is_reported {
                    self.released += 1;
                } else {
                    self.expired += 1;
                    self.lapsed.insert(name.clone());
                }
                events.push(KeyEvent::Freed { key: name.clone(), held, is_reported });
            }
        }
        let acquired = match (&proposal.command, outcome) {
            (_, Outcome::Acquired(holder) | Outcome::HeldFor { holder, is_new: true, .. }) => {
                Some((holder.key.name.clone(), holder.backend_id.clone()))
            }
            (command, Outcome::Locked { token, .. }) if let Some(lock) = command.lock() => {
                Some((lock.key.name.clone(), program_name(token.0)))
            }
            _ => None,
        };
        if let Some((key, backend)) = acquired {
            let timeline = self.timeline_for(&proposal.command);
            let ttl_ms = timeline.lease.expiry_ms;
            self.timelines.insert(backend.clone(), timeline);
            self.shorter += u64::from(ttl_ms < self.formed.expiry_ms);
            self.longer += u64::from(ttl_ms > self.formed.expiry_ms);
            let held = Held {
                key: key.clone(),
                backend,
                ttl_ms,
                token: committed.entry.log_id.index,
                expires_at_ms: now_ms + ttl_ms,
                extended_ns: committed.appended_ns,
                allow_renew: true,
                is_stopped: false,
                was_refused: false,
            };
            self.taken_over += u64::from(self.lapsed.remove(&key));
            let is_held = self.held.insert(key.clone(), held).is_some();
            events.push(KeyEvent::Acquired { key, is_held });
        }
        let answered = match outcome {
            Outcome::Locked { token, lease } => Some((program_name(token.0), lease.expiry_ms)),
            Outcome::HeldFor { holder, ttl_ms, .. } => Some((holder.backend_id.clone(), *ttl_ms)),
            Outcome::Acquired(holder) | Outcome::Found(holder) => {
                Some((holder.backend_id.clone(), self.formed.expiry_ms))
            }
            _ => None,
        };
        events.extend(answered.map(|(holder, expiry_ms)| KeyEvent::Answered { holder, expiry_ms }));
        events
    }

    fn follow_step(
        &mut self,
        owner: RoundOwner,
        step: &RenewStep,
        outcome: &Outcome,
        committed: &Committed<'_>,
    ) -> Vec<KeyEvent> {
        let counts = match owner {
            RoundOwner::Drone(_) => &mut self.drone_rounds,
            RoundOwner::Client { .. } => &mut self.lock_rounds,
        };
        let by = |key| renewer_of(owner, key);
        let answered: Vec<(Renewer, RenewOutcome)> = match (step, outcome) {
            (RenewStep::ByName(keys), Outcome::Renewed(each)) => {
                keys.iter().map(by).zip(each.iter().copied()).collect()
            }
            (RenewStep::Round(round), Outcome::Renewed(all)) => {
                counts.renewed += 1;
                counts.left_out += round.leave.len() as u64;
                let named = self.named.get(&round_id(owner, round)).expect("the round was proposed");
                named.iter().map(by).zip(all.iter().copied().cycle()).collect()
            }
            (RenewStep::Round(_), _) => {
                counts.refused += 1;
                Vec::new()
            }
            _ => Vec::new(),
        };
        let mut events = Vec::new();
        for (by, outcome) in answered {
            if let Some(held) = self.held.values_mut().find(|held| held.backend == by.backend) {
                held.was_refused = outcome == RenewOutcome::Prevented;
            }
            if outcome.granted(&self.formed).is_some() {
                events.push(self.renewed(by, committed));
            }
        }
        events
    }

    fn renewed(&mut self, by: Renewer, committed: &Committed<'_>) -> KeyEvent {
        let held = self.held.values_mut().find(|held| held.backend == by.backend);
        let before = held.as_deref().cloned();
        if let Some(held) = held {
            held.expires_at_ms = held.expires_at_ms.max(committed.cluster_time_ms + held.ttl_ms);
            held.extended_ns = committed.appended_ns;
        }
        KeyEvent::Renewed { held: before, by }
    }
}

/// `None` if the command is no renewal.
fn step_of(command: &FromDrone) -> Option<(RoundOwner<'static>, RenewStep)> {
    let (drone_id, step) = match command {
        FromDrone::Renew(renew) | FromDrone::RenewAndJoin(renew) => {
            (renew.drone_id, RenewStep::ByName(renew.keys.clone()))
        }
        FromDrone::RenewRound { drone_id, round } => (*drone_id, RenewStep::Round(round.clone())),
        _ => return None,
    };
    Some((RoundOwner::Drone(drone_id), step))
}

fn renewer_of(owner: RoundOwner, key: &RenewKey) -> Renewer {
    let backend = match owner {
        RoundOwner::Drone(_) => key.id.clone(),
        RoundOwner::Client { .. } => program_name(key.token.expect("a client names its tokens").0),
    };
    Renewer { backend, token: key.token.map(|token| token.0) }
}

const PROGRAM: &str = "program-";

/// A program that holds a key counts as a backend of this name.
pub fn program_name(token: u64) -> String {
    format!("{PROGRAM}{token}")
}

/// Whether a drone or a program has said, by this command, that the backend has terminated.
fn is_reported(command: &Command, backend: &str) -> bool {
    // That the program does not run is for `runs_under_its_key` to check.
    if let Command::Withdraw { .. } = command {
        return backend.starts_with(PROGRAM);
    }
    if let Command::Unlock(lock) = command {
        return program_name(lock.token.0) == backend;
    }
    let Command::Batch(commands) = command else { return false };
    commands.iter().any(|command| match command {
        FromDrone::ReportStates(report) => report
            .reports
            .iter()
            .any(|one| one.backend_id == backend && one.state.status() == BackendStatus::Terminated),
        _ => false,
    })
}
