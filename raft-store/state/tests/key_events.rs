//! Who watches keys misses nothing and sees nothing twice, however often they reconnect, and to whichever replica.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, key, key_named, plain, register, report, spawn, stamp, state_of,
};
use holdfast_keys::{
    KeyChange, KeyEventReads, KeyEventRecord, KeyHolder, KeyReads, Lock, LockToken, Renewal, RenewedKey,
};
use holdfast_state::entry::Wakeup;
use holdfast_state::log::{Command, Proposal, Sweep, apply};
use holdfast_tables::{Position, Txn};
use holdfast_types::{BackendStatus, FencingToken};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Names of held keys, with their tokens.
type Held = BTreeMap<String, u64>;

/// What brings entries into the log.
#[derive(Debug, Clone)]
enum Op {
    Lock {
        key: u8,
        expiry_ms: u64,
    },
    Connect {
        key: u8,
    },
    /// The holder ends, or gives the key up.
    Release {
        key: u8,
    },
    /// The next entries are stamped later.
    Pass {
        ms: u64,
    },
    Sweep,
}

/// What happens to the replicas and to the reader.
#[derive(Debug, Clone)]
enum ReplicaEvent {
    Apply { replica: usize, entries: usize },
    InstallSnapshot { from: usize, to: usize },
    Reconnect { replica: usize },
    Read { limit: usize },
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        4 => (0..6u8, 10_000..60_000u64).prop_map(|(key, expiry_ms)| Op::Lock { key, expiry_ms }),
        4 => (0..6u8).prop_map(|key| Op::Connect { key }),
        4 => (0..6u8).prop_map(|key| Op::Release { key }),
        2 => (0..70_000u64).prop_map(|ms| Op::Pass { ms }),
        2 => Just(Op::Sweep),
    ];
    prop::collection::vec(op, 1..120)
}

fn steps() -> impl Strategy<Value = Vec<ReplicaEvent>> {
    let step = prop_oneof![
        4 => (0..3usize, 1..12usize).prop_map(|(replica, entries)| ReplicaEvent::Apply { replica, entries }),
        1 => (0..3usize, 0..3usize).prop_map(|(from, to)| ReplicaEvent::InstallSnapshot { from, to }),
        2 => (0..3usize).prop_map(|replica| ReplicaEvent::Reconnect { replica }),
        5 => (1..5usize).prop_map(|limit| ReplicaEvent::Read { limit }),
    ];
    prop::collection::vec(step, 0..120)
}

/// A log, and what the table of keys says after each of its entries.
struct History {
    log: Vec<(u64, Proposal)>,
    held: Vec<Held>,
    /// How often a key was acquired or became free until then.
    changes: Vec<u64>,
}

fn held(replica: &Replica) -> Held {
    let (keys, next) = replica.view().keys(None, "", None, 1000).unwrap();
    assert_eq!(next, None);
    keys.into_iter().map(|key| (key.name, key.record.token.0)).collect()
}

impl History {
    fn new(kept: u32, ops: &[Op]) -> Self {
        let mut history = Self { log: Vec::new(), held: vec![Held::new()], changes: vec![0] };
        let mut replica = Replica::default();
        let mut now_ms = 1_000_000;
        let mut founding = form(LEASE, 20_000);
        if let Command::FormCluster(form) = &mut founding {
            form.key_events_kept = kept;
        }
        history.append(&mut replica, now_ms, founding);
        history.append(&mut replica, now_ms, register("d1", "i1", "s1", false));
        for (number, op) in ops.iter().enumerate() {
            let command = match op {
                Op::Pass { ms } => {
                    now_ms += ms;
                    continue;
                }
                Op::Lock { key: name, expiry_ms } => Command::Lock(Lock {
                    key: key(&format!("k{name}"), ""),
                    holder: "cron".to_owned(),
                    expiry_ms: Some(*expiry_ms),
                }),
                Op::Connect { key: name } => {
                    history.append(
                        &mut replica,
                        now_ms,
                        Command::Heartbeats(vec![heartbeat(1, "s1", number as i64)]),
                    );
                    acquire(key(&format!("k{name}"), ""), Some(spawn(&format!("b{number}"), &[1])))
                }
                Op::Release { key: name } => {
                    let name = format!("k{name}");
                    let Some(record) = replica.view().key(key_named(&name)).unwrap() else { continue };
                    let token = record.token;
                    match record.holder {
                        KeyHolder::Program { .. } => {
                            Command::Unlock(LockToken { namespace: String::new(), name, token })
                        }
                        KeyHolder::Backend { id, drone_id } => {
                            report(drone_id.0, "s1", &id, state_of(BackendStatus::Terminated), Some(token.0))
                        }
                    }
                }
                Op::Sweep => {
                    let keys = replica.view().expired_candidates(now_ms, 100).unwrap();
                    Command::Sweep(Sweep { keys, records: false })
                }
            };
            history.append(&mut replica, now_ms, command);
        }
        history
    }

