//! Locks that are renewed in rounds behave like locks that are renewed one by one, and cost less.

use crate::common::{LEASE, Replica, form, plain, stamp, tables_agree};
use holdfast_keys::{
    KeyReads, Lock, LockClient, LockToken, PAGE_ID_BYTES_MAX, RenewKey, RenewOutcome, Withdrawal,
};
use holdfast_state::cluster::FormCluster;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Command, RenewalPlan, SweepReads};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{ReadState, Table};
use holdfast_types::KeyConfig;
use proptest::prelude::*;

const TTL_MS: u64 = LEASE.expiry_ms;

#[derive(Default)]
struct Locks {
    replica: Replica,
    now_ms: u64,
    /// The table of each row that the last entry wrote.
    written: Vec<Table>,
}

fn client(namespace: &str, id: u128) -> LockClient {
    LockClient { namespace: namespace.to_owned(), id }
}

fn token(namespace: &str, key: &RenewKey) -> LockToken {
    LockToken { namespace: namespace.to_owned(), name: key.id.clone(), token: key.token.unwrap() }
}

impl Locks {
    fn at_level(format_level: u32) -> Self {
        let Command::FormCluster(form) = form(LEASE, 30_000) else { unreachable!() };
        let mut locks = Self { now_ms: 1_000_000, ..Self::default() };
        locks.apply(Command::FormCluster(FormCluster { format_level, ..form }));
        locks
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let (applied, writes) = self.replica.apply(1, stamp(self.now_ms), &plain(command));
        self.written = writes.into_keys().map(|(table, _)| table).collect();
        applied.outcome
    }

    fn acquire(&mut self, namespace: &str, name: &str, ttl_ms: u64) -> Option<RenewKey> {
        let key = KeyConfig { name: name.to_owned(), namespace: namespace.to_owned(), tag: String::new() };
        let lock = Lock { key, holder: "test".to_owned(), expiry_ms: Some(ttl_ms) };
        match self.apply(Command::Claim { lock, claim: self.replica.index.into(), attempt: 1 }) {
            Outcome::Locked { token, .. } => Some(RenewKey { id: name.to_owned(), token: Some(token) }),
            _ => None,
        }
    }

    fn hold(&mut self, prefix: &str, count: usize) -> Vec<RenewKey> {
        (0..count).map(|n| self.acquire("", &format!("{prefix}{n}"), TTL_MS).unwrap()).collect()
    }

    fn plan(&self, client: &LockClient, keys: &[RenewKey]) -> RenewalPlan<LockClient> {
        RenewalPlan::of_locks(&self.replica.view(), client, &Vec::from_iter(keys)).unwrap()
    }

    fn carry_out(&mut self, mut plan: RenewalPlan<LockClient>, keys: &[RenewKey]) -> Vec<RenewOutcome> {
        let keys = Vec::from_iter(keys);
        while plan.outcomes().is_none() {
            let outcomes = match self.apply(plan.command(&keys)) {
                Outcome::Batch(outcomes) => outcomes,
                only => vec![only],
            };
            plan.record(&keys, outcomes).unwrap();
        }
        plan.outcomes().unwrap().to_vec()
    }

    fn renew(&mut self, client: &LockClient, keys: &[RenewKey]) -> Vec<RenewOutcome> {
        self.carry_out(self.plan(client, keys), keys)
    }

    fn renew_alone(&mut self, lock: LockToken) -> RenewOutcome {
        match self.apply(Command::RenewLock(lock)) {
            Outcome::Locked { lease: LEASE, .. } => RenewOutcome::Renewed,
            Outcome::Locked { lease, .. } => RenewOutcome::RenewedFor(lease.expiry_ms),
            Outcome::Refused(Refusal::RenewalPrevented) => RenewOutcome::Prevented,
            Outcome::Refused(Refusal::Stopped) => RenewOutcome::Stopped,
            Outcome::Refused(Refusal::NotHolder) => RenewOutcome::NotHolder,
            other => panic!("{other:?}"),
        }
    }

    /// Sweeps until nothing is due, and returns the number of entries.
    fn sweep(&mut self) -> usize {
        for entries in 0..100 {
            let Some(sweep) = self.replica.view().due_sweep(self.now_ms).unwrap() else { return entries };
            self.apply(sweep);
        }
        panic!("sweeps make no progress");
    }

