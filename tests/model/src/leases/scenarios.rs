//! The runs of the leases, and the bounds of each.

use holdfast_types::LeaseConfig;

use super::{Leases, Limits, Variant, Violation};
use crate::scenarios::Scenario;

/// Thousandths of real time.
const SLOW: u32 = 950;
const FAST: u32 = 1050;

/// A ttl whose timeline has no margin, and is three ticks of 2 s long.
const TTL_MS: u64 = 6_300;

/// The lease of so many ticks with the least margin that is allowed. A renewal is due after one tick on a slow clock; the soft
/// deadline comes just after the last tick but one, the hard one with the kill at the last; then the key expires on a fast clock.
pub fn lease(tick_ms: u32, ticks: u32) -> LeaseConfig {
    let counted_ms = |ticks: u32, rate: u32| u64::from(ticks * tick_ms * rate / 1000);
    let expiry_ms = counted_ms(ticks, FAST);
    let with_hard = |hard_terminate_ms| LeaseConfig {
        renew_ms: counted_ms(1, SLOW),
        soft_terminate_ms: counted_ms(ticks - 1, SLOW) + 1,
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
            tick_ms: 10_000,
            lease: lease(10_000, 3),
            ttls_ms: [None; 3],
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
            restores: 0,
        }
    }

    /// The same, and the first backend chooses a ttl of three ticks in a cluster whose lease has `formed_ticks`.
    pub fn own_timeline(formed_ticks: u32) -> Limits {
        let (tick_ms, ttls_ms) = (2_000, [Some(TTL_MS), None, None]);
        Limits { tick_ms, lease: lease(tick_ms, formed_ticks), ttls_ms, ..Limits::calm() }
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

/// The protocol. `long` are the bounds of `make test-model`, the others fit into the tests.
pub fn protocol(long: bool) -> Vec<Scenario<Leases>> {
    let late = Limits::calm();
    let calm = Limits { in_flight: 0, ..late.clone() };
    let machine = Limits { restarts: 1, other_machines: true, ..calm.clone() };
    let (shorter, longer) = (Limits::own_timeline(4), Limits::own_timeline(2));
    let restart = Limits { restarts: 1, in_flight: 0, ..longer.clone() };
    let restores = Limits { restores: 2, ..longer.clone() };
    let resume = Limits { reconnects: 1, refusals: true, ..longer.clone() };
    let mut all = vec![
        holds("leases: leader change", Limits { leader_changes: 1, lost_disks: 1, ..calm.clone() }),
        holds("leases: restart", Limits { restarts: 1, refusals: true, ..late.clone() }),
        holds("leases: reconnect", Limits { reconnects: 1, refusals: true, ..late.clone() }),
        holds("leases: resume", resume.clone()),
        holds("leases: another machine", machine.clone()),
        holds("leases: shorter ttl", shorter.clone()),
        holds("leases: longer ttl, restart", restart.clone()),
        holds("leases: longer ttl, 2 restores", restores.clone()),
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
            holds(
                "leases: resume, another machine",
                Limits { restarts: 1, other_machines: true, in_flight: 0, ..resume.clone() },
            ),
            holds("leases: resume, leader change", Limits { leader_changes: 1, in_flight: 0, ..resume }),
            holds("leases: 2 lost disks", changes.clone()),
            holds("leases: 2 lost disks, restart", Limits { restarts: 1, ..changes }),
            holds(
                "leases: shorter ttl, leader change",
                Limits { leader_changes: 1, in_flight: 0, ..shorter.clone() },
            ),
            holds(
                "leases: shorter ttl, restart, late message",
                Limits { restarts: 1, refusals: true, ..shorter },
            ),
            holds(
                "leases: longer ttl, restart, late message",
                Limits { in_flight: 1, refusals: true, ..restart },
            ),
            holds(
                "leases: longer ttl second",
                Limits { ttls_ms: [None, Some(TTL_MS), None], restarts: 1, ..longer },
            ),
            holds(
                "leases: 2 restores, leader change",
                Limits { leader_changes: 1, in_flight: 0, ..restores },
            ),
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
    let (shorter, longer) = (Limits::own_timeline(4), Limits::own_timeline(2));
    let restores = |restores| Limits { restores, ..longer.clone() };
    vec![
        breaks("leases: renewal with the formed lease", shorter, RenewsWithFormedLease, TwoRunning),
        breaks(
            "leases: resumes with any digest",
            Limits { reconnects: 1, ..longer.clone() },
            ResumesWithAnyDigest,
            ListSkipped,
        ),
        breaks("leases: quarantine of the formed expiry", restores(1), QuarantineOfFormedExpiry, TwoRunning),
        breaks("leases: wait in the backup forgotten", restores(2), ForgetsWaitInBackup, TwoRunning),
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
