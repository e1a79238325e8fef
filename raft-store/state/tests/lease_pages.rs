//! Pages change what renewals and sweeps cost, and nothing of what they decide.

use crate::common::{
    LEASE, Replica, acquire, form, from_drone, heartbeat, key, key_named, plain, register, report, spawn,
    stamp, state_of, tables_agree,
};
use crate::racing_reads::changing_after;
use holdfast_keys::page_number;
use holdfast_keys::{KeyReads, LEASES_PER_PAGE_MAX, PAGES_PER_DRONE, RenewKey, RenewOutcome, SWEEP_KEYS_MAX};
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Command, SweepReads};
use holdfast_tables::{ReadState, StateError, Table, View, Writes};
use holdfast_types::{BackendState, BackendStatus, DroneId, FencingToken};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// A leader with one drone of Plane.
struct Leader {
    replica: Replica,
    now_ms: u64,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self { replica: Replica::default(), now_ms: 1_000_000 };
        leader.apply(form(LEASE, u64::MAX));
        leader.apply(register("d1", "i1", "s1", true));
        leader
    }

    fn apply(&mut self, command: Command) -> (Outcome, Writes) {
        let (applied, writes) = self.replica.apply(1, stamp(self.now_ms), &plain(command));
        (applied.outcome, writes)
    }

    /// Returns the token, if the key was free.
    fn acquire(&mut self, name: &str, id: &str) -> Option<u64> {
        self.apply(Command::Heartbeats(vec![heartbeat(1, "s1", 0)]));
        match self.apply(acquire(key(name, ""), Some(spawn(id, &[1])))).0 {
            Outcome::Acquired(holder) => Some(holder.token.0),
            _ => None,
        }
    }

    /// Acquires a key of the same name for each backend, and returns their renewals.
    fn hold(&mut self, ids: impl Iterator<Item = String>) -> Vec<RenewKey> {
        ids.map(|id| RenewKey { token: self.acquire(&id, &id).map(FencingToken), id }).collect()
    }

    fn renew(&mut self, keys: &[RenewKey]) -> (Vec<RenewOutcome>, Writes) {
        match self.apply(from_drone(FromDrone::Renew(Renew { drone_id: DroneId(1), keys: keys.to_vec() }))) {
            (Outcome::Renewed(outcomes), writes) => (outcomes, writes),
            other => panic!("{other:?}"),
        }
    }

    /// Sweeps until nothing is due. Returns how many keys each entry freed.
    fn sweep(&mut self) -> Vec<u64> {
        let mut freed = Vec::new();
        while let Some(sweep) = self.replica.view().due_sweep(self.now_ms).unwrap() {
            let before = self.replica.progress().keys_held;
            self.apply(sweep);
            freed.push(before - self.replica.progress().keys_held);
            assert!(freed.len() < 100, "sweeps make no progress");
        }
        freed
    }

    fn expiries(&self) -> BTreeMap<String, u64> {
        let (held, _) = self.replica.view().keys(None, "", None, usize::MAX).unwrap();
        held.into_iter().map(|key| (key.name, key.record.expires_at_ms)).collect()
    }
}

fn ids() -> impl Iterator<Item = String> {
    (0..).map(|number: u32| format!("b{number}"))
}

fn ids_of_pages(pages: u8) -> impl Iterator<Item = String> {
    ids().filter(move |id| page_number(id) < pages)
}

fn rows_of(writes: &Writes, table: Table) -> usize {
    writes.keys().filter(|(of, _)| *of == table).count()
}

#[test]
fn a_round_of_renewals_writes_pages_only_and_their_sweep_is_bounded() {
    let mut leader = Leader::new();
    let held = leader.hold(ids().take(2_000));
    leader.renew(&held);
    for _ in 0..3 {
        leader.now_ms += LEASE.renew_ms;
        assert_eq!(leader.sweep().iter().sum::<u64>(), 0);
        let (outcomes, writes) = leader.renew(&held);
        assert_eq!(outcomes, vec![RenewOutcome::Renewed; held.len()]);
        // The other row is the progress.
        assert_eq!((rows_of(&writes, Table::LeasePages), writes.len()), (PAGES_PER_DRONE.into(), 17));
    }
    leader.now_ms += LEASE.expiry_ms - 1;
    assert_eq!(leader.sweep().iter().sum::<u64>(), 0);
    leader.now_ms += 1;
    let freed = leader.sweep();
    assert!(freed.iter().all(|keys| *keys <= SWEEP_KEYS_MAX as u64), "{freed:?}");
    assert_eq!(freed.iter().sum::<u64>(), 2_000);
    assert_eq!(leader.replica.state.scan(Table::LeasePages, &[], None, 1).unwrap(), []);
}

#[test]
fn keys_beyond_a_full_page_are_renewed_in_their_rows_until_there_is_room() {
    let mut leader = Leader::new();
    let held = leader.hold(ids_of_pages(1).take(LEASES_PER_PAGE_MAX + 2));
    leader.renew(&held);
    for in_rows in [2, 2, 1] {
        leader.now_ms += LEASE.renew_ms;
        leader.sweep();
        let (outcomes, writes) = leader.renew(&held[2 - in_rows..]);
        assert!(outcomes.iter().all(|outcome| *outcome == RenewOutcome::Renewed));
        assert_eq!(rows_of(&writes, Table::Keys), 2);
    }
    leader.apply(report(1, "s1", &held[0].id, state_of(BackendStatus::Terminated), None));
    leader.renew(&held[1..]);
    assert_eq!(rows_of(&leader.renew(&held[1..]).1, Table::Keys), 1);
    assert!(leader.expiries().values().all(|at_ms| *at_ms == leader.now_ms + LEASE.expiry_ms));
    tables_agree(&leader.replica.state);
}

