//! Bounds that are too large for a script.

use crate::common::alarms::{cancel, ring, wake};
use crate::common::fleet::Fleet;
use crate::common::templates::{keep, put, revocation, revoke_key_tokens, start, template};
use crate::common::{
    LEASE, Replica, acquire, confined, form, heartbeat, idempotent, key, key_named, plain, register, spawn,
    stamp, with_ceiling,
};
use holdfast_keys::{KEYS_HELD_FOR_LOCK_MAX, KeyReads, Lock};
use holdfast_state::access::{
    ISSUER_REVOCATIONS_MAX, KEY_REVOCATION_KEEP_MS, KEY_REVOCATIONS_MAX, REVOCATIONS_PER_ISSUER_MAX,
};
use holdfast_state::alarms::{ALARMS_MAX, ALARMS_PER_NAMESPACE_MAX, AlarmCommand, AlarmCounts};
use holdfast_state::backends::{
    BackendReads, REVOCATION_KEEP_MS, REVOKED_USERS_MAX, SUPPLIED_IDS_MAX, Spawn,
};
use holdfast_state::entry::{IDEMPOTENCY_RECORDS_MAX, Outcome, Refusal, SWEEP_RECORDS_MAX};
use holdfast_state::kept::{KEY_RULES_MAX, KeptReads};
use holdfast_state::log::{Command, Sweep, SweepReads};
use holdfast_state::starts::Starter;
use holdfast_state::templates::{TEMPLATES_MAX, TemplateCounts, TemplateReads};
use holdfast_tables::codec::encode;
use holdfast_tables::{ProgressRecord, Table, Writes, row_keys};
use holdfast_types::KeyConfig;

fn with_drone() -> Replica {
    let mut replica = Replica::default();
    let drone = [register("d1", "i1", "s1", true), Command::Heartbeats(vec![heartbeat(1, "s1", 0)])];
    for command in [with_ceiling(form(LEASE, 0), 600_000)].into_iter().chain(drone) {
        replica.apply(1, stamp(0), &plain(command));
    }
    replica
}

#[test]
fn a_full_list_of_revocations_lets_no_token_come_back() {
    let mut replica = with_drone();
    replica.apply(1, stamp(0), &plain(acquire(key("k", ""), Some(spawn("b1", &[1])))));
    let issued = replica.index;
    let mut revoke = |user: usize, at_ms| {
        let command = Command::RevokeTokens { backend_id: "b1".to_owned(), user: user.to_string() };
        replica.apply(1, stamp(at_ms), &plain(command)).0.outcome
    };
    for user in 0..REVOKED_USERS_MAX {
        assert_eq!(revoke(user, 0), Outcome::Updated(true));
    }
    // Widening the oldest now would end the valid tokens of other users.
    assert!(matches!(revoke(REVOKED_USERS_MAX, REVOCATION_KEEP_MS - 1), Outcome::Refused(Refusal::Full(_))));
    let users = REVOKED_USERS_MAX + 3;
    for user in REVOKED_USERS_MAX..users {
        assert_eq!(revoke(user, REVOCATION_KEEP_MS), Outcome::Updated(true));
    }
    let access = replica.view().backend("b1").unwrap().unwrap().access;
    assert_eq!(access.revocations.len(), REVOKED_USERS_MAX + 1);
    // Each user's last token before the revocation.
    assert!((0..users).all(|user| access.is_revoked(&user.to_string(), issued + user as u64)));
    assert!(!access.is_revoked("another", issued + 3));
}

#[test]
fn past_the_bound_a_new_subdomain_displaces_one_that_is_out_of_use() {
    let mut replica = with_drone();
    let start = |replica: &mut Replica, namespace: &str, subdomain: &str, at_ms| {
        let id = format!("{namespace}-{subdomain}");
        let key = KeyConfig { namespace: namespace.to_owned(), ..key(&id, "") };
        let spawn = Spawn { subdomain: Some(subdomain.to_owned()), ..spawn(&id, &[1]) };
        replica.apply(1, stamp(at_ms), &plain(Command::Heartbeats(vec![heartbeat(1, "s1", 0)])));
        let outcome = replica.apply(1, stamp(at_ms), &plain(confined(acquire(key, Some(spawn))))).0.outcome;
        matches!(outcome, Outcome::Acquired(_))
    };
    assert!(start(&mut replica, "a", "old", 0));
    let now_ms = LEASE.expiry_ms;
    let keys = replica.view().expired_candidates(now_ms, 10).unwrap();
    replica.apply(1, stamp(now_ms), &plain(Command::Sweep(Sweep { keys, records: true })));
    let progress = ProgressRecord { supplied_ids: SUPPLIED_IDS_MAX, ..replica.progress() };
    replica
        .state
        .commit(Writes::from([((Table::Meta, row_keys::PROGRESS.to_vec()), Some(encode(&progress)))]));

    assert!(!start(&mut replica, "b", "old", now_ms));
    assert!(start(&mut replica, "a", "new", now_ms));
    assert_eq!(replica.progress().supplied_ids, SUPPLIED_IDS_MAX);
    assert!(start(&mut replica, "b", "old", now_ms));
    assert!(!start(&mut replica, "b", "new", now_ms), "one that is in use is never displaced");
}

