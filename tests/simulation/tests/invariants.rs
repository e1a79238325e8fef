//! The invariants about time, on events that are given by hand.

use holdfast_simulation::parts::{
    CATCH_UP_NS_MAX, HAND_OVER_NS_MAX, KeptKeysRun, MS, Measured, Progress, SECOND,
};

/// The verdict on a minute in which member 1 leads at first.
fn judge(catches_up: bool, happens: impl FnOnce(&mut Progress)) -> (Measured, String) {
    let mut progress = Progress::new(0, Some(1), catches_up);
    happens(&mut progress);
    let (measured, verdict) = progress.end(60 * SECOND);
    (measured, verdict.err().unwrap_or_default())
}

fn write(progress: &mut Progress, host: usize, from_ms: u64, to_ms: u64) {
    progress.attempted(host, from_ms * MS);
    progress.acknowledged(host, to_ms * MS);
}

#[test]
fn only_the_first_write_after_chaos_may_take_over_three_seconds() {
    assert!(judge(false, |it| write(it, 0, 0, 3_000)).0.holds);
    assert!(judge(false, |it| write(it, 0, 0, 3_001)).1.contains("the core"));
    assert!(judge(true, |it| write(it, 0, 0, 10_000)).0.holds);
    assert!(!judge(true, |it| write(it, 0, 0, 10_001)).0.holds);
    let (measured, _) = judge(true, |it| {
        write(it, 0, 0, 5);
        write(it, 0, 100, 3_101);
    });
    assert_eq!((measured.holds, measured.wait_ms), (false, Some(3_001)));
}

#[test]
fn each_member_must_serve_unless_it_is_excused() {
    let one_is_stuck = |it: &mut Progress| {
        it.attempted(1, 0);
        write(it, 0, 0, 5);
    };
    assert!(judge(false, one_is_stuck).1.contains("host 1"));
    let (measured, _) = judge(false, |it| {
        one_is_stuck(it);
        it.excuse(1);
    });
    assert!(measured.holds);
    let (measured, _) = judge(false, |it| {
        it.attempted(1, 0);
        it.excuse(1);
    });
    assert_eq!((measured.holds, measured.wait_ms), (false, None));
}

#[test]
fn the_leader_may_change_twice() {
    let led_by = |members: &[u64]| judge(false, |it| members.iter().for_each(|id| it.leads(*id))).1;
    assert_eq!(led_by(&[1, 2, 2, 3]), "");
    assert_eq!(led_by(&[2, 1, 2]), "the leader changed 3 times");
}

#[test]
fn only_a_clearly_slow_leader_must_hand_over() {
    let may_stay = |leader_ms: u64, core_ms: u64| {
        let stays = |it: &mut Progress| {
            for now_ns in [0, HAND_OVER_NS_MAX + 1] {
                it.commits_take(Some(leader_ms * MS), core_ms * MS, now_ns);
            }
        };
        judge(false, stays).0.holds
    };
    assert!(may_stay(99, 1) && may_stay(399, 50));
    assert!(!may_stay(100, 7) && !may_stay(400, 50));
}

#[test]
fn a_backend_may_end_only_if_its_renewal_was_due_amid_chaos() {
    let holds = |catches_up, due_ns| judge(catches_up, |it| it.not_renewed("b", due_ns, 0)).0.holds;
    assert!(holds(true, 0) && !holds(true, CATCH_UP_NS_MAX) && !holds(false, 0));
}

#[test]
fn a_broken_drone_may_cost_a_kept_key_only_one_start_in_a_row() {
    let may_fail_after = |between: fn(&mut KeptKeysRun)| {
        let mut check = KeptKeysRun::default();
        check.fails_on_broken_drone("k", 0).unwrap();
        between(&mut check);
        check.acquired("k", true);
        check.fails_on_broken_drone("k", 20 * SECOND).is_ok()
    };
    assert!(!may_fail_after(|_| {}));
    assert!(may_fail_after(|check| check.may_fail_again("k")));
    assert!(may_fail_after(|check| check.acquired("k", true)));
}
