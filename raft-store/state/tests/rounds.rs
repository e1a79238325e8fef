//! Rounds change what renewals and sweeps cost, and nothing of what they decide.

use crate::common::{
    LEASE, Replica, acquire, form, from_drone, heartbeat, key, key_named, list, listed, listed_backend,
    plain, register, register_from, report, spawn, stamp, state_of, tables_agree, with_leases, with_ttl,
};
use holdfast_keys::page_number;
use holdfast_keys::{
    KeyReads, ROUNDS_PER_DRONE_MAX, RenewKey, RenewOutcome, RenewRound, RenewedKey, SWEEP_EXPIRED_ROUNDS_MAX,
    Tally,
};
use holdfast_state::backends::BackendReads;
use holdfast_state::cluster::FormCluster;
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal, Wakeup};
use holdfast_state::log::{Command, RenewalPlan, SweepReads, apply};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{Position, ReadState, Table, Txn, Writes, row_keys};
use holdfast_types::{BackendStatus, DroneId, FencingToken};
use proptest::prelude::*;
use std::collections::BTreeMap;

const CEILING_MS: u64 = 600_000;
/// How long terminated backends are kept.
const KEEP_MS: u64 = 30_000;

/// A leader with drone 1, which takes any timeline from format level 2 on.
#[derive(Default)]
struct Leader {
    replica: Replica,
    now_ms: u64,
    incarnation: u32,
    session: String,
    /// Of all entries.
    tally: Tally,
    /// Since [`Self::take_written`].
    writes: Writes,
}

/// How the commands of a plan reach the log.
#[derive(Debug, Clone, Copy)]
enum Delivery {
    OneEntry,
    OwnEntries,
    /// The first outcomes are lost, and the commands are proposed again.
    Twice,
}

impl Leader {
    fn at_level(format_level: u32) -> Self {
        let Command::FormCluster(form) = form(LEASE, KEEP_MS) else { unreachable!() };
        let max_ttl_ms = (format_level >= 2).then_some(CEILING_MS);
        let mut leader = Self { now_ms: 1_000_000, ..Self::default() };
        leader.apply(Command::FormCluster(FormCluster { format_level, max_ttl_ms, ..form }));
        leader.connect(&[]);
        leader
    }

    /// With a round of that many keys.
    fn with_round(count: usize) -> (Self, Vec<RenewKey>) {
        let mut leader = Self::at_level(FORMAT_LEVEL_MAX);
        let held = leader.hold(count);
        leader.renew_all(&held);
        assert_eq!(leader.members(), count);
        (leader, held)
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let (applied, writes) = self.replica.apply(1, stamp(self.now_ms), &plain(command));
        self.tally.late_renewals += applied.tally.late_renewals;
        self.tally.expired_keys += applied.tally.expired_keys;
        self.writes.extend(writes);
        applied.outcome
    }

    /// The table of each row that was written since the last call, except for the progress.
    fn take_written(&mut self) -> Vec<Table> {
        self.writes.remove(&(Table::Meta, row_keys::PROGRESS.to_vec()));
        std::mem::take(&mut self.writes).into_keys().map(|(table, _)| table).collect()
    }

    /// Begins a session of the drone, which lists these backends.
    fn connect(&mut self, backends: &[RenewKey]) {
        self.session = format!("s{}", self.replica.index);
        let register = register_from("d1", &self.incarnation.to_string(), &self.session, true, Some("m"), "");
        let own_leases = self.replica.view().format_level().unwrap() >= 2;
        let registered = self.apply(if own_leases { with_leases(register) } else { register });
        assert_eq!(registered, Outcome::Registered { drone_id: DroneId(1) });
        let backends = Vec::from_iter(backends.iter().map(|key| listed_backend(&key.id, None)));
        self.apply(listed(&list(&self.replica.view(), 1, &backends)));
    }

    /// Declares the drone lost, and restarts it.
    fn lose_drone(&mut self) {
        let incarnation = self.incarnation.to_string();
        let lost =
            self.apply(Command::DeclareDroneLost { cluster: "c".into(), drone: "d1".into(), incarnation });
        assert_eq!(lost, Outcome::Drained { updated: true, remaining: 0 });
        self.incarnation += 1;
        self.connect(&[]);
    }

