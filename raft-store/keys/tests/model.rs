//! What the rules of keys come to without pages, rounds and indexes: a map from names to holders.

use crate::harness::{KeyCommand, Reply};
use crate::toy_platform::holder_name;
use holdfast_keys::{
    Claim, IDEMPOTENCY_KEEP_MS, KeyChange, KeyHolder, KeyRefusal, LockEnd, RenewKey, RenewOutcome, Renewer,
    Withdrawal,
};
use holdfast_tables::codec::FORMAT_LEVEL_LOCK_ENDS;
use holdfast_types::{DroneId, FencingToken};
use std::collections::{BTreeMap, BTreeSet};

/// The cluster's ttl, which is also the longest.
pub const TTL_MS: u64 = 60_000;

pub struct ModelKey {
    pub holder: KeyHolder,
    pub token: u64,
    pub expires_at_ms: u64,
    pub allow_renew: bool,
    pub is_stopped: bool,
    pub is_managed: bool,
    is_disowned: bool,
    ttl_ms: u64,
    acquired_at_ms: u64,
    claim: Option<Claim>,
    /// The first drone or client that has renewed the key by name.
    renewer: Option<Renewer<'static>>,
}

#[derive(Default)]
pub struct Model {
    pub keys: BTreeMap<String, ModelKey>,
    pub reserved: BTreeSet<String>,
    pub is_split: bool,
    pub is_superseded: bool,
    pub level: u32,
    pub index: u64,
    pub now_ms: u64,
    /// The events of the current entry, each with the key's name and token.
    pub events: Vec<(String, u64, KeyChange)>,
    /// What the platform must be told in the current entry.
    pub freed: Vec<(String, u64)>,
    /// The key of each backend that was ever started.
    backends: BTreeMap<String, String>,
}

impl Model {
    pub fn apply(&mut self, name: &str, command: &KeyCommand) -> Reply {
        let now_ms = self.now_ms;
        let key = self.keys.get_mut(name);
        match (command.clone(), key) {
            (KeyCommand::Start { backend, drone, ttl_ms }, _) => self.acquire(
                name,
                KeyHolder::Backend { id: backend, drone_id: DroneId(drone) },
                granted_ttl(ttl_ms),
                None,
            ),
            (KeyCommand::Lock { claim: Some((id, _)), .. }, Some(key))
                if key.claim.is_some_and(|claim| claim.id == id)
                    && now_ms < key.expires_at_ms.min(key.acquired_at_ms + IDEMPOTENCY_KEEP_MS) =>
            {
                key.grant()
            }
            (KeyCommand::Lock { holder, ttl_ms, claim }, _) => {
                let ttl_ms = granted_ttl(ttl_ms);
                let claim = claim.map(|(id, attempt)| Claim { id, only_attempt: Some(attempt) });
                self.acquire(name, KeyHolder::Program { name: holder, expiry_ms: ttl_ms }, ttl_ms, claim)
            }
            (KeyCommand::RenewLock(token), Some(key)) if key.is_lock(token) => {
                match key.renew(now_ms, self.is_superseded) {
                    RenewOutcome::NotHolder => Reply::Refused(KeyRefusal::NotHolder),
                    RenewOutcome::Stopped => Reply::Refused(KeyRefusal::Stopped),
                    RenewOutcome::Prevented => Reply::Refused(KeyRefusal::RenewalPrevented),
                    _ => key.grant(),
                }
            }
            (KeyCommand::RenewLock(_), _) => Reply::Refused(KeyRefusal::NotHolder),
            (KeyCommand::Unlock(token), Some(key)) if key.is_lock(token) => {
                self.free(name);
                Reply::Changed(true)
            }
            (KeyCommand::Withdraw(what), Some(key)) if key.is_withdrawn_by(&what) => {
                self.free(name);
                Reply::Changed(true)
            }
            (KeyCommand::End, Some(key)) if key.is_backend() => {
                self.remove(name);
                Reply::Changed(true)
            }
            (KeyCommand::Disown, Some(key)) if key.is_backend() => {
                key.is_disowned = true;
                Reply::Changed(true)
            }
            (KeyCommand::Stop(token), Some(key)) if key.is_lock(token) => {
                key.is_stopped = true;
                key.allow_renew = false;
                Reply::Changed(true)
            }
            (KeyCommand::AllowRenew(allow), Some(key)) if !key.is_stopped => {
                Reply::Changed(std::mem::replace(&mut key.allow_renew, allow) != allow)
            }
            (KeyCommand::MarkManaged, Some(key)) => {
                key.is_managed = true;
                Reply::Done
            }
            (KeyCommand::MarkManaged, None) => Reply::Done,
            (KeyCommand::Revoke, None) => Reply::Refused(KeyRefusal::NoSuchKey),
            (KeyCommand::Revoke, Some(key)) if key.expires_at_ms > now_ms => {
                Reply::Refused(KeyRefusal::NotExpired)
            }
            (KeyCommand::Revoke, Some(_)) => {
                self.free(name);
                Reply::Done
            }
            _ => Reply::Changed(false),
        }
    }