#[test]
fn a_missing_lease_is_damage_unless_its_key_was_freed_meanwhile() {
    let mut leader = Leader::new();
    let held = leader.hold(ids().take(1));
    leader.renew(&held);
    let before = leader.replica.state.clone();
    leader.apply(report(1, "s1", "b0", state_of(BackendStatus::Terminated), None));
    let next = leader.acquire("b0", "next");
    let racing = || changing_after(1, &before, &leader.replica.state);
    assert_eq!(racing().key(key_named("b0")).unwrap().map(|key| key.token), next.map(FencingToken));
    assert_eq!(racing().keys(None, "", None, 9).unwrap().0, []);

    let mut damaged = before.clone();
    damaged.commit(Writes::from([(
        (Table::LeasePages, holdfast_keys::Renewer::Drone(DroneId(1)).page("b0")),
        None,
    )]));
    assert!(matches!(View(&damaged).key(key_named("b0")), Err(StateError::Damaged(_))));
}

/// Numbers of backends count from the latest.
#[derive(Debug, Clone)]
enum Event {
    Acquire {
        name: u8,
    },
    /// With what is added to each one's token, if it is named.
    Renew(Vec<(usize, Option<u64>)>),
    Allow {
        name: u8,
        allow: bool,
    },
    /// `is_lost` makes it leaving.
    End {
        backend: usize,
        is_lost: bool,
    },
    Wait {
        ms: u64,
    },
    Sweep,
}

fn event() -> impl Strategy<Value = Event> {
    let token = prop_oneof![6 => Just(Some(0)), 2 => Just(None), 1 => Just(Some(1))];
    prop_oneof![
        5 => (0..4u8).prop_map(|name| Event::Acquire { name }),
        9 => prop::collection::vec((0..6usize, token), 1..8).prop_map(Event::Renew),
        3 => (0..4u8, any::<bool>()).prop_map(|(name, allow)| Event::Allow { name, allow }),
        2 => (0..6usize, any::<bool>()).prop_map(|(backend, is_lost)| Event::End { backend, is_lost }),
        6 => (0..8u64).prop_map(|steps| Event::Wait { ms: steps * 5_000 }),
        3 => Just(Event::Sweep),
    ]
}

/// A key, if it had a row with everything.
#[derive(Debug)]
struct Plain {
    id: String,
    token: u64,
    expires_at_ms: u64,
    allow_renew: bool,
    is_leaving: bool,
}

fn renew_plain(held: &mut BTreeMap<String, Plain>, item: &RenewKey, now_ms: u64) -> RenewOutcome {
    let named = |key: &&mut Plain| {
        key.id == item.id && item.token.is_none_or(|token| token == FencingToken(key.token))
    };
    match held.values_mut().find(named).filter(|key| key.expires_at_ms > now_ms && !key.is_leaving) {
        None => RenewOutcome::NotHolder,
        Some(key) if !key.allow_renew => RenewOutcome::Prevented,
        Some(key) => {
            key.expires_at_ms = now_ms + LEASE.expiry_ms;
            RenewOutcome::Renewed
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn keys_in_pages_are_renewed_and_freed_like_keys_in_rows(events in prop::collection::vec(event(), 1..100)) {
        let (mut leader, mut ids) = (Leader::new(), ids_of_pages(2));
        let (mut held, mut backends) = (BTreeMap::<String, Plain>::new(), Vec::new());
        for event in events {
            let now_ms = leader.now_ms;
            match event {
                Event::Acquire { name } => {
                    let (name, id) = (name.to_string(), ids.next().unwrap());
                    let token = leader.acquire(&name, &id);
                    prop_assert_eq!(token.is_some(), held.get(&name).is_none_or(|key| key.expires_at_ms <= now_ms));
                    if let Some(token) = token {
                        backends.insert(0, (id.clone(), token));
                        let expires_at_ms = now_ms + LEASE.expiry_ms;
                        held.insert(name, Plain { id, token, expires_at_ms, allow_renew: true, is_leaving: false });
                    }
                }
                Event::Renew(items) => {
                    let item = |(backend, more): (usize, Option<u64>)| {
                        let (id, token) = backends.get(backend)?;
                        Some(RenewKey { id: id.clone(), token: more.map(|more| token + more).map(FencingToken) })
                    };
                    let items: Vec<_> = items.into_iter().filter_map(item).collect();
                    let expected: Vec<_> = items.iter().map(|item| renew_plain(&mut held, item, now_ms)).collect();
                    prop_assert_eq!(leader.renew(&items).0, expected);
                }
                Event::Allow { name, allow } => {
                    leader.apply(Command::SetAllowRenew { namespace: String::new(), name: name.to_string(), allow });
                    held.entry(name.to_string()).and_modify(|key| key.allow_renew = allow);
                }
                Event::End { backend, is_lost } => {
                    let Some((id, _)) = backends.get(backend) else { continue };
                    let lost = BackendState::lost(BackendStatus::Scheduled);
                    let state = if is_lost { lost } else { state_of(BackendStatus::Terminated) };
                    leader.apply(report(1, "s1", id, state, None));
                    held.retain(|_, key| {
                        key.is_leaving |= key.id == *id && is_lost;
                        key.id != *id || key.is_leaving
                    });
                }
                Event::Wait { ms } => leader.now_ms += ms,
                Event::Sweep => {
                    leader.sweep();
                    held.retain(|_, key| key.expires_at_ms > now_ms);
                }
            }
            let expected: BTreeMap<_, _> = held.iter().map(|(name, key)| (name.clone(), key.expires_at_ms)).collect();
            prop_assert_eq!(leader.expiries(), expected);
            tables_agree(&leader.replica.state);
        }
    }
}