    /// Starts a backend that becomes ready. Returns its renewal, if the key was acquired.
    fn acquire(&mut self, name: &str, id: &str, ttl_ms: u64) -> Option<RenewKey> {
        self.apply(Command::Heartbeats(vec![heartbeat(1, &self.session, 0)]));
        let command = acquire(key(name, ""), Some(spawn(id, &[1])));
        let command = if ttl_ms == LEASE.expiry_ms { command } else { with_ttl(command, ttl_ms) };
        let (Outcome::Acquired(holder) | Outcome::HeldFor { holder, is_new: true, .. }) = self.apply(command)
        else {
            return None;
        };
        let held = RenewKey { id: holder.backend_id, token: Some(holder.token) };
        self.report(&held, BackendStatus::Ready);
        Some(held)
    }

    /// Acquires a new key, which has the name of its backend.
    fn hold_for(&mut self, ttl_ms: u64) -> RenewKey {
        let name = format!("b{}", self.replica.index);
        self.acquire(&name, &name, ttl_ms).unwrap()
    }

    fn hold(&mut self, count: usize) -> Vec<RenewKey> {
        (0..count).map(|_| self.hold_for(LEASE.expiry_ms)).collect()
    }

    fn report(&mut self, held: &RenewKey, status: BackendStatus) {
        self.apply(report(1, &self.session, &held.id, state_of(status), held.token.map(|token| token.0)));
    }

    /// Renews the keys as levels 1 and 2 did.
    fn renew_without_joining(&mut self, held: &[RenewKey]) {
        let outcome =
            self.apply(from_drone(FromDrone::Renew(Renew { drone_id: DroneId(1), keys: held.to_vec() })));
        assert_eq!(outcome, Outcome::Renewed(vec![RenewOutcome::Renewed; held.len()]));
    }

    fn allow(&mut self, name: &str, allow: bool) {
        self.apply(Command::SetAllowRenew { namespace: String::new(), name: name.to_owned(), allow });
    }

    fn plan(&self, keys: &[RenewKey]) -> RenewalPlan {
        RenewalPlan::new(&self.replica.view(), DroneId(1), &Vec::from_iter(keys)).unwrap()
    }

    /// What a new plan proposes first.
    fn commands(&self, keys: &[RenewKey]) -> Vec<FromDrone> {
        self.plan(keys).commands(&Vec::from_iter(keys))
    }

    fn deliver(&mut self, commands: Vec<FromDrone>, delivery: Delivery) -> Vec<Outcome> {
        match delivery {
            Delivery::OneEntry => match self.apply(Command::Batch(commands)) {
                Outcome::Batch(outcomes) => outcomes,
                only => vec![only],
            },
            Delivery::OwnEntries => commands.into_iter().map(|one| self.apply(from_drone(one))).collect(),
            Delivery::Twice => {
                self.deliver(commands.clone(), Delivery::OwnEntries);
                self.deliver(commands, Delivery::OneEntry)
            }
        }
    }

    /// Proposes a plan to its end, as a controller does.
    fn carry_out(
        &mut self,
        mut plan: RenewalPlan,
        keys: &[RenewKey],
        delivery: Delivery,
    ) -> Vec<RenewOutcome> {
        let keys = Vec::from_iter(keys);
        for _ in 0..2 {
            if plan.outcomes().is_none() {
                let outcomes = self.deliver(plan.commands(&keys), delivery);
                plan.record(&keys, outcomes).unwrap();
            }
        }
        plan.outcomes().expect("a plan takes two turns at most").to_vec()
    }

    fn renew(&mut self, keys: &[RenewKey]) -> Vec<RenewOutcome> {
        self.carry_out(self.plan(keys), keys, Delivery::OwnEntries)
    }

    /// Renews keys with the cluster's timeline, none of which may be refused.
    fn renew_all(&mut self, keys: &[RenewKey]) {
        assert_eq!(self.renew(keys), vec![RenewOutcome::Renewed; keys.len()]);
    }

    fn renew_by_name(&mut self, keys: &[RenewKey]) -> Vec<RenewOutcome> {
        match self.apply(from_drone(FromDrone::Renew(Renew { drone_id: DroneId(1), keys: keys.to_vec() }))) {
            Outcome::Renewed(outcomes) => outcomes,
            other => panic!("{other:?}"),
        }
    }

