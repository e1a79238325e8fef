//! A program that holds keys without a drone, as `holdfast run` does. It competes with the backends for their keys.

use super::clients::{KEYS, key_name, key_names};
use super::{Formation, SECOND, World, later};
use crate::controller::{Controller, propose, submit, wait_for_key};
use crate::dice::Dice;
use crate::invariants::{observe, program_name};
use crate::runtime::{SimInstant, SimRuntime, new_process, spawn_in};
use futures::future::join_all;
use holdfast_api::{KeyConfig, LeaseConfig};
use holdfast_controller::simulated::granted;
use holdfast_keys::{Lock, LockToken, Withdrawal};
use holdfast_state::entry::{Idempotency, Outcome, Refusal};
use holdfast_state::log::{Command, Proposal};
use holdfast_types::FencingToken;
use openraft::async_runtime::{AsyncRuntime, Instant};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long the program waits for an answer.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How long a call stays in its client's queue. Calls are far rarer here than in a real client.
const SHARE_WITHIN: Duration = Duration::from_secs(3);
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

/// One call of a program. Its reply is `None` if no outcome arrives.
pub(super) struct LockCall {
    proposal: Proposal,
    reply: oneshot::Sender<Option<Outcome>>,
}

/// The calls of one program that will share its next request.
pub(super) type Outbox = Arc<Mutex<Vec<LockCall>>>;

/// How a call reaches a controller.
#[derive(Clone, Copy)]
pub(super) enum Delivery<'a> {
    Alone,
    /// The call waits at the leader for so long. A response that is lost stands for a follower that does not confirm it too.
    Waiting(Duration),
    /// The call shares a request, which is delayed or lost as a whole.
    Shared(&'a Outbox),
}

/// Sends a request to some controller, which does what `routes/locks` does. `None` if no outcome arrives.
pub(super) async fn ask(command: Command, idempotency: Option<Idempotency>) -> Option<Outcome> {
    deliver(Delivery::Alone, command, idempotency).await
}

pub(super) async fn deliver(
    how: Delivery<'_>,
    command: Command,
    idempotency: Option<Idempotency>,
) -> Option<Outcome> {
    let (reply, answered) = oneshot::channel();
    let mut calls = vec![LockCall { proposal: Proposal { command, idempotency }, reply }];
    if let Delivery::Shared(outbox) = how {
        outbox.lock().append(&mut calls);
        SimRuntime::sleep(SHARE_WITHIN).await;
        calls = std::mem::take(&mut outbox.lock());
    }
    let wait = if let Delivery::Waiting(wait) = how { Some(wait) } else { None };
    later(move |world| world.serve_calls(calls, wait));
    SimRuntime::timeout(wait.unwrap_or_default() + WAIT_MAX, answered).await.ok()?.ok()?
}

impl World {
    fn serve_calls(&mut self, mut calls: Vec<LockCall>, wait: Option<Duration>) {
        // A key that a program holds is healthy, but cannot show that it gets a backend again.
        let is_awaited =
            |lock: &Lock| key_names().any(|key| key == lock.key.name && !self.served.contains(&key));
        let is_late = self.heals_since.is_some_and(|since| self.now_ns() - since > YIELDS_AFTER_NS);
        calls.retain(|call| !(is_late && call.proposal.command.lock().is_some_and(is_awaited)));
        if calls.is_empty() {
            return;
        }
        self.counts.shared_requests += u64::from(calls.len() > 1);
        for call in calls.iter().filter(|call| call.proposal.idempotency.is_none()) {
            self.repeat_late(&call.proposal.command);
        }
        let mut host = self.dice.index(self.hosts.len());
        let is_lost = self.dice.chance(200);
        // The controller notices that the connection is lost, and its withdrawal may take long.
        let withdraw_after = (is_lost && self.dice.chance(700)).then(|| self.dice.below(WITHDRAW_MS_MAX));
        let controller_at = |host: usize| self.hosts[host].running.as_ref()?.controller.clone();
        if wait.is_some() {
            // The first that believes to lead, which may have been deposed.
            host = (0..self.hosts.len())
                .find(|&at| controller_at(at).is_some_and(|it| it.leads()))
                .unwrap_or(host);
        }
        let Some((running, controller)) = self.hosts[host].running.as_ref().zip(controller_at(host)) else {
            return;
        };
        spawn_in(running.process, async move {
            let outcomes = join_all(calls.iter().map(|call| serve(&controller, &call.proposal, wait))).await;
            let mut withdrawals = Vec::new();
            for (LockCall { proposal, reply }, outcome) in calls.into_iter().zip(outcomes) {
                let _ = reply.send(outcome.filter(|_| !is_lost));
                let recorded_as = proposal.idempotency.map(|idempotency| idempotency.key);
                let claim = proposal.command.claim();
                withdrawals.extend(claim.map(|(lock, _, attempt)| {
                    withdraw(&lock.key.name, Withdrawal::Attempt { attempt, recorded_as })
                }));
            }
            if let Some(after_ms) = withdraw_after.filter(|_| !withdrawals.is_empty()) {
                SimRuntime::sleep(Duration::from_millis(after_ms)).await;
                join_all(withdrawals.into_iter().map(|command| propose(&controller, command, WAIT_MAX)))
                    .await;
            }
        });
    }
}

