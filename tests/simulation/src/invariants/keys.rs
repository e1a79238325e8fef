//! Follows the keys through the committed entries: who holds each, since when and until when. It reads what was asked and
//! what was answered, and not the state, which could be wrong.

use super::Committed;
use holdfast_api::BackendStatus;
use holdfast_core::command::{Command, FromDrone, RenewKey};
use holdfast_core::outcome::{Outcome, RenewOutcome, Wakeup};
use std::collections::{BTreeMap, BTreeSet};

/// A key that is held.
#[derive(Debug, Clone)]
pub struct Held {
    pub backend: String,
    pub token: u64,
    /// In cluster time.
    pub expires_at_ms: u64,
    /// When its leader appended the entry that acquired or renewed it last, in real time.
    pub extended_ns: u64,
    pub allow_renew: bool,
}

/// Who has renewed a key.
#[derive(Debug)]
pub struct Renewer {
    pub backend: String,
    pub token: Option<u64>,
}

pub enum KeyEvent {
    Acquired { key: String, is_held: bool },
    Freed { key: String, held: Held, is_reported: bool },
    Confirmed { held: Option<Held>, token: u64 },
    Renewed { held: Option<Held>, by: Renewer },
}

#[derive(Default)]
pub struct Keys {
    expiry_ms: u64,
    held: BTreeMap<String, Held>,
    /// Keys that are free because they have expired.
    lapsed: BTreeSet<String>,
    pub expired: u64,
    pub released: u64,
    /// Keys that were acquired after they had expired.
    pub taken_over: u64,
}

impl Keys {
    pub fn expiry_ms(&self) -> u64 {
        self.expiry_ms
    }

    pub fn held(&self, key: &str) -> Option<&Held> {
        self.held.get(key)
    }

    pub fn follow(&mut self, committed: &Committed<'_>) -> Vec<KeyEvent> {
        let mut events = Vec::new();
        let (Some(proposal), Some(outcome)) = (committed.proposal, committed.outcome) else { return events };
        let now_ms = committed.cluster_time_ms;
        match (&proposal.command, outcome) {
            (Command::Lock(lock) | Command::Claim { lock, .. }, Outcome::Locked { token, .. })
                if committed.is_replayed =>
            {
                return vec![KeyEvent::Confirmed { held: self.held(&lock.key.name).cloned(), token: *token }];
            }
            (Command::RenewLock(lock), Outcome::Locked { .. }) => {
                let item = RenewKey { backend_id: program_name(lock.token), token: Some(lock.token) };
                events.push(self.renewed(&item, committed));
            }
            (Command::FormCluster(form), Outcome::Formed(true)) => self.expiry_ms = form.lease.expiry_ms,
            (Command::SetAllowRenew { name, allow, .. }, Outcome::Updated(_)) => {
                if let Some(held) = self.held.get_mut(name) {
                    held.allow_renew = *allow;
                }
            }
            (Command::Batch(commands), Outcome::Batch(outcomes)) => {
                for pair in commands.iter().zip(outcomes) {
                    if let (FromDrone::Renew(renew), Outcome::Renewed(renewed)) = pair {
                        let renewals = renew.keys.iter().zip(renewed);
                        for (item, _) in renewals.filter(|(_, outcome)| **outcome == RenewOutcome::Renewed) {
                            events.push(self.renewed(item, committed));
                        }
                    }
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
            (_, Outcome::Acquired(holder)) => Some((holder.key.name.clone(), holder.backend_id.clone())),
            (Command::Lock(lock) | Command::Claim { lock, .. }, Outcome::Locked { token, .. }) => {
                Some((lock.key.name.clone(), program_name(*token)))
            }
            _ => None,
        };
        if let Some((key, backend)) = acquired {
            let held = Held {
                backend,
                token: committed.entry.log_id.index,
                expires_at_ms: now_ms + self.expiry_ms,
                extended_ns: committed.appended_ns,
                allow_renew: true,
            };
            self.taken_over += u64::from(self.lapsed.remove(&key));
            let is_held = self.held.insert(key.clone(), held).is_some();
            events.push(KeyEvent::Acquired { key, is_held });
        }
        events
    }

    fn renewed(&mut self, item: &RenewKey, committed: &Committed<'_>) -> KeyEvent {
        let held = self.held.values_mut().find(|held| held.backend == item.backend_id);
        let before = held.as_deref().cloned();
        if let Some(held) = held {
            held.expires_at_ms = held.expires_at_ms.max(committed.cluster_time_ms + self.expiry_ms);
            held.extended_ns = committed.appended_ns;
        }
        let by = Renewer { backend: item.backend_id.clone(), token: item.token };
        KeyEvent::Renewed { held: before, by }
    }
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
        return program_name(lock.token) == backend;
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
