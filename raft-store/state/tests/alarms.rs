//! Alarms: when they ring, who may change them, and what ends them. `bounds.rs` has their limits.

use crate::common::alarms::{by_holder, cancel, mark_read, ring, settle, wake};
use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{keep, put, start, template};
use crate::common::{LEASE, from_drone, key, key_named};
use holdfast_state::alarms::{ALARMS_PER_ENTRY_MAX, AlarmCounts, AlarmReads};
use holdfast_state::backends::{BACK_OFF_MS_MAX, BACK_OFF_MS_MIN};
use holdfast_state::drones::{ActivityReport, FromDrone};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::kept::{KeptReads, KeyRules};
use holdfast_state::log::Command;
use holdfast_state::starts::Starter;
use holdfast_state::templates::Template;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::{DroneId, FencingToken, StartCause, TerminationKind, TerminationReason};

/// A wall-clock time, far from the cluster's time.
const AT_MS: u64 = 1_700_000_000_000;
const LATER_MS: u64 = AT_MS + 60_000;
const CHANGED: Outcome = Outcome::Updated(true);
const UNCHANGED: Outcome = Outcome::Updated(false);

/// It has the templates `t`, with an idle limit of 5 s, and `tt`.
fn fleet() -> Fleet {
    fleet_at(FORMAT_LEVEL_MAX)
}

fn fleet_at(level: u32) -> Fleet {
    let mut fleet = Fleet::at_level(level);
    fleet.apply(put("t", Template { max_idle_seconds: Some(5), ..template() }));
    fleet.apply(put("tt", template()));
    fleet
}

/// Sets the alarm of the key `k`, and rings it.
fn make_due(fleet: &mut Fleet) {
    assert_eq!(fleet.apply(wake("k", "t", AT_MS)), CHANGED);
    assert_eq!(fleet.apply(ring(AT_MS)), CHANGED);
}

/// The time of a key's alarm, and whether it has rung.
fn alarm(fleet: &Fleet, name: &str) -> Option<(u64, bool)> {
    fleet
        .replica
        .view()
        .alarm(key_named(name))
        .unwrap()
        .map(|alarm| (alarm.at_ms, alarm.rung_index.is_some()))
}

fn counts(fleet: &Fleet) -> AlarmCounts {
    fleet.replica.view().alarm_counts().unwrap()
}

fn rules(fleet: &Fleet) -> KeyRules {
    fleet.replica.view().key_rules(key_named("k")).unwrap()
}

fn start_by(fleet: &mut Fleet, name: &str, by: Starter) -> Result<String, Refusal> {
    let command = start(key(name, ""), "t", by, &fleet.new_name(), BOTH);
    fleet.acquired(command)
}

/// The leader starts the key `k`, and its backend becomes ready.
fn lead(fleet: &mut Fleet) -> String {
    let id = start_by(fleet, "k", Starter::Leader).unwrap();
    fleet.ready(&id);
    id
}

/// A backend sets or deletes its alarm.
fn change(fleet: &mut Fleet, id: &str, sequence: u64, at_ms: Option<u64>) -> Outcome {
    let backend = fleet.backend(id);
    fleet.apply(by_holder(backend.drone.id.0, id, backend.token.0, sequence, at_ms))
}

#[test]
fn an_alarm_rings_once_and_never_early() {
    // Setting the same time counts as a change.
    let mut fleet = fleet_at(3);
    assert_eq!(fleet.apply(wake("k", "t", AT_MS)), CHANGED);
    assert!(!counts(&fleet).should_ring(AT_MS - 1));
    assert_eq!(fleet.apply(ring(AT_MS - 1)), UNCHANGED);
    assert_eq!(start_by(&mut fleet, "k", Starter::Leader), Err(Refusal::NotKept));
    assert_eq!(fleet.apply(wake("k", "t", AT_MS)), UNCHANGED);

    assert_eq!(fleet.apply(ring(AT_MS)), CHANGED);
    let rung = fleet.replica.view().alarm(key_named("k")).unwrap().unwrap();
    assert_eq!(rung.rung_index, Some(fleet.replica.index));
    assert!(fleet.is_due("k"));
    assert_eq!(fleet.connect("k", BOTH), Err(Refusal::Kept));
    assert_eq!(counts(&fleet), AlarmCounts { alarms: 1, rung: 1, ..AlarmCounts::default() });
    // The clock of the next leader may be ahead or behind.
    for command in [wake("k", "t", AT_MS), ring(LATER_MS), ring(1)] {
        assert_eq!(fleet.apply(command), UNCHANGED);
    }
    assert_eq!(fleet.replica.view().alarm(key_named("k")).unwrap(), Some(rung));
}

