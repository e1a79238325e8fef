//! A model of the rounds in which one drone renews several keys, or one client several locks.
//!
//! The [model of one key](super) shows that a backend is gone when its key expires, provided that a key lasts as long as its
//! renewal said. This one shows that rounds keep that promise, and renew no other key. The real `RenewalPlan` chooses the
//! commands and reads their outcomes, and the real state machine applies them.
//!
//! The drone names any set of its keys at any time. The commands of a plan are applied at once, or one of them stays in flight.
//! It is then applied after any other entries, any number of times or never, which also covers a plan that was made on a stale
//! replica. A refused round is followed by the command that its plan makes next.
//!
//! A grant counts from the moment at which its command is applied. A drone counts from its request, which is earlier. Each
//! property compares the expiries before and after one entry, so a state needs no history.
//!
//! A client does the same. It may also renew a lock by itself or under another id, release it, and acquire
//! its name again while requests with the earlier token are in flight. Each step of its plan gets an entry of
//! its own here, so more can come between them than in production.
//!
//! Clocks, leader changes and the next holder of a backend's key are left to the model of one key.

mod plan;
mod proposed;
pub(super) mod reductions;
pub mod scenarios;
mod store;

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use holdfast_keys::{RenewOutcome, Renewer, Rounds};
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Command, SweepReads};
use holdfast_types::LeaseConfig;
use stateright::{Model, Property};

use super::commands;
use super::store::sound;
use crate::Explored;
use proposed::Proposed;
use store::{DRONE, Held, Key, OTHER_CLIENT, SESSION, Store};

/// The expiry of a key is never earlier than what its drone was granted.
pub const LASTS: &str = "1: a key lasts as long as was granted";
/// An expiry moves only for a key that was named and may be renewed, and to no more than its ttl from then.
pub const EXPIRES: &str = "a key that is unnamed, prevented or leaving is not renewed";
/// An expired key is neither extended nor granted.
pub const STAYS_EXPIRED: &str = "4: an expired key is never renewed";
/// No expired key is held after the sweep that a leader would propose.
pub const SWEPT: &str = "a sweep frees every expired key";
/// A renewal is granted exactly if it names the token of a key that may be renewed. For a lock in another
/// client's page, the outcome tells the controller to renew it by itself.
pub const GRANTS_HOLDER: &str = "4: the holder is granted its renewal, and no other";
const ALWAYS: [&str; 5] = [LASTS, EXPIRES, STAYS_EXPIRED, SWEPT, GRANTS_HOLDER];

const LEFT_BEHIND: &str = "reached: a key expires while a round goes on";
const BARRED: &str = "reached: a key is prevented or leaving while a round goes on";
const OUTDATED: &str = "reached: a round changes while its command is in flight";
const SUCCEEDED: &str = "reached: a lock is renewed while its earlier token is in flight";
const SPLIT: &str = "reached: the locks are in the pages of two clients";

/// Cluster time between two ticks.
const TICK_MS: u64 = 10_500;

/// The bounds of a run.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Whether the keys are a client's locks. Otherwise a drone runs a backend for each.
    pub are_locks: bool,
    /// The expiry of the cluster's timeline.
    pub ticks: u32,
    /// For each key its own ttl, in ticks.
    pub ttls: Vec<Option<u64>>,
    /// Whether the keys are in one page. Otherwise each has its own.
    pub shares_page: bool,
    /// How many commands are in flight at a time.
    pub in_flight: usize,
    /// The steps that may happen besides ticks, sweeps and renewals, each any number of times.
    pub faults: Vec<RenewalStep>,
}

