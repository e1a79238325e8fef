//! A leader frees every key when it expires, and proposes nothing for keys that are renewed in time.

use crate::common::{LEASE, Replica, form, key, plain, stamp};
use holdfast_core::command::{Command, Lock, LockToken};
use holdfast_core::limits::SWEEP_KEYS_MAX;
use holdfast_core::outcome::Outcome;
use holdfast_core::sweeper::Sweeper;
use proptest::prelude::*;

/// Time between two looks of the leader.
const LOOK_MS: u64 = 1_000;

struct Leader {
    replica: Replica,
    sweeper: Sweeper,
    term: u64,
    now_ms: u64,
    /// Keys that sweeps have named.
    swept: usize,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            replica: Replica::default(),
            sweeper: Sweeper::default(),
            term: 1,
            now_ms: 1_000_000,
            swept: 0,
        };
        leader.apply(form(LEASE, 1_000));
        leader
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.replica.apply(self.term, stamp(self.now_ms), &plain(command)).0.outcome
    }

    fn lock(&mut self, name: u32, expiry_ms: u64) {
        let key = key(&name.to_string(), "");
        self.apply(Command::Lock(Lock { key, holder: "p".to_owned(), expiry_ms: Some(expiry_ms) }));
    }

    /// Applies a command of the key's holder, if it has one.
    fn as_holder(&mut self, name: u32, command: fn(LockToken) -> Command) {
        let name = name.to_string();
        if let Some(held) = self.replica.view().key("", &name).unwrap() {
            self.apply(command(LockToken { namespace: String::new(), name, token: held.token }));
        }
    }

    /// Lets time pass. After each look no expired key may be left.
    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / LOOK_MS {
            self.now_ms += LOOK_MS;
            while self.step() {}
            let (held, _) = self.replica.view().keys(None, "", None, usize::MAX).unwrap();
            assert_eq!(held.iter().find(|key| key.record.expires_at_ms <= self.now_ms), None);
        }
    }

    fn step(&mut self) -> bool {
        let step = self.sweeper.step(&self.replica.view(), self.term, self.now_ms).unwrap();
        if let Some(Command::Sweep(sweep)) = step.command {
            assert!(sweep.keys.len() <= SWEEP_KEYS_MAX);
            self.swept += sweep.keys.len();
            self.apply(Command::Sweep(sweep));
        }
        self.sweeper = step.next;
        step.has_more
    }
}

#[test]
fn keys_cost_no_sweep_until_their_renewals_stop() {
    // More than one step of a pass reads.
    const KEYS: u32 = 10_000;
    let mut leader = Leader::new();
    (0..KEYS).for_each(|name| leader.lock(name, LEASE.expiry_ms));
    for _ in 0..5 {
        leader.wait(LEASE.renew_ms);
        (0..KEYS).for_each(|name| leader.as_holder(name, Command::RenewLock));
    }
    assert_eq!((leader.swept, leader.replica.progress().keys_held), (0, KEYS.into()));
    // First a few among many, then all.
    for _ in 0..2 {
        leader.wait(LEASE.renew_ms);
        (0..KEYS).filter(|name| name % 100 != 0).for_each(|name| leader.as_holder(name, Command::RenewLock));
    }
    assert_eq!(leader.replica.progress().keys_held, 9_900);
    leader.wait(LEASE.expiry_ms);
    assert_eq!(leader.replica.progress().keys_held, 0);
}

#[test]
fn a_key_that_is_applied_after_its_expiry_is_freed_at_once() {
    let mut leader = Leader::new();
    leader.lock(0, LEASE.expiry_ms);
    leader.wait(45_000);
    leader.as_holder(0, Command::RenewLock);
    let stamped_at_ms = leader.now_ms;
    // The first key's entry in the index becomes due and is skipped, and a pass ends.
    leader.wait(18_000);
    let now_ms = std::mem::replace(&mut leader.now_ms, stamped_at_ms);
    leader.lock(1, 10_000);
    assert_eq!(leader.replica.progress().keys_held, 2);
    leader.now_ms = now_ms;
    leader.wait(LOOK_MS);
}

#[derive(Debug, Clone)]
enum Event {
    Lock {
        name: u32,
        expiry_ms: u64,
    },
    Renew(u32),
    Unlock(u32),
    Wait {
        ms: u64,
    },
    /// Entries are applied for so long while no one sweeps, and then a new term begins.
    NewTerm {
        after_ms: u64,
    },
    /// A sweep is applied, and its proposer does not learn that.
    UnknownOutcome,
}

fn event() -> impl Strategy<Value = Event> {
    let expiry_ms = prop_oneof![Just(LEASE.expiry_ms), 10_000..LEASE.expiry_ms];
    prop_oneof![
        4 => (0..4u32, expiry_ms).prop_map(|(name, expiry_ms)| Event::Lock { name, expiry_ms }),
        12 => (0..4u32).prop_map(Event::Renew),
        1 => (0..4u32).prop_map(Event::Unlock),
        6 => (0..35_000u64).prop_map(|ms| Event::Wait { ms }),
        1 => (0..70_000u64).prop_map(|after_ms| Event::NewTerm { after_ms }),
        1 => Just(Event::UnknownOutcome),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_key_is_freed_at_the_first_look_after_its_expiry(events in prop::collection::vec(event(), 1..100)) {
        let mut leader = Leader::new();
        for event in events {
            match event {
                Event::Lock { name, expiry_ms } => leader.lock(name, expiry_ms),
                Event::Renew(name) => leader.as_holder(name, Command::RenewLock),
                Event::Unlock(name) => leader.as_holder(name, Command::Unlock),
                Event::Wait { ms } => leader.wait(ms),
                Event::NewTerm { after_ms } => {
                    leader.now_ms += after_ms;
                    leader.apply(Command::Tick);
                    leader.term += 1;
                }
                Event::UnknownOutcome => {
                    let before = leader.sweeper.clone();
                    leader.now_ms += LOOK_MS;
                    leader.step();
                    leader.sweeper = before;
                }
            }
        }
        leader.wait(LEASE.expiry_ms);
        prop_assert_eq!(leader.replica.progress().keys_held, 0);
    }
}