#[test]
fn an_alarm_at_the_time_0_rings_too() {
    let mut fleet = fleet();
    fleet.apply(wake("k", "t", 0));
    fleet.apply(ring(AT_MS));
    assert_eq!(alarm(&fleet, "k"), Some((0, true)));
}

#[test]
fn an_alarm_that_is_moved_or_deleted_keeps_its_key_no_longer() {
    let mut fleet = fleet();
    make_due(&mut fleet);
    assert_eq!(fleet.apply(wake("k", "t", LATER_MS)), CHANGED);
    assert_eq!(fleet.apply(ring(LATER_MS - 1)), UNCHANGED);
    assert_eq!((alarm(&fleet, "k"), rules(&fleet)), (Some((LATER_MS, false)), KeyRules::default()));

    assert_eq!(fleet.apply(ring(LATER_MS)), CHANGED);
    assert_eq!(fleet.apply(cancel("k", Some("tt"))), UNCHANGED);
    assert_eq!(fleet.apply(cancel("k", Some("t"))), CHANGED);
    assert_eq!(fleet.apply(cancel("k", None)), UNCHANGED);
    assert_eq!((counts(&fleet), rules(&fleet)), (AlarmCounts::default(), KeyRules::default()));
}

#[test]
fn only_the_holder_of_a_key_changes_its_alarm() {
    let mut fleet = fleet();
    let old = fleet.start("k", &[1]).unwrap();
    let token = fleet.backend(&old).token;
    assert_eq!(change(&mut fleet, &old, 1, Some(AT_MS)), CHANGED);
    let refused = Outcome::Refused(Refusal::NotHolder);
    for (drone_id, id, token) in
        [(2, old.as_str(), token), (1, old.as_str(), FencingToken(token.0 - 1)), (1, "unknown", token)]
    {
        assert_eq!(fleet.apply(by_holder(drone_id, id, token.0, 2, None)), refused);
    }
    fleet.silent = Some(1);
    fleet.advance(LEASE.expiry_ms);
    assert_eq!(change(&mut fleet, &old, 3, None), refused, "its key has expired");
    let new = fleet.start("k", &[2]).unwrap();
    assert_eq!(change(&mut fleet, &old, 4, Some(LATER_MS)), refused);
    assert_eq!(alarm(&fleet, "k"), Some((AT_MS, false)));
    assert_eq!(change(&mut fleet, &new, 1, None), CHANGED);

    let plain = fleet.connect("plain", &[2]).unwrap();
    assert_eq!(change(&mut fleet, &plain, 1, Some(AT_MS)), Outcome::Refused(Refusal::NoTemplateForAlarm));
}

#[test]
fn a_backend_changes_no_alarm_of_another_template() {
    let mut fleet = fleet();
    fleet.apply(wake("k", "tt", AT_MS));
    let id = fleet.start("k", BOTH).unwrap();
    assert_eq!(change(&mut fleet, &id, 1, None), UNCHANGED);
    assert_eq!(change(&mut fleet, &id, 2, Some(LATER_MS)), Outcome::Refused(Refusal::AlarmOfOtherTemplate));
    assert_eq!(alarm(&fleet, "k"), Some((AT_MS, false)));
}

#[test]
fn a_delayed_change_of_an_alarm_undoes_no_later_one() {
    let mut fleet = fleet();
    let id = fleet.start("k", BOTH).unwrap();
    for (sequence, asked_ms, stored_ms) in [
        // This deletes nothing, but it has overtaken the next change.
        (2, None, None),
        (1, Some(AT_MS), None),
        (4, Some(AT_MS), Some(AT_MS)),
        (3, None, Some(AT_MS)),
        (4, Some(LATER_MS), Some(AT_MS)),
        (6, None, None),
        (5, Some(LATER_MS), None),
    ] {
        assert!(matches!(change(&mut fleet, &id, sequence, asked_ms), Outcome::Updated(_)));
        assert_eq!(alarm(&fleet, "k").map(|(at_ms, _)| at_ms), stored_ms, "{sequence}");
    }
}

