//! Keys with timelines of their own, beside those with the cluster's.

use crate::common::{
    LEASE, Replica, acquire, form, heartbeat, key, key_named, list, listed, listed_backend, plain, register,
    register_from, renew, resuming, spawn, stamp, tables_agree, with_ceiling, with_leases, with_level,
    with_ttl,
};
use holdfast_keys::{KeyReads, Lock, RenewOutcome, page_number};
use holdfast_state::backends::{ActionReads, BackendReads, DroneReads, PendingAction, Presence};
use holdfast_state::drones::RESUME_ACTIONS_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Command, SweepReads};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::{DroneId, LeaseConfig, TerminationKind, TerminationReason};

const CEILING_MS: u64 = 600_000;

struct Leader {
    replica: Replica,
    now_ms: u64,
}

impl Leader {
    fn formed_by(form: Command) -> Self {
        let mut leader = Self { replica: Replica::default(), now_ms: 1_000_000 };
        assert_eq!(leader.apply(form), Outcome::Formed(true));
        leader
    }

    /// With a ceiling, and drone 1, which takes any timeline.
    fn new() -> Self {
        let mut leader = Self::formed_by(with_ceiling(form(LEASE, u64::MAX), CEILING_MS));
        leader.connect("i1", true);
        leader
    }

    fn apply(&mut self, command: Command) -> Outcome {
        let outcome = self.replica.apply(1, stamp(self.now_ms), &plain(command)).0.outcome;
        tables_agree(&self.replica.state);
        outcome
    }

    /// Drone 1 begins a session with an empty list.
    fn connect(&mut self, incarnation: &str, own_leases: bool) {
        let register = register_from("d1", incarnation, incarnation, true, Some("m"), "");
        self.apply(if own_leases { with_leases(register) } else { register });
        self.apply(listed(&list(&self.replica.view(), 1, &[])));
        self.apply(Command::Heartbeats(vec![heartbeat(1, incarnation, 0)]));
    }

    /// Whether a new session of drone 1, which has these backends, needs no list.
    fn resumes(&mut self, incarnation: &str, disk: &str, backends: &[&str]) -> bool {
        self.pass(1);
        let register = register_from("d1", incarnation, &self.now_ms.to_string(), true, Some(disk), "");
        let outcome = self.apply(resuming(register, backends));
        assert_eq!(outcome, Outcome::Registered { drone_id: DroneId(1) });
        self.replica.view().drone(DroneId(1)).unwrap().unwrap().session.is_listed
    }

    /// Key and backend have the same name.
    fn acquire(&mut self, name: &str, ttl_ms: u64) -> Outcome {
        self.apply(with_ttl(acquire(key(name, ""), Some(spawn(name, &[1]))), ttl_ms))
    }

    fn renew(&mut self, name: &str) -> RenewOutcome {
        match self.apply(renew(1, name, None)) {
            Outcome::Renewed(outcomes) => outcomes[0],
            other => panic!("{other:?}"),
        }
    }

    /// Lets time pass, and sweeps.
    fn pass(&mut self, ms: u64) {
        self.now_ms += ms;
        while let Some(sweep) = self.replica.view().due_sweep(self.now_ms).unwrap() {
            self.apply(sweep);
        }
    }

    fn left_ms(&self, name: &str) -> Option<u64> {
        self.replica.view().key(key_named(name)).unwrap().map(|key| key.expires_at_ms - self.now_ms)
    }
}

/// Ids of backends whose leases share a page.
fn of_one_page<const N: usize>() -> [String; N] {
    let mut ids = (0..).map(|n| format!("b{n}")).filter(|id| page_number(id) == 0);
    std::array::from_fn(|_| ids.next().unwrap())
}

#[test]
fn a_key_keeps_the_timeline_that_it_was_acquired_with() {
    for (asked_ms, ttl_ms) in [(6_000, 6_000), (120_000, 120_000), (u64::MAX, CEILING_MS)] {
        let mut leader = Leader::new();
        let held = |outcome| match outcome {
            Outcome::HeldFor { is_new, ttl_ms, .. } => (is_new, ttl_ms),
            other => panic!("{other:?}"),
        };
        assert_eq!(held(leader.acquire("k", asked_ms)), (true, ttl_ms));
        assert_eq!(held(leader.acquire("k", 7_000)), (false, ttl_ms));
        let due = leader.replica.view().due_actions(DroneId(1), "i1", None, leader.now_ms, 9).unwrap();
        let PendingAction::Spawn { lease, .. } = due[0].record.action else { panic!("{due:?}") };
        assert_eq!(lease, LeaseConfig::of_ttl(ttl_ms));
        // By the records, by the page, and by the records again.
        for round in 0..3 {
            leader.pass(ttl_ms - 1);
            assert_eq!(leader.renew("k"), RenewOutcome::RenewedFor(ttl_ms));
            assert_eq!(leader.left_ms("k"), Some(ttl_ms));
            for allow in [false, true].into_iter().filter(|_| round == 1) {
                leader.apply(Command::SetAllowRenew { namespace: String::new(), name: "k".into(), allow });
            }
        }
        leader.pass(ttl_ms);
        assert_eq!(leader.left_ms("k"), None);
    }
}

