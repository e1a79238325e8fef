//! Templates that are limited to namespaces, and revocations by an issuer. `model/tenant_templates.rs` combines them at random.

use crate::common::alarms::{by_holder, ring, wake};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{
    CONNECT, end_trial, keep, limited_to, placed, put, revocation, revoke_key_tokens, roll_back, start,
    template, try_template,
};
use crate::common::{idempotent, key, stamp};
use holdfast_state::access::{KEY_REVOCATION_KEEP_MS, RevocationReads};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::log::{Command, Sweep};
use holdfast_state::starts::Starter;
use holdfast_state::templates::VersionReads;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::KeyConfig;

/// Also returns the version of the template `t`, which serves all namespaces.
fn with_template() -> (Fleet, u64) {
    let mut fleet = Fleet::formed();
    fleet.apply(put("t", template()));
    let version = fleet.replica.index;
    (fleet, version)
}

fn lead(fleet: &mut Fleet, name: &str) -> Outcome {
    let command = start(key(name, ""), "t", Starter::Leader, &fleet.new_name(), BOTH);
    fleet.apply(command)
}

#[test]
fn outside_its_namespaces_a_template_is_refused_as_a_deleted_one_is() {
    for change in [put("t", limited_to(&["a"])), Command::DeleteTemplate { name: "t".to_owned() }] {
        let (mut fleet, _) = with_template();
        let id = fleet.start("held", BOTH).unwrap();
        let (running, token) = (fleet.backend(&id), fleet.replica.index);
        fleet.apply(change);
        let url = Starter::Url { user: None, issuer: None, issued_index: token, expires_at_ms: u64::MAX };
        let missing = Outcome::Refused(Refusal::NoSuchTemplate("t".to_owned()));
        for name in ["held", "free"] {
            for command in
                [start(key(name, ""), "t", CONNECT, "b", BOTH), keep(name, Some("t")), wake(name, "t", 1)]
            {
                assert_eq!(fleet.apply(command), missing);
            }
            let by_url = start(key(name, ""), "t", url.clone(), "b", BOTH);
            assert_eq!(fleet.apply(by_url), Outcome::Refused(Refusal::UrlRevoked));
        }
        assert_eq!(fleet.apply(by_holder(running.drone.id.0, &id, token, 1, Some(1))), missing);
        assert_eq!(fleet.backend(&id), running);
    }
}

#[test]
fn a_kept_key_that_its_template_leaves_out_waits_for_a_version_that_serves_it() {
    let (mut fleet, wide) = with_template();
    for command in [keep("kept", Some("t")), wake("woken", "t", 1), put("t", limited_to(&["a"])), ring(1)] {
        fleet.apply(command);
    }
    // Each version that leaves it out costs one entry.
    for _ in 0..2 {
        for name in ["kept", "woken"] {
            assert!(fleet.is_due(name));
            assert_eq!(lead(&mut fleet, name), Outcome::Updated(true));
            assert!(!fleet.is_due(name));
            assert_eq!(lead(&mut fleet, name), Outcome::Refused(Refusal::NoSuchTemplate("t".to_owned())));
        }
        // Drones reserve no room for it.
        let view = fleet.replica.view();
        assert_eq!(view.count_queued_keys("t", 10).unwrap(), 0);
        assert!(view.due_keys(StartQueue::Kept, "t", u64::MAX, u64::MAX, 10).unwrap().is_empty());
        fleet.apply(put("t", limited_to(&["b"])));
    }
    let narrow = fleet.replica.index;
    fleet.apply(roll_back("t", narrow, wide, None));
    for name in ["kept", "woken"] {
        assert!(fleet.is_due(name));
        assert!(matches!(lead(&mut fleet, name), Outcome::Acquired(_)));
    }
}

/// The version on trial has the very number that the key waits with.
#[test]
fn a_trial_that_widens_a_template_starts_no_further_key_until_it_is_released() {
    let (mut fleet, _) = with_template();
    fleet.apply(keep("out", Some("t")));
    fleet.apply(put("t", limited_to(&["a"])));
    fleet.apply(try_template("t", template(), None, 0));
    let tried = fleet.replica.index;
    assert_eq!(fleet.replica.view().trial_for(&key("out", ""), "t").unwrap(), None);
    assert_eq!(lead(&mut fleet, "out"), Outcome::Updated(true));

    let inside = KeyConfig { namespace: "a".to_owned(), ..key("in", "") };
    let id = fleet.acquired(placed(start(inside, "t", CONNECT, "b", BOTH), 0, Some(tried))).unwrap();
    fleet.ready(&id);
    fleet.advance(1);
    assert!(!fleet.is_due("out"));
    assert_eq!(fleet.apply(end_trial("t", tried, true)), Outcome::Updated(true));
    assert!(fleet.is_due("out"));
    assert!(matches!(lead(&mut fleet, "out"), Outcome::Acquired(_)));
}

#[test]
fn a_key_that_the_version_on_trial_leaves_out_gets_the_current_one() {
    let (mut fleet, current) = with_template();
    fleet.apply(try_template("t", limited_to(&["a"]), None, 0));
    let id = fleet.start("k", BOTH).unwrap();
    assert_eq!(fleet.backend(&id).template_version(), Some(current));
}

#[test]
fn a_revocation_lasts_while_its_backend_runs() {
    let (mut fleet, _) = with_template();
    let id = fleet.start("k", BOTH).unwrap();
    let (room, before) = (key("k", ""), fleet.replica.index);
    fleet.apply(revocation(&room, Some("bob"), Some("web"), true));
    let sweep_and_ask = |fleet: &mut Fleet| {
        fleet.now_ms += KEY_REVOCATION_KEEP_MS;
        fleet.apply(Command::Sweep(Sweep { keys: Vec::new(), records: true }));
        let view = fleet.replica.view();
        [before, before + 1].map(|index| view.is_revoked(&room, Some("bob"), Some("web"), index).unwrap())
    };
    // The key was never renewed, so it is in no page, and a sweep that does not name it leaves it held.
    assert_eq!(sweep_and_ask(&mut fleet), [true, false]);
    fleet.exit(&id, 0);
    assert_eq!(sweep_and_ask(&mut fleet), [false; 2]);
    assert_eq!(fleet.replica.view().issuer_revocations("web").unwrap(), 0);
}

#[test]
fn a_revocation_is_replayed_only_to_the_same_issuer_in_the_same_namespace() {
    let mut fleet = Fleet::at_level(2);
    let is_replayed = |fleet: &mut Fleet, command: Command| {
        let (applied, _) = fleet.replica.apply(1, stamp(0), &idempotent(command, "remove-bob", 0));
        assert_eq!(applied.outcome, Outcome::Updated(true));
        applied.replayed
    };
    assert!(!is_replayed(&mut fleet, revoke_key_tokens("k", None)));
    fleet.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() });
    assert!(is_replayed(&mut fleet, revoke_key_tokens("k", None)));
    for is_repeated in [false, true] {
        for (namespace, issuer) in [("", "web"), ("a", "web"), ("a", "other")] {
            let key = KeyConfig { namespace: namespace.to_owned(), ..key("k", "") };
            assert_eq!(is_replayed(&mut fleet, revocation(&key, None, Some(issuer), false)), is_repeated);
        }
    }
}