    /// Lets time pass, and sweeps until nothing is due. Returns how many keys each entry freed.
    fn pass(&mut self, ms: u64) -> Vec<u64> {
        self.now_ms += ms;
        let mut freed = Vec::new();
        while let Some(sweep) = self.replica.view().due_sweep(self.now_ms).unwrap() {
            let before = self.replica.progress().keys_held;
            self.apply(sweep);
            freed.push(before - self.replica.progress().keys_held);
            assert!(freed.len() < 100, "sweeps make no progress");
        }
        freed
    }

    /// Of all rounds of the drone.
    fn members(&self) -> usize {
        self.replica
            .view()
            .rounds(DroneId(1))
            .unwrap()
            .rounds
            .iter()
            .map(|round| round.members as usize)
            .sum()
    }

    /// `None` if the key is free.
    fn left_ms(&self, held: &RenewKey) -> Option<u64> {
        self.replica.view().key(key_named(&held.id)).unwrap().map(|key| key.expires_at_ms - self.now_ms)
    }

    /// Token and expiry of each held key.
    fn held(&self) -> BTreeMap<String, (u64, u64)> {
        let (held, _) = self.replica.view().keys(None, "", None, usize::MAX).unwrap();
        held.into_iter().map(|key| (key.name, (key.record.token.0, key.record.expires_at_ms))).collect()
    }
}

#[test]
fn an_idle_round_writes_one_row_whatever_its_size() {
    let (mut leader, held) = Leader::with_round(1_000);
    leader.take_written();
    let mut sweeps = 0;
    for _ in 0..4 * LEASE.expiry_ms / LEASE.renew_ms {
        sweeps += leader.pass(LEASE.renew_ms).len();
        let swept = leader.take_written();
        assert!(swept.iter().all(|table| matches!(table, Table::Rounds | Table::RoundExpiry)), "{swept:?}");
        let commands = leader.commands(&held);
        assert!(matches!(&commands[..], [FromDrone::RenewRound { round, .. }] if round.leave.is_empty()));
        leader.renew_all(&held);
        assert_eq!(leader.take_written(), [Table::Rounds]);
    }
    assert!(sweeps > 0);
    assert!(held.iter().all(|key| leader.left_ms(key) == Some(LEASE.expiry_ms)));
    tables_agree(&leader.replica.state);
}

#[test]
fn a_key_that_is_not_named_leaves_its_round_and_expires() {
    let (mut leader, held) = Leader::with_round(4);
    let (unnamed, named) = held.split_first().unwrap();
    leader.pass(20_000);
    leader.renew_all(&held);
    leader.pass(20_000);
    leader.renew_all(named);
    assert_eq!((leader.members(), leader.left_ms(unnamed)), (3, Some(40_000)));
    tables_agree(&leader.replica.state);
    leader.pass(39_999);
    leader.renew_all(named);
    assert_eq!(leader.left_ms(unnamed), Some(1));
    leader.pass(1);
    assert_eq!((leader.left_ms(unnamed), leader.replica.progress().keys_held), (None, 3));
}

#[test]
fn a_request_for_a_few_members_names_them_and_leaves_the_round_as_it_is() {
    let (mut leader, held) = Leader::with_round(5);
    let before = leader.replica.view().rounds(DroneId(1)).unwrap();
    leader.pass(20_000);
    leader.renew_all(&held[..2]);
    assert_eq!(leader.replica.view().rounds(DroneId(1)).unwrap(), before);
    assert_eq!((leader.left_ms(&held[1]), leader.left_ms(&held[2])), (Some(60_000), Some(40_000)));
}

