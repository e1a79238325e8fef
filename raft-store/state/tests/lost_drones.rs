//! A lost drone with more backends than one entry frees. The golden scripts hold the rest.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, key, list, listed, plain, register_from, renew, spawn, stamp,
    tables_agree,
};
use holdfast_keys::RenewOutcome;
use holdfast_state::drones::LOST_BACKENDS_PER_ENTRY_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_types::DroneId;

fn run(replica: &mut Replica, command: Command) -> Outcome {
    replica.apply(1, stamp(0), &plain(command)).0.outcome
}

fn register(incarnation: &str) -> Command {
    register_from("d1", incarnation, &format!("s-{incarnation}"), true, Some("m1"), "")
}

#[test]
fn the_name_of_a_lost_drone_is_taken_until_all_its_keys_are_free() {
    let mut replica = Replica::default();
    run(&mut replica, form(LEASE, 0));
    run(&mut replica, register("i1"));
    let differences = list(&replica.view(), 1, &[]);
    run(&mut replica, listed(&differences));
    run(&mut replica, Command::Heartbeats(vec![heartbeat(1, "s-i1", 0)]));
    for at in 0..=LOST_BACKENDS_PER_ENTRY_MAX {
        let spawn = spawn(&format!("b{at:04}"), &[1]);
        let outcome = run(&mut replica, acquire(key(&format!("k{at}"), ""), Some(spawn)));
        assert!(matches!(outcome, Outcome::Acquired(_)), "{outcome:?}");
    }
    let lost = || Command::DeclareDroneLost {
        cluster: "c".to_owned(),
        drone: "d1".to_owned(),
        incarnation: "i1".to_owned(),
    };
    assert_eq!(run(&mut replica, lost()), Outcome::Drained { updated: true, remaining: 1 });
    tables_agree(&replica.state);
    assert_eq!(replica.progress().keys_held, 1);
    // It would adopt the last backend, whose key the next entry frees.
    assert_eq!(run(&mut replica, register("i2")), Outcome::Refused(Refusal::NameTaken));
    assert_eq!(run(&mut replica, lost()), Outcome::Drained { updated: false, remaining: 0 });
    assert_eq!(run(&mut replica, register("i2")), Outcome::Registered { drone_id: DroneId(1) });
    let last = format!("b{LOST_BACKENDS_PER_ENTRY_MAX:04}");
    assert_eq!(run(&mut replica, renew(1, &last, None)), Outcome::Renewed(vec![RenewOutcome::NotHolder]));
    tables_agree(&replica.state);
}