    pub fn renew_by_name(&mut self, renewer: Renewer<'static>, item: &RenewKey) -> RenewOutcome {
        let name = match renewer {
            Renewer::Drone(_) => self.backends.get(&item.id),
            Renewer::Client { .. } => Some(&item.id),
        };
        let Some(name) = name else { return RenewOutcome::Unknown };
        let Some(key) = self.keys.get_mut(name) else { return RenewOutcome::NotHolder };
        let is_holder = match renewer {
            Renewer::Drone(drone_id) => key.holder == KeyHolder::Backend { id: item.id.clone(), drone_id },
            Renewer::Client { .. } => !key.is_backend(),
        };
        if !is_holder || key.is_disowned || item.token.is_some_and(|token| token != FencingToken(key.token)) {
            return RenewOutcome::NotHolder;
        }
        if key.renewer.is_some_and(|first| first != renewer) {
            return RenewOutcome::Unknown;
        }
        let outcome = key.renew(self.now_ms, self.is_superseded);
        if matches!(outcome, RenewOutcome::Renewed | RenewOutcome::RenewedFor(_)) {
            key.renewer = Some(renewer);
        }
        outcome
    }

    pub fn expired(&self) -> Vec<String> {
        let expired = self.keys.iter().filter(|(_, key)| key.expires_at_ms <= self.now_ms);
        expired.map(|(name, _)| name.clone()).collect()
    }

    /// Removes a key, and expects that the platform is told.
    pub fn free(&mut self, name: &str) {
        let token = self.remove(name);
        self.freed.push((name.to_owned(), token));
    }

    fn remove(&mut self, name: &str) -> u64 {
        let key = self.keys.remove(name).unwrap();
        let has_expired = key.expires_at_ms <= self.now_ms;
        let end = match has_expired {
            true if key.allow_renew => LockEnd::Expired,
            false if !key.is_stopped => LockEnd::Released,
            _ => LockEnd::Stopped { has_expired },
        };
        let change = match key.holder {
            KeyHolder::Program { name: holder, .. } if self.level >= FORMAT_LEVEL_LOCK_ENDS => {
                KeyChange::LockEnded { holder, ttl_ms: key.ttl_ms, acquired_at_ms: key.acquired_at_ms, end }
            }
            _ if has_expired => KeyChange::Expired,
            _ => KeyChange::Released,
        };
        self.events.push((name.to_owned(), key.token, change));
        key.token
    }

    fn acquire(&mut self, name: &str, holder: KeyHolder, ttl_ms: u64, claim: Option<Claim>) -> Reply {
        if let Some(refusal) = self.refusal(name, &holder) {
            return Reply::Refused(refusal);
        }
        if self.keys.contains_key(name) {
            self.free(name);
        }
        if let KeyHolder::Backend { id, .. } = &holder {
            self.backends.insert(id.clone(), name.to_owned());
        }
        let change = KeyChange::Acquired { tag: String::new(), holder: holder.clone() };
        self.events.push((name.to_owned(), self.index, change));
        let key = ModelKey {
            holder,
            // So tokens grow (invariant 2).
            token: self.index,
            expires_at_ms: self.now_ms + ttl_ms,
            allow_renew: true,
            is_stopped: false,
            is_managed: false,
            is_disowned: false,
            ttl_ms,
            acquired_at_ms: self.now_ms,
            claim,
            renewer: None,
        };
        self.keys.entry(name.to_owned()).or_insert(key).grant()
    }

    fn refusal(&self, name: &str, holder: &KeyHolder) -> Option<KeyRefusal> {
        if let Some(key) = self.keys.get(name).filter(|key| key.expires_at_ms > self.now_ms) {
            Some(KeyRefusal::Held { holder: holder_name(&key.holder).to_owned() })
        } else if matches!(holder, KeyHolder::Program { .. }) && self.reserved.contains(name) {
            Some(KeyRefusal::Held { holder: "the platform".to_owned() })
        } else if self.is_superseded {
            Some(KeyRefusal::Superseded { by: "successor".to_owned() })
        } else {
            self.is_split.then_some(KeyRefusal::ChecksumsDiffer { index: 1 })
        }
    }
}

impl ModelKey {
    fn renew(&mut self, now_ms: u64, is_superseded: bool) -> RenewOutcome {
        if self.expires_at_ms <= now_ms {
            return RenewOutcome::NotHolder;
        }
        if self.is_stopped {
            return RenewOutcome::Stopped;
        }
        if !self.allow_renew || is_superseded {
            return RenewOutcome::Prevented;
        }
        self.expires_at_ms = now_ms + self.ttl_ms;
        self.claim = self.claim.map(|claim| Claim { only_attempt: None, ..claim });
        if self.ttl_ms == TTL_MS { RenewOutcome::Renewed } else { RenewOutcome::RenewedFor(self.ttl_ms) }
    }

    fn grant(&self) -> Reply {
        Reply::Granted { token: self.token, ttl_ms: self.ttl_ms }
    }

    fn is_backend(&self) -> bool {
        matches!(self.holder, KeyHolder::Backend { .. })
    }

    fn is_lock(&self, token: u64) -> bool {
        !self.is_backend() && self.token == token
    }

    fn is_withdrawn_by(&self, what: &Withdrawal) -> bool {
        self.claim.is_some_and(|claim| match *what {
            Withdrawal::Attempt { attempt, .. } => claim.only_attempt == Some(attempt),
            Withdrawal::Claim(id) => claim.id == id,
        })
    }
}

fn granted_ttl(asked_ms: Option<u64>) -> u64 {
    asked_ms.map_or(TTL_MS, |ms| ms.min(TTL_MS))
}