#[test]
fn a_round_whose_members_have_changed_is_refused() {
    let (mut leader, held) = Leader::with_round(3);
    let plan = leader.plan(&held);
    let stale = leader.commands(&held);
    // One goes and one comes, so only the serial shows the change.
    leader.report(&held[0], BackendStatus::Terminated);
    let newcomer = leader.hold(1);
    leader.renew_all(&newcomer);
    leader.pass(10_000);
    let serial = leader.replica.view().rounds(DroneId(1)).unwrap().rounds[0].serial;
    let miscounted = RenewRound { own_ttl_ms: None, serial, leave: Vec::new(), members: 2 };
    leader.take_written();
    for commands in [stale, vec![FromDrone::RenewRound { drone_id: DroneId(1), round: miscounted }]] {
        assert_eq!(leader.deliver(commands, Delivery::OwnEntries), [Outcome::Updated(false)]);
        assert_eq!(leader.take_written(), []);
    }
    let outcomes = leader.carry_out(plan, &held, Delivery::OwnEntries);
    assert_eq!(outcomes, [RenewOutcome::NotHolder, RenewOutcome::Renewed, RenewOutcome::Renewed]);
    assert_eq!((leader.left_ms(&held[1]), leader.left_ms(&newcomer[0])), (Some(60_000), Some(50_000)));
    tables_agree(&leader.replica.state);
}

#[test]
fn an_expired_round_is_not_revived() {
    let (mut leader, held) = Leader::with_round(2);
    leader.pass(30_000);
    assert_eq!(leader.renew_by_name(&held[..1]), [RenewOutcome::Renewed]);
    // No sweep has dissolved it yet.
    leader.now_ms += 30_000;
    assert_eq!(leader.deliver(leader.commands(&held), Delivery::OwnEntries), [Outcome::Updated(false)]);
    assert_eq!(leader.renew(&held), [RenewOutcome::Renewed, RenewOutcome::NotHolder]);
    leader.pass(0);
    assert_eq!((leader.left_ms(&held[0]), leader.left_ms(&held[1])), (Some(60_000), None));
    assert_eq!(leader.members(), 0);
    leader.renew_all(&held[..1]);
    assert_eq!(leader.members(), 1);
    tables_agree(&leader.replica.state);
}

#[test]
fn rounds_leave_nothing_behind() {
    for end in ["released", "lost", "expired", "prevented"] {
        let (mut leader, held) = Leader::with_round(40);
        match end {
            "released" => held.iter().for_each(|key| leader.report(key, BackendStatus::Terminated)),
            "lost" => leader.lose_drone(),
            "prevented" => held.iter().for_each(|key| leader.allow(&key.id, false)),
            _ => {}
        }
        if matches!(end, "expired" | "prevented") {
            leader.pass(LEASE.expiry_ms);
        }
        for table in [Table::Keys, Table::LeasePages, Table::PageExpiry, Table::Rounds, Table::RoundExpiry] {
            assert_eq!(leader.replica.state.scan(table, &[], None, 1).unwrap(), [], "{end}: {table:?}");
        }
        tables_agree(&leader.replica.state);
    }
}

#[test]
fn keys_of_more_ttls_than_a_drone_has_rounds_are_renewed_by_name() {
    let mut leader = Leader::at_level(FORMAT_LEVEL_MAX);
    let ttls = Vec::from_iter((0..ROUNDS_PER_DRONE_MAX as u64 + 2).map(|number| 70_000 + 1_000 * number));
    let held = Vec::from_iter(ttls.iter().map(|ttl_ms| leader.hold_for(*ttl_ms)));
    for _ in 0..4 {
        leader.pass(30_000);
        assert_eq!(leader.renew(&held), Vec::from_iter(ttls.iter().copied().map(RenewOutcome::RenewedFor)));
        assert_eq!(Vec::from_iter(held.iter().map(|key| leader.left_ms(key).unwrap())), ttls);
        assert_eq!(leader.members(), ROUNDS_PER_DRONE_MAX);
        tables_agree(&leader.replica.state);
    }
}

#[test]
fn one_sweep_dissolves_a_bounded_number_of_rounds() {
    let (mut leader, _) = Leader::with_round(1);
    for drone_id in (2..).take(SWEEP_EXPIRED_ROUNDS_MAX) {
        let name = format!("d{drone_id}");
        leader.apply(register(&name, "i1", &name, true));
        leader.apply(Command::Heartbeats(vec![heartbeat(drone_id, &name, 0)]));
        leader.apply(acquire(key(&name, ""), Some(spawn(&name, &[drone_id]))));
        let keys = vec![RenewKey { id: name, token: None }];
        let joined =
            leader.apply(from_drone(FromDrone::RenewAndJoin(Renew { drone_id: DroneId(drone_id), keys })));
        assert_eq!(joined, Outcome::Renewed(vec![RenewOutcome::Renewed]));
    }
    assert_eq!(leader.pass(LEASE.expiry_ms), [SWEEP_EXPIRED_ROUNDS_MAX as u64, 1]);
    tables_agree(&leader.replica.state);
}

