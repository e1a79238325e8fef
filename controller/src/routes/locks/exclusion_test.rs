//! Programs hold one key on the real state machine, with the deadlines of [`granted`], in random schedules: requests are
//! repeated, wait, arrive late and are withdrawn, holders have equal names, clocks are up to 5 % off, leaders change, backups are restored.
//!
//! After each step the worst future is tried on a copy: with the fastest leader, and also after a restore at this moment, no
//! other program gets the key while one may still work by any answer that it was sent.

use super::granted;
use holdfast_api::lock::LockLease;
use holdfast_api::{KeyConfig, LeaseConfig};
use holdfast_keys::{Lock, LockToken, Withdrawal};
use holdfast_state::cluster::FormCluster;
use holdfast_state::entry::{Idempotency, Outcome};
use holdfast_state::log::{Applied, Command, Proposal, apply};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::encode;
use holdfast_tables::{MemState, Position, ProgressRecord, RestoredRecord, Table, Txn, row_keys};
use holdfast_types::FencingToken;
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

/// What a controller does.
#[derive(Clone, Copy)]
struct Rule {
    granted: fn(FencingToken, &LeaseConfig, Duration) -> LockLease,
    renews_replays: bool,
}

const RIGHT: Rule = Rule { granted, renews_replays: true };

#[derive(Debug, Clone)]
enum LockEvent {
    /// Real time passes. Without a leader the rate is 0.
    Pass {
        ms: u64,
        leader_rate: u64,
    },
    /// A program sends a new request for the key.
    Acquire {
        ttl_ms: u64,
        rate: u64,
        /// Under a claim, and under an `Idempotency-Key`.
        under: (bool, bool),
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
    /// A controller takes the next step for a request that waits there. Its connection may close meanwhile.
    Propose {
        attempt: usize,
        closes: bool,
    },
    Restore,
}

fn schedules() -> impl Strategy<Value = Vec<LockEvent>> {
    let rate = || prop_oneof![Just(95), Just(FASTEST), 95..=FASTEST];
    let tenths_of_seconds = prop_oneof![6 => 0..200_u64, 3 => 0..1_200_u64, 1 => 0..100_000_u64];
    let step = prop_oneof![
        8 => (tenths_of_seconds, prop_oneof![5 => rate(), 1 => Just(0)])
            .prop_map(|(tenths, leader_rate)| LockEvent::Pass { ms: tenths * 100, leader_rate }),
        4 => (prop_oneof![3 => Just(LEASE.expiry_ms), 2 => 0..100_000_u64], rate(), any::<(bool, bool)>())
            .prop_map(|(ttl_ms, rate, under)| LockEvent::Acquire { ttl_ms, rate, under }),
        3 => (0..RECENT).prop_map(LockEvent::Renew),
        2 => (0..RECENT).prop_map(LockEvent::Release),
        10 => (0..RECENT, rate()).prop_map(|(request, rate)| LockEvent::Arrive { request, rate }),
        16 => (0..RECENT, prop::bool::weighted(0.3)).prop_map(|(attempt, closes)| LockEvent::Propose { attempt, closes }),
        1 => Just(LockEvent::Restore),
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
            format_level: holdfast_tables::codec::FORMAT_LEVEL_MAX,
            admin_digest: None,
            max_ttl_ms: None,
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
            max_ttl_ms: None,
        };
        let mut txn = Txn::new(&store.state);
        txn.put(Table::Meta, row_keys::RESTORED.to_vec(), encode(&record));
        txn.put(Table::Meta, row_keys::PROGRESS.to_vec(), encode(&ProgressRecord::default()));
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
        matches!(self.apply(Command::Lock(lock(None)), None).outcome, Outcome::Locked { .. })
    }
}

fn lock(expiry_ms: Option<u64>) -> Lock {
    let key = KeyConfig { name: "k".to_owned(), ..KeyConfig::default() };
    Lock { key, holder: "the same for all".to_owned(), expiry_ms }
}

fn held(token: FencingToken) -> LockToken {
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
    /// Of the program's clock.
    rate: u64,
}

/// A request at a controller.
struct Attempt {
    request: Request,
    /// The program counts from no later than this: a repetition under a fixed key may be a call of its own.
    arrived: Since,
    next: Next,
}

#[derive(Clone, Copy)]
enum Next {
    Ask,
    Renew { token: FencingToken, waited_ms: u64 },
    Withdraw,
    Nothing,
}

/// What an answer allows its program.
#[derive(Clone)]
struct Work {
    token: FencingToken,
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
    attempts: Vec<Attempt>,
    works: Vec<Work>,
    released: BTreeSet<FencingToken>,
}

fn recent<T: Clone>(all: &[T], back: usize) -> Option<T> {
    all.iter().rev().cycle().nth(back).cloned()
}

