//! The checker's own tests: histories that it must accept, and lies that it must catch.

use super::*;
use crate::checker::history::{Action, Holder};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const EXPIRY_MS: u64 = 1_000;
const RULES: Rules = Rules { expiry_ms: Some(EXPIRY_MS) };

fn holder(token: u64) -> Holder {
    Holder { backend: format!("b{token}"), token }
}

/// An operation from one millisecond to another; without an end its outcome is unknown.
fn operation(began_ms: u64, ended_ms: Option<u64>, action: Action) -> Operation {
    let client = "c".to_owned();
    Operation {
        key: "k".into(),
        client,
        began_us: began_ms * 1_000,
        ended_us: ended_ms.map(|ms| ms * 1_000),
        action,
    }
}

/// A connect that offers backend `own` and finds the key held with token `found`.
fn connect(began_ms: u64, ended_ms: u64, own: u64, found: u64) -> Operation {
    let action = Action::Connect { offered: format!("b{own}"), holder: Some(holder(found)) };
    operation(began_ms, Some(ended_ms), action)
}

fn lost_connect(began_ms: u64, own: u64) -> Operation {
    operation(began_ms, None, Action::Connect { offered: format!("b{own}"), holder: None })
}

fn read(began_ms: u64, ended_ms: u64, held: Option<u64>) -> Operation {
    operation(began_ms, Some(ended_ms), Action::Read { holder: held.map(holder), is_expired: false })
}

fn renew(began_ms: u64, ended_ms: u64, of: u64, is_renewed: bool) -> Operation {
    operation(began_ms, Some(ended_ms), Action::Renew { holder: holder(of), is_renewed })
}

fn release(began_ms: u64, ended_ms: Option<u64>, of: u64) -> Operation {
    operation(began_ms, ended_ms, Action::Release { holder: holder(of) })
}

#[track_caller]
fn good(history: &[Operation], expiries: u32, takeovers: u32) {
    assert_eq!(check_key(history, RULES), Ok(Events { expiries, takeovers }));
}

#[track_caller]
fn bad(history: &[Operation], says: &str) {
    match check_key(history, RULES) {
        Err(NotLinearizable::Violation(text)) => assert!(text.contains(says), "{text}"),
        other => panic!("accepted: {other:?}"),
    }
}

#[test]
fn the_life_of_a_key_is_accepted() {
    let history = [
        read(0, 5, None),
        connect(10, 20, 1, 1),
        connect(12, 30, 2, 1),
        read(40, 50, Some(1)),
        renew(900, 910, 1, true),
        read(1_500, 1_510, Some(1)),
        release(1_600, Some(1_610), 1),
        read(1_605, 1_606, Some(1)),
        connect(1_605, 1_620, 5, 5),
        // It stops to renew, and is followed after its expiry.
        connect(2_600, 2_620, 9, 9),
        renew(2_630, 2_640, 5, false),
    ];
    good(&history, 1, 2);
}

#[test]
fn an_unknown_outcome_may_take_effect_later_or_never() {
    good(&[lost_connect(0, 1), read(10, 20, None), read(30, 40, Some(1))], 0, 0);
    good(&[lost_connect(0, 1), read(10, 20, None), connect(30, 40, 2, 2)], 0, 0);
    let released = [connect(0, 10, 1, 1), release(20, None, 1), read(30, 40, Some(1)), read(50, 60, None)];
    good(&released, 0, 0);
}

#[test]
fn a_stale_read_is_caught() {
    let history =
        [connect(0, 10, 1, 1), release(20, Some(30), 1), connect(40, 50, 3, 3), read(60, 70, Some(1))];
    bad(&history, "no order");
    bad(&[connect(0, 10, 1, 1), read(20, 30, None)], "no order");
}

#[test]
fn two_holders_are_caught() {
    bad(&[connect(0, 10, 1, 1), connect(20, 30, 2, 2)], "no order");
    bad(&[connect(0, 30, 1, 1), connect(0, 30, 2, 2), read(40, 50, Some(1))], "no order");
}

#[test]
fn an_expiry_before_its_time_is_caught() {
    bad(&[connect(0, 10, 1, 1), connect(500, 990, 2, 2)], "no order");
    good(&[connect(0, 10, 1, 1), connect(500, 1_000, 2, 2)], 1, 1);
    // The renewal counts from when it was sent.
    bad(&[connect(0, 10, 1, 1), renew(600, 700, 1, true), connect(1_100, 1_590, 2, 2)], "no order");
    good(&[connect(0, 10, 1, 1), renew(600, 700, 1, true), connect(1_100, 1_601, 2, 2)], 1, 1);
    bad(&[connect(0, 10, 1, 1), renew(500, 510, 1, false)], "no order");
}

#[test]
fn a_token_that_falls_or_is_given_twice_is_caught() {
    bad(&[connect(0, 10, 7, 7), release(20, Some(30), 7), connect(40, 50, 5, 5)], "no order");
    let mut other = connect(40, 50, 8, 8);
    other.action =
        Action::Connect { offered: "b8".into(), holder: Some(Holder { backend: "b8".into(), token: 7 }) };
    bad(&[connect(0, 10, 7, 7), release(20, Some(30), 7), other], "one token");
}

#[test]
fn an_acknowledged_acquisition_that_is_lost_is_caught() {
    bad(&[connect(0, 10, 1, 1), connect(20, 30, 2, 2), renew(40, 50, 1, true)], "no order");
    bad(&[connect(0, 10, 1, 1), read(20, 30, None), read(40, 50, None)], "no order");
}