/// One step. A key is known by its position, and `named` has a bit for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RenewalStep {
    /// Cluster time advances.
    Tick,
    /// The leader sweeps, if a sweep is due.
    Sweep,
    /// The drone or client names these keys, and all commands of the plan are applied.
    Renew { named: u8 },
    /// The drone or client names these keys, and this command of the plan stays in flight.
    Delay { named: u8, command: usize },
    /// A command in flight is applied. It may be applied again, unless it is a refused round.
    Arrive(usize),
    /// A command in flight is lost.
    Lose(usize),
    /// An operator allows or prevents the renewal of a key.
    SetAllowRenew { key: usize, allow: bool },
    /// The drone's list lacks the backend of this key, which is then leaving.
    Unlist(usize),
    /// The drone reports that the backend of this key has terminated.
    Exit(usize),
    /// An operator declares the drone lost.
    DeclareLost,
    /// The client renews this lock by itself.
    RenewAlone(usize),
    /// The client names these locks under another id.
    RenewAsOther { named: u8 },
    /// A late request reaches a controller. It names all locks, and this one by an earlier token.
    RenewStale(usize),
    /// The client releases this lock.
    Release(usize),
    /// The client tries to acquire the name of this lock again.
    Acquire(usize),
}

/// The replicated state and the commands in flight. States that behave alike have the same digest, and count as equal.
#[derive(Clone)]
pub struct State {
    store: Store,
    keys: Arc<Vec<Key>>,
    /// What `store` says of each key.
    held: Vec<Option<Held>>,
    rounds: Rounds,
    in_flight: Vec<Proposed>,
    violated: Option<&'static str>,
    digest: u64,
}

impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        self.digest == other.digest
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?} {:?} {:?}", self.held, self.rounds, self.in_flight, self.violated)
    }
}

impl State {
    fn check(&mut self, holds: bool, property: &'static str) {
        self.violated = self.violated.or((!holds).then_some(property));
    }

    fn may_renew(&self, key: usize) -> bool {
        self.held[key].is_some_and(|held| held.left_ms > 0 && !held.is_barred())
    }

    /// For each lock that is in a page, the id of its client.
    fn clients(&self) -> impl Iterator<Item = u128> {
        self.held.iter().flatten().filter_map(|held| held.client)
    }

    fn has_expired_key(&self) -> bool {
        self.held.iter().flatten().any(|held| held.left_ms == 0)
    }

    fn has_live_round(&self) -> bool {
        self.rounds.rounds.iter().any(|round| self.store.left_ms(round.expires_at_ms) > 0)
    }

    fn with_digest(mut self) -> State {
        self.rounds = self.store.rounds();
        self.in_flight.sort_by_cached_key(|proposed| proposed.digest(&self.rounds, &self.keys));
        let in_flight: Vec<_> =
            self.in_flight.iter().map(|proposed| proposed.digest(&self.rounds, &self.keys)).collect();
        let mut hasher = DefaultHasher::new();
        (self.store.digest(), &self.held, in_flight, self.violated).hash(&mut hasher);
        State { digest: hasher.finish(), ..self }
    }
}

/// The model, within bounds.
#[derive(Clone)]
pub struct LeaseRounds {
    limits: Limits,
    formed: LeaseConfig,
    keys: Vec<Key>,
    first: Store,
}

impl LeaseRounds {
    /// Begins when all keys are acquired and none is renewed.
    pub fn new(limits: Limits) -> LeaseRounds {
        let formed = super::scenarios::lease(10_000, limits.ticks);
        assert_eq!(formed.expiry_ms, u64::from(limits.ticks) * TICK_MS);
        let (first, keys) = Store::form(&limits, formed);
        LeaseRounds { limits, formed, keys, first }
    }