    /// Token and expiry of each key that has a row.
    fn held(&self) -> Vec<(u64, u64)> {
        let (held, _) = self.replica.view().keys(None, "", None, usize::MAX).unwrap();
        held.into_iter().map(|key| (key.record.token.0, key.record.expires_at_ms)).collect()
    }

    fn assert_nothing_is_left(&self) {
        for table in [
            Table::Keys,
            Table::KeyExpiry,
            Table::LeasePages,
            Table::PageExpiry,
            Table::Rounds,
            Table::RoundExpiry,
        ] {
            assert_eq!(self.replica.state.scan(table, &[], None, 1).unwrap(), [], "{table:?}");
        }
    }
}

#[test]
fn a_full_round_is_renewed_by_one_row() {
    let mut locks = Locks::at_level(FORMAT_LEVEL_MAX);
    let held = locks.hold("lock-", 3000);
    for _ in 0..2 {
        locks.now_ms += 10_000;
        assert_eq!(locks.renew(&client("", 1), &held), [RenewOutcome::Renewed; 3000]);
    }
    assert_eq!(locks.written, [Table::Meta, Table::Rounds]);
    assert!(locks.held().iter().all(|(_, expires_at_ms)| *expires_at_ms == locks.now_ms + TTL_MS));
}

#[test]
fn locks_with_long_names_are_renewed_and_keep_pages_small() {
    let mut locks = Locks::at_level(FORMAT_LEVEL_MAX);
    let held = locks.hold(&"n".repeat(1000), 400);
    for _ in 0..2 {
        locks.now_ms += TTL_MS - 1;
        assert_eq!(locks.renew(&client("", 1), &held), [RenewOutcome::Renewed; 400]);
    }
    for (_, page) in locks.replica.state.scan(Table::LeasePages, &[], None, 100).unwrap() {
        assert!(page.len() < PAGE_ID_BYTES_MAX + 1000, "{}", page.len());
    }
    tables_agree(&locks.replica.state);
}

#[test]
fn many_small_rounds_are_swept_by_few_entries() {
    let mut locks = Locks::at_level(FORMAT_LEVEL_MAX);
    for id in 0..256 {
        let held = locks.hold(&format!("{id}-"), 2);
        locks.renew(&client("", id), &held);
    }
    locks.now_ms += TTL_MS;
    assert_eq!(locks.sweep(), 4);
    locks.assert_nothing_is_left();
}

#[test]
fn a_round_needs_format_level_5() {
    let mut locks = Locks::at_level(4);
    let held = locks.hold("k", 1);
    let command = locks.plan(&client("", 1), &held).command(&[&held[0]]);
    assert_eq!(locks.apply(command), Outcome::Refused(Refusal::LevelTooLow));
}

const NAMESPACES: [&str; 2] = ["", "other"];

/// A lock is known by its place among the latest acquisitions.
#[derive(Debug, Clone)]
enum Event {
    Acquire {
        namespace: usize,
        name: u8,
        ttl_ms: u64,
    },
    /// Plans the renewal of the latest locks but those of a bit mask, whatever their namespaces.
    Plan {
        namespace: usize,
        id: u128,
        omitted: u8,
        is_late: bool,
    },
    DeliverLate,
    RenewAlone(usize),
    Release(usize),
    Stop(usize),
    Withdraw(usize),
    Allow(usize, bool),
    Pass(u64),
    Sweep,
}

fn event() -> impl Strategy<Value = Event> {
    let seldom = || prop::bool::weighted(0.2);
    prop_oneof![
        6 => (seldom(), 0..6_u8, seldom()).prop_map(|(other, name, short)| {
            Event::Acquire { namespace: other.into(), name, ttl_ms: if short { TTL_MS / 2 } else { TTL_MS } }
        }),
        10 => (seldom(), seldom(), any::<[u8; 2]>(), seldom()).prop_map(|(other, second, [a, b], is_late)| {
            Event::Plan { namespace: other.into(), id: second.into(), omitted: a & b, is_late }
        }),
        2 => Just(Event::DeliverLate),
        1 => (0..8_usize).prop_map(Event::RenewAlone),
        1 => (0..8_usize).prop_map(Event::Release),
        1 => (0..4_usize).prop_map(Event::Stop),
        1 => (0..8_usize).prop_map(Event::Withdraw),
        2 => (0..4_usize, any::<bool>()).prop_map(|(lock, allow)| Event::Allow(lock, allow)),
        6 => (1..4_u64).prop_map(|sixths| Event::Pass(sixths * TTL_MS / 6)),
        2 => Just(Event::Sweep),
    ]
}

