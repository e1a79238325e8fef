//! Programs hold one key on the real state machine, with the deadlines of [`granted`], in random schedules: requests are
//! repeated, wait and arrive late, holders have equal names, clocks are up to 5 % off, leaders change, backups are restored.
//!
//! After each step the worst future is tried on a copy: with the fastest leader, and also after a restore at this moment, no
//! other program gets the key while one may still work by any answer that it was sent.

use super::granted;
use holdfast_api::lock::LockLease;
use holdfast_api::{KeyConfig, LeaseConfig};
use holdfast_core::apply::{Applied, Position, apply};
use holdfast_core::codec::encode;
use holdfast_core::command::{Command, FormCluster, Idempotency, Lock, LockToken, Proposal, Stamp};
use holdfast_core::kv::{MemState, Table, Txn, keys};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{ProgressRecord, RestoredRecord};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeSet;
use std::time::Duration;

/// The latest hard deadline that is allowed with this expiry, so that no margin hides a mistake.
const LEASE: LeaseConfig =
    LeaseConfig { renew_ms: 30_000, soft_terminate_ms: 40_000, hard_terminate_ms: 52_385, expiry_ms: 60_000 };
/// Rates of clocks are in percent.
const FASTEST: u64 = 105;
/// Steps choose among so many of the newest requests or attempts.
const RECENT: usize = 3;

type Rule = fn(u64, &LeaseConfig, Duration, bool) -> LockLease;

#[derive(Debug, Clone)]
enum Step {
    /// Real time passes. Without a leader the rate is 0.
    Pass {
        ms: u64,
        leader_rate: u64,
    },
    /// A program sends a new request for the key.
    Acquire {
        ttl_ms: u64,
        rate: u64,
    },
    /// The program that got one of the last answers sends a renewal.
    Renew(usize),
    /// That program ends its work and releases the key.
    Release(usize),
    /// A request reaches a controller, for the first time or again.
    Arrive {
        request: usize,
        rate: u64,
    },
    /// A controller proposes a request that waits there.
    Propose(usize),
    Restore,
}

fn schedules() -> impl Strategy<Value = Vec<Step>> {
    let rate = || prop_oneof![Just(95), Just(FASTEST), 95..=FASTEST];
    let tenths_of_seconds = prop_oneof![6 => 0..200_u64, 3 => 0..1_200_u64, 1 => 0..100_000_u64];
    let step = prop_oneof![
        8 => (tenths_of_seconds, prop_oneof![5 => rate(), 1 => Just(0)])
            .prop_map(|(tenths, leader_rate)| Step::Pass { ms: tenths * 100, leader_rate }),
        4 => (prop_oneof![3 => Just(LEASE.expiry_ms), 2 => 0..100_000_u64], rate())
            .prop_map(|(ttl_ms, rate)| Step::Acquire { ttl_ms, rate }),
        3 => (0..RECENT).prop_map(Step::Renew),
        2 => (0..RECENT).prop_map(Step::Release),
        10 => (0..RECENT, rate()).prop_map(|(request, rate)| Step::Arrive { request, rate }),
        12 => (0..RECENT).prop_map(Step::Propose),
        1 => Just(Step::Restore),
    ];
    prop::collection::vec(step, 0..80)
}

#[derive(Clone, Default)]
struct Store {
    state: MemState,
    index: u64,
    cluster_time_ms: u64,
}

impl Store {
    fn formed(mut self, lease: LeaseConfig) -> Self {
        let form = FormCluster {
            cluster_id: format!("cluster-{}", self.index),
            token_secret: [0; 32],
            lease,
            terminated_keep_ms: 1,
            key_events_kept: 1,
            format_level: 1,
            admin_digest: None,
        };
        assert_eq!(self.apply(Command::FormCluster(form), None).outcome, Outcome::Formed(true));
        self
    }

    /// What `raft-store` makes of a backup, however old: no keys, no recorded answers, and a later index.
    fn restored(&self, lease: LeaseConfig) -> Self {
        let mut store = Self { index: self.index + (1 << 32), ..Self::default() };
        let record = RestoredRecord {
            from_cluster_id: String::new(),
            from_index: 1,
            index: store.index,
            lease,
            terminated_keep_ms: 1,
            key_events_kept: 1,
            quarantine_ms: 0,
            acquisitions_from_ms: None,
        };
        let mut txn = Txn::new(&store.state);
        txn.put(Table::Meta, keys::RESTORED.to_vec(), encode(&record));
        txn.put(Table::Meta, keys::PROGRESS.to_vec(), encode(&ProgressRecord::default()));
        store.state.commit(txn.into_writes());
        store.formed(lease)
    }

    fn apply(&mut self, command: Command, idempotency: Option<Idempotency>) -> Applied {
        self.index += 1;
        let at = Position { term: 1, index: self.index };
        let stamp = Stamp { cluster_time_ms: self.cluster_time_ms, own_term_only: false };
        let mut txn = Txn::new(&self.state);
        let applied = apply(&mut txn, at, stamp, &Proposal { command, idempotency }).unwrap();
        self.state.commit(txn.into_writes());
        applied
    }

    /// Whether another program gets the key after so much real time under the fastest leader.
    fn grants_after(mut self, ms: u64) -> bool {
        self.cluster_time_ms += ms * FASTEST / 100;
        matches!(self.apply(lock(None), None).outcome, Outcome::Locked { .. })
    }
}

fn lock(expiry_ms: Option<u64>) -> Command {
    let key = KeyConfig { name: "k".to_owned(), ..KeyConfig::default() };
    Command::Lock(Lock { key, holder: "the same for all".to_owned(), expiry_ms })
}