    fn append(&mut self, replica: &mut Replica, now_ms: u64, command: Command) {
        let before = held(replica);
        let proposal = plain(command);
        replica.apply(1, stamp(now_ms), &proposal);
        let after = held(replica);
        let differing = |one: &Held, other: &Held| {
            one.iter().filter(|(name, token)| other.get(*name) != Some(*token)).count() as u64
        };
        let changes = differing(&before, &after) + differing(&after, &before);
        self.changes.push(self.changes.last().unwrap() + changes);
        self.held.push(after);
        self.log.push((now_ms, proposal));
    }

    /// Applies the next entries and commits them together, as a replica does.
    fn apply(&self, replica: &mut Replica, entries: usize) {
        let mut txn = Txn::new(&replica.state);
        for (now_ms, proposal) in self.log.iter().skip(replica.index as usize).take(entries) {
            replica.index += 1;
            apply(&mut txn, Position { term: 1, index: replica.index }, stamp(*now_ms), proposal).unwrap();
        }
        let writes = txn.into_writes();
        replica.state.commit(writes);
    }
}

struct Reader {
    /// The last event that it has seen, or the end of the entry up to which it has a listing.
    at: (u64, u32),
    held: Held,
    /// How many changes it knows of.
    seen: u64,
    /// The replica, and the number of the next event.
    connection: Option<(usize, u64)>,
}

impl Reader {
    fn connect(&mut self, history: &History, kept: u32, to: usize, replica: &Replica) {
        let end = history.changes[replica.index as usize];
        match replica.view().key_event_after(self.at).unwrap() {
            Some(next) => {
                assert_eq!(next, self.seen);
                self.connection = Some((to, next));
            }
            None => {
                assert!(self.seen + u64::from(kept) <= end, "what it has not seen is still there");
                self.at = (replica.index, u32::MAX);
                self.held = held(replica);
                self.seen = end;
                let next = replica.view().key_event_after(self.at).unwrap();
                assert_eq!(next, Some(end), "a watch can always continue after a listing");
                self.connection = Some((to, end));
            }
        }
    }

    fn read(&mut self, history: &History, limit: usize, replicas: &[Replica]) {
        let Some((at, next)) = self.connection else { return };
        let Some(events) = replicas[at].view().key_events(next, limit).unwrap() else {
            self.connection = None;
            return;
        };
        assert!(events.len() <= limit);
        self.connection = Some((at, next + events.len() as u64));
        for event in events {
            self.see(event);
            let index = self.at.0 as usize;
            if self.seen == history.changes[index] {
                assert_eq!(self.held, history.held[index]);
            }
        }
    }