#[test]
fn an_alarm_is_done_only_when_a_backend_started_after_it_exits_with_0_unasked() {
    let mut fleet = fleet();
    let earlier = fleet.start("k", BOTH).unwrap();
    fleet.ready(&earlier);
    make_due(&mut fleet);
    assert!(!fleet.is_due("k"));
    fleet.exit(&earlier, 0);
    let interruptions: [fn(&mut Fleet, &str); 5] = [
        |fleet, id| fleet.exit(id, 1),
        |fleet, id| fleet.kill(id, TerminationReason::Swept),
        |fleet, id| fleet.stop(id),
        |fleet, id| fleet.lose(id),
        // The exit overtakes the order.
        |fleet, id| {
            let (kind, reason) = (TerminationKind::Soft, TerminationReason::External);
            fleet.apply(Command::Terminate { backend_id: id.to_owned(), kind, reason });
            fleet.exit(id, 0);
        },
    ];
    for (number, interrupt) in interruptions.into_iter().enumerate() {
        fleet.advance(BACK_OFF_MS_MAX);
        assert!(fleet.is_due("k"), "before interruption {number}");
        let id = lead(&mut fleet);
        interrupt(&mut fleet, &id);
        assert_eq!(alarm(&fleet, "k"), Some((AT_MS, true)), "after interruption {number}");
    }
    let id = lead(&mut fleet);
    fleet.exit(&id, 0);
    assert_eq!((counts(&fleet), rules(&fleet)), (AlarmCounts::default(), KeyRules::default()));
}

#[test]
fn an_exit_does_not_end_the_next_alarm() {
    for has_rung in [false, true] {
        let mut fleet = fleet();
        make_due(&mut fleet);
        let id = lead(&mut fleet);
        change(&mut fleet, &id, 1, Some(LATER_MS));
        fleet.apply(ring(if has_rung { LATER_MS } else { AT_MS }));
        fleet.exit(&id, 0);
        assert_eq!(alarm(&fleet, "k"), Some((LATER_MS, has_rung)));
        assert_eq!(fleet.is_due("k"), has_rung, "a finished job does not back off");
    }
}

#[test]
fn a_due_alarm_backs_off_as_a_kept_key_does() {
    let mut fleet = fleet();
    make_due(&mut fleet);
    for back_off_ms in [1, 2, 4].map(|times| times * BACK_OFF_MS_MIN) {
        let id = lead(&mut fleet);
        fleet.exit(&id, 1);
        fleet.advance(back_off_ms - 1);
        assert!(!fleet.is_due("k"), "{back_off_ms}");
        assert!(matches!(start_by(&mut fleet, "k", Starter::Leader), Err(Refusal::BacksOff { .. })));
        fleet.advance(1);
        assert!(fleet.is_due("k"), "{back_off_ms}");
    }
}

#[test]
fn a_backend_that_moves_its_alarm_to_now_and_crashes_backs_off() {
    for rings_first in [false, true] {
        let mut fleet = fleet();
        make_due(&mut fleet);
        let mut waited_ms = 0;
        for round in 1..=5 {
            let id = lead(&mut fleet);
            change(&mut fleet, &id, 1, Some(AT_MS + round));
            if rings_first {
                fleet.apply(ring(LATER_MS));
            }
            fleet.exit(&id, 1);
            fleet.apply(ring(LATER_MS));
            waited_ms = 0;
            while !fleet.is_due("k") {
                assert!(waited_ms < BACK_OFF_MS_MAX);
                fleet.advance(BACK_OFF_MS_MIN);
                waited_ms += BACK_OFF_MS_MIN;
            }
        }
        assert!(waited_ms >= 8 * BACK_OFF_MS_MIN, "{waited_ms} ms, rings first: {rings_first}");
    }
}