    fn step(&self, state: &State, step: RenewalStep) -> Option<State> {
        let mut next = state.clone();
        let renewer = state.store.renewer;
        match step {
            RenewalStep::Tick => {
                next.store.now_ms += TICK_MS;
                next.held = next.store.held(&next.keys);
            }
            RenewalStep::Sweep => {
                if let Some(sweep) = sound(next.store.view().due_sweep(next.store.now_ms)) {
                    self.enter(&mut next, sweep, 0);
                }
                next.check(!next.has_expired_key(), SWEPT);
            }
            RenewalStep::Renew { named } => self.request(&mut next, renewer, &state.keys, named),
            RenewalStep::Delay { named, command } => {
                next.in_flight
                    .push(Proposed::plan(&next.store, renewer, &next.keys, named).into_iter().nth(command)?);
            }
            RenewalStep::Arrive(at) => {
                if let Some(by_name) = self.renew(&mut next, &state.in_flight[at]) {
                    next.in_flight[at] = by_name;
                }
            }
            RenewalStep::Lose(at) => {
                next.in_flight.remove(at);
            }
            RenewalStep::SetAllowRenew { key, allow } => {
                state.held[key].filter(|held| held.is_prevented == allow)?;
                let name = next.keys[key].name.clone();
                self.enter(&mut next, Command::SetAllowRenew { namespace: String::new(), name, allow }, 0);
            }
            RenewalStep::Unlist(key) => {
                state.held[key].filter(|held| !held.is_leaving)?;
                let Key { backend, token, .. } = next.keys[key];
                self.enter(&mut next, commands::absent(DRONE, SESSION, backend, token), 0);
            }
            RenewalStep::Exit(key) => {
                state.held[key]?;
                let Key { backend, token, .. } = next.keys[key];
                self.enter(&mut next, commands::report(DRONE, SESSION, backend, true, Some(token)), 1 << key);
            }
            RenewalStep::DeclareLost => self.enter(&mut next, commands::declare_lost(DRONE, 0), u8::MAX),
            RenewalStep::RenewAlone(key) => self.renew_alone(&mut next, key),
            RenewalStep::RenewAsOther { named } => self.request(&mut next, OTHER_CLIENT, &state.keys, named),
            RenewalStep::RenewStale(key) => {
                let mut keys = state.keys.to_vec();
                keys[key].token -= 1;
                self.request(&mut next, renewer, &keys, u8::MAX);
            }
            RenewalStep::Release(key) => {
                state.held[key]?;
                self.enter(&mut next, Command::Unlock(state.keys[key].lock_token()), 1 << key);
            }
            RenewalStep::Acquire(key) => {
                let Outcome::Locked { token, lease } = next.store.apply(state.keys[key].lock()) else {
                    return None;
                };
                next.check(state.held[key].is_none_or(|held| held.left_ms == 0), LASTS);
                Arc::make_mut(&mut next.keys)[key].token = token.0;
                next.held[key] = Some(Held { left_ms: lease.expiry_ms, ..Held::default() });
                self.judge(&mut next, &vec![0; self.keys.len()], 0);
            }
        }
        Some(next.with_digest())
    }

    /// Plans the renewal of the set `named`, and applies all commands of the plan.
    fn request(&self, next: &mut State, renewer: Renewer, keys: &[Key], named: u8) {
        let mut waiting = VecDeque::from(Proposed::plan(&next.store, renewer, keys, named));
        while let Some(proposed) = waiting.pop_front() {
            waiting.extend(self.renew(next, &proposed));
        }
    }

    fn renew_alone(&self, next: &mut State, key: usize) {
        let mut granted_ms = vec![0; self.keys.len()];
        let outcome = next.store.apply(Command::RenewLock(next.keys[key].lock_token()));
        if let Outcome::Locked { lease, .. } = outcome {
            granted_ms[key] = lease.expiry_ms;
        }
        next.check((granted_ms[key] > 0) == next.may_renew(key), GRANTS_HOLDER);
        self.judge(next, &granted_ms, 0);
    }

    /// Applies a command that renews nothing. It may free the keys of the set `ended`, whose holders are
    /// gone.
    fn enter(&self, next: &mut State, command: Command, ended: u8) {
        next.store.apply(command);
        self.judge(next, &vec![0; self.keys.len()], ended);
    }

    /// Applies a command of a plan, and returns the one that follows if it was a refused round.
    fn renew(&self, next: &mut State, proposed: &Proposed) -> Option<Proposed> {
        let (outcomes, by_name) = proposed.answer(&next.store.apply(proposed.command.clone()));
        let stale = proposed.stale(&next.keys);
        let mut granted_ms = vec![0; self.keys.len()];
        for (key, outcome) in outcomes {
            granted_ms[key] = outcome.granted(&self.formed).map_or(0, |lease| lease.expiry_ms);
            let is_holder = stale & (1 << key) == 0;
            let paged_by = next.held[key].and_then(|held| held.client);
            let is_right = if is_holder && paged_by.is_some() && paged_by != proposed.client() {
                outcome == RenewOutcome::Unknown
            } else {
                (granted_ms[key] > 0) == (is_holder && next.may_renew(key))
            };
            next.check(is_right, GRANTS_HOLDER);
        }
        self.judge(next, &granted_ms, 0);
        by_name
    }

