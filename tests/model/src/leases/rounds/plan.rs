//! The real plan of a renewal, for a drone or for a client.

use holdfast_keys::{LockClient, RenewKey, RenewOutcome, RenewStep, Renewer};
use holdfast_state::drones::FromDrone;
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Command, RenewalPlan};

use super::store::Store;
use crate::leases::store::sound;

#[derive(Clone, Debug)]
pub(super) enum AnyPlan {
    OfDrone(RenewalPlan),
    OfClient(RenewalPlan<LockClient>),
}

impl AnyPlan {
    pub fn new(store: &Store, renewer: Renewer, items: &[RenewKey]) -> AnyPlan {
        let items = Vec::from_iter(items);
        sound(match renewer {
            Renewer::Drone(id) => RenewalPlan::new(&store.view(), id, &items).map(AnyPlan::OfDrone),
            Renewer::Client { namespace, id } => {
                let client = LockClient { namespace: namespace.to_owned(), id };
                RenewalPlan::of_locks(&store.view(), &client, &items).map(AnyPlan::OfClient)
            }
        })
    }

    /// The steps to propose next, each with a command that has only this step.
    pub fn steps(&self, items: &[RenewKey]) -> Vec<(RenewStep, Command)> {
        let items = Vec::from_iter(items);
        match self {
            AnyPlan::OfDrone(plan) => plan
                .commands(&items)
                .into_iter()
                .map(|command| (step_of(&command), Command::Batch(vec![command])))
                .collect(),
            AnyPlan::OfClient(plan) => {
                let Command::RenewLocks { client, steps } = plan.command(&items) else { unreachable!() };
                let command = |step| Command::RenewLocks { client: client.clone(), steps: vec![step] };
                steps.into_iter().map(|step| (step.clone(), command(step))).collect()
            }
        }
    }

    pub fn record(&mut self, items: &[RenewKey], outcomes: Vec<Outcome>) {
        let items = Vec::from_iter(items);
        let recorded = match self {
            AnyPlan::OfDrone(plan) => plan.record(&items, outcomes),
            AnyPlan::OfClient(plan) => plan.record(&items, outcomes),
        };
        assert_eq!(recorded, Ok(()));
    }

    pub fn outcomes(&self) -> Option<&[RenewOutcome]> {
        match self {
            AnyPlan::OfDrone(plan) => plan.outcomes(),
            AnyPlan::OfClient(plan) => plan.outcomes(),
        }
    }
}

fn step_of(command: &FromDrone) -> RenewStep {
    match command {
        FromDrone::RenewRound { round, .. } => RenewStep::Round(round.clone()),
        FromDrone::Renew(renew) | FromDrone::RenewAndJoin(renew) => RenewStep::ByName(renew.keys.clone()),
        other => unreachable!("{other:?} is no renewal"),
    }
}
