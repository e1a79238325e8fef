//! Random logs of all commands, compared with the [`Model`] after each entry.

use crate::harness::{Command, EVENTS_KEPT, KeyCommand, NAMESPACE, Replica, Reply};
use crate::model::{Model, TTL_MS};
use holdfast_keys::{KeyEventReads, KeyReads, RenewKey, Renewer, Withdrawal, page_number};
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MAX};
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_CLAIMS, FORMAT_LEVEL_LOCK_ROUNDS, FORMAT_LEVEL_OWN_LEASES, FORMAT_LEVEL_ROUNDS,
    FORMAT_LEVEL_STOPPED_LOCKS,
};
use holdfast_tables::{Table, row_keys};
use holdfast_types::{DroneId, FencingToken, KeyName};
use proptest::prelude::*;
use proptest::sample::select;

const KEYS: usize = 5;

/// Keys are named by their numbers. In `named` and `leave`, each key or member has a flag.
#[derive(Debug, Clone)]
enum Step {
    Advance {
        ms: u64,
    },
    RaiseLevel,
    Block {
        is_split: bool,
        is_superseded: bool,
    },
    Reserve(Option<usize>),
    /// The command's token is how far it is off the right one. A new backend gets its id when the step runs.
    Key(usize, KeyCommand),
    Renew {
        renewer: Renewer<'static>,
        named: [bool; KEYS],
        token_off: Option<u64>,
        join: bool,
    },
    /// Takes one of the rounds that exist.
    Round {
        which: usize,
        leave: [bool; KEYS],
        is_delayed: bool,
    },
    Sweep {
        is_delayed: bool,
    },
    /// Applies the last delayed entry, maybe once more.
    Deliver,
}