/// Two clusters that get the same requests. Only one of them uses rounds.
struct Compared {
    rounds: Locks,
    singles: Locks,
    /// The newest first.
    acquired: Vec<LockToken>,
    planned: Vec<(&'static str, RenewalPlan<LockClient>, Vec<RenewKey>)>,
}

impl Compared {
    fn both(&mut self, lock: usize, command: impl Fn(LockToken) -> Command) {
        if let Some(command) = self.acquired.get(lock).cloned().map(command) {
            assert_eq!(self.rounds.apply(command.clone()), self.singles.apply(command));
        }
    }

    fn deliver(&mut self) {
        let Some((namespace, plan, keys)) = self.planned.pop() else { return };
        for (key, mut outcome) in keys.iter().zip(self.rounds.carry_out(plan, &keys)) {
            if outcome == RenewOutcome::Unknown {
                outcome = self.rounds.renew_alone(token(namespace, key));
            }
            assert_eq!(outcome, self.singles.renew_alone(token(namespace, key)), "{key:?}");
        }
    }

    fn run(&mut self, event: Event) {
        match event {
            Event::Acquire { namespace, name, ttl_ms } => {
                // So that both give out the same token.
                self.rounds.replica.index = self.rounds.replica.index.max(self.singles.replica.index);
                self.singles.replica.index = self.rounds.replica.index;
                let namespace = NAMESPACES[namespace];
                let key = self.rounds.acquire(namespace, &name.to_string(), ttl_ms);
                assert_eq!(key, self.singles.acquire(namespace, &name.to_string(), ttl_ms));
                self.acquired.splice(..0, key.map(|key| token(namespace, &key)));
            }
            Event::Plan { namespace, id, omitted, is_late } => {
                let named = self.acquired.iter().zip(0..8).filter(|(_, bit)| omitted >> bit & 1 == 0);
                let keys = Vec::from_iter(
                    named.map(|(lock, _)| RenewKey { id: lock.name.clone(), token: Some(lock.token) }),
                );
                let namespace = NAMESPACES[namespace];
                self.planned.push((namespace, self.rounds.plan(&client(namespace, id), &keys), keys));
                if !is_late {
                    self.deliver();
                }
            }
            Event::DeliverLate => self.deliver(),
            Event::RenewAlone(lock) => self.both(lock, Command::RenewLock),
            Event::Release(lock) => self.both(lock, Command::Unlock),
            Event::Stop(lock) => self.both(lock, Command::StopLock),
            Event::Withdraw(lock) => self.both(lock, |LockToken { namespace, name, .. }| Command::Withdraw {
                namespace,
                name,
                what: Withdrawal::Attempt { attempt: 1, recorded_as: None },
            }),
            Event::Allow(lock, allow) => {
                self.both(lock, |LockToken { namespace, name, .. }| Command::SetAllowRenew {
                    namespace,
                    name,
                    allow,
                });
            }
            Event::Pass(ms) => {
                self.rounds.now_ms += ms;
                self.singles.now_ms += ms;
            }
            Event::Sweep => {
                self.rounds.sweep();
                self.singles.sweep();
            }
        }
        assert_eq!(self.rounds.held(), self.singles.held());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rounds_of_locks_decide_what_single_renewals_decide(events in prop::collection::vec(event(), 80)) {
        let [rounds, singles] = [FORMAT_LEVEL_MAX; 2].map(Locks::at_level);
        let mut compared = Compared { rounds, singles, acquired: Vec::new(), planned: Vec::new() };
        for event in events.into_iter().chain([Event::Pass(TTL_MS), Event::Sweep]) {
            compared.run(event);
            tables_agree(&compared.rounds.replica.state);
        }
        compared.rounds.assert_nothing_is_left();
    }
}
