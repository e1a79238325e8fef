//! The replicated state of the model of rounds. Its rows stay as the state machine wrote them; only their digest leaves out what
//! makes no difference.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use holdfast_keys::page_number;
use holdfast_keys::{KeyReads, LeasePage, Lock, LockToken, Renewable, Renewer, Rounds};
use holdfast_state::backends::{BackendReads, Presence};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Table, View, row_keys};
use holdfast_types::{FencingToken, KeyConfig, KeyName, LeaseConfig};

use super::{Limits, TICK_MS};
use crate::leases::commands::{self, backend_id, drone_id};
use crate::leases::state::{BackendNumber, Drone, Session};
use crate::leases::store::{CLOCK_MS, NOW_MS, execute, sound};

/// The one drone.
pub(super) const DRONE: Drone = 0;
/// Its session, which began after the acquisitions and has not finished its list.
pub(super) const SESSION: Session = 1;

const CLIENT: Renewer = Renewer::Client { namespace: "", id: 1 };
/// The same client under another id.
pub(super) const OTHER_CLIENT: Renewer = Renewer::Client { namespace: "", id: 2 };

/// A key, as its latest holder knows it.
#[derive(Clone)]
pub(super) struct Key {
    pub name: String,
    /// What a renewal calls it.
    pub id: String,
    pub backend: BackendNumber,
    pub token: u64,
    pub ttl_ms: u64,
}

impl Key {
    pub fn lock(&self) -> Command {
        let key = KeyConfig { name: self.name.clone(), ..KeyConfig::default() };
        Command::Lock(Lock { key, holder: String::new(), expiry_ms: Some(self.ttl_ms) })
    }

    pub fn lock_token(&self) -> LockToken {
        LockToken { namespace: String::new(), name: self.name.clone(), token: FencingToken(self.token) }
    }
}

/// A key that has not been freed.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct Held {
    /// 0 if it has expired.
    pub left_ms: u64,
    pub is_prevented: bool,
    pub is_leaving: bool,
    /// The id of the client whose page has this lock.
    pub client: Option<u128>,
}

impl Held {
    pub fn is_barred(self) -> bool {
        self.is_prevented || self.is_leaving
    }
}

#[derive(Clone)]
pub(super) struct Store {
    rows: Arc<MemState>,
    /// Of the last entry.
    index: u64,
    /// The stamp of the next entry.
    pub now_ms: u64,
    pub renewer: Renewer<'static>,
}

impl Store {
    /// A cluster in which all keys are held.
    pub fn form(limits: &Limits, formed: LeaseConfig) -> (Store, Vec<Key>) {
        let renewer = if limits.are_locks { CLIENT } else { Renewer::Drone(drone_id(DRONE)) };
        let mut store = Store { rows: Arc::default(), index: 0, now_ms: NOW_MS, renewer };
        let own_ttls_ms = limits.ttls.iter().map(|ticks| ticks.map(|ticks| ticks * TICK_MS));
        let ceiling_ms = own_ttls_ms.clone().flatten().fold(formed.expiry_ms, u64::max);
        store.apply(commands::form(formed, Some(ceiling_ms)));
        if !limits.are_locks {
            store.apply(commands::register(DRONE, 0, 0, 0, None));
            store.apply(commands::listed(&store.view(), DRONE, 0, 0, 0));
            store.apply(commands::heartbeat(DRONE, 0, CLOCK_MS));
        }
        let mut held = Vec::new();
        for (backend, own_ttl_ms) in backends(limits.shares_page).zip(own_ttls_ms) {
            let id = backend_id(backend);
            let name = if limits.are_locks { id.clone() } else { format!("k{}", held.len()) };
            let ttl_ms = own_ttl_ms.unwrap_or(formed.expiry_ms);
            let key = Key { name, id, backend, token: store.index + 1, ttl_ms };
            if limits.are_locks {
                store.apply(key.lock());
            } else {
                store.apply(commands::acquire(&key.name, DRONE, backend, own_ttl_ms));
                // The spawn has arrived, so a list that lacks the backend does not have it sent again.
                store.apply(commands::report(DRONE, 0, backend, false, Some(key.token)));
            }
            held.push(key);
        }
        if !limits.are_locks {
            store.apply(commands::register(DRONE, 0, 0, SESSION, None));
        }
        assert_eq!(
            store.held(&held).iter().flatten().count(),
            limits.ttls.len(),
            "not all keys were acquired"
        );
        (store, held)
    }

    pub fn view(&self) -> View<&MemState> {
        View(&*self.rows)
    }

    pub fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        execute(Arc::make_mut(&mut self.rows), self.index, self.now_ms, command)
    }

    pub fn rounds(&self) -> Rounds {
        sound(self.view().rounds(self.renewer))
    }

    pub fn held(&self, of: &[Key]) -> Vec<Option<Held>> {
        let view = self.view();
        let read = |key: &Key| {
            let record = sound(view.key(KeyName { namespace: "", name: &key.name }))?;
            let is_leaving = record.backend_id().is_some()
                && sound(view.backend(&key.id))?.drone.presence == Presence::Leaving;
            Some(Held {
                left_ms: self.left_ms(record.expires_at_ms),
                is_prevented: !record.allow_renew,
                is_leaving,
                client: record.client,
            })
        };
        of.iter().map(read).collect()
    }

    /// How long it is until then. All past times are alike, and [`LeasePage::NEVER`] comes no closer.
    pub fn left_ms(&self, at_ms: u64) -> u64 {
        if at_ms == LeasePage::NEVER { at_ms } else { at_ms.saturating_sub(self.now_ms) }
    }

    /// Covers what renewals and sweeps read besides [`Self::held`]. Serials are left out: they are only compared with those of
    /// commands in flight, whose digests say whether they match.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let left_ms = |at_ms: u64| self.left_ms(at_ms);
        let mut indexed = Vec::new();
        for ((table, key), value) in self.rows.rows() {
            match table {
                Table::LeasePages => {
                    let page: LeasePage = sound(decode(value));
                    (key, page.indexed_at_ms.map(left_ms), page.leases.len()).hash(&mut hasher);
                    for lease in &page.leases {
                        // A member's own expiry counts even if its round's is later, since a bug could fall back to it.
                        (lease.id.as_str(), left_ms(lease.expires_at_ms)).hash(&mut hasher);
                        (lease.is_in_round(), lease.renewable == Renewable::NeedsCheck).hash(&mut hasher);
                    }
                }
                Table::Rounds => {
                    let Rounds { rounds, indexed_at_ms } = sound(decode(value));
                    (key, indexed_at_ms.map(left_ms), rounds.len()).hash(&mut hasher);
                    for round in rounds {
                        (round.own_ttl_ms, left_ms(round.expires_at_ms), round.members).hash(&mut hasher);
                    }
                }
                Table::KeyExpiry | Table::PageExpiry | Table::RoundExpiry => {
                    indexed
                        .extend(row_keys::split_timed(key).map(|(at_ms, row)| (*table, row, left_ms(at_ms))));
                }
                _ => {}
            }
        }
        indexed.sort_unstable();
        indexed.hash(&mut hasher);
        hasher.finish()
    }
}

/// Backends whose leases all belong in one page, or each in another.
fn backends(shares_page: bool) -> impl Iterator<Item = BackendNumber> {
    let page = |backend: BackendNumber| page_number(&backend_id(backend));
    let mut used = BTreeSet::new();
    (0..=BackendNumber::MAX).filter(move |backend| {
        if shares_page { page(*backend) == page(0) } else { used.insert(page(*backend)) }
    })
}
