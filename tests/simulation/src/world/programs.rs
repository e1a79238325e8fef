//! A program that holds keys without a drone, as `holdfast run` does. It competes with the backends for their keys.

use super::clients::{KEYS, key_name, key_names};
use super::{Formation, SECOND, World, later};
use crate::controller::submit;
use crate::dice::Dice;
use crate::invariants::{observe, program_name};
use crate::runtime::{SimInstant, SimRuntime, new_process, spawn_in};
use holdfast_api::{KeyConfig, LeaseConfig};
use holdfast_keys::{Lock, LockToken, Withdrawal};
use holdfast_state::entry::{Idempotency, Outcome};
use holdfast_state::log::{Command, Proposal};
use openraft::async_runtime::{AsyncRuntime, Instant};
use std::time::Duration;
use tokio::sync::oneshot;

/// How long the program waits for an answer.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Longest pause before it asks for another key.
const PAUSE_MS_MAX: u64 = 10_000;
/// Longest pause before it repeats a request: the key may have expired by then.
const REPEAT_MS_MAX: u64 = 90_000;
/// Longest delay of a controller's withdrawal.
const WITHDRAW_MS_MAX: u64 = 5_000;
/// After so long a healing, the program leaves the keys alone that have had no backend yet.
const YIELDS_AFTER_NS: u64 = 30 * SECOND;

impl World {
    pub(super) fn make_program(&mut self) {
        let mut dice = Dice::new(self.dice.roll());
        let formation = self.formation;
        spawn_in(new_process(self.random_clock()), async move {
            loop {
                SimRuntime::sleep(Duration::from_millis(dice.below(PAUSE_MS_MAX))).await;
                hold(&mut dice, formation).await;
            }
        });
    }
}

/// Sends a request to some controller, which does what `routes/locks` does. `None` if no outcome arrives.
pub(super) async fn ask(command: Command, idempotency: Option<Idempotency>) -> Option<Outcome> {
    let (reply, answered) = oneshot::channel();
    later(move |world| {
        // A key that a program holds is healthy, but cannot show that it gets a backend again.
        let is_awaited =
            |lock: &Lock| key_names().any(|key| key == lock.key.name && !world.served.contains(&key));
        let is_late = world.heals_since.is_some_and(|since| world.now_ns() - since > YIELDS_AFTER_NS);
        if is_late && command.lock().is_some_and(is_awaited) {
            return;
        }
        if idempotency.is_none() {
            world.repeat_late(&command);
        }
        let host = world.dice.index(world.hosts.len());
        let is_lost = world.dice.chance(200);
        // The controller notices that the connection is lost, and its withdrawal may take long.
        let withdraw_after = (is_lost && world.dice.chance(700)).then(|| world.dice.below(WITHDRAW_MS_MAX));
        let Some(running) = &world.hosts[host].running else { return };
        let Some(controller) = running.controller.clone() else { return };
        let command = match command {
            Command::Claim { lock, claim, attempt } if claim % 2 == 0 => {
                Command::ClaimManaged { lock, claim, attempt }
            }
            command => command,
        };
        spawn_in(running.process, async move {
            let propose = async |command, idempotency| {
                submit(&controller, &Proposal { command, idempotency }, WAIT_MAX).await.ok()
            };
            let recorded_as = idempotency.as_ref().map(|idempotency| idempotency.key.clone());
            let mut answer = propose(command.clone(), idempotency).await;
            if let (Some(lock), Some(first)) = (command.lock(), &answer)
                && let (Outcome::Locked { token, .. }, true) = (&first.outcome, first.replayed)
            {
                let held = LockToken { namespace: String::new(), name: lock.key.name.clone(), token: *token };
                answer = propose(Command::RenewLock(held), None).await;
            }
            let _ = reply.send(answer.filter(|_| !is_lost));
            if let (Some((lock, _, attempt)), Some(after_ms)) = (command.claim(), withdraw_after) {
                SimRuntime::sleep(Duration::from_millis(after_ms)).await;
                propose(withdraw(&lock.key.name, Withdrawal::Attempt { attempt, recorded_as }), None).await;
            }
        });
    });
    Some(SimRuntime::timeout(WAIT_MAX, answered).await.ok()?.ok()??.outcome)
}

fn withdraw(name: &str, what: Withdrawal) -> Command {
    Command::Withdraw { namespace: String::new(), name: name.to_owned(), what }
}

/// Returns the token, the lease, and when the attempt that was answered was sent. Deadlines count from then.
pub(super) async fn acquire(
    dice: &mut Dice,
    name: &str,
    expiry_ms: Option<u64>,
) -> Option<(u64, LeaseConfig, SimInstant)> {
    let key = KeyConfig { name: name.to_owned(), ..KeyConfig::default() };
    let lock = Lock { key, holder: "program".to_owned(), expiry_ms };
    let claim = u128::from(dice.roll());
    // A client may send only an `Idempotency-Key`, of which the controller makes a claim.
    let idempotency = dice.chance(500).then(|| Idempotency { key: claim.to_string(), body_digest: [0; 16] });
    let attempt = |dice: &mut Dice| {
        ask(Command::Claim { lock: lock.clone(), claim, attempt: dice.roll() }, idempotency.clone())
    };
    let mut from = SimInstant::now();
    let mut outcome = attempt(dice).await;
    if outcome.is_none() {
        let pause_ms_max = if dice.chance(500) { 1 } else { dice.within(1..=REPEAT_MS_MAX) };
        SimRuntime::sleep(Duration::from_millis(dice.below(pause_ms_max))).await;
        from = SimInstant::now();
        outcome = attempt(dice).await;
    }
    if outcome.is_none() {
        ask(withdraw(name, Withdrawal::Claim(claim)), None).await;
    }
    let Some(Outcome::Locked { token, lease }) = outcome else { return None };
    Some((token, lease, from))
}

/// Acquires a key, works under it for a few renewals, and gives it back.
async fn hold(dice: &mut Dice, formation: Formation) {
    // One more than the clients use, so that one key is often free.
    let name = key_name(dice.index(2 * KEYS).min(KEYS));
    // A lock may be shorter than a backend's key.
    let expiry_ms =
        if dice.chance(100) { Some(dice.within(1_000..=6_000)) } else { formation.draw_ttl_ms(dice) };
    let Some((token, lease, mut from)) = acquire(dice, &name, expiry_ms).await else { return };
    let [renew, hard] = [lease.renew_ms, lease.hard_terminate_ms].map(Duration::from_millis);
    let held = LockToken { namespace: String::new(), name: name.clone(), token };
    if SimInstant::now() < from + hard {
        observe(|it| it.backend_started(&name, &program_name(token), token));
        for _ in 0..dice.below(3) {
            SimRuntime::sleep_until(from + renew).await;
            let asked = SimInstant::now();
            let renewed =
                SimRuntime::timeout_at(from + hard, ask(Command::RenewLock(held.clone()), None)).await;
            if !matches!(renewed, Ok(Some(Outcome::Locked { .. }))) {
                SimRuntime::sleep_until(from + hard).await;
                break;
            }
            from = asked;
        }
        observe(|it| it.backend_ended(&name, &program_name(token)));
    }
    ask(Command::Unlock(held), None).await;
}