fn held(token: u64) -> LockToken {
    LockToken { namespace: String::new(), name: "k".to_owned(), token }
}

/// A moment of real time, and the rate of the clock that counts from it.
#[derive(Clone, Copy)]
struct Since {
    ms: u64,
    rate: u64,
}

#[derive(Clone)]
struct Request {
    command: Command,
    idempotency: Option<Idempotency>,
    first_sent: Since,
}

/// What an answer allows its program.
#[derive(Clone)]
struct Work {
    token: u64,
    rate: u64,
    /// In real time, with the time to kill.
    until_ms: u64,
}

#[derive(Default)]
struct World {
    now_ms: u64,
    lease: LeaseConfig,
    store: Store,
    requests: Vec<Request>,
    /// Requests at controllers, since their arrival.
    attempts: Vec<(Request, Since)>,
    works: Vec<Work>,
    released: BTreeSet<u64>,
}

fn recent<T: Clone>(all: &[T], back: usize) -> Option<T> {
    all.iter().rev().cycle().nth(back).cloned()
}

impl World {
    /// `None` if the step is not possible now, or is refused.
    fn step(&mut self, step: &Step, rule: Rule) -> Option<()> {
        let now_ms = self.now_ms;
        let now = |rate| Since { ms: now_ms, rate };
        match *step {
            Step::Pass { ms, leader_rate } => {
                self.now_ms += ms;
                self.store.cluster_time_ms += ms * leader_rate / 100;
            }
            Step::Acquire { ttl_ms, rate } => {
                // The state machine must bound a ttl by itself, without the check of the handler.
                let command = lock(Some(ttl_ms));
                let idempotency =
                    Some(Idempotency { key: self.requests.len().to_string(), body_digest: [0; 16] });
                self.requests.push(Request { command, idempotency, first_sent: now(rate) });
            }
            Step::Renew(back) => {
                let Work { token, rate, .. } = recent(&self.works, back)?;
                let command = Command::RenewLock(held(token));
                self.requests.push(Request { command, idempotency: None, first_sent: now(rate) });
            }
            Step::Release(back) => {
                let Work { token, rate, .. } = recent(&self.works, back)?;
                self.released.insert(token);
                let command = Command::Unlock(held(token));
                self.requests.push(Request { command, idempotency: None, first_sent: now(rate) });
            }
            Step::Arrive { request, rate } => {
                self.attempts.push((recent(&self.requests, request)?, now(rate)))
            }
            Step::Propose(back) => {
                let (Request { command, idempotency, first_sent }, arrived) = recent(&self.attempts, back)?;
                let acquires = matches!(command, Command::Lock(_));
                let Applied { outcome, replayed, .. } = self.store.apply(command, idempotency);
                let Outcome::Locked { token, lease } = outcome else { return None };
                let last = self.works.last().map(|work| work.token);
                assert!(if acquires && !replayed { Some(token) > last } else { Some(token) == last });
                let waited_ms = if acquires { (now_ms - arrived.ms) * arrived.rate / 100 } else { 0 };
                let answer = rule(token, &lease, Duration::from_millis(waited_ms), replayed);
                let until_ms = first_sent.ms + answer.hard_in_ms * 100 / first_sent.rate + lease.kill_ms();
                self.works.push(Work { token, rate: first_sent.rate, until_ms });
            }
            Step::Restore => self.store = self.store.restored(self.lease),
        }
        Some(())
    }

    fn can_two_work(&self) -> bool {
        let is_working = |work: &&Work| work.until_ms > self.now_ms && !self.released.contains(&work.token);
        let mut working = self.works.iter().filter(is_working);
        let Some(longest) = working.clone().max_by_key(|work| work.until_ms) else { return false };
        let last_ms = longest.until_ms - self.now_ms - 1;
        working.any(|work| work.token != longest.token)
            || self.store.clone().grants_after(last_ms)
            || self.store.restored(self.lease).grants_after(last_ms)
    }
}

/// The number of the first step after which two programs can work.
fn first_overlap(steps: &[Step], lease: LeaseConfig, rule: Rule) -> Option<usize> {
    let mut world = World { lease, store: Store::default().formed(lease), ..World::default() };
    steps.iter().position(|step| {
        world.step(step, rule);
        world.can_two_work()
    })
}

proptest! {
    /// The default lease has the margin that a shorter `ttl_ms` needs.
    #[test]
    fn no_two_programs_work_under_one_key(steps in schedules()) {
        for lease in [LEASE, LeaseConfig::default()] {
            prop_assert_eq!(first_overlap(&steps, lease, granted), None);
        }
    }
}

#[test]
fn the_schedules_find_wrong_rules_of_counting() {
    let wrong: [(&str, Rule); 3] = [
        ("a recorded answer adds its wait", |token, lease, waited, _| granted(token, lease, waited, false)),
        ("1 % more of a wait is added", |token, lease, waited, replayed| {
            granted(token, lease, waited * 101 / 100, replayed)
        }),
        ("deadlines are 9 ms late", |token, lease, _, _| {
            granted(token, lease, Duration::from_millis(10), false)
        }),
    ];
    for (name, rule) in wrong {
        let mut runner = TestRunner::deterministic();
        let mut tried = (0..1_000).map(|_| schedules().new_tree(&mut runner).unwrap().current());
        assert!(tried.any(|steps| first_overlap(&steps, LEASE, rule).is_some()), "{name}");
    }
}
