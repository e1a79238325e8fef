//! Programs that hold several locks of one ttl and renew them in a round, as the client libraries do. They
//! compete with each other, and for one key with the backends. Their calls may share a request, or wait for a held key.

use super::clients::{KEYS, key_name};
use super::lock_rounds::{LockRenewal, request_round};
use super::programs::{Delivery, Outbox, acquire, ask, deliver};
use super::{World, later};
use crate::dice::Dice;
use crate::invariants::{observe, program_name};
use crate::runtime::{SimInstant, SimRuntime, new_process, spawn_in};
use holdfast_api::LeaseConfig;
use holdfast_keys::{LockClient, LockToken};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_types::FencingToken;
use openraft::async_runtime::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const PROGRAMS: usize = 2;
/// Tasks of a program. Each holds one lock at a time.
const WORKERS: usize = 4;
const NAMES: u64 = 10;
/// Longest pause of a worker between two locks, and of the operator.
const PAUSE_MS_MAX: u64 = 10_000;
/// Shortest time between two renewals of a round, and between two attempts at a release.
const RETRY: Duration = Duration::from_secs(1);
/// Longest wait for a held key.
const WAIT_MS_MAX: u64 = 90_000;
const RELEASE_ATTEMPTS_MAX: usize = 600;

struct HeldLock {
    lock: LockToken,
    /// `None` once a renewal was refused. The lock then makes no round due.
    renew_at: Option<SimInstant>,
    hard_at: SimInstant,
}

impl HeldLock {
    fn extend(&mut self, sent: SimInstant, lease: LeaseConfig) {
        self.renew_at = Some(sent + Duration::from_millis(lease.renew_ms));
        self.hard_at = self.hard_at.max(sent + Duration::from_millis(lease.hard_terminate_ms));
        let until_ns = self.hard_at.real_ns();
        observe(|it| it.may_run(&self.lock.name, &program_name(self.lock.token.0), until_ns));
    }
}

/// The locks under which a program works, by token.
type HeldLocks = Arc<Mutex<BTreeMap<u64, HeldLock>>>;

impl World {
    pub(super) fn make_lock_holders(&mut self) {
        for _ in 0..PROGRAMS {
            let process = new_process(self.random_clock());
            let ttl_ms = self.formation.draw_ttl_ms(&mut self.dice);
            let held = HeldLocks::default();
            let outbox = Outbox::default();
            for _ in 0..WORKERS {
                spawn_in(process, work(Dice::new(self.dice.roll()), held.clone(), outbox.clone(), ttl_ms));
            }
            spawn_in(process, keep_renewing(Dice::new(self.dice.roll()), held));
        }
        spawn_in(new_process(self.random_clock()), prevent_and_stop(Dice::new(self.dice.roll())));
    }
}

fn draw_name(dice: &mut Dice) -> String {
    format!("lock-{}", dice.below(NAMES))
}

async fn prevent_and_stop(mut dice: Dice) {
    loop {
        SimRuntime::sleep(Duration::from_millis(dice.below(PAUSE_MS_MAX))).await;
        let name = draw_name(&mut dice);
        if dice.chance(200)
            && let Some(token) = observe(|it| it.keys.held(&name).map(|held| held.token))
        {
            // The key may have another holder by then.
            SimRuntime::sleep(Duration::from_millis(dice.below(PAUSE_MS_MAX))).await;
            ask(
                Command::StopLock(LockToken { namespace: String::new(), name, token: FencingToken(token) }),
                None,
            )
            .await;
            continue;
        }
        ask(Command::SetAllowRenew { namespace: String::new(), name, allow: dice.chance(700) }, None).await;
    }
}

async fn work(mut dice: Dice, held: HeldLocks, outbox: Outbox, ttl_ms: Option<u64>) {
    loop {
        SimRuntime::sleep(Duration::from_millis(dice.below(PAUSE_MS_MAX))).await;
        let name = if dice.chance(100) { key_name(KEYS) } else { draw_name(&mut dice) };
        let first = if dice.chance(700) { Delivery::Shared(&outbox) } else { Delivery::Alone };
        let wait = dice.chance(500).then(|| Duration::from_millis(dice.below(WAIT_MS_MAX)));
        let Some((token, lease, sent)) = acquire(&mut dice, &name, ttl_ms, first, wait).await else {
            continue;
        };
        let lock = LockToken { namespace: String::new(), name, token: FencingToken(token) };
        let hard_at = sent + Duration::from_millis(lease.hard_terminate_ms);
        let done_at = sent + Duration::from_millis(dice.below(8 * lease.renew_ms));
        if SimInstant::now() < hard_at {
            let mut acquired = HeldLock { lock: lock.clone(), renew_at: None, hard_at };
            acquired.extend(sent, lease);
            held.lock().insert(token, acquired);
            observe(|it| it.backend_started(&lock.name, &program_name(token), token));
            // The worst that a program may do: whatever it is told, it works until the hard deadline.
            let ends_at = || held.lock()[&token].hard_at.min(done_at);
            while SimInstant::now() < ends_at() {
                SimRuntime::sleep_until(ends_at()).await;
            }
            observe(|it| it.backend_ended(&lock.name, &program_name(token)));
            held.lock().remove(&token);
        }
        let is_lost = SimInstant::now() < done_at;
        // A lease that is dropped is no longer named, and expires.
        let is_dropped = dice.chance(250);
        if !is_dropped && release(lock, first).await && is_lost {
            later(|world| world.counts.lost_locks_released += 1);
        }
    }
}

/// Returns whether the key was still held. Only the first attempt may share a request.
async fn release(lock: LockToken, mut how: Delivery<'_>) -> bool {
    for _ in 0..RELEASE_ATTEMPTS_MAX {
        if let Some(outcome) = deliver(how, Command::Unlock(lock.clone()), None).await {
            return outcome == Outcome::Updated(true);
        }
        how = Delivery::Alone;
        SimRuntime::sleep(RETRY).await;
    }
    false
}

async fn keep_renewing(mut dice: Dice, held: HeldLocks) {
    let mut client = LockClient { namespace: String::new(), id: dice.roll().into() };
    loop {
        SimRuntime::sleep(RETRY).await;
        let sent = SimInstant::now();
        if !held.lock().values().any(|it| it.renew_at.is_some_and(|at| at <= sent)) {
            continue;
        }
        let locks: Vec<_> = held.lock().values().map(|it| it.lock.clone()).collect();
        // Our clients keep a lock in its first round, but others need not.
        if dice.chance(50) {
            client.id = dice.roll().into();
        }
        if let [lock] = &locks[..] {
            renew_alone(&held, lock).await;
        } else if let Some(each) = request_round(client.clone(), locks.clone()).await {
            locks.iter().zip(each).for_each(|(lock, renewal)| record(&held, lock, sent, renewal));
        }
    }
}

async fn renew_alone(held: &HeldLocks, lock: &LockToken) {
    let sent = SimInstant::now();
    if let Some(renewal) = ask(Command::RenewLock(lock.clone()), None).await.and_then(LockRenewal::of) {
        record(held, lock, sent, renewal);
    }
}

fn record(held: &HeldLocks, lock: &LockToken, sent: SimInstant, renewal: LockRenewal) {
    let mut held = held.lock();
    let Some(it) = held.get_mut(&lock.token.0) else { return };
    match renewal {
        LockRenewal::Granted(lease) => it.extend(sent, lease),
        LockRenewal::Prevented | LockRenewal::Lost => it.renew_at = None,
    }
}
