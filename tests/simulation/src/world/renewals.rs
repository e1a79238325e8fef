//! A session renews the keys of a request, as in `controller/src/session/renewals.rs`: it plans on its own replica, however
//! stale, and proposes the plan's commands until each key has an outcome.

use super::World;
use crate::invariants::observe;
use holdfast_api::drone::RenewKeysRequest;
use holdfast_controller::simulated::{Request, answer_renewals, give_up_at, keys, plan_renewal};
use holdfast_raft_store::ProposeError;
use holdfast_state::entry::Outcome;
use holdfast_state::log::RenewalPlan;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// One request in so many loses a key. A prime, since drones ask at round intervals.
const LEAVE_OUT_EVERY: i64 = 7;

/// A request that waits for its response.
struct Renewal {
    session: u64,
    host: usize,
    requests: Vec<Request>,
    plan: RenewalPlan,
    /// After this time no command is repeated.
    until_ns: u64,
    /// Outcomes of the commands in flight, by their positions. Repeated commands may finish in any order.
    arrived: BTreeMap<usize, Outcome>,
}

impl World {
    /// Production drops from a request the keys that still wait for an earlier answer. That is imitated during random faults, so
    /// that rounds are often renewed without one of their members. The drone asks for that key again.
    pub(super) fn leave_out_a_key(&self, request: &mut RenewKeysRequest) {
        let has_faults = self.options.lasting.is_none() && self.has_faults && self.heals_since.is_none();
        if has_faults
            && self.options.has_rounds
            && request.keys.len() > 1
            && request.local_time % LEAVE_OUT_EVERY == 0
        {
            request.keys.pop();
        }
    }

    pub(super) fn renew(&mut self, number: u64, request: Request) {
        let Some(session) = self.sessions.get(&number) else { return };
        let (host, drone_id) = (session.owner.host, session.drone_id);
        let Some(controller) = self.controller(session.owner) else { return };
        let now = self.instant(host);
        let requests = vec![request];
        let left_ns =
            give_up_at(&requests, &self.formation.lease).map_or(0, |until| (until - now).as_nanos() as u64);
        let plan = if self.options.has_rounds {
            controller.state.read(|view| plan_renewal(view, drone_id, &requests))
        } else {
            Ok(RenewalPlan::by_name(drone_id, &Vec::from_iter(keys(&requests))))
        };
        let (plan, until_ns) = (plan.expect("the state can be read"), self.now_ns() + left_ns);
        let renewal = Renewal { session: number, host, requests, plan, until_ns, arrived: BTreeMap::new() };
        self.continue_renewal(&Rc::new(RefCell::new(renewal)));
    }

    /// Answers the request, or proposes the next commands. They share an entry, in their order.
    fn continue_renewal(&mut self, shared: &Rc<RefCell<Renewal>>) {
        let renewal = shared.borrow();
        if let Some(outcomes) = renewal.plan.outcomes() {
            let now = self.instant(renewal.host);
            let answers = answer_renewals(&renewal.requests, outcomes, &self.formation.lease, now);
            return self.answer(renewal.session, answers);
        }
        let requested: Vec<_> = keys(&renewal.requests).collect();
        let commands = renewal.plan.commands(&requested);
        observe(|it| it.keys.renewal_proposed(&requested, &commands));
        let count = commands.len();
        for (position, command) in commands.into_iter().enumerate() {
            let shared = Rc::clone(shared);
            // If one command fails, the request stays unanswered and the drone asks again.
            let then = move |world: &mut World, answer: Result<Outcome, ProposeError>| {
                let is_recorded = answer.is_ok_and(|it| shared.borrow_mut().record(position, it, count));
                if is_recorded {
                    world.continue_renewal(&shared);
                }
            };
            self.propose(renewal.session, command, renewal.until_ns, Box::new(then));
        }
    }
}

impl Renewal {
    /// Takes the outcome of one of `count` commands. Returns whether the plan has accepted all their outcomes.
    fn record(&mut self, position: usize, outcome: Outcome, count: usize) -> bool {
        self.arrived.insert(position, outcome);
        if self.arrived.len() < count {
            return false;
        }
        let requested: Vec<_> = keys(&self.requests).collect();
        self.plan.record(&requested, std::mem::take(&mut self.arrived).into_values().collect()).is_ok()
    }
}
