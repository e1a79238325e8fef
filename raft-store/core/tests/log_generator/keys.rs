//! Acquisitions, locks, and what an operator does to a key.

use super::Generator;
use crate::common::{idempotent, spawn};
use holdfast_core::command::{
    Acquire, Command, Lock, LockClient, LockToken, RenewKey, RenewStep, Spawn, Sweep, SweepKey, Withdrawal,
};
use holdfast_core::kv::{Table, keys};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::KeyRecord;
use holdfast_types::KeyConfig;

impl Generator {
    pub fn any_key(&self, prefix: &str) -> KeyConfig {
        KeyConfig { name: self.name(prefix, 7), namespace: self.word(&["", "", "a"]), tag: String::new() }
    }

    pub fn key(&self) -> KeyConfig {
        let key = if self.chance(60) { self.hot.0.clone() } else { self.any_key("k") };
        KeyConfig { tag: self.maybe(3, &["other"]).unwrap_or_default(), ..key }
    }

    pub fn candidates(&mut self) -> Vec<i32> {
        if self.chance(95) {
            self.beat();
        }
        let mut ids: Vec<_> = self.drones().into_iter().map(|(id, _)| id).collect();
        let first = self.below(ids.len().max(1) as u64) as usize;
        ids.rotate_left(first);
        ids.truncate(2);
        ids
    }

    pub fn ttl_ms(&self) -> Option<u64> {
        self.since(2, 30).then(|| self.pick(&[30_000, 30_000, 120_000, 120_000, 900_000]))
    }

    fn held(&self) -> Vec<(LockToken, KeyRecord)> {
        let rows = self.rows(Table::Keys);
        let held = rows.iter().filter_map(|(row, _)| {
            let (namespace, name) = keys::split_pair(row)?;
            let record = self.view().key(namespace, name).unwrap()?;
            Some((
                LockToken {
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    token: self.nearly(record.token),
                },
                record,
            ))
        });
        held.collect()
    }

    pub fn acquire(&mut self) -> Option<Outcome> {
        let candidates = self.candidates();
        let id_supplied = self.chance(10);
        let id = if id_supplied { self.name("own", 40) } else { self.fresh("b") };
        let spawn = Spawn {
            id_supplied,
            labels: self.chance(8).then(|| ("zone".to_owned(), "a".to_owned())).into_iter().collect(),
            launch: self.launch(15),
            lifetime_limit_seconds: self.chance(20).then(|| self.pick(&[0, 20, 300])),
            max_idle_seconds: self.chance(30).then_some(20),
            static_token: self.maybe(5, &["static"]),
            subdomain: self.maybe(15, &["x", "y", "z"]),
            program: if self.since(3, 50) { self.name("program", 2) } else { String::new() },
            memory_bytes: if self.since(3, 30) { 1 << 28 } else { 0 },
            ..spawn(&id, &candidates)
        };
        let is_generated = self.chance(8);
        let key = match () {
            () if is_generated => crate::common::key(&self.fresh("g"), ""),
            () if self.chance(40) => self.any_key(self.pick(&["j", "j", "j", "l"])),
            () => self.key(),
        };
        let spawn = self.chance(95).then_some(spawn);
        let acquire =
            Acquire { key, is_generated, spawn, ttl_ms: self.ttl_ms(), is_confined: self.since(2, 15) };
        self.request(Command::Acquire(Box::new(acquire)))
    }

    pub fn renew_locks(&mut self) -> Option<Outcome> {
        let client = LockClient { namespace: self.word(&["", "", "a"]), id: self.pick(&[1, 1, 1, 2]) };
        let held = self
            .held()
            .into_iter()
            .filter(|(it, record)| it.namespace == client.namespace && record.backend_id().is_none());
        let held: Vec<_> = held.map(|(it, _)| it).filter(|_| self.chance(70)).collect();
        if self.level < 5 {
            return self.run(Command::RenewLock(self.any(&held)?));
        }
        let mut steps: Vec<_> = self.rounds((&client).into()).into_iter().map(RenewStep::Round).collect();
        steps.push(RenewStep::ByName(
            held.into_iter().map(|it| RenewKey { id: it.name, token: Some(it.token) }).collect(),
        ));
        self.run(Command::RenewLocks { client, steps })
    }

    fn lock(&mut self) -> Option<Outcome> {
        let key = if self.chance(7) { self.key() } else { self.any_key("l") };
        let expiry_ms = self.chance(40).then(|| self.pick(&[30_000, 30_000, 30_000, 120_000, 120_000, 1]));
        let lock = Lock { key: key.clone(), holder: self.name("cron", 2), expiry_ms };
        let claim = u128::from(self.index);
        let kind = self.below(3);
        let level = self.level;
        let command = |attempt| match kind {
            1 if level >= 6 => Command::ClaimManaged { lock: lock.clone(), claim, attempt },
            1 | 2 if level >= 2 => Command::Claim { lock: lock.clone(), claim, attempt },
            _ => Command::Lock(lock.clone()),
        };
        let recorded_as = self.chance(35).then(|| self.fresh("r"));
        let attempt = |generator: &mut Self, number| match &recorded_as {
            Some(name) => generator.propose(idempotent(command(number), name, 1)),
            None => generator.run(command(number)),
        };
        let Outcome::Locked { token, .. } = attempt(self, 1)? else { return None };
        let KeyConfig { namespace, name, .. } = key;
        if self.chance(25) {
            attempt(self, 2);
        }
        if self.chance(25) {
            let what = Withdrawal::Attempt { attempt: 1, recorded_as: recorded_as.clone() };
            self.run(Command::Withdraw { namespace, name, what });
        } else if self.chance(15) {
            self.run(Command::Unlock(LockToken { namespace, name, token }));
        }
        if self.chance(15) { attempt(self, 3) } else { None }
    }

    pub fn locks(&mut self) -> Option<Outcome> {
        let mut held = self.held();
        held.retain(|(_, record)| record.backend_id().is_none() || self.chance(3));
        let Some((token, record)) = self.any(&held) else { return self.lock() };
        self.run(match self.below(12) {
            0..=2 => return self.lock(),
            3..=5 => return self.renew_locks(),
            6 | 7 => Command::Unlock(token),
            8 => {
                let what = Withdrawal::Claim(record.claim.map_or(0, |claim| claim.id));
                Command::Withdraw { namespace: token.namespace, name: token.name, what }
            }
            9 if self.level >= 6 => Command::StopLock(token),
            _ => Command::RenewLock(token),
        })
    }

    pub fn key_step(&mut self) -> Option<Outcome> {
        let held = self.held();
        let expired = held.iter().find(|(_, record)| record.expires_at_ms <= self.now_ms).cloned();
        let (LockToken { namespace, name, token }, record) = expired.or_else(|| self.any(&held))?;
        self.request(match self.below(10) {
            0 | 1 => Command::SetAllowRenew { namespace, name, allow: !record.allow_renew },
            2..=4 => {
                let KeyConfig { namespace, name, .. } = self.key();
                Command::SetAllowRenew { namespace, name, allow: self.chance(90) }
            }
            5 | 6 => Command::RevokeKey { namespace, name },
            7 => {
                let key = SweepKey { indexed_at_ms: record.indexed_at_ms, namespace, name, token };
                Command::Sweep(Sweep { keys: vec![key], records: self.chance(50) })
            }
            _ => return self.acquire(),
        })
    }
}