#[test]
fn programs_acquire_no_key_past_a_bound_and_backends_still_do() {
    let mut replica = with_drone();
    let progress = ProgressRecord { keys_held: KEYS_HELD_FOR_LOCK_MAX - 1, ..replica.progress() };
    let row = ((Table::Meta, row_keys::PROGRESS.to_vec()), Some(encode(&progress)));
    replica.state.commit(Writes::from([row]));

    let mut run = |command| replica.apply(1, stamp(0), &plain(command)).0.outcome;
    let lock = |name| Command::Lock(Lock { key: key(name, ""), holder: "cron".to_owned(), expiry_ms: None });
    assert!(matches!(run(lock("a")), Outcome::Locked { .. }));
    assert!(matches!(run(lock("b")), Outcome::Refused(Refusal::Full(_))));
    assert!(matches!(run(acquire(key("b", ""), Some(spawn("b1", &[1])))), Outcome::Acquired(_)));
}

/// One tenant can fill the table. The requests of all others must still be served, and be safe to repeat.
#[test]
fn a_full_table_of_idempotency_records_refuses_nothing() {
    let mut replica = with_drone();
    let progress = ProgressRecord { idempotency_records: IDEMPOTENCY_RECORDS_MAX, ..replica.progress() };
    replica
        .state
        .commit(Writes::from([((Table::Meta, row_keys::PROGRESS.to_vec()), Some(encode(&progress)))]));

    let lock = Lock { key: key("job", ""), holder: "cron".to_owned(), expiry_ms: None };
    let claim = |attempt| Command::Claim { lock: lock.clone(), claim: 1, attempt };
    let keyless = |name| {
        let Command::Acquire(mut acquire) = acquire(key(name, ""), Some(spawn(name, &[1]))) else {
            unreachable!()
        };
        acquire.is_generated = true;
        Command::Acquire(acquire)
    };
    for (id, first, again) in [("a", claim(1), claim(2)), ("b", keyless("b1"), keyless("b2"))] {
        let [first, again] =
            [first, again].map(|command| replica.apply(1, stamp(0), &idempotent(command, id, 0)).0);
        assert!(matches!(first.outcome, Outcome::Locked { .. } | Outcome::Acquired(_)), "{first:?}");
        assert_eq!((again.outcome, again.replayed), (first.outcome, true));
    }
    assert_eq!(
        replica.progress().idempotency_records,
        IDEMPOTENCY_RECORDS_MAX + 1,
        "only the connect has a record"
    );
}

/// Whether a bound refuses a command, which then writes only the progress. No other refusal is expected.
fn is_full(replica: &mut Replica, command: Command) -> bool {
    let (applied, writes) = replica.apply(1, stamp(0), &plain(command));
    let Outcome::Refused(refusal) = applied.outcome else { return false };
    assert!(matches!(refusal, Refusal::Full(_)) && writes.len() == 1, "{refusal:?} {writes:?}");
    true
}

/// A cluster with the template `t`, and room for one more template, rule and revocation.
fn nearly_full() -> Replica {
    let mut replica = with_drone();
    replica.apply(1, stamp(0), &plain(put("t", template())));
    let counts = TemplateCounts {
        templates: TEMPLATES_MAX - 1,
        key_rules: KEY_RULES_MAX - 1,
        key_revocations: KEY_REVOCATIONS_MAX - 1,
        ..TemplateCounts::default()
    };
    replica
        .state
        .commit(Writes::from([((Table::Meta, row_keys::TEMPLATE_COUNTS.to_vec()), Some(encode(&counts)))]));
    replica
}

#[test]
fn past_their_bounds_only_new_templates_rules_and_revocations_are_refused() {
    let mut replica = nearly_full();
    let suspend =
        |name: &str| Command::SetAllowRenew { namespace: String::new(), name: name.to_owned(), allow: false };
    for (command, is_refused) in [
        (put("last", template()), false),
        (put("more", template()), true),
        (put("last", template()), false),
        (Command::DeleteTemplate { name: "last".to_owned() }, false),
        (put("more", template()), false),
        (keep("last", Some("t")), false),
        (keep("more", Some("t")), true),
        (suspend("more"), true),
        (start(key("last", ""), "t", Starter::Leader, "b1", &[1]), false),
        (keep("last", None), false),
        (keep("more", Some("t")), false),
        (suspend("more"), false),
        // Its backend would end, and a key URL would start the next.
        (suspend("last"), true),
        (revoke_key_tokens("last", None), false),
        (revoke_key_tokens("last", Some("ann")), true),
        (revoke_key_tokens("last", None), false),
    ] {
        assert_eq!(is_full(&mut replica, command.clone()), is_refused, "{command:?}");
    }
}