    fn see(&mut self, event: KeyEventRecord) {
        assert!(event.at > self.at, "{event:?} is not after {:?}", self.at);
        self.at = event.at;
        self.seen += 1;
        let was = match event.change {
            KeyChange::Acquired { .. } => {
                assert_eq!(event.token.index(), event.at.0);
                self.held.insert(event.name.clone(), event.token.0).is_none()
            }
            KeyChange::FilesResumed { .. } => self.held.get(&event.name) == Some(&event.token.0),
            KeyChange::Released | KeyChange::Expired | KeyChange::LockEnded { .. } => {
                self.held.remove(&event.name) == Some(event.token.0)
            }
        };
        assert!(was, "an event before {event:?} is missing, or it came twice");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_reader_that_reconnects_anywhere_misses_and_repeats_nothing(
        kept in 1..60u32,
        ops in ops(),
        steps in steps(),
    ) {
        let history = History::new(kept, &ops);
        let mut replicas = [Replica::default(), Replica::default(), Replica::default()];
        // The cluster is formed before anyone connects.
        replicas.iter_mut().for_each(|replica| history.apply(replica, 1));
        let mut reader = Reader { at: (0, u32::MAX), held: Held::new(), seen: 0, connection: None };
        for step in steps {
            match step {
                ReplicaEvent::Apply { replica, entries } => history.apply(&mut replicas[replica], entries),
                ReplicaEvent::InstallSnapshot { from, to } if replicas[from].index > replicas[to].index => {
                    replicas[to] = replicas[from].clone();
                }
                ReplicaEvent::InstallSnapshot { .. } => {}
                ReplicaEvent::Reconnect { replica } => {
                    // The controller answers only once it has what any other had when it was asked.
                    let committed = replicas.iter().map(|replica| replica.index).max().unwrap();
                    let behind = committed - replicas[replica].index;
                    history.apply(&mut replicas[replica], behind as usize);
                    reader.connect(&history, kept, replica, &replicas[replica]);
                }
                ReplicaEvent::Read { limit } => reader.read(&history, limit, &replicas),
            }
        }
        history.apply(&mut replicas[0], usize::MAX);
        reader.connect(&history, kept, 0, &replicas[0]);
        reader.read(&history, usize::MAX, &replicas);
        prop_assert_eq!(reader.seen, *history.changes.last().unwrap());
        prop_assert_eq!(&reader.held, history.held.last().unwrap());
    }
}

/// The cluster of the backup may have gone on, and its clients know indexes that the new one never had.
#[test]
fn a_watch_does_not_continue_over_a_restore() {
    let mut replica = crate::restored::restored(LEASE.expiry_ms);
    let restored_at = replica.index;
    replica.apply(9, stamp(0), &plain(form(LEASE, 1)));
    for (index, next) in
        [(77, None), (restored_at - 1, None), (restored_at, Some(0)), (replica.index, Some(0))]
    {
        assert_eq!(replica.view().key_event_after((index, u32::MAX)).unwrap(), next, "{index}");
    }
    assert_eq!(replica.view().oldest_key_position().unwrap(), (restored_at, u32::MAX));
}

#[test]
fn renewals_are_told_only_if_asked_for() {
    let mut replica = Replica::default();
    replica.apply(1, stamp(0), &plain(form(LEASE, 1)));
    let lock = Lock { key: key("k", ""), holder: "cron".to_owned(), expiry_ms: None };
    replica.apply(1, stamp(0), &plain(Command::Lock(lock)));
    let renewal = plain(Command::RenewLock(LockToken {
        namespace: String::new(),
        name: "k".to_owned(),
        token: FencingToken(replica.index),
    }));
    let renew = |asked: bool| {
        let mut txn = Txn::new(&replica.state);
        if asked {
            txn.emit_renewals();
        }
        let applied = apply(&mut txn, Position { term: 1, index: 3 }, stamp(5), &renewal).unwrap();
        (applied.wakeups, txn.into_writes())
    };
    let (told, writes) = renew(true);
    let (untold, same_writes) = renew(false);
    let renewed = Renewal {
        key: RenewedKey::Named { namespace: String::new(), name: "k".to_owned(), token: FencingToken(2) },
        at_ms: 5,
        expires_at_ms: 5 + LEASE.expiry_ms,
    };
    assert_eq!((told, untold), (vec![Wakeup::Renewed(renewed)], vec![]));
    assert_eq!(writes, same_writes);
}