async fn serve(controller: &Controller, proposal: &Proposal, wait: Option<Duration>) -> Option<Outcome> {
    let mut proposal = proposal.clone();
    proposal.command = match proposal.command {
        Command::Claim { lock, claim, attempt } if claim % 2 == 0 => {
            Command::ClaimManaged { lock, claim, attempt }
        }
        command => command,
    };
    let (mut answer, waited) = match wait {
        Some(limit) => wait_for_key(controller, &proposal, limit).await?,
        None => (submit(controller, &proposal, WAIT_MAX).await.ok()?, Duration::ZERO),
    };
    if let (Some(lock), Outcome::Locked { token, .. }, true) =
        (proposal.command.lock(), &answer.outcome, answer.replayed)
    {
        let held = LockToken { namespace: String::new(), name: lock.key.name.clone(), token: *token };
        answer = propose(controller, Command::RenewLock(held), WAIT_MAX).await.ok()?;
    }
    if let Outcome::Locked { token, lease } = &mut answer.outcome {
        let granted = granted(*token, lease, waited);
        lease.renew_ms = granted.renew_in_ms;
        lease.hard_terminate_ms = granted.hard_in_ms;
    }
    Some(answer.outcome)
}

fn withdraw(name: &str, what: Withdrawal) -> Command {
    Command::Withdraw { namespace: String::new(), name: name.to_owned(), what }
}

/// Returns the token, the lease, and when the attempt that was answered was sent. Deadlines count from then.
/// The first attempt is sent as `first` says. If the key is held, the next one waits for `wait`.
pub(super) async fn acquire(
    dice: &mut Dice,
    name: &str,
    expiry_ms: Option<u64>,
    first: Delivery<'_>,
    wait: Option<Duration>,
) -> Option<(u64, LeaseConfig, SimInstant)> {
    let key = KeyConfig { name: name.to_owned(), ..KeyConfig::default() };
    let lock = Lock { key, holder: "program".to_owned(), expiry_ms };
    let claim = u128::from(dice.roll());
    // A client may send only an `Idempotency-Key`, of which the controller makes a claim.
    let idempotency = dice.chance(500).then(|| Idempotency { key: claim.to_string(), body_digest: [0; 16] });
    let attempt = |dice: &mut Dice, how| {
        deliver(how, Command::Claim { lock: lock.clone(), claim, attempt: dice.roll() }, idempotency.clone())
    };
    let mut from = SimInstant::now();
    let mut outcome = attempt(dice, first).await;
    if let (Some(Outcome::Refused(Refusal::Held { .. })), Some(wait)) = (&outcome, wait) {
        from = SimInstant::now();
        outcome = attempt(dice, Delivery::Waiting(wait)).await;
    }
    if outcome.is_none() {
        let pause_ms_max = if dice.chance(500) { 1 } else { dice.within(1..=REPEAT_MS_MAX) };
        SimRuntime::sleep(Duration::from_millis(dice.below(pause_ms_max))).await;
        from = SimInstant::now();
        outcome = attempt(dice, Delivery::Alone).await;
    }
    if outcome.is_none() {
        ask(withdraw(name, Withdrawal::Claim(claim)), None).await;
    }
    let Some(Outcome::Locked { token, lease }) = outcome else { return None };
    Some((token.0, lease, from))
}

/// Acquires a key, works under it for a few renewals, and gives it back.
async fn hold(dice: &mut Dice, formation: Formation) {
    // One more than the clients use, so that one key is often free.
    let name = key_name(dice.index(2 * KEYS).min(KEYS));
    // A lock may be shorter than a backend's key.
    let expiry_ms =
        if dice.chance(100) { Some(dice.within(1_000..=6_000)) } else { formation.draw_ttl_ms(dice) };
    let Some((token, lease, mut from)) = acquire(dice, &name, expiry_ms, Delivery::Alone, None).await else {
        return;
    };
    let [renew, hard] = [lease.renew_ms, lease.hard_terminate_ms].map(Duration::from_millis);
    let held = LockToken { namespace: String::new(), name: name.clone(), token: FencingToken(token) };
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