#[test]
fn revocations_of_keys_are_swept_in_bounded_steps() {
    let mut replica = with_drone();
    for name in 0..=SWEEP_RECORDS_MAX {
        replica.apply(1, stamp(0), &plain(revoke_key_tokens(&name.to_string(), None)));
    }
    for left in [1, 0] {
        let sweep = replica.view().due_sweep(KEY_REVOCATION_KEEP_MS).unwrap().unwrap();
        replica.apply(1, stamp(KEY_REVOCATION_KEEP_MS), &plain(sweep));
        assert_eq!(replica.view().template_counts().unwrap().key_revocations, left);
    }
    assert_eq!(replica.view().due_sweep(KEY_REVOCATION_KEEP_MS).unwrap(), None);
}

#[test]
fn each_issuer_has_a_quota_of_revocations_that_the_sweep_gives_back() {
    let revoke = |name: &str, issuer: Option<&str>| revocation(&key(name, ""), None, issuer, true);
    let own = (REVOCATIONS_PER_ISSUER_MAX - 1).to_be_bytes().to_vec();
    let mut replica = with_row(Table::IssuerRevocations, b"a".to_vec(), own);
    let counts = TemplateCounts {
        key_revocations: KEY_REVOCATIONS_MAX - 1,
        issuer_revocations: ISSUER_REVOCATIONS_MAX - 2,
        ..TemplateCounts::default()
    };
    let row = (Table::Meta, row_keys::TEMPLATE_COUNTS.to_vec());
    replica.state.commit(Writes::from([(row, Some(encode(&counts)))]));
    for (name, issuer, is_refused) in [
        ("last", Some("a"), false),
        ("more", Some("a"), true),
        ("last", Some("a"), false),
        ("last", Some("b"), false),
        ("more", Some("b"), true),
        ("last", None, false),
        ("more", None, true),
    ] {
        assert_eq!(is_full(&mut replica, revoke(name, issuer)), is_refused, "{name} {issuer:?}");
    }
    let sweep = replica.view().due_sweep(KEY_REVOCATION_KEEP_MS).unwrap().unwrap();
    replica.apply(1, stamp(KEY_REVOCATION_KEEP_MS), &plain(sweep));
    assert_eq!(replica.view().template_counts().unwrap(), counts);
    assert!(!is_full(&mut replica, revoke("more", Some("a"))));
}

/// A cluster with the template `t`, in which one row is overwritten.
fn with_row(table: Table, row: Vec<u8>, value: Vec<u8>) -> Replica {
    let mut replica = Fleet::formed().replica;
    replica.apply(1, stamp(0), &plain(put("t", template())));
    replica.state.commit(Writes::from([((table, row), Some(value))]));
    replica
}

#[test]
fn past_their_bounds_only_new_alarms_are_refused() {
    let counts = AlarmCounts { alarms: ALARMS_MAX - 1, ..AlarmCounts::default() };
    let in_all = with_row(Table::Meta, row_keys::ALARM_COUNTS.to_vec(), encode(&counts));
    let count = (ALARMS_PER_NAMESPACE_MAX - 1).to_be_bytes().to_vec();
    let in_namespace = with_row(Table::NamespaceAlarms, row_keys::pair("", ""), count);
    for (mut replica, refuses_others) in [(in_all, true), (in_namespace, false)] {
        let key = KeyConfig { namespace: "other".to_owned(), ..key("more", "") };
        let elsewhere = Command::Alarm(AlarmCommand::Wake { key, template: "t".to_owned(), at_ms: 1 });
        for (command, is_refused) in [
            (wake("last", "t", 1), false),
            (wake("more", "t", 1), true),
            (wake("last", "t", 2), false),
            (ring(2), false),
            (wake("more", "t", 1), true),
            (cancel("last", None), false),
            (wake("more", "t", 1), false),
            (elsewhere, refuses_others),
        ] {
            assert_eq!(is_full(&mut replica, command.clone()), is_refused, "{command:?}");
        }
    }
}

#[test]
fn due_alarms_do_not_count_as_rules_of_keys() {
    let counts = TemplateCounts { templates: 1, key_rules: KEY_RULES_MAX, ..TemplateCounts::default() };
    let mut replica = with_row(Table::Meta, row_keys::TEMPLATE_COUNTS.to_vec(), encode(&counts));
    assert!(!is_full(&mut replica, wake("k", "t", 1)) && !is_full(&mut replica, ring(1)));
    assert!(is_full(&mut replica, keep("k", Some("t"))));
    assert!(replica.view().key_rules(key_named("k")).unwrap().is_by_alarm);
    assert_eq!(replica.view().template_counts().unwrap(), counts);
}
