//! A cluster that a restore has superseded neither grants nor renews keys until an operator resumes it.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, key, plain, register, renew, spawn, stamp, with_level,
};
use holdfast_keys::{Lock, LockToken, RenewKey, RenewOutcome, RenewRound};
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_tables::{Outage, RestoreOrigin, TermStart};
use holdfast_types::{DroneId, KeyConfig};

const FORMED_MS: u64 = 1_000_000;

fn run(replica: &mut Replica, command: Command) -> Outcome {
    let now_ms = replica.progress().cluster_time_ms.max(FORMED_MS) + 1;
    replica.apply(1, stamp(now_ms), &plain(command)).0.outcome
}

/// A cluster that had no leader from 2,000 s to 2,060 s by the wall clock.
fn after_outage() -> Replica {
    let mut replica = Replica::default();
    run(&mut replica, form(LEASE, 1000));
    let outage = Outage { from_wall_ms: 2_000_000, to_wall_ms: 2_060_000, ended_at_ms: FORMED_MS };
    run(&mut replica, Command::Successor(SuccessorCommand::NoteOutage(outage)));
    run(&mut replica, register("d1", "i1", "s1", false));
    run(&mut replica, Command::Heartbeats(vec![heartbeat(1, "s1", 5)]));
    replica
}

/// The leader learns at 2,070 s of a restore that was made at this time.
fn judge(cluster_id: &str, made_s: u64) -> Command {
    let successor = RestoreOrigin {
        cluster_id: cluster_id.to_owned(),
        from_cluster_id: "cluster-1".to_owned(),
        index: made_s * 1_000_000,
        ran_ms: (2_070 - made_s) * 1000,
    };
    Command::Successor(SuccessorCommand::Judge { successor, wall_ms: 2_070_000 })
}

fn lock(name: &str) -> Command {
    Command::Lock(Lock { key: key(name, ""), holder: "cron".to_owned(), expiry_ms: None })
}

#[test]
fn a_restore_yields_to_the_old_cluster_from_level_7_on() {
    let order = |to: &str| Command::Successor(SuccessorCommand::YieldTo { cluster_id: to.to_owned() });
    let mut replica = Replica::default();
    run(&mut replica, with_level(form(LEASE, 1000), 6));
    assert_eq!(run(&mut replica, order("old")), Outcome::Refused(Refusal::LevelTooLow));
    let mut replica = after_outage();
    assert_eq!(
        [order("old"), order("older")].map(|it| run(&mut replica, it)),
        [true, false].map(Outcome::Updated)
    );
    assert_eq!(
        run(&mut replica, lock("free")),
        Outcome::Refused(Refusal::Superseded { by: "old".to_owned() })
    );
    run(&mut replica, Command::Successor(SuccessorCommand::Resume));
    assert!(matches!(run(&mut replica, lock("free")), Outcome::Locked { .. }));
}

#[test]
fn a_superseded_cluster_grants_and_renews_nothing_until_it_is_resumed() {
    let mut replica = after_outage();
    for id in ["named", "in-round"] {
        let acquired = run(&mut replica, acquire(key(id, ""), Some(spawn(id, &[1]))));
        assert!(matches!(acquired, Outcome::Acquired(_)), "{acquired:?}");
    }
    let keys = vec![RenewKey { id: "in-round".to_owned(), token: None }];
    run(&mut replica, Command::Batch(vec![FromDrone::RenewAndJoin(Renew { drone_id: DroneId(1), keys })]));
    let round = RenewRound { own_ttl_ms: None, serial: replica.index, leave: Vec::new(), members: 1 };
    let round = Command::Batch(vec![FromDrone::RenewRound { drone_id: DroneId(1), round }]);
    let Outcome::Locked { token, .. } = run(&mut replica, lock("held")) else { panic!("not locked") };
    let KeyConfig { namespace, name, .. } = key("held", "");
    let held = Command::RenewLock(LockToken { namespace, name, token });

    assert_eq!(run(&mut replica, judge("new", 2_030)), Outcome::Updated(true));
    let refused = Outcome::Refused(Refusal::Superseded { by: "new".to_owned() });
    assert_eq!(run(&mut replica, acquire(key("free", ""), Some(spawn("b", &[1])))), refused);
    assert_eq!(run(&mut replica, lock("free")), refused);
    assert_eq!(run(&mut replica, held.clone()), Outcome::Refused(Refusal::RenewalPrevented));
    assert_eq!(run(&mut replica, round.clone()), Outcome::Updated(false));
    for id in ["named", "in-round"] {
        assert_eq!(run(&mut replica, renew(1, id, None)), Outcome::Renewed(vec![RenewOutcome::Prevented]));
    }

    for changed in [true, false] {
        assert_eq!(
            run(&mut replica, Command::Successor(SuccessorCommand::Resume)),
            Outcome::Updated(changed)
        );
    }
    assert_eq!(run(&mut replica, judge("new", 2_030)), Outcome::Updated(false));
    let renewed = Outcome::Renewed(vec![RenewOutcome::Renewed]);
    assert_eq!(run(&mut replica, renew(1, "named", None)), renewed);
    assert_eq!(run(&mut replica, round), renewed);
    assert!(matches!(run(&mut replica, held), Outcome::Locked { .. }));
    assert!(matches!(run(&mut replica, lock("free")), Outcome::Locked { .. }));
}

#[test]
fn a_restore_before_or_after_an_outage_stops_nothing() {
    let mut replica = after_outage();
    for (name, made_s) in [("before", 1_999), ("after", 2_061)] {
        assert_eq!(run(&mut replica, judge(name, made_s)), Outcome::Updated(true));
        assert!(matches!(run(&mut replica, lock(name)), Outcome::Locked { .. }), "{name}");
    }
}

#[test]
fn an_outage_counts_only_from_when_an_idle_leader_would_have_ticked() {
    let from_wall_ms = |wall_ms| {
        let start = TermStart { at_ms: 7, wall_ms, previous_wall_ms: 100_000, leaderless_ms: None };
        start.outage(1_000).map(|outage| outage.from_wall_ms)
    };
    assert_eq!([112_000, 160_000].map(from_wall_ms), [None, Some(103_000)]);
}

#[test]
fn a_restore_that_only_its_own_wall_clock_dates_in_an_outage_stops_nothing() {
    let mut replica = after_outage();
    // Either its controller was down for a while, or it was made at 2,065 s by a clock that was behind.
    let mut command = judge("new", 2_030);
    let Command::Successor(SuccessorCommand::Judge { successor, .. }) = &mut command else {
        panic!("another command")
    };
    successor.ran_ms = 5_000;
    assert_eq!(run(&mut replica, command), Outcome::Updated(true));
    assert!(matches!(run(&mut replica, lock("free")), Outcome::Locked { .. }));
}