fn key_command() -> impl Strategy<Value = KeyCommand> {
    let ttl = || select(vec![None, None, Some(20_000), Some(2 * TTL_MS)]);
    let token_off = || select(vec![0, 0, 0, 1]);
    let claim = proptest::option::of((0..2_u128, 0..2_u64));
    prop_oneof![
        6 => (1..=2, ttl()).prop_map(|(drone, ttl_ms)| KeyCommand::Start { backend: String::new(), drone, ttl_ms }),
        6 => (ttl(), claim).prop_map(|(ttl_ms, claim)| KeyCommand::Lock { holder: "p".to_owned(), ttl_ms, claim }),
        3 => token_off().prop_map(KeyCommand::RenewLock),
        1 => token_off().prop_map(KeyCommand::Unlock),
        1 => token_off().prop_map(KeyCommand::Stop),
        2 => (0..2_u64).prop_map(|attempt| KeyCommand::Withdraw(Withdrawal::Attempt { attempt, recorded_as: None })),
        1 => (0..2_u128).prop_map(|id| KeyCommand::Withdraw(Withdrawal::Claim(id))),
        3 => any::<bool>().prop_map(KeyCommand::AllowRenew),
        4 => select(vec![KeyCommand::End, KeyCommand::Disown, KeyCommand::MarkManaged, KeyCommand::Revoke]),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let flags = |chance| proptest::array::uniform(proptest::bool::weighted(chance));
    let client = |id| Renewer::Client { namespace: NAMESPACE, id };
    let renewer = select(vec![Renewer::Drone(DroneId(1)), Renewer::Drone(DroneId(2)), client(1), client(2)]);
    let token_off = select(vec![Some(0), Some(0), Some(0), Some(1), None]);
    let seldom = || proptest::bool::weighted(0.2);
    prop_oneof![
        // Most steps divide the ttls, so that entries fall exactly on expiries.
        15 => select(vec![1, 5_000, 9_999, 10_000, 10_000, 20_000]).prop_map(|ms| Step::Advance { ms }),
        1 => Just(Step::RaiseLevel),
        2 => (seldom(), seldom()).prop_map(|(is_split, is_superseded)| Step::Block { is_split, is_superseded }),
        1 => proptest::option::of(0..KEYS).prop_map(Step::Reserve),
        35 => (0..KEYS, key_command()).prop_map(|(key, command)| Step::Key(key, command)),
        25 => (renewer, flags(0.8), token_off, seldom())
            .prop_map(|(renewer, named, token_off, alone)| Step::Renew { renewer, named, token_off, join: !alone }),
        15 => (0..8_usize, flags(0.2), seldom())
            .prop_map(|(which, leave, is_delayed)| Step::Round { which, leave, is_delayed }),
        5 => seldom().prop_map(|is_delayed| Step::Sweep { is_delayed }),
        5 => Just(Step::Deliver),
    ]
}

/// An id in one of two pages, so that a few keys share pages.
fn crowded_id(prefix: &str) -> String {
    (0..1000).map(|n| format!("{prefix}-{n}")).find(|id| page_number(id) < 2).unwrap()
}

struct RandomRun {
    replica: Replica,
    model: Model,
    names: Vec<String>,
    /// What each key's last backend is called. It may have ended.
    backends: Vec<String>,
    /// An entry, with the keys that it renews if it is a round.
    delayed: Option<(Command, Vec<RenewKey>)>,
}

impl RandomRun {
    fn new(level: u32) -> Self {
        Self {
            replica: Replica::new(level),
            model: Model::default(),
            names: (0..KEYS).map(|key| crowded_id(&format!("k{key}"))).collect(),
            backends: vec!["unknown".to_owned(); KEYS],
            delayed: None,
        }
    }

    fn step(&mut self, step: Step) {
        let level = self.replica.head.format_level;
        match step {
            Step::Advance { ms } => self.replica.now_ms += ms,
            Step::RaiseLevel => self.replica.head.format_level = FORMAT_LEVEL_MAX.min(level + 1),
            Step::Block { is_split, is_superseded } => {
                self.replica.set_split(is_split);
                self.replica.set_superseded(is_superseded);
                self.model.is_split = is_split;
                self.model.is_superseded = is_superseded;
            }
            Step::Reserve(key) => {
                self.model.reserved = key.map(|key| self.names[key].clone()).into_iter().collect();
                self.replica.platform.reserved.clone_from(&self.model.reserved);
            }
            Step::Key(key, command) if level_of(&command) <= level => self.on_key(key, command),
            Step::Renew { renewer: Renewer::Client { .. }, .. } if level < FORMAT_LEVEL_LOCK_ROUNDS => {}
            Step::Renew { renewer, named, token_off, join } => {
                let item = |key: usize| match renewer {
                    Renewer::Drone(_) => RenewKey {
                        id: self.backends[key].clone(),
                        token: token_off.map(|off| self.token(key) + off).map(FencingToken),
                    },
                    Renewer::Client { .. } => RenewKey {
                        id: self.names[key].clone(),
                        token: Some(FencingToken(self.token(key) + token_off.unwrap_or(0))),
                    },
                };
                let items = (0..KEYS).filter(|key| named[*key]).map(item).collect();
                self.apply(
                    &Command::Renew { renewer, items, join: join && level >= FORMAT_LEVEL_ROUNDS },
                    &[],
                );
            }
            Step::Round { which, leave, is_delayed } => self.round(which, leave, is_delayed),
            Step::Sweep { is_delayed: true } => {
                self.delayed = Some((self.replica.propose_sweep(), Vec::new()))
            }
            Step::Sweep { is_delayed: false } => {
                self.apply(&self.replica.propose_sweep(), &[]);
                assert_eq!(self.model.expired(), [""; 0], "the sweep has left expired keys");
            }
            Step::Deliver => {
                if let Some((command, members)) = self.delayed.clone() {
                    self.apply(&command, &members);
                }
            }
            Step::Key(..) => {}
        }
    }

    fn token(&self, key: usize) -> u64 {
        self.model.keys.get(&self.names[key]).map_or(0, |key| key.token)
    }

    fn on_key(&mut self, key: usize, mut command: KeyCommand) {
        let new_backend = crowded_id(&format!("b{}", self.replica.index));
        match &mut command {
            KeyCommand::Start { backend, .. } => backend.clone_from(&new_backend),
            KeyCommand::RenewLock(token) | KeyCommand::Unlock(token) | KeyCommand::Stop(token) => {
                *token += self.token(key);
            }
            _ => {}
        }
        self.apply(&Command::Key(self.names[key].clone(), command), &[]);
        if self.replica.platform.backends.contains_key(&new_backend) {
            self.backends[key] = new_backend;
        }
    }

    fn round(&mut self, which: usize, leave: [bool; KEYS], is_delayed: bool) {
        let view = self.replica.view();
        let mut rounds = Vec::new();
        for row in self.replica.rows(Table::Rounds) {
            let renewer = match Renewer::of_row(row).unwrap() {
                Renewer::Drone(id) => Renewer::Drone(id),
                Renewer::Client { id, .. } => Renewer::Client { namespace: NAMESPACE, id },
            };
            rounds.extend(view.rounds(renewer).unwrap().rounds.into_iter().map(|round| (renewer, round)));
        }
        let Some(&(renewer, round)) = rounds.iter().cycle().nth(which) else { return };
        let mut leaving = Vec::new();
        let mut staying = Vec::new();
        for (member, leaves) in view.members(renewer, round.own_ttl_ms).unwrap().iter().zip(leave) {
            let id = member.id.as_str().to_owned();
            if leaves { leaving.push(id) } else { staying.push(RenewKey { id, token: Some(member.token) }) }
        }
        let command = self.replica.propose_round(renewer, round.own_ttl_ms, leaving);
        if is_delayed {
            self.delayed = Some((command, staying));
        } else {
            let is_renewable = round.expires_at_ms > self.replica.now_ms && !self.model.is_superseded;
            assert_eq!(self.apply(&command, &staying) != Reply::Round(None), is_renewable, "{command:?}");
        }
    }

    /// Applies an entry to both sides, and compares them.
    fn apply(&mut self, command: &Command, members: &[RenewKey]) -> Reply {
        let first_event = self.replica.head.progress.key_events;
        let (reply, written) = self.replica.apply(command);
        let model = &mut self.model;
        model.level = self.replica.head.format_level;
        model.index = self.replica.index;
        model.now_ms = self.replica.now_ms;
        match (command, &reply) {
            (Command::Key(name, on_key), _) => assert_eq!(reply, model.apply(name, on_key), "{command:?}"),
            (Command::Renew { renewer, items, .. }, _) => {
                let expected = items.iter().map(|item| model.renew_by_name(*renewer, item)).collect();
                assert_eq!(reply, Reply::Renewals(expected), "{command:?}");
            }
            // A round does what a renewal by name would do for each key that its proposer saw.
            (Command::Round(renewer, _), Reply::Round(Some(outcome))) => {
                for member in members {
                    assert_eq!(*outcome, model.renew_by_name(*renewer, member), "{command:?}");
                }
            }
            (Command::Round(..), _) => {}
            // A delayed sweep may miss expired keys, but must free no others.
            (Command::Sweep(_), _) => {
                for name in model.expired() {
                    if self
                        .replica
                        .view()
                        .key(KeyName { namespace: NAMESPACE, name: &name })
                        .unwrap()
                        .is_none()
                    {
                        model.free(&name);
                    }
                }
            }
        }
        if matches!(reply, Reply::Refused(_) | Reply::Changed(false) | Reply::Round(None)) {
            assert!(written.is_empty(), "{command:?} was refused and has written");
        }
        self.compare_keys();
        self.compare_events(first_event);
        if self.replica.head.progress.key_events > first_event {
            self.compare_search();
        }
        check_indexes(&self.replica);
        reply
    }

    fn compare_keys(&self) {
        let keys = self.replica.keys();
        let read = keys.iter().map(|named| (&named.name, &named.record)).map(|(name, key)| {
            (
                name,
                &key.holder,
                key.token.0,
                key.expires_at_ms,
                [key.allow_renew, key.is_stopped, key.is_managed],
            )
        });
        let expected = self.model.keys.iter().map(|(name, key)| {
            (
                name,
                &key.holder,
                key.token,
                key.expires_at_ms,
                [key.allow_renew, key.is_stopped, key.is_managed],
            )
        });
        assert_eq!(read.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }

    /// A search finds what a watch from the oldest event would get.
    fn compare_search(&self) {
        let view = self.replica.view();
        let oldest = self.replica.head.progress.key_events.saturating_sub(u64::from(EVENTS_KEPT));
        let all = view.key_events(oldest, usize::MAX).unwrap().unwrap();
        let Some(last) = all.last() else { return };
        for (limit, search_max) in [(usize::MAX, u32::MAX), (2, u32::MAX), (usize::MAX, 3)] {
            let searched = all.iter().rev().take(search_max as usize);
            let expected = searched.filter(|event| event.name == last.name).take(limit).cloned();
            let found = view
                .last_events_of_key(
                    KeyName { namespace: &last.namespace, name: &last.name },
                    limit,
                    search_max,
                )
                .unwrap();
            assert_eq!(found, Vec::from_iter(expected));
        }
        assert_eq!(
            view.last_events_of_key(KeyName { namespace: "another", name: &last.name }, 1, u32::MAX).unwrap(),
            []
        );
        let resumed = view.key_event_after(view.oldest_key_position().unwrap()).unwrap();
        assert_eq!(resumed, Some(if oldest == 0 { 0 } else { oldest + 1 }));
    }

    fn compare_events(&mut self, first: u64) {
        let mut events = self.replica.view().key_events(first, usize::MAX).unwrap().unwrap();
        for (event, number) in events.iter().zip(0..) {
            assert_eq!(event.at, (self.replica.index, number));
        }
        // A sweep frees keys in any order.
        events.sort_by(|a, b| a.name.cmp(&b.name));
        self.replica.platform.freed.sort();
        let events: Vec<_> =
            events.into_iter().map(|event| (event.name, event.token.0, event.change)).collect();
        assert_eq!(events, std::mem::take(&mut self.model.events));
        assert_eq!(self.replica.platform.freed, std::mem::take(&mut self.model.freed));
    }
}

/// The level that a command needs. The caller of the crate refuses it at lower ones.
fn level_of(command: &KeyCommand) -> u32 {
    match command {
        KeyCommand::Stop(_) | KeyCommand::MarkManaged => FORMAT_LEVEL_STOPPED_LOCKS,
        KeyCommand::Lock { claim: Some(_), .. } | KeyCommand::Withdraw(_) => FORMAT_LEVEL_CLAIMS,
        KeyCommand::Start { ttl_ms: Some(_), .. } => FORMAT_LEVEL_OWN_LEASES,
        _ => FORMAT_LEVEL_FIRST,
    }
}

/// The counts are right, and a sweep will find each key, page and round in time.
fn check_indexes(replica: &Replica) {
    let view = replica.view();
    let keys = replica.keys();
    assert_eq!(replica.head.progress.keys_held, keys.len() as u64);
    let (paged, in_rows): (Vec<_>, Vec<_>) = keys.iter().partition(|key| key.record.is_paged());
    let due = in_rows.iter().map(|key| (row_keys::pair(NAMESPACE, &key.name), key.record.expires_at_ms));
    check_index(replica, Table::KeyExpiry, due.collect());

    let page_at = |row: &[u8]| (row.to_vec(), view.lease_page(row).unwrap().unwrap());
    let pages: Vec<_> = replica.rows(Table::LeasePages).into_iter().map(page_at).collect();
    assert_eq!(pages.iter().map(|(_, page)| page.leases.len()).sum::<usize>(), paged.len());
    check_index(
        replica,
        Table::PageExpiry,
        pages.iter().map(|(row, page)| (row.clone(), page.due_at_ms())).collect(),
    );

    let mut members = 0;
    let mut due = Vec::new();
    for row in replica.rows(Table::Rounds) {
        let renewer = Renewer::of_row(row).unwrap();
        let rounds = view.rounds(renewer).unwrap().rounds;
        for round in &rounds {
            assert_eq!(view.members(renewer, round.own_ttl_ms).unwrap().len(), round.members as usize);
            members += round.members as usize;
        }
        due.push((row.to_vec(), rounds.iter().map(|round| round.expires_at_ms).min().unwrap()));
    }
    assert_eq!(
        pages.iter().flat_map(|(_, page)| &page.leases).filter(|lease| lease.is_in_round()).count(),
        members
    );
    check_index(replica, Table::RoundExpiry, due);
}

/// The index has one entry for each row, no later than the row is due, and no other.
fn check_index(replica: &Replica, index: Table, due: Vec<(Vec<u8>, u64)>) {
    let entries: Vec<_> =
        replica.rows(index).into_iter().map(|entry| row_keys::split_timed(entry).unwrap()).collect();
    assert_eq!(entries.len(), due.len(), "{index:?}");
    for (row, due_at_ms) in due {
        assert!(
            entries.iter().any(|(at_ms, of)| *of == row && *at_ms <= due_at_ms),
            "{index:?} lacks {row:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn keys_in_rows_pages_and_rounds_behave_like_a_plain_map(
        // One run in four begins at an old level, whose records a raised cluster still has.
        level in prop_oneof![3 => Just(FORMAT_LEVEL_MAX), 1 => FORMAT_LEVEL_FIRST..FORMAT_LEVEL_MAX],
        steps in proptest::collection::vec(step(), 0..200),
    ) {
        let mut run = RandomRun::new(level);
        for step in steps {
            run.step(step);
        }
        run.step(Step::Advance { ms: TTL_MS });
        run.step(Step::Sweep { is_delayed: false });
        let tables = run.replica.state.rows().map(|((table, _), _)| *table);
        let left: Vec<_> = tables.filter(|table| ![Table::Meta, Table::KeyEvents].contains(table)).collect();
        assert_eq!(left, [], "the last sweep has left rows behind");
    }
}