#[test]
fn a_short_key_expires_in_time_in_a_page_of_longer_ones() {
    let (mut leader, [long, formed, short]) = (Leader::new(), of_one_page());
    for (name, ttl_ms) in [(&long, CEILING_MS), (&formed, LEASE.expiry_ms), (&short, 6_000)] {
        leader.acquire(name, ttl_ms);
        assert_eq!(leader.renew(name).granted(&LEASE).unwrap().expiry_ms, ttl_ms);
    }
    assert_eq!(leader.renew(&formed), RenewOutcome::Renewed);
    leader.pass(6_000);
    assert_eq!((leader.left_ms(&short), leader.left_ms(&formed)), (None, Some(54_000)));
    leader.pass(54_000);
    assert_eq!((leader.left_ms(&formed), leader.left_ms(&long)), (None, Some(540_000)));
}

#[test]
fn a_ttl_needs_level_2_and_then_works_beside_pages_of_level_1() {
    let mut leader = Leader::formed_by(with_level(form(LEASE, u64::MAX), 1));
    let [old, short, later] = of_one_page();
    leader.connect("i1", false);
    assert_eq!(leader.acquire(&short, 6_000), Outcome::Refused(Refusal::LevelTooLow));
    leader.apply(acquire(key(&old, ""), Some(spawn(&old, &[1]))));
    leader.renew(&old);
    leader.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() });
    leader.apply(with_leases(register_from("d1", "i1", "s2", true, Some("m"), "")));
    leader.apply(listed(&list(&leader.replica.view(), 1, &[crate::common::listed_backend(&old, None)])));
    // Before the page's first sweep after the raise, and after that sweep.
    for (name, then_ms) in [(&short, 54_000), (&later, 0)] {
        leader.apply(Command::Heartbeats(vec![heartbeat(1, "s2", 0)]));
        leader.acquire(name, 6_000);
        assert_eq!(leader.renew(name), RenewOutcome::RenewedFor(6_000));
        leader.pass(6_000);
        assert_eq!((leader.left_ms(name), leader.renew(&old)), (None, RenewOutcome::Renewed));
        leader.pass(then_ms);
        leader.renew(&old);
    }
}

#[test]
fn only_a_drone_that_knows_a_timeline_gets_it() {
    let mut leader = Leader::new();
    leader.acquire("k", 6_000);
    leader.connect("i2", false);
    assert_eq!(leader.replica.view().backend("k").unwrap().unwrap().drone.presence, Presence::Leaving);
    assert_eq!(leader.replica.view().due_actions(DroneId(1), "i2", None, leader.now_ms, 9).unwrap(), []);
    assert_eq!(leader.acquire("other", 6_000), Outcome::Refused(Refusal::NoDrone));
    assert!(matches!(leader.acquire("other", LEASE.expiry_ms), Outcome::Acquired(_)));
}

#[test]
fn freshness_follows_the_ttl_and_the_drones_heartbeats() {
    for (is_plane, ttl_ms, age_ms_max) in
        [(false, 6_000, 2_000), (false, 60_000, 15_000), (false, CEILING_MS, 15_000), (true, 60_000, 20_000)]
    {
        let mut leader = Leader::new();
        if is_plane {
            leader.apply(register("d1", "p", "p", true));
            leader.apply(Command::Heartbeats(vec![heartbeat(1, "p", 0)]));
        }
        leader.pass(age_ms_max);
        assert!(!matches!(leader.acquire("a", ttl_ms), Outcome::Refused(_)), "{ttl_ms}");
        leader.pass(1);
        assert_eq!(leader.acquire("b", ttl_ms), Outcome::Refused(Refusal::NoDrone), "{ttl_ms}");
    }
}