#[test]
fn a_due_alarm_is_the_cause_of_a_start_whoever_asks() {
    let mut fleet = fleet();
    let url =
        Starter::Url { user: None, issuer: None, issued_index: fleet.replica.index, expires_at_ms: u64::MAX };
    for (by, cause) in [
        (Starter::Connect { is_generated: false }, StartCause::Connect),
        (url, StartCause::KeyUrl),
        (Starter::Leader, StartCause::Keep),
    ] {
        for (at_ms, cause) in [(LATER_MS, cause), (AT_MS, StartCause::Alarm)] {
            let name = fleet.new_name();
            if by == Starter::Leader {
                fleet.apply(keep(&name, Some("t")));
            }
            fleet.apply(wake(&name, "t", at_ms));
            fleet.apply(ring(AT_MS));
            let id = start_by(&mut fleet, &name, by.clone()).unwrap();
            assert_eq!(fleet.backend(&id).start.unwrap().cause, cause, "{by:?}");
        }
    }
}

/// After this time, a backend's drone says that it has never had a connection.
fn idle_after(fleet: &mut Fleet, id: &str, ms: u64) -> Outcome {
    fleet.advance(ms);
    let items = vec![ActivityReport { backend_id: id.to_owned(), token: None, idle_ms: Some(fleet.now_ms) }];
    let drone_id = fleet.drone_of(id);
    let activity_id = i64::try_from(fleet.now_ms).unwrap();
    let incarnation = "i1".to_owned();
    fleet.apply(from_drone(FromDrone::Activity {
        drone_id: DroneId(drone_id),
        incarnation,
        activity_id,
        items,
    }))
}

#[test]
fn the_idle_limit_counts_from_the_end_of_a_due_alarm() {
    let mut fleet = fleet();
    make_due(&mut fleet);
    let id = lead(&mut fleet);
    assert_eq!(idle_after(&mut fleet, &id, 20_000), Outcome::Idle(vec![(id.clone(), 5_000)]));
    assert_eq!(change(&mut fleet, &id, 1, Some(LATER_MS)), CHANGED);
    assert_eq!(idle_after(&mut fleet, &id, 4_999), Outcome::Idle(vec![(id.clone(), 1)]));
    assert!(!fleet.backend(&id).is_ending());
    idle_after(&mut fleet, &id, 1);
    assert!(fleet.backend(&id).ends_as_idle, "an alarm that is waiting delays nothing");
}

#[test]
fn a_server_that_passes_over_an_unread_alarm_idles_out_and_leaves_it_to_a_successor() {
    let mut fleet = fleet();
    let id = fleet.start("k", BOTH).unwrap();
    fleet.ready(&id);
    make_due(&mut fleet);
    assert_eq!(idle_after(&mut fleet, &id, 20_000), Outcome::Idle(vec![(id.clone(), 5_000)]));
    change(&mut fleet, &id, 1, None);
    assert_eq!(idle_after(&mut fleet, &id, 4_999), Outcome::Idle(vec![(id.clone(), 1)]));
    idle_after(&mut fleet, &id, 1);
    assert!(fleet.backend(&id).ends_as_idle);
    fleet.kill(&id, TerminationReason::Swept);

    let next = lead(&mut fleet);
    assert_eq!(idle_after(&mut fleet, &next, 20_000), Outcome::Idle(vec![(next.clone(), 5_000)]));
    assert_eq!(change(&mut fleet, &next, 1, None), CHANGED);
    assert_eq!(alarm(&fleet, "k"), None);
}

#[test]
fn an_operators_keep_outlasts_an_alarm_and_unkeep_deletes_only_a_due_one() {
    for keeps_first in [false, true] {
        let mut fleet = fleet();
        if keeps_first {
            fleet.apply(keep("k", Some("t")));
        }
        make_due(&mut fleet);
        assert_eq!(fleet.apply(keep("k", Some("t"))), Outcome::Updated(!keeps_first));
        assert_eq!(fleet.apply(wake("k", "tt", AT_MS)), Outcome::Refused(Refusal::Kept));
        let id = lead(&mut fleet);
        fleet.exit(&id, 0);
        assert!(alarm(&fleet, "k").is_none() && rules(&fleet).operators_keep().is_some());

        make_due(&mut fleet);
        assert_eq!(fleet.apply(keep("k", None)), CHANGED);
        assert_eq!((alarm(&fleet, "k"), rules(&fleet)), (None, KeyRules::default()));
        fleet.apply(wake("k", "t", AT_MS));
        assert_eq!(fleet.apply(keep("k", None)), UNCHANGED);
        assert_eq!(fleet.apply(ring(AT_MS)), CHANGED);
        assert_eq!(fleet.apply(keep("k", None)), CHANGED);
        assert_eq!((alarm(&fleet, "k"), rules(&fleet)), (None, KeyRules::default()));
    }
}