    /// Reads the keys after an entry, and compares them with what they were before and what the entry has granted.
    fn judge(&self, next: &mut State, granted_ms: &[u64], ended: u8) {
        let before = std::mem::replace(&mut next.held, next.store.held(&next.keys));
        for (at, key) in self.keys.iter().enumerate() {
            let [was_ms, is_ms] = [before[at], next.held[at]].map(|held| held.map_or(0, |held| held.left_ms));
            let may_renew = before[at].is_some_and(|held| !held.is_barred()) && granted_ms[at] > 0;
            next.check(was_ms > 0 || is_ms.max(granted_ms[at]) == 0, STAYS_EXPIRED);
            next.check(is_ms >= was_ms.max(granted_ms[at]) || ended & (1 << at) != 0, LASTS);
            next.check(is_ms <= was_ms || (may_renew && is_ms <= key.ttl_ms), EXPIRES);
        }
    }
}

impl Explored for LeaseRounds {}

impl Model for LeaseRounds {
    type State = State;
    type Action = RenewalStep;

    fn init_states(&self) -> Vec<State> {
        let first = State {
            store: self.first.clone(),
            keys: Arc::new(self.keys.clone()),
            held: self.first.held(&self.keys),
            rounds: Rounds::default(),
            in_flight: Vec::new(),
            violated: None,
            digest: 0,
        };
        vec![first.with_digest()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<RenewalStep>) {
        if state.violated.is_some() {
            return;
        }
        steps.extend([RenewalStep::Tick, RenewalStep::Sweep]);
        for named in 1..1u8 << self.keys.len() {
            steps.push(RenewalStep::Renew { named });
            if state.in_flight.len() < self.limits.in_flight {
                // Each command is for at least one key.
                steps.extend(
                    (0..named.count_ones() as usize).map(|command| RenewalStep::Delay { named, command }),
                );
            }
        }
        steps.extend(
            (0..state.in_flight.len()).flat_map(|at| [RenewalStep::Arrive(at), RenewalStep::Lose(at)]),
        );
        steps.extend(&self.limits.faults);
    }

    fn next_state(&self, state: &State, step: RenewalStep) -> Option<State> {
        self.step(state, step).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<LeaseRounds>> {
        fn holds<const N: usize>(_: &LeaseRounds, state: &State) -> bool {
            state.violated != Some(ALWAYS[N])
        }
        let conditions: [fn(&LeaseRounds, &State) -> bool; 5] =
            [holds::<0>, holds::<1>, holds::<2>, holds::<3>, holds::<4>];
        let always = ALWAYS.into_iter().zip(conditions);
        let mut properties: Vec<_> =
            always.map(|(name, condition)| Property::always(name, condition)).collect();
        properties.push(Property::sometimes(LEFT_BEHIND, |_, state: &State| {
            state.has_live_round() && state.has_expired_key()
        }));
        properties.push(Property::sometimes(OUTDATED, |_, state: &State| {
            state.has_live_round()
                && state.in_flight.iter().any(|proposed| proposed.is_outdated(&state.rounds))
        }));
        let may = |is_meant: fn(&RenewalStep) -> bool| self.limits.faults.iter().any(is_meant);
        if may(|step| matches!(step, RenewalStep::Acquire(_))) {
            properties.push(Property::sometimes(SUCCEEDED, |_, state: &State| {
                state.clients().count() == state.keys.len()
                    && state.in_flight.iter().any(|proposed| proposed.stale(&state.keys) != 0)
            }));
        }
        if may(|step| matches!(step, RenewalStep::RenewAsOther { .. })) {
            properties.push(Property::sometimes(SPLIT, |_, state: &State| {
                state.clients().min() != state.clients().max()
            }));
        }
        if may(|step| matches!(step, RenewalStep::SetAllowRenew { .. } | RenewalStep::Unlist(_))) {
            properties.push(Property::sometimes(BARRED, |_, state: &State| {
                state.has_live_round() && state.held.iter().flatten().any(|held| held.is_barred())
            }));
        }
        properties
    }
}
