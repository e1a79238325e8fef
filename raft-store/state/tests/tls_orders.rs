//! The limits on orders of certificates, and their fairness.

use crate::common::fleet::Fleet;
use crate::common::templates::{put, template};
use crate::common::tls::{add_host, command, enable, failed, issued, lease, order, remove_host, step};
use holdfast_state::certificates::{
    CertificateReads, FailureKind, NAMESPACE_ORDERS_PER_HOUR_MAX, NAMESPACE_SUBDOMAINS_PER_WEEK_MAX,
    ORDER_LEASE_MS, OrderStep, TLS_REVIEW_HOSTS_MAX, TlsCommand,
};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_tables::{HOUR_MS, WEEK_MS};
use proptest::prelude::*;

const NAME: &str = "a.test";

fn fleet() -> Fleet {
    let mut fleet = Fleet::formed();
    fleet.apply(put("t", template()));
    fleet.apply(enable("ca", &[]));
    fleet.apply(add_host(NAME, ""));
    fleet
}

fn accepts(fleet: &mut Fleet, command: Command) -> bool {
    fleet.apply(command) == Outcome::Updated(true)
}

/// Takes the lease and stores an order. Returns the lease's id.
fn begin(fleet: &mut Fleet, name: &str) -> Option<u64> {
    let id = fleet.replica.index;
    let steps = [OrderStep::Begin, OrderStep::Store(order("key"))];
    let is_leased = accepts(fleet, lease(name, id));
    (is_leased && steps.into_iter().all(|next| accepts(fleet, step(name, id, next)))).then_some(id)
}

/// The CA asks for a renewal at once.
fn finish(fleet: &mut Fleet, name: &str, id: u64, lifetime_ms: u64) {
    let now_ms = fleet.now_ms;
    assert!(accepts(fleet, step(name, id, issued(now_ms, now_ms, now_ms + lifetime_ms))));
}

fn due(fleet: &Fleet, controller: u64) -> Vec<String> {
    fleet.replica.view().due_tls_names(fleet.now_ms, controller, usize::MAX).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn no_crash_retry_or_removal_gets_a_name_past_the_limits_of_the_ca(
        rounds in prop::collection::vec((0..4_u8, 0..4_u8, 0..25_u32), 80),
    ) {
        let mut fleet = fleet();
        let mut failures = Vec::new();
        let mut certificates = Vec::new();
        let mut last_holder = None;
        for (disturbance, ending, pause) in rounds {
            fleet.now_ms += 1_u64 << pause;
            let commands = match disturbance {
                0 => vec![remove_host(NAME), add_host(NAME, "")],
                1 => vec![command(TlsCommand::Configure(None)), add_host(NAME, ""), enable("ca", &[])],
                2 => vec![add_host(NAME, "")],
                _ => vec![command(TlsCommand::Review)],
            };
            for next in commands {
                fleet.apply(next);
            }
            let Some(id) = begin(&mut fleet, NAME) else { continue };
            prop_assert!(begin(&mut fleet, NAME).is_none());
            if let Some(earlier) = last_holder.replace(id) {
                prop_assert!(!accepts(&mut fleet, step(NAME, earlier, OrderStep::Store(order("stale")))));
            }
            match ending {
                0 => finish(&mut fleet, NAME, id, 12 * WEEK_MS),
                // The holder dies.
                1 => {}
                2 => _ = fleet.apply(step(NAME, id, failed(FailureKind::DeadAddress, None))),
                _ => _ = fleet.apply(step(NAME, id, failed(FailureKind::Refused, None))),
            }
            let times = if ending == 0 { &mut certificates } else { &mut failures };
            times.push(fleet.now_ms);
        }
        prop_assert!(failures.windows(6).all(|six| six[5] - six[0] >= HOUR_MS));
        prop_assert!(certificates.windows(6).all(|six| six[5] - six[0] >= WEEK_MS));
        fleet.now_ms += WEEK_MS;
        fleet.apply(command(TlsCommand::Review));
        prop_assert!(due(&fleet, 2) == [NAME] && begin(&mut fleet, NAME).is_some());
    }
}

#[test]
fn the_weekly_limit_lets_no_short_lived_certificate_expire() {
    for (lifetime_ms, expected) in [(12 * WEEK_MS, 5), (24 * HOUR_MS, 10)] {
        let mut fleet = fleet();
        let mut count = 0;
        while count < 10
            && let Some(id) = begin(&mut fleet, NAME)
        {
            finish(&mut fleet, NAME, id, lifetime_ms);
            fleet.now_ms += 16 * HOUR_MS;
            count += 1;
        }
        assert_eq!(count, expected);
    }
}