#[test]
fn a_lock_has_the_timeline_of_its_ttl() {
    let mut leader = Leader::new();
    for (asked_ms, expected) in [
        (None, LEASE),
        (Some(200), LeaseConfig::of_ttl(200)),
        (Some(6_000), LeaseConfig::of_ttl(6_000)),
        (Some(u64::MAX), LeaseConfig::of_ttl(CEILING_MS)),
    ] {
        let lock = Lock { key: key(&format!("{asked_ms:?}"), ""), holder: "h".into(), expiry_ms: asked_ms };
        let Outcome::Locked { lease, .. } = leader.apply(Command::Lock(lock.clone())) else { panic!() };
        assert_eq!((lease, leader.left_ms(&lock.key.name)), (expected, Some(expected.expiry_ms)));
    }
}

#[test]
fn a_drone_resumes_only_with_the_backends_that_the_state_has() {
    let mut leader = Leader::new();
    leader.acquire("short", 6_000);
    leader.acquire("long", CEILING_MS);
    assert!(!leader.resumes("i1", "m", &["long"]));
    assert!(!leader.resumes("i1", "m", &["long", "other"]));
    assert!(leader.resumes("i1", "m", &["long", "short"]));
    leader.pass(6_000);
    assert!(!leader.resumes("i1", "m", &["long", "short"]));
    assert!(leader.resumes("i1", "m", &["long"]));
}

#[test]
fn a_drone_resumes_without_the_spawns_that_it_has_missed() {
    let all = ["a", "b", "c"];
    for received in 0..all.len() {
        let mut leader = Leader::new();
        for name in all {
            leader.acquire(name, CEILING_MS);
        }
        assert!(leader.resumes("i1", "m", &all[..received]));
        let session = leader.now_ms.to_string();
        let due = leader.replica.view().due_actions(DroneId(1), &session, None, leader.now_ms, 9).unwrap();
        assert_eq!(Vec::from_iter(due.into_iter().map(|due| due.record.backend_id)), all);
    }
}

#[test]
fn a_registration_searches_a_bounded_number_of_actions() {
    let mut leader = Leader::new();
    for count in 1..=RESUME_ACTIONS_MAX + 1 {
        leader.acquire(&format!("k{count}"), CEILING_MS);
        assert_eq!(leader.resumes("i1", "m", &[]), count <= RESUME_ACTIONS_MAX);
    }
}

#[test]
fn a_drone_must_list_if_it_has_missed_a_spawn_that_is_late_or_unwanted() {
    let mut leader = Leader::new();
    leader.acquire("k", 6_000);
    leader.pass(LeaseConfig::of_ttl(6_000).soft_terminate_ms);
    assert!(!leader.resumes("i1", "m", &[]));

    let mut leader = Leader::new();
    leader.acquire("k", 6_000);
    let (kind, reason) = (TerminationKind::Soft, TerminationReason::External);
    leader.apply(Command::Terminate { backend_id: "k".into(), kind, reason });
    assert!(!leader.resumes("i1", "m", &[]));
}

#[test]
fn after_another_process_or_disk_no_session_resumes_before_a_list() {
    for (incarnation, disk) in [("i2", "m"), ("i1", "other")] {
        let mut leader = Leader::new();
        leader.acquire("k", CEILING_MS);
        assert!(!leader.resumes(incarnation, disk, &["k"]));
        assert!(!leader.resumes(incarnation, disk, &["k"]));
        assert!(!leader.resumes("i1", "m", &["k"]));
        leader.apply(listed(&list(&leader.replica.view(), 1, &[listed_backend("k", None)])));
        assert!(leader.resumes("i1", "m", &["k"]));
    }
}

#[test]
fn a_resumed_session_gets_the_kill_of_a_backend_that_is_leaving() {
    let mut leader = Leader::new();
    leader.acquire("k", CEILING_MS);
    assert!(!leader.resumes("i2", "other", &[]));
    leader.apply(listed(&list(&leader.replica.view(), 1, &[])));
    assert!(!leader.resumes("i1", "m", &["k"]));
    leader.apply(listed(&list(&leader.replica.view(), 1, &[listed_backend("k", None)])));
    assert!(leader.resumes("i1", "m", &["k"]));
    let session = leader.now_ms.to_string();
    leader.apply(Command::Heartbeats(vec![heartbeat(1, &session, 0)]));
    let due = leader.replica.view().due_actions(DroneId(1), &session, None, leader.now_ms, 9).unwrap();
    let kill =
        PendingAction::Terminate { kind: TerminationKind::Hard, reason: TerminationReason::KeyExpired };
    assert_eq!(Vec::from_iter(due.into_iter().map(|due| due.record.action)), [kill]);
}