#[test]
fn below_level_3_rounds_are_refused() {
    for level in [1, 2] {
        let mut leader = Leader::at_level(level);
        let held = leader.hold(3);
        let round = RenewRound { own_ttl_ms: None, serial: 0, leave: Vec::new(), members: 3 };
        let join = Renew { drone_id: DroneId(1), keys: held.clone() };
        for command in [FromDrone::RenewAndJoin(join), FromDrone::RenewRound { drone_id: DroneId(1), round }]
        {
            assert_eq!(leader.apply(from_drone(command)), Outcome::Refused(Refusal::LevelTooLow));
        }
        leader.renew_without_joining(&held);
        assert_eq!(leader.members(), 0);
    }
}

#[test]
fn keys_in_pages_of_earlier_levels_join_after_a_raise() {
    // A page of level 1 learns from its next sweep under which time it is indexed.
    for (level, members) in [(1, [0, 40, 40, 40]), (2, [40; 4])] {
        let mut leader = Leader::at_level(level);
        let held = leader.hold(40);
        leader.renew_without_joining(&held);
        leader.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() });
        for members in members {
            leader.pass(LEASE.renew_ms);
            leader.renew_all(&held);
            assert_eq!(leader.members(), members, "level {level}");
            tables_agree(&leader.replica.state);
        }
        assert_eq!(leader.pass(LEASE.expiry_ms - 1).iter().sum::<u64>(), 0);
        assert_eq!(leader.pass(1).iter().sum::<u64>(), 40);
    }
}

#[test]
fn a_watch_is_told_of_each_renewed_key_once() {
    let (mut leader, held) = Leader::with_round(5);
    leader.pass(10_000);
    // The first member is not named, the second is also renewed by name, and one key is new.
    let renewed = [held[1..].to_vec(), leader.hold(1)].concat();
    let asked = [renewed.clone(), vec![RenewKey { token: None, ..held[1].clone() }]].concat();
    let proposal = plain(Command::Batch(leader.commands(&asked)));
    let mut txn = Txn::new(&leader.replica.state);
    txn.emit_renewals();
    let at = Position { term: 1, index: leader.replica.index + 1 };
    let wakeups = apply(&mut txn, at, stamp(leader.now_ms), &proposal).unwrap().wakeups;
    let writes = txn.into_writes();
    leader.replica.state.commit(writes);

    let mut told = Vec::new();
    let mut rounds = 0;
    for wakeup in wakeups {
        let Wakeup::Renewed(renewal) = wakeup else { continue };
        assert_eq!(renewal.expires_at_ms, leader.now_ms + LEASE.expiry_ms);
        rounds += usize::from(matches!(renewal.key, RenewedKey::OfRound { .. }));
        told.extend(leader.replica.view().renewed_keys(&renewal).unwrap());
    }
    told.sort_by_key(|(_, _, token)| *token);
    let expected = renewed.into_iter().map(|key| (String::new(), key.id, key.token.unwrap()));
    assert_eq!((told, rounds), (Vec::from_iter(expected), 1));
}

#[test]
fn a_plan_names_keys_page_by_page_and_returns_outcomes_in_the_order_asked() {
    let mut leader = Leader::at_level(FORMAT_LEVEL_MAX);
    let unknown = |number: usize| RenewKey { id: format!("unknown-{number}"), token: Some(FencingToken(1)) };
    let (asked, expected): (Vec<_>, Vec<_>) = (0..3_000)
        .map(|number| match number % 30 {
            0 => (leader.hold_for(LEASE.expiry_ms), RenewOutcome::Renewed),
            1 => (leader.hold_for(90_000), RenewOutcome::RenewedFor(90_000)),
            2 => (
                RenewKey { token: Some(FencingToken(1)), ..leader.hold_for(90_000) },
                RenewOutcome::NotHolder,
            ),
            _ => (unknown(number), RenewOutcome::Unknown),
        })
        .unzip();
    let commands = leader.commands(&asked);
    let mut pages = Vec::new();
    assert!(commands.len() > 1);
    for command in commands {
        let FromDrone::RenewAndJoin(renew) = command else { panic!("{command:?}") };
        pages.extend(renew.keys.iter().map(|key| page_number(&key.id)));
    }
    assert!(pages.len() == asked.len() && pages.is_sorted());
    // By name, and then with two rounds.
    for _ in 0..2 {
        assert_eq!(leader.renew(&asked), expected);
        assert_eq!(leader.members(), 200);
    }
}