#[test]
fn the_alarm_of_a_suspended_key_stays_due_until_starts_are_allowed() {
    let mut fleet = fleet();
    let allow = |allow| Command::SetAllowRenew { namespace: String::new(), name: "k".to_owned(), allow };
    fleet.apply(allow(false));
    make_due(&mut fleet);
    assert!(!fleet.is_due("k"));
    assert_eq!(start_by(&mut fleet, "k", Starter::Leader), Err(Refusal::Suspended));
    fleet.apply(allow(true));
    assert!(fleet.is_due("k"));
    fleet.apply(allow(false));
    fleet.apply(cancel("k", None));
    assert_eq!(rules(&fleet), KeyRules { is_suspended: true, ..KeyRules::default() });
}

#[test]
fn the_alarms_of_a_deleted_template_are_void_at_once_and_deleted_in_batches() {
    let mut fleet = fleet();
    make_due(&mut fleet);
    let old = fleet.start("held", BOTH).unwrap();
    for number in 0..ALARMS_PER_ENTRY_MAX {
        fleet.apply(wake(&number.to_string(), "t", LATER_MS));
    }
    assert_eq!(fleet.apply(Command::DeleteTemplate { name: "t".to_owned() }), CHANGED);
    let missing = Outcome::Refused(Refusal::NoSuchTemplate("t".to_owned()));
    assert_eq!(fleet.apply(wake("new", "t", LATER_MS)), missing);

    // Another template takes the name.
    fleet.apply(put("t", template()));
    assert_eq!((alarm(&fleet, "k"), alarm(&fleet, "0")), (None, None));
    assert_eq!(start_by(&mut fleet, "k", Starter::Leader), Err(Refusal::NotKept));
    assert_eq!(change(&mut fleet, &old, 1, Some(LATER_MS)), missing);
    assert_eq!(fleet.apply(wake("new", "t", LATER_MS)), CHANGED);
    for (alarms, next_at_ms) in [(2, Some(0)), (1, Some(LATER_MS))] {
        fleet.apply(ring(AT_MS));
        assert_eq!(counts(&fleet), AlarmCounts { alarms, rung: 0, next_at_ms, unsaved: 0 });
    }
    assert_eq!((alarm(&fleet, "new"), rules(&fleet)), (Some((LATER_MS, false)), KeyRules::default()));
}

#[test]
fn a_burst_of_alarms_rings_in_bounded_steps_and_delays_no_other_template() {
    let mut fleet = fleet();
    let burst = ALARMS_PER_ENTRY_MAX as u64 + 1;
    for number in 0..burst {
        fleet.apply(wake(&number.to_string(), "t", AT_MS + number));
    }
    fleet.apply(wake("other", "tt", LATER_MS));
    fleet.apply(ring(LATER_MS));
    let (alarms, share) = (burst + 1, ALARMS_PER_ENTRY_MAX as u64 / 2);
    assert_eq!(alarm(&fleet, "other"), Some((LATER_MS, true)));
    assert_eq!(
        counts(&fleet),
        AlarmCounts { alarms, rung: share + 1, next_at_ms: Some(AT_MS + share), unsaved: 0 }
    );
    fleet.apply(ring(LATER_MS));
    assert_eq!(counts(&fleet), AlarmCounts { alarms, rung: alarms, ..AlarmCounts::default() });
}

#[test]
fn alarms_need_format_level_3() {
    let mut fleet = Fleet::at_level(2);
    fleet.apply(put("t", template()));
    for command in [wake("k", "t", AT_MS), cancel("k", None), by_holder(1, "b1", 1, 1, None), ring(AT_MS)] {
        assert_eq!(fleet.apply(command), Outcome::Refused(Refusal::LevelTooLow));
    }
}

#[test]
fn reading_and_settling_an_alarm_need_format_level_4() {
    for command in [mark_read("k", 1), settle("k", None)] {
        assert_eq!(fleet_at(3).apply(command.clone()), Outcome::Refused(Refusal::LevelTooLow));
        assert_eq!(fleet_at(4).apply(command), UNCHANGED);
    }
}
