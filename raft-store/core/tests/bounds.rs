//! Bounds that are too large for a script.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, idempotent, key, plain, register, spawn, stamp,
};
use holdfast_core::codec::encode;
use holdfast_core::command::{Command, Lock};
use holdfast_core::kv::{Table, Writes, keys};
use holdfast_core::limits::{IDEMPOTENCY_RECORDS_MAX, KEYS_HELD_FOR_LOCK_MAX};
use holdfast_core::outcome::{Outcome, Refusal};
use holdfast_core::records::ProgressRecord;

#[test]
fn programs_acquire_no_key_past_a_bound_and_backends_still_do() {
    let mut replica = Replica::default();
    let drone = [register("d1", "i1", "s1", true), Command::Heartbeats(vec![heartbeat(1, "s1", 0)])];
    for command in [form(LEASE, 0)].into_iter().chain(drone) {
        replica.apply(1, stamp(0), &plain(command));
    }
    let progress = ProgressRecord { keys_held: KEYS_HELD_FOR_LOCK_MAX - 1, ..replica.progress() };
    let row = ((Table::Meta, keys::PROGRESS.to_vec()), Some(encode(&progress)));
    replica.state.commit(Writes::from([row]));

    let mut run = |command| replica.apply(1, stamp(0), &plain(command)).0.outcome;
    let lock = |name| Command::Lock(Lock { key: key(name, ""), holder: "cron".to_owned(), expiry_ms: None });
    assert!(matches!(run(lock("a")), Outcome::Locked { .. }));
    assert!(matches!(run(lock("b")), Outcome::Refused(Refusal::Full(_))));
    assert!(matches!(run(acquire(key("b", ""), Some(spawn("b1", &[1])))), Outcome::Acquired(_)));
}

/// One tenant can fill the table. The requests of all others must still be served, and be safe to repeat.
#[test]
fn a_full_table_of_idempotency_records_refuses_nothing_at_level_2() {
    let mut replica = Replica::default();
    let Command::FormCluster(mut form) = form(LEASE, 0) else { unreachable!() };
    form.format_level = 2;
    let drone = [register("d1", "i1", "s1", true), Command::Heartbeats(vec![heartbeat(1, "s1", 0)])];
    for command in [Command::FormCluster(form)].into_iter().chain(drone) {
        replica.apply(1, stamp(0), &plain(command));
    }
    let progress = ProgressRecord { idempotency_records: IDEMPOTENCY_RECORDS_MAX, ..replica.progress() };
    replica.state.commit(Writes::from([((Table::Meta, keys::PROGRESS.to_vec()), Some(encode(&progress)))]));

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