/// How many names of keys the events use.
const NAMES: usize = 2 * ROUNDS_PER_DRONE_MAX;

/// How a request names the latest backend of a key.
#[derive(Debug, Clone, Copy)]
enum Naming {
    Once,
    Omitted,
    Twice,
    WithoutToken,
    WithAndWithoutToken,
    WrongToken,
}

#[derive(Debug, Clone)]
enum Event {
    /// Acquires the free ones of consecutive keys. Each has a ttl that is `ttl_step_ms` longer than the one before.
    Acquire {
        first: usize,
        count: usize,
        ttl_ms: u64,
        ttl_step_ms: u64,
    },
    /// Without a delivery the plan is only made, and [`Event::Deliver`] may propose it later.
    Renew {
        namings: Vec<Naming>,
        delivery: Option<Delivery>,
    },
    /// Proposes an earlier plan, counted from the latest, whether or not it has been proposed before.
    Deliver {
        back: usize,
        delivery: Delivery,
    },
    Allow {
        name: usize,
        allow: bool,
    },
    Release {
        name: usize,
    },
    /// A new session does not list that backend, which makes it leaving.
    Unlist {
        name: usize,
    },
    LoseDrone,
    Wait {
        ms: u64,
    },
    Sweep,
}

fn delivery() -> impl Strategy<Value = Delivery> {
    prop_oneof![Just(Delivery::OneEntry), Just(Delivery::OwnEntries), Just(Delivery::Twice)]
}

fn namings(omitted: u32) -> impl Strategy<Value = Vec<Naming>> {
    let naming = prop_oneof![
        20 => Just(Naming::Once),
        omitted => Just(Naming::Omitted),
        1 => Just(Naming::Twice),
        1 => Just(Naming::WithoutToken),
        1 => Just(Naming::WithAndWithoutToken),
        1 => Just(Naming::WrongToken),
    ];
    prop::collection::vec(naming, NAMES)
}

/// All times are multiples of 5 s, so that events often fall exactly on an expiry.
fn event() -> impl Strategy<Value = Event> {
    let ttl_ms = || prop::sample::select(vec![20_000, LEASE.expiry_ms, 90_000]);
    let acquisitions = prop_oneof![
        4 => (0..NAMES, 1..8usize, ttl_ms(), Just(0u64)),
        1 => (0..NAMES, ROUNDS_PER_DRONE_MAX..NAMES, ttl_ms(), Just(5_000u64)),
    ];
    let request = prop_oneof![3 => Just(vec![Naming::Once; NAMES]), 2 => namings(3), 1 => namings(40)];
    prop_oneof![
        10 => acquisitions.prop_map(|(first, count, ttl_ms, ttl_step_ms)| Event::Acquire { first, count, ttl_ms, ttl_step_ms }),
        30 => (request, prop::option::weighted(0.8, delivery())).prop_map(|(namings, delivery)| Event::Renew { namings, delivery }),
        10 => (0..3usize, delivery()).prop_map(|(back, delivery)| Event::Deliver { back, delivery }),
        6 => (0..NAMES, prop::bool::weighted(0.3)).prop_map(|(name, allow)| Event::Allow { name, allow }),
        5 => (0..NAMES).prop_map(|name| Event::Release { name }),
        3 => (0..NAMES).prop_map(|name| Event::Unlist { name }),
        1 => Just(Event::LoseDrone),
        20 => (1..8u64).prop_map(|steps| Event::Wait { ms: steps * 5_000 }),
        2 => (8..30u64).prop_map(|steps| Event::Wait { ms: steps * 5_000 }),
        8 => Just(Event::Sweep),
    ]
}