impl World {
    /// `None` if the step is not possible now, or is refused.
    fn step(&mut self, step: &LockEvent, rule: Rule) -> Option<()> {
        match *step {
            LockEvent::Pass { ms, leader_rate } => {
                self.now_ms += ms;
                self.store.cluster_time_ms += ms * leader_rate / 100;
            }
            LockEvent::Acquire { ttl_ms, rate, under: (has_claim, has_key) } => {
                // The state machine must bound a ttl by itself, without the check of the handler.
                let lock = lock(Some(ttl_ms));
                let id = self.requests.len();
                let command = if has_claim {
                    Command::Claim { lock, claim: id as u128, attempt: 0 }
                } else {
                    Command::Lock(lock)
                };
                let idempotency = has_key.then(|| Idempotency { key: id.to_string(), body_digest: [0; 16] });
                self.requests.push(Request { command, idempotency, rate });
            }
            LockEvent::Renew(back) => {
                let Work { token, rate, .. } = recent(&self.works, back)?;
                let command = Command::RenewLock(held(token));
                self.requests.push(Request { command, idempotency: None, rate });
            }
            LockEvent::Release(back) => {
                let Work { token, rate, .. } = recent(&self.works, back)?;
                self.released.insert(token);
                let command = Command::Unlock(held(token));
                self.requests.push(Request { command, idempotency: None, rate });
            }
            LockEvent::Arrive { request, rate } => {
                let mut request = recent(&self.requests, request)?;
                if let Command::Claim { attempt, .. } = &mut request.command {
                    *attempt = self.attempts.len() as u64;
                }
                self.attempts.push(Attempt {
                    request,
                    arrived: Since { ms: self.now_ms, rate },
                    next: Next::Ask,
                });
            }
            LockEvent::Propose { attempt, closes } => {
                let number = (0..self.attempts.len()).rev().cycle().nth(attempt)?;
                self.attempts[number].next = self.propose(number, closes, rule);
            }
            LockEvent::Restore => self.store = self.store.restored(self.lease),
        }
        Some(())
    }

    fn propose(&mut self, number: usize, closes: bool, rule: Rule) -> Next {
        let Attempt { request: Request { command, idempotency, rate }, arrived, next } =
            &self.attempts[number];
        let acquires = command.acquires();
        let (applied, waited_ms) = match *next {
            Next::Ask => {
                let waited_ms = if acquires { (self.now_ms - arrived.ms) * arrived.rate / 100 } else { 0 };
                (self.store.apply(command.clone(), idempotency.clone()), waited_ms)
            }
            Next::Renew { token, waited_ms } => {
                (self.store.apply(Command::RenewLock(held(token)), None), waited_ms)
            }
            Next::Withdraw => {
                let recorded_as = idempotency.as_ref().map(|idempotency| idempotency.key.clone());
                let what = Withdrawal::Attempt { attempt: number as u64, recorded_as };
                self.store
                    .apply(Command::Withdraw { namespace: String::new(), name: "k".to_owned(), what }, None);
                return Next::Withdraw;
            }
            Next::Nothing => return Next::Nothing,
        };
        if closes {
            return Next::Withdraw;
        }
        let Outcome::Locked { token, lease } = applied.outcome else { return Next::Ask };
        if applied.replayed && rule.renews_replays {
            return Next::Renew { token, waited_ms };
        }
        assert!(Some(token) >= self.works.last().map(|work| work.token));
        let answer = (rule.granted)(token, &lease, Duration::from_millis(waited_ms));
        let until_ms = arrived.ms + answer.hard_in_ms * 100 / rate + lease.kill_ms();
        self.works.push(Work { token, rate: *rate, until_ms });
        Next::Nothing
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
fn first_overlap(steps: &[LockEvent], lease: LeaseConfig, rule: Rule) -> Option<usize> {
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
            prop_assert_eq!(first_overlap(&steps, lease, RIGHT), None);
        }
    }
}

#[test]
fn the_schedules_find_wrong_rules_of_counting() {
    let wrong: [(&str, Rule); 3] = [
        ("a replay is not renewed", Rule { renews_replays: false, ..RIGHT }),
        (
            "1 % more of a wait is added",
            Rule { granted: |token, lease, waited| granted(token, lease, waited * 101 / 100), ..RIGHT },
        ),
        (
            "deadlines are 9 ms late",
            Rule { granted: |token, lease, _| granted(token, lease, Duration::from_millis(10)), ..RIGHT },
        ),
    ];
    for (name, rule) in wrong {
        let mut runner = TestRunner::deterministic();
        let mut tried = (0..1_000).map(|_| schedules().new_tree(&mut runner).unwrap().current());
        assert!(tried.any(|steps| first_overlap(&steps, LEASE, rule).is_some()), "{name}");
    }
}
