//! One command of a renewal's plan, and what its outcome grants.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use holdfast_core::command::{FromDrone, RenewKey};
use holdfast_core::outcome::{Outcome, RenewOutcome};
use holdfast_core::records::Rounds;
use holdfast_core::renewal::RenewalPlan;
use holdfast_types::LeaseConfig;

use super::store::{DRONE, Key, Store};
use crate::leases::commands::{backend_id, drone_id};
use crate::leases::store::sound;

/// The plan for the keys that a drone has named.
#[derive(Clone, Debug)]
struct Request {
    plan: RenewalPlan,
    /// Where each of `items` is among the model's keys.
    positions: Vec<usize>,
    items: Vec<RenewKey>,
}

impl Request {
    fn commands(&self) -> Vec<FromDrone> {
        self.plan.commands(&Vec::from_iter(&self.items))
    }

    /// The request once its command `at` has had this outcome. The other commands grant nothing here, since each is judged when
    /// it is applied.
    fn after(&self, at: usize, outcome: &Outcome) -> Request {
        let mut outcomes: Vec<_> =
            self.commands().iter().map(|command| for_all(command, RenewOutcome::NotHolder)).collect();
        outcomes[at] = outcome.clone();
        let mut next = self.clone();
        assert_eq!(next.plan.record(&Vec::from_iter(&self.items), outcomes), Ok(()));
        next
    }

    /// The outcome of each named key, with its position. Empty while the plan has commands left.
    fn outcomes(&self) -> impl Iterator<Item = (usize, RenewOutcome)> {
        self.positions.iter().copied().zip(self.plan.outcomes().unwrap_or_default().iter().copied())
    }

    fn proposals(self) -> Vec<Proposed> {
        let request = Arc::new(self);
        let propose = |(at, command): (usize, FromDrone)| {
            let granted = request.after(at, &for_all(&command, RenewOutcome::Renewed));
            let renewed = granted.outcomes().filter(|(_, outcome)| *outcome == RenewOutcome::Renewed);
            let covers = renewed.fold(0u8, |set, (position, _)| set | (1 << position));
            Proposed { request: request.clone(), at, command, covers }
        };
        request.commands().into_iter().enumerate().map(propose).collect()
    }
}

/// The outcome of a command that answers the same for all its keys.
fn for_all(command: &FromDrone, outcome: RenewOutcome) -> Outcome {
    Outcome::Renewed(match command {
        FromDrone::Renew(renew) | FromDrone::RenewAndJoin(renew) => vec![outcome; renew.keys.len()],
        _ => vec![outcome],
    })
}

#[derive(Clone, Debug)]
pub(super) struct Proposed {
    request: Arc<Request>,
    /// Which of the plan's commands it is.
    at: usize,
    pub command: FromDrone,
    /// The set of keys to which the plan applies its outcome.
    covers: u8,
}

impl Proposed {
    /// What a controller that reads `store` proposes for the set `named`.
    pub fn plan(store: &Store, keys: &[Key], named: u8) -> Vec<Proposed> {
        let positions: Vec<usize> = (0..keys.len()).filter(|at| named & (1 << *at) != 0).collect();
        let item = |key: &Key| RenewKey { id: backend_id(key.backend), token: Some(key.token) };
        let items: Vec<_> = positions.iter().map(|at| item(&keys[*at])).collect();
        let plan = sound(RenewalPlan::new(&store.view(), drone_id(DRONE), &Vec::from_iter(&items)));
        Request { plan, positions, items }.proposals()
    }

    /// For how long this outcome grants each key, or 0; and the command that follows if it is the refusal of a round.
    pub fn answer(
        &self,
        keys: &[Key],
        formed: &LeaseConfig,
        outcome: &Outcome,
    ) -> (Vec<u64>, Option<Proposed>) {
        let request = self.request.after(self.at, outcome);
        let mut granted_ms = vec![0; keys.len()];
        for (position, outcome) in request.outcomes() {
            granted_ms[position] = outcome.granted(formed).map_or(0, |lease| lease.expiry_ms);
        }
        (granted_ms, request.proposals().pop())
    }

    /// Whether it renews a round that no longer has its serial. Serials are log indexes, so the round never has it again.
    pub fn is_outdated(&self, rounds: &Rounds) -> bool {
        let FromDrone::RenewRound { round: asked, .. } = &self.command else { return false };
        rounds.get(asked.own_ttl_ms).is_none_or(|round| round.serial != asked.serial)
    }

    pub fn digest(&self, rounds: &Rounds) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.covers.hash(&mut hasher);
        if let FromDrone::RenewRound { round: asked, .. } = &self.command {
            (asked.own_ttl_ms, &asked.leave, asked.members, self.is_outdated(rounds)).hash(&mut hasher);
        }
        hasher.finish()
    }
}