fn request(backends: &BTreeMap<usize, RenewKey>, namings: &[Naming]) -> Vec<RenewKey> {
    let mut keys = Vec::new();
    for (name, held) in backends {
        let tokens = match namings[*name] {
            Naming::Once => vec![held.token],
            Naming::Omitted => Vec::new(),
            Naming::Twice => vec![held.token; 2],
            Naming::WithoutToken => vec![None],
            Naming::WithAndWithoutToken => vec![None, held.token],
            Naming::WrongToken => vec![held.token.map(|token| FencingToken(token.0 + 1))],
        };
        keys.extend(tokens.into_iter().map(|token| RenewKey { token, ..held.clone() }));
    }
    keys
}

/// Two clusters with the same history, except for the commands that renew their keys.
struct Twins {
    in_rounds: Leader,
    by_name: Leader,
    /// The latest backend of each key, whether or not it still holds it.
    backends: BTreeMap<usize, RenewKey>,
    plans: Vec<(RenewalPlan, Vec<RenewKey>)>,
}

impl Twins {
    fn new() -> Self {
        let in_rounds = Leader::at_level(FORMAT_LEVEL_MAX);
        let by_name = Leader::at_level(FORMAT_LEVEL_MAX);
        Self { in_rounds, by_name, backends: BTreeMap::new(), plans: Vec::new() }
    }

    /// A token is a log index, so the shorter log is filled up first.
    fn both<T>(&mut self, action: impl Fn(&mut Leader) -> T) -> [T; 2] {
        let index = self.in_rounds.replica.index.max(self.by_name.replica.index);
        [&mut self.in_rounds, &mut self.by_name].map(|leader| {
            while leader.replica.index < index {
                leader.replica.blank(1);
            }
            action(leader)
        })
    }

    /// No time passes between the turns of a plan, so one entry by name must have the same effect.
    fn deliver(&mut self, back: usize, delivery: Delivery) {
        let Some((plan, keys)) = self.plans.iter().rev().nth(back) else { return };
        assert_eq!(self.in_rounds.carry_out(plan.clone(), keys, delivery), self.by_name.renew_by_name(keys));
    }

    fn run(&mut self, event: Event) {
        match event {
            Event::Acquire { first, count, ttl_ms, ttl_step_ms } => {
                for number in 0..count {
                    let name = (first + number) % NAMES;
                    let ttl_ms = ttl_ms + ttl_step_ms * number as u64;
                    let [one, other] = self.both(|leader| {
                        leader.acquire(&name.to_string(), &format!("b{}", leader.replica.index), ttl_ms)
                    });
                    assert_eq!(one, other);
                    self.backends.extend(one.map(|held| (name, held)));
                }
            }
            Event::Renew { namings, delivery } => {
                let keys = request(&self.backends, &namings);
                self.plans.push((self.in_rounds.plan(&keys), keys));
                if let Some(delivery) = delivery {
                    self.deliver(0, delivery);
                }
            }
            Event::Deliver { back, delivery } => self.deliver(back, delivery),
            Event::Allow { name, allow } => {
                self.both(|leader| leader.allow(&name.to_string(), allow));
            }
            Event::Release { name } => {
                if let Some(held) = self.backends.get(&name).cloned() {
                    self.both(|leader| leader.report(&held, BackendStatus::Terminated));
                }
            }
            Event::Unlist { name } => {
                let others = self.backends.iter().filter(|(other, _)| **other != name);
                let others = Vec::from_iter(others.map(|(_, held)| held.clone()));
                self.both(|leader| leader.connect(&others));
            }
            Event::LoseDrone => {
                self.both(Leader::lose_drone);
            }
            Event::Wait { ms } => {
                self.both(|leader| leader.now_ms += ms);
            }
            // To the end: a single entry is bounded, and may free other keys in the two clusters.
            Event::Sweep => {
                self.both(|leader| leader.pass(0));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn keys_in_rounds_are_renewed_and_freed_like_keys_by_name(events in prop::collection::vec(event(), 1..80)) {
        let mut twins = Twins::new();
        for event in events.into_iter().chain([Event::Wait { ms: CEILING_MS }, Event::Sweep]) {
            twins.run(event);
            prop_assert_eq!(twins.in_rounds.held(), twins.by_name.held());
            prop_assert_eq!(twins.in_rounds.tally, twins.by_name.tally);
            tables_agree(&twins.in_rounds.replica.state);
        }
        prop_assert_eq!((twins.in_rounds.replica.progress().keys_held, twins.in_rounds.members()), (0, 0));
    }
}
