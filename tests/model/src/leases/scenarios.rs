//! The runs of the leases, and the bounds of each.

use holdfast_types::LeaseConfig;

use super::{Leases, Limits, Variant, Violation};
use crate::scenarios::Scenario;

/// Thousandths of real time.
const SLOW: u32 = 950;
const FAST: u32 = 1050;

/// The lease with the least margin that is allowed. In ticks: a renewal is due after one on a slow clock; the soft deadline
/// comes just after the second, the hard one with the kill at the third; the key expires after three on a fast clock.
pub fn lease() -> LeaseConfig {
    let expiry_ms = 31_500;
    let with_hard = |hard_terminate_ms| LeaseConfig {
        renew_ms: 9_500,
        soft_terminate_ms: 19_001,
        hard_terminate_ms,
        expiry_ms,
    };
    let allowed = (0..expiry_ms).rev().map(with_hard).find(|lease| lease.check().is_ok());
    allowed.unwrap_or_default()
}

impl Limits {
    /// Slow drones and fast leaders, two acquisitions, and no faults.
    pub fn calm() -> Limits {
        Limits {
            lease: lease(),
            drone_rates_permille: [SLOW; 2],
            leader_rates_permille: [FAST; 2],
            acquires: 2,
            leader_changes: 0,
            lost_disks: 0,
            restarts: 0,
            other_machines: false,
            reconnects: 0,
            in_flight: 1,
            refusals: false,
        }
    }
}

fn holds(name: &'static str, limits: Limits) -> Scenario<Leases> {
    Scenario { name, model: Leases::new(limits, &[]), violates: None }
}

fn breaks(name: &'static str, limits: Limits, variant: Variant, violation: Violation) -> Scenario<Leases> {
    let model = Leases::new(limits, &[variant]).watching(violation);
    Scenario { name, model, violates: Some(violation.property()) }
}

/// All runs, with the long bounds.
pub fn all() -> Vec<Scenario<Leases>> {
    [protocol(true), variants()].concat()
}

/// The protocol. `long` are the bounds of `make model`, the others fit into the tests.
pub fn protocol(long: bool) -> Vec<Scenario<Leases>> {
    let late = Limits::calm();
    let calm = Limits { in_flight: 0, ..late.clone() };
    let machine = Limits { restarts: 1, other_machines: true, ..calm.clone() };
    let mut all = vec![
        holds("leases: leader change", Limits { leader_changes: 1, lost_disks: 1, ..calm.clone() }),
        holds("leases: restart", Limits { restarts: 1, refusals: true, ..late.clone() }),
        holds("leases: reconnect", Limits { reconnects: 1, refusals: true, ..late.clone() }),
        holds("leases: another machine", machine.clone()),
    ];
    if long {
        let change = Limits { leader_changes: 1, ..calm.clone() };
        // A disk that is lost changes the leader, and allows nothing that a change alone does not ([`super::tests`]).
        let changes = Limits { leader_changes: 2, ..calm };
        all.extend([
            holds("leases: another machine, late message", Limits { in_flight: 1, ..machine }),
            holds(
                "leases: restart, 2 late messages",
                Limits { restarts: 1, refusals: true, in_flight: 2, ..late.clone() },
            ),
            holds(
                "leases: reconnect, restart",
                Limits { reconnects: 1, restarts: 1, refusals: true, ..late.clone() },
            ),
            holds("leases: leader change, late message", Limits { leader_changes: 1, ..late }),
            holds("leases: leader change, restart", Limits { restarts: 1, ..change }),
            holds("leases: 2 lost disks", changes.clone()),
            holds("leases: 2 lost disks, restart", Limits { restarts: 1, ..changes }),
        ]);
    }
    all
}

/// Each broken rule.
pub fn variants() -> Vec<Scenario<Leases>> {
    use Variant::*;
    use Violation::*;
    let calm = Limits::calm();
    let change = Limits { leader_changes: 1, ..calm.clone() };
    let changes = Limits { leader_changes: 2, ..calm.clone() };
    let restart = Limits { restarts: 1, ..calm.clone() };
    let machine = Limits { other_machines: true, ..restart.clone() };
    vec![
        breaks("leases: expiry by wall clock", change.clone(), ExpiresByWallClock, TwoRunning),
        breaks("leases: early expiry", change.clone(), ExpiresByWallClock, EarlyExpiry),
        breaks("leases: clock jumps", changes, CountsFromTruncatedStamp, TwoRunning),
        breaks("leases: renewal without token", calm.clone(), RenewsWithoutToken, Resurrected),
        breaks("leases: counts from the answer", calm, CountsFromAnswer, TwoRunning),
        breaks("leases: spawn with old deadlines", restart.clone(), ResendsOldDeadlines, TwoRunning),
        breaks("leases: spawn to another disk", machine.clone(), ResendsToAnotherDisk, TwoRunning),
        breaks("leases: list frees keys", machine, ListFreesKeys, TwoRunning),
        breaks(
            "leases: registers twice",
            Limits { refusals: true, in_flight: 2, ..restart.clone() },
            RegistersTwice,
            TwoRunning,
        ),
        breaks(
            "leases: report of an old session",
            Limits { refusals: true, ..restart },
            ReportsOfAnySession,
            TwoRunning,
        ),
        breaks("leases: answers uncommitted", change.clone(), AnswersUncommitted, AcknowledgedLost),
        breaks("leases: answers uncommitted, two running", change, AnswersUncommitted, TwoRunning),
    ]
}