#[test]
fn a_namespace_at_its_limit_delays_neither_its_renewals_nor_another_namespace() {
    let mut fleet = fleet();
    let id = begin(&mut fleet, NAME).unwrap();
    finish(&mut fleet, NAME, id, WEEK_MS);
    let host = |number| format!("h{number}.test");
    for number in 1..=NAMESPACE_ORDERS_PER_HOUR_MAX {
        fleet.apply(add_host(&host(number), ""));
        assert_eq!(begin(&mut fleet, &host(number)).is_some(), number < NAMESPACE_ORDERS_PER_HOUR_MAX);
    }
    fleet.now_ms += 2 * ORDER_LEASE_MS;
    fleet.apply(add_host("other.test", "other"));
    assert_eq!(due(&fleet, 1)[..2], [NAME, "other.test"]);
    assert!(begin(&mut fleet, NAME).is_some() && begin(&mut fleet, "other.test").is_some());
    fleet.now_ms = HOUR_MS;
    assert!(begin(&mut fleet, &host(NAMESPACE_ORDERS_PER_HOUR_MAX)).is_some());
}

#[test]
fn one_namespace_cannot_spend_the_certificates_of_the_clusters_domain() {
    let mut fleet = fleet();
    fleet.apply(enable("ca", &["*.own.test"]));
    let begins = |fleet: &mut Fleet, name: &str, namespace: &str| {
        fleet.apply(add_host(name, namespace));
        begin(fleet, name)
    };
    let id = begins(&mut fleet, "refused.a.own.test", "").unwrap();
    fleet.apply(step("refused.a.own.test", id, failed(FailureKind::Refused, None)));
    for number in 0..NAMESPACE_SUBDOMAINS_PER_WEEK_MAX {
        let name = format!("h{number}.a.own.test");
        let id = begins(&mut fleet, &name, "").unwrap();
        finish(&mut fleet, &name, id, 12 * WEEK_MS);
    }
    fleet.now_ms += 2 * HOUR_MS;
    assert_eq!(begins(&mut fleet, "late.a.own.test", ""), None);
    assert!(begins(&mut fleet, "other.b.own.test", "other").is_some());
    assert!(begins(&mut fleet, "shop.blown.test", "").is_some());
    assert!(begin(&mut fleet, "h0.a.own.test").is_some(), "a renewal");
    fleet.now_ms = WEEK_MS;
    assert!(begin(&mut fleet, "late.a.own.test").is_some());
}

#[test]
fn neither_our_own_check_nor_a_dead_address_backs_a_name_off_for_long() {
    for (kind, pause_ms) in [(FailureKind::Precheck, 20_000), (FailureKind::DeadAddress, HOUR_MS / 4)] {
        let mut fleet = fleet();
        for id in 0..100 {
            assert!(accepts(&mut fleet, lease(NAME, id)), "{kind:?} {id}");
            fleet.apply(step(NAME, id, failed(kind, None)));
            fleet.now_ms += pause_ms;
        }
        fleet.apply(lease(NAME, 100));
        fleet.apply(step(NAME, 100, failed(FailureKind::Unreachable, None)));
        fleet.now_ms += 5_000;
        assert_eq!(due(&fleet, 2), [NAME], "another kind of failure begins with a short pause");
    }
}

#[test]
fn an_outage_of_the_ca_uses_up_no_limit() {
    let mut fleet = fleet();
    for id in 0..2 * NAMESPACE_ORDERS_PER_HOUR_MAX {
        assert!(
            accepts(&mut fleet, lease(NAME, id)) && accepts(&mut fleet, step(NAME, id, OrderStep::Begin))
        );
        fleet.apply(step(NAME, id, failed(FailureKind::Unreachable, None)));
        fleet.apply(add_host(NAME, ""));
    }
}

#[test]
fn a_name_that_has_failed_comes_last_and_is_offered_to_other_controllers_first() {
    let mut fleet = fleet();
    fleet.apply(lease(NAME, 1));
    fleet.apply(step(NAME, 1, failed(FailureKind::Precheck, None)));
    fleet.now_ms = 6_000;
    fleet.apply(add_host("new.test", ""));
    assert_eq!(due(&fleet, 1), ["new.test"]);
    assert_eq!(due(&fleet, 2), ["new.test", NAME]);
    fleet.now_ms = 9_000;
    assert_eq!(due(&fleet, 1), ["new.test", NAME]);
}

#[test]
fn the_hosts_of_a_running_cluster_are_scheduled_in_bounded_steps() {
    let mut fleet = Fleet::formed();
    fleet.apply(put("t", template()));
    for number in 0..=TLS_REVIEW_HOSTS_MAX {
        fleet.apply(add_host(&format!("h{number}.test"), ""));
    }
    fleet.apply(enable("ca", &[]));
    for expected in [TLS_REVIEW_HOSTS_MAX, TLS_REVIEW_HOSTS_MAX + 1] {
        assert!(accepts(&mut fleet, command(TlsCommand::Review)));
        assert_eq!(due(&fleet, 1).len(), expected);
    }
    assert!(!accepts(&mut fleet, command(TlsCommand::Review)));
}

#[test]
fn neither_an_outage_nor_a_clock_that_was_far_ahead_postpones_a_name() {
    let mut fleet = fleet();
    begin(&mut fleet, NAME).unwrap();
    for wall_ms in [50 * WEEK_MS, HOUR_MS] {
        assert!(due(&fleet, 1).is_empty());
        fleet.apply(Command::WallClock { wall_ms });
        assert_eq!(due(&fleet, 1), [NAME]);
        begin(&mut fleet, NAME).unwrap();
    }
}
