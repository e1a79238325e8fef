//! One command of a renewal's plan, and what its outcome grants.

use holdfast_types::FencingToken;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use holdfast_keys::{RenewKey, RenewOutcome, RenewStep, Renewer, Rounds};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;

use super::plan::AnyPlan;
use super::store::{Key, Store};

/// The plan for the keys that a drone or a client has named.
#[derive(Clone, Debug)]
struct Request {
    plan: AnyPlan,
    /// Where each of `items` is among the model's keys.
    positions: Vec<usize>,
    items: Vec<RenewKey>,
}

impl Request {
    /// The request once its command `at` has had this outcome. The other commands grant nothing here, since each is judged when
    /// it is applied.
    fn after(&self, at: usize, outcome: &Outcome) -> Request {
        let mut outcomes: Vec<_> = self
            .plan
            .steps(&self.items)
            .iter()
            .map(|(step, _)| for_all(step, RenewOutcome::NotHolder))
            .collect();
        outcomes[at] = outcome.clone();
        let mut next = self.clone();
        next.plan.record(&self.items, outcomes);
        next
    }

    /// The outcome of each named key, with its position. Empty while the plan has commands left.
    fn outcomes(&self) -> impl Iterator<Item = (usize, RenewOutcome)> {
        self.positions.iter().copied().zip(self.plan.outcomes().unwrap_or_default().iter().copied())
    }

    fn proposals(self) -> Vec<Proposed> {
        let request = Arc::new(self);
        let propose = |(at, (step, command))| {
            let granted = request.after(at, &for_all(&step, RenewOutcome::Renewed));
            let renewed = granted.outcomes().filter(|(_, outcome)| *outcome == RenewOutcome::Renewed);
            let covers = renewed.fold(0u8, |set, (position, _)| set | (1 << position));
            Proposed { request: request.clone(), at, step, command, covers }
        };
        request.plan.steps(&request.items).into_iter().enumerate().map(propose).collect()
    }
}

/// The outcome of a command that answers the same for all its keys.
fn for_all(step: &RenewStep, outcome: RenewOutcome) -> Outcome {
    Outcome::Renewed(match step {
        RenewStep::ByName(keys) => vec![outcome; keys.len()],
        RenewStep::Round(_) => vec![outcome],
    })
}

#[derive(Clone, Debug)]
pub(super) struct Proposed {
    request: Arc<Request>,
    /// Which of the plan's commands it is.
    at: usize,
    step: RenewStep,
    pub command: Command,
    /// The set of keys to which the plan applies its outcome.
    covers: u8,
}

impl Proposed {
    /// What a controller that reads `store` proposes for the set `named`.
    pub fn plan(store: &Store, renewer: Renewer, keys: &[Key], named: u8) -> Vec<Proposed> {
        let positions: Vec<usize> = (0..keys.len()).filter(|at| named & (1 << *at) != 0).collect();
        let item = |key: &Key| RenewKey { id: key.id.clone(), token: Some(FencingToken(key.token)) };
        let items: Vec<_> = positions.iter().map(|at| item(&keys[*at])).collect();
        Request { plan: AnyPlan::new(store, renewer, &items), positions, items }.proposals()
    }

    /// What this outcome means for each of its keys; or the command that follows, if it is the refusal of a
    /// round.
    pub fn answer(&self, outcome: &Outcome) -> (Vec<(usize, RenewOutcome)>, Option<Proposed>) {
        let request = self.request.after(self.at, outcome);
        let outcomes = request.outcomes().filter(|(at, _)| self.covers & (1 << at) != 0).collect();
        (outcomes, request.proposals().pop())
    }

    /// The set of its keys that it names by an earlier token.
    pub fn stale(&self, keys: &[Key]) -> u8 {
        let named = self.request.positions.iter().zip(&self.request.items);
        let stale = named.filter(|(at, item)| item.token != Some(FencingToken(keys[**at].token)));
        self.covers & stale.fold(0, |set, (at, _)| set | (1 << at))
    }

    pub fn client(&self) -> Option<u128> {
        let Command::RenewLocks { client, .. } = &self.command else { return None };
        Some(client.id)
    }

    /// Whether it renews a round that no longer has its serial. Serials are log indexes, so the round never has it again.
    pub fn is_outdated(&self, rounds: &Rounds) -> bool {
        let RenewStep::Round(asked) = &self.step else { return false };
        rounds.get(asked.own_ttl_ms).is_none_or(|round| round.serial != asked.serial)
    }

    pub fn digest(&self, rounds: &Rounds, keys: &[Key]) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.covers, self.stale(keys)).hash(&mut hasher);
        if let RenewStep::Round(asked) = &self.step {
            (asked.own_ttl_ms, &asked.leave, asked.members, self.is_outdated(rounds)).hash(&mut hasher);
        }
        hasher.finish()
    }
}
