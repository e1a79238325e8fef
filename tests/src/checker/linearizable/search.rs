//! The search for an order of steps.

use super::steps::{Kind, TimedStep};
use super::{Events, NotLinearizable, Rules};
use crate::checker::history::Operation;
use std::collections::HashSet;

/// States after which the search is given up. A history that was seen needs about as many as it has steps.
const STATES_MAX: usize = 1_000_000;
/// Cluster time is counted in whole milliseconds, so a lease may seem shorter by two of them.
const ROUNDING_US: u64 = 2_000;
/// Possible next steps that are shown of a history without an order.
const SHOWN_MAX: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lease {
    Free,
    /// The key may expire from `until_us` on.
    Held {
        backend: usize,
        until_us: u64,
    },
    /// Over, as a refused renewal showed. The record is still there.
    Expired {
        backend: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    lease: Lease,
    /// Of the last holder; zero before the first.
    token: u64,
}

/// Which steps are done, one bit each.
type Done = Box<[u64]>;

fn has(done: &Done, step: usize) -> bool {
    done[step / 64] & (1 << (step % 64)) != 0
}

#[derive(Debug, Clone)]
struct Point {
    done: Done,
    count: usize,
    state: State,
    events: Events,
}

/// Why the search ended without an order.
#[derive(Debug)]
pub(super) struct Stuck {
    /// The longest order that was found.
    best: Point,
    given_up: bool,
    states: usize,
}

/// What a step makes of a state, if it can happen in it. All steps that are left end after `soonest_end_us`, so an expiry that
/// is possible by then can come before them.
fn apply(state: State, step: &TimedStep, rules: Rules, soonest_end_us: u64) -> Option<(State, Events)> {
    let lease = state.lease;
    let none = Events::default();
    let may_be_over = match lease {
        Lease::Held { until_us, .. } => until_us <= soonest_end_us,
        Lease::Free | Lease::Expired { .. } => true,
    };
    let holder = match lease {
        Lease::Free => None,
        Lease::Held { backend, .. } | Lease::Expired { backend } => Some(backend),
    };
    let is_live = |backend: usize| holder == Some(backend) && matches!(lease, Lease::Held { .. });
    // The first step that needs the end of an unreleased lease counts it.
    let expired = Events { expiries: u32::from(matches!(lease, Lease::Held { .. })), takeovers: 0 };
    let until =
        |sent_us: u64| rules.expiry_ms.map_or(0, |ms| (sent_us + ms * 1_000).saturating_sub(ROUNDING_US));
    let same = |is_possible: bool| is_possible.then_some((state, none));
    match step.kind {
        Kind::Acquire { backend, token } => {
            let next = State { lease: Lease::Held { backend, until_us: until(step.call_us) }, token };
            let takeovers = u32::from(state.token > 0);
            (may_be_over && token > state.token).then_some((next, Events { takeovers, ..expired }))
        }
        Kind::Found { backend } => same(is_live(backend)),
        Kind::Renew { backend } => match lease {
            Lease::Held { backend: holder, until_us } if holder == backend => {
                let lease = Lease::Held { backend, until_us: until_us.max(until(step.call_us)) };
                Some((State { lease, ..state }, none))
            }
            _ => None,
        },
        Kind::RenewRefused { backend } if is_live(backend) => {
            let lease = Lease::Expired { backend };
            may_be_over.then_some((State { lease, ..state }, expired))
        }
        Kind::Release { backend } if holder == Some(backend) => {
            Some((State { lease: Lease::Free, ..state }, none))
        }
        Kind::RenewRefused { .. } | Kind::Release { .. } => same(true),
        Kind::ReadFree if lease == Lease::Free => same(true),
        Kind::ReadFree => may_be_over.then_some((State { lease: Lease::Free, ..state }, expired)),
        Kind::ReadHeld { backend } => same(is_live(backend)),
        // It does not end the lease: the next leader's clock may be behind the one that was read.
        Kind::ReadExpired { backend } => same(holder == Some(backend) && may_be_over),
    }
}

impl Point {
    fn with(&self, step: usize, (state, events): (State, Events)) -> Self {
        let mut next = self.clone();
        next.done[step / 64] |= 1 << (step % 64);
        next.count += 1;
        next.state = state;
        next.events.expiries += events.expiries;
        next.events.takeovers += events.takeovers;
        next
    }

    /// The steps that are left, and the soonest end of them.
    fn left(&self, steps: &[TimedStep]) -> (Vec<usize>, u64) {
        let mut soonest_end_us = u64::MAX;
        let mut left = Vec::new();
        for (at, step) in steps.iter().enumerate() {
            // Sorted by their beginnings: all that follow begin after one of these has ended.
            if step.call_us > soonest_end_us {
                break;
            }
            if !has(&self.done, at) {
                soonest_end_us = soonest_end_us.min(step.return_us);
                left.push(at);
            }
        }
        left.retain(|at| steps[*at].call_us <= soonest_end_us);
        (left, soonest_end_us)
    }
}

/// Looks for an order, and counts what happens in it.
pub(super) fn search(steps: &[TimedStep], rules: Rules) -> Result<Events, Stuck> {
    let state = State { lease: Lease::Free, token: 0 };
    let done = vec![0; steps.len().div_ceil(64)].into_boxed_slice();
    let begin = Point { done, count: 0, state, events: Events::default() };
    let mut best = begin.clone();
    let mut todo = vec![begin];
    let mut tried = HashSet::new();
    while let Some(point) = todo.pop() {
        let (mut left, soonest_end_us) = point.left(steps);
        // Only steps that may not have happened.
        if soonest_end_us == u64::MAX {
            return Ok(point.events);
        }
        if point.count > best.count {
            best = point.clone();
        }
        if tried.len() > STATES_MAX {
            return Err(Stuck { best, given_up: true, states: tried.len() });
        }
        let next = |at: usize| {
            apply(point.state, &steps[at], rules, soonest_end_us).map(|next| point.with(at, next))
        };
        // A step that changes nothing can come now as well as later, so there is nothing else to try.
        let unchanged = left.iter().filter_map(|at| next(*at)).find(|next| next.state == point.state);
        if let Some(next) = unchanged {
            todo.push(next);
            continue;
        }
        // The last one is tried first: the one that ended first.
        left.sort_by_key(|at| std::cmp::Reverse(steps[*at].return_us));
        for next in left.into_iter().filter_map(next) {
            if tried.insert((next.done.clone(), next.state)) {
                todo.push(next);
            }
        }
    }
    let states = tried.len();
    Err(Stuck { best, given_up: false, states })
}

impl Stuck {
    /// Says how far an order goes and what cannot follow.
    pub(super) fn explain(&self, steps: &[TimedStep], operations: &[Operation]) -> NotLinearizable {
        if self.given_up {
            return NotLinearizable::Undecided(self.states);
        }
        let (left, _) = self.best.left(steps);
        let shown: Vec<String> = left
            .iter()
            .take(SHOWN_MAX)
            .map(|at| format!("  {:?}: {:?}", steps[*at].kind, operations[steps[*at].operation]))
            .collect();
        NotLinearizable::Violation(format!(
            "no order explains the answers. After {} of {} steps the key is {:?}, and none of these can follow:\n{}",
            self.best.count,
            steps.len(),
            self.best.state,
            shown.join("\n")
        ))
    }
}
