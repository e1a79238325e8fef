//! A controller renews a client's locks, as in `controller/src/routes/locks/round.rs`: it plans on its own
//! replica, however stale, and proposes until each lock has an outcome.

use super::later;
use crate::controller::{Controller, propose};
use crate::invariants::observe;
use crate::runtime::{SimRuntime, spawn_in};
use holdfast_api::LeaseConfig;
use holdfast_keys::{LockClient, LockToken, RenewKey, RenewOutcome};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Command, RenewalPlan};
use openraft::async_runtime::AsyncRuntime;
use std::time::Duration;
use tokio::sync::oneshot;

/// Of a request, and of each proposal.
const TIMEOUT: Duration = Duration::from_secs(3);

/// What a response says of one lock.
#[derive(Clone, Copy)]
pub enum LockRenewal {
    Granted(LeaseConfig),
    Prevented,
    Lost,
}

impl LockRenewal {
    /// From the outcome of a single renewal.
    pub fn of(outcome: Outcome) -> Option<Self> {
        match outcome {
            Outcome::Locked { lease, .. } => Some(Self::Granted(lease)),
            Outcome::Refused(Refusal::RenewalPrevented | Refusal::Stopped) => Some(Self::Prevented),
            Outcome::Refused(Refusal::NotHolder) => Some(Self::Lost),
            _ => None,
        }
    }
}

/// Sends a round to some controller. Returns the renewals in the order of the request, or `None` if no response arrives.
pub async fn request_round(client: LockClient, locks: Vec<LockToken>) -> Option<Vec<LockRenewal>> {
    let (reply, response) = oneshot::channel();
    later(move |world| {
        let host = world.dice.index(world.hosts.len());
        let is_lost = world.dice.chance(100);
        let late_ns = world.straggles().unwrap_or(0);
        world.after(late_ns, move |world| {
            let Some(running) = &world.hosts[host].running else { return };
            let Some(controller) = running.controller.clone() else { return };
            spawn_in(running.process, async move {
                let response = serve(&controller, &client, &locks).await;
                let _ = reply.send(if is_lost { None } else { response });
            });
        });
    });
    SimRuntime::timeout(TIMEOUT, response).await.ok()?.ok()?
}

async fn serve(
    controller: &Controller,
    client: &LockClient,
    locks: &[LockToken],
) -> Option<Vec<LockRenewal>> {
    let formed = controller.state.read(|view| view.cluster()).expect("the state can be read")?.lease;
    let keys =
        Vec::from_iter(locks.iter().map(|lock| RenewKey { id: lock.name.clone(), token: Some(lock.token) }));
    let outcomes = renew_together(controller, client, &Vec::from_iter(&keys)).await?;
    let mut each = Vec::new();
    for (lock, outcome) in locks.iter().zip(outcomes) {
        each.push(match outcome {
            RenewOutcome::Unknown => {
                later(|world| world.counts.locks_of_other_rounds += 1);
                LockRenewal::of(commit(controller, Command::RenewLock(lock.clone())).await?)?
            }
            RenewOutcome::Prevented | RenewOutcome::Stopped => {
                later(|world| world.counts.locks_prevented += 1);
                LockRenewal::Prevented
            }
            _ => outcome.granted(&formed).map_or(LockRenewal::Lost, LockRenewal::Granted),
        });
    }
    Some(each)
}

async fn renew_together(
    controller: &Controller,
    client: &LockClient,
    keys: &[&RenewKey],
) -> Option<Vec<RenewOutcome>> {
    let plan = controller.state.read(|view| RenewalPlan::of_locks(view, client, keys));
    let mut plan = plan.expect("the state can be read");
    while plan.outcomes().is_none() {
        let command = plan.command(keys);
        if let Command::RenewLocks { steps, .. } = &command {
            observe(|it| it.keys.steps_proposed(client.into(), keys, steps));
        }
        match commit(controller, command).await? {
            Outcome::Batch(outcomes) => plan.record(keys, outcomes).expect("the outcomes fit their steps"),
            other => panic!("a round of locks has the outcome {other:?}"),
        }
    }
    plan.outcomes().map(<[_]>::to_vec)
}

/// Proposes a command, which may be applied again much later.
async fn commit(controller: &Controller, command: Command) -> Option<Outcome> {
    let repeated = command.clone();
    later(move |world| world.repeat_late(&repeated));
    Some(propose(controller, command, TIMEOUT).await.ok()?.outcome)
}