#[test]
fn a_resurrection_is_caught() {
    // Renewed after the next holder, after its release, and after it was told that its time is over.
    bad(&[connect(0, 10, 1, 1), connect(1_500, 1_510, 2, 2), renew(1_600, 1_610, 1, true)], "no order");
    bad(&[connect(0, 10, 1, 1), release(20, Some(30), 1), renew(40, 50, 1, true)], "no order");
    bad(&[connect(0, 10, 1, 1), renew(1_500, 1_510, 1, false), renew(1_600, 1_610, 1, true)], "no order");
    bad(&[connect(0, 10, 1, 1), renew(1_500, 1_510, 1, false), read(1_600, 1_610, Some(1))], "no order");
}

#[test]
fn a_refused_connect_that_took_effect_is_caught() {
    let refused = operation(0, Some(10), Action::Connect { offered: "b1".into(), holder: None });
    bad(&[refused, read(20, 30, Some(1))], "answered otherwise");
    bad(&[read(20, 30, Some(1))], "no connect offered it");
}

#[test]
fn holders_that_renew_unseen_may_be_gone_at_any_time() {
    let rules = Rules { expiry_ms: None };
    let history =
        [connect(0, 10, 1, 1), read(20, 30, None), connect(40, 50, 2, 2), read(60_000, 60_010, Some(2))];
    assert!(check_key(&history, rules).is_ok());
    assert!(check_key(&[connect(0, 10, 2, 2), connect(40, 50, 1, 1)], rules).is_err(), "a token that falls");
    let returns = [connect(0, 10, 1, 1), connect(20, 30, 2, 2), read(40, 50, Some(1))];
    assert!(check_key(&returns, rules).is_err(), "a holder that returns");
}

/// A key that does each request at one random moment, asked by `clients` that do not wait for each other.
fn played(seed: u64, clients: u64, requests: u64) -> Vec<Operation> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut calls: Vec<(u64, u64, u64, u64)> = Vec::new();
    for client in 0..clients {
        let mut now_us = 1_000 + random.random_range(0..50_000);
        for request in 0..requests {
            let (at_us, end_us) =
                (now_us + random.random_range(1..40_000), now_us + random.random_range(40_000..80_000));
            calls.push((at_us, now_us, end_us, client * 1_000 + request));
            now_us = end_us + random.random_range(1..300_000);
        }
    }
    calls.sort_unstable();
    let (mut held, mut last): (Option<(Holder, u64)>, Option<Holder>) = (None, None);
    let mut history = Vec::new();
    for (token, (at_us, began_us, end_us, id)) in (1..).zip(calls) {
        let live = held.clone().filter(|(_, until_us)| at_us < *until_us).map(|(holder, _)| holder);
        // Few renewals, so that leases expire.
        let action = match (random.random_range(0..20), &last) {
            (0, Some(holder)) => {
                let is_renewed = live.as_ref() == Some(holder);
                if is_renewed {
                    held = Some((holder.clone(), at_us + EXPIRY_MS * 1_000));
                }
                Action::Renew { holder: holder.clone(), is_renewed }
            }
            (1, Some(holder)) => {
                held = held.filter(|(of, _)| of != holder);
                Action::Release { holder: holder.clone() }
            }
            (2..10, _) => {
                let is_expired = held.is_some() && live.is_none();
                Action::Read { holder: held.clone().map(|(holder, _)| holder), is_expired }
            }
            _ => {
                let offered = format!("b-{id}");
                let holder = live.unwrap_or_else(|| Holder { backend: offered.clone(), token });
                if holder.backend == offered {
                    held = Some((holder.clone(), at_us + EXPIRY_MS * 1_000));
                }
                last = Some(holder.clone());
                Action::Connect { offered, holder: Some(holder) }
            }
        };
        // Who renews or releases knows of its key, which it can only have learned before.
        let began_us =
            if matches!(action, Action::Renew { .. } | Action::Release { .. }) { at_us } else { began_us };
        let ended_us = (!random.random_bool(0.05)).then_some(end_us);
        let action = match action {
            Action::Connect { offered, .. } if ended_us.is_none() => {
                Action::Connect { offered, holder: None }
            }
            other => other,
        };
        history.push(Operation { key: "k".into(), client: id.to_string(), began_us, ended_us, action });
    }
    history
}

/// Whatever a correct key does is accepted, quickly, and most lies about it are not.
#[test]
fn played_histories_are_accepted_and_changed_ones_are_not() {
    let (mut events, mut caught, mut lies) = (Events::default(), 0, 0);
    for seed in 0..60 {
        let history = played(seed, 6, 40);
        let found = check_key(&history, RULES).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        events.expiries += found.expiries;
        events.takeovers += found.takeovers;
        let mut random = StdRng::seed_from_u64(seed);
        let mut lie = history.clone();
        let reads = |operation: &&mut Operation| {
            operation.ended_us.is_some() && matches!(operation.action, Action::Read { holder: Some(_), .. })
        };
        let mut reads: Vec<&mut Operation> = lie.iter_mut().filter(reads).collect();
        if reads.len() > 2 {
            // It tells what another read was told.
            let (a, b) = (random.random_range(0..reads.len() / 2), reads.len() - 1);
            let old = reads[a].action.clone();
            if old != reads[b].action {
                reads[b].action = old;
                lies += 1;
                caught += u32::from(check_key(&lie, RULES).is_err());
            }
        }
    }
    assert!(events.expiries > 20 && events.takeovers > 100, "{events:?}");
    assert!(lies > 20 && caught * 10 >= lies * 9, "{caught} of {lies}");
}
