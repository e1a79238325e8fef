//! The runs of the rounds, and the bounds of each.

use super::{LeaseRounds, Limits, RenewalStep};
use crate::scenarios::Scenario;

fn holds(name: &'static str, limits: Limits) -> Scenario<LeaseRounds> {
    Scenario { name, model: LeaseRounds::new(limits), violates: None }
}

fn prevention(key: usize) -> Vec<RenewalStep> {
    [false, true].map(|allow| RenewalStep::SetAllowRenew { key, allow }).to_vec()
}

fn ends(key: usize) -> Vec<RenewalStep> {
    vec![RenewalStep::Unlist(key), RenewalStep::Exit(key), RenewalStep::DeclareLost]
}

fn succession(key: usize) -> Vec<RenewalStep> {
    vec![RenewalStep::Release(key), RenewalStep::Acquire(key), RenewalStep::RenewStale(key)]
}

fn other_routes(key: usize) -> Vec<RenewalStep> {
    vec![RenewalStep::RenewAlone(key), RenewalStep::RenewAsOther { named: 1 << key }]
}

/// `long` are the bounds of `make test-model`, the others fit into the tests.
pub fn protocol(long: bool) -> Vec<Scenario<LeaseRounds>> {
    let calm = Limits {
        are_locks: false,
        ticks: 2,
        ttls: vec![None; 2],
        shares_page: true,
        in_flight: 1,
        faults: Vec::new(),
    };
    let locks = |faults| Limits { are_locks: true, faults, ..calm.clone() };
    let mut all = vec![
        holds("rounds: two keys", calm.clone()),
        holds("rounds: prevented", Limits { faults: prevention(1), ..calm.clone() }),
        holds("rounds: leaving, ended, lost", Limits { faults: ends(1), ..calm.clone() }),
        holds("lock rounds: prevented", locks(prevention(1))),
        holds("lock rounds: acquired again", locks(succession(1))),
        holds("lock rounds: alone, other id", locks(other_routes(1))),
    ];
    if long {
        let mixed = locks([prevention(1), succession(1), other_routes(1)].concat());
        all.extend([
            holds("lock rounds: all faults", mixed.clone()),
            holds(
                "lock rounds: two pages and ttls",
                Limits { ttls: vec![Some(3), None], shares_page: false, ..mixed },
            ),
            holds("lock rounds: 2 late commands", Limits { in_flight: 2, ..locks(succession(1)) }),
        ]);
        let faults = [prevention(0), prevention(1), ends(0), ends(1)].concat();
        let faulty = Limits { faults, ..calm.clone() };
        all.extend([
            holds("rounds: two pages, 3 ticks", Limits { ticks: 3, shares_page: false, ..faulty.clone() }),
            holds("rounds: 2 late commands", Limits { in_flight: 2, ..faulty.clone() }),
            holds("rounds: two ttls", Limits { ttls: vec![None, Some(3)], ..faulty }),
            holds("rounds: three keys", Limits { ttls: vec![None; 3], faults: prevention(2), ..calm }),
        ]);
    }
    all
}
