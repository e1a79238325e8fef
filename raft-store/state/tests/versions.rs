//! The history of a template, trials of new versions, and rollbacks.

use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{
    CONNECT, end_trial, keep, placed, put, roll_back, start, template, try_template,
};
use crate::common::{files, key};
use holdfast_state::backends::BACK_OFF_MS_MAX;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::FilesAction;
use holdfast_state::log::Command;
use holdfast_state::templates::VersionState::{Failed, OnTrial, Released, Withdrawn};
use holdfast_state::templates::{
    TEMPLATE_VERSIONS_MAX, Template, TemplateReads, Trial, VersionReads, VersionState,
};
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_types::files::FilesChange;
use holdfast_types::{DroneCondition, DroneId, TerminationReason};

const WATCH_MS: u64 = 20_000;

fn named(source: &str) -> Template {
    Template { source_json: source.to_owned(), ..template() }
}

impl Fleet {
    /// With the template `t`, whose version is returned too.
    fn with_template() -> (Self, u64) {
        let mut fleet = Self::formed();
        let version = fleet.store(put("t", named("old")));
        (fleet, version)
    }

    fn store(&mut self, command: Command) -> u64 {
        match self.apply(command) {
            Outcome::Stored { version, .. } => version,
            other => panic!("{other:?}"),
        }
    }

    fn try_on(&mut self, only: Option<&str>) -> u64 {
        self.store(try_template("t", named("new"), only.map(|name| key(name, "")), WATCH_MS))
    }

    fn trial(&self) -> Option<Trial> {
        self.replica.view().trial("t").unwrap()
    }

    fn current(&self) -> u64 {
        self.replica.view().template("t").unwrap().unwrap().version
    }

    fn history(&self) -> Vec<(u64, VersionState)> {
        let versions = self.replica.view().template_versions("t").unwrap();
        versions.into_iter().map(|(number, version)| (number, version.state)).collect()
    }

    /// Starts a key, and checks which version it gets.
    #[track_caller]
    fn start_as(&mut self, name: &str, version: u64) -> String {
        let id = self.start(name, BOTH).unwrap();
        assert_eq!(self.backend(&id).template_version(), Some(version));
        id
    }

    fn release(&mut self, version: u64) -> bool {
        self.apply(end_trial("t", version, true)) == Outcome::Updated(true)
    }
}

#[test]
fn the_last_ten_versions_are_kept_and_the_current_one_is_among_them() {
    let (mut fleet, _) = Fleet::with_template();
    let stored: Vec<u64> = (0..12).map(|_| fleet.store(put("t", template()))).collect();
    let newest = stored.iter().rev().take(TEMPLATE_VERSIONS_MAX).map(|number| (*number, Released));
    assert_eq!(fleet.history(), newest.collect::<Vec<_>>());
    let tried: Vec<u64> = (0..12).map(|_| fleet.try_on(None)).collect();
    let history = fleet.history();
    assert_eq!(history.len(), TEMPLATE_VERSIONS_MAX);
    assert_eq!(history[..2], [(tried[11], OnTrial), (tried[10], Withdrawn)]);
    assert_eq!(history[TEMPLATE_VERSIONS_MAX - 2..], [(stored[11], Released), (stored[10], Released)]);
}

#[test]
fn the_history_begins_with_the_version_that_was_current_at_level_2() {
    let mut fleet = Fleet::at_level(2);
    fleet.store(put("t", named("forgotten")));
    let old = fleet.store(put("t", named("old")));
    fleet.apply(Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members: Vec::new() });
    assert_eq!(fleet.history(), [(old, Released)]);
    let new = fleet.store(put("t", named("new")));
    assert_eq!(fleet.history(), [(new, Released), (old, Released)]);
    fleet.store(roll_back("t", new, old, None));
    assert_eq!(fleet.replica.view().template("t").unwrap().unwrap().template, named("old"));
}

#[test]
fn only_the_key_of_a_trial_gets_the_version_until_it_has_been_ready_for_long_enough() {
    let (mut fleet, old) = Fleet::with_template();
    let new = fleet.try_on(Some("k"));
    fleet.start_as("before", old);
    assert!(!fleet.release(new));
    let id = fleet.start_as("k", new);
    fleet.advance(WATCH_MS);
    assert!(!fleet.release(new), "it is not ready");
    fleet.ready(&id);
    fleet.advance(WATCH_MS - 1);
    assert!(!fleet.release(new));
    fleet.start_as("meanwhile", old);
    fleet.advance(1);
    assert!(!fleet.release(old) && fleet.release(new) && !fleet.release(new));
    assert_eq!((fleet.trial(), fleet.history()), (None, vec![(new, Released), (old, Released)]));
    fleet.start_as("after", new);
}

#[test]
fn a_version_does_not_pass_on_a_silent_drone() {
    let (mut fleet, _) = Fleet::with_template();
    let new = fleet.try_on(None);
    let id = fleet.start_as("k", new);
    fleet.ready(&id);
    fleet.silent = Some(fleet.drone_of(&id));
    fleet.advance(2 * WATCH_MS);
    assert!(!fleet.release(new));
}

#[test]
fn a_version_fails_after_two_failures_and_its_key_gets_the_current_one_again() {
    for kept_by in [None, Some("t")] {
        let (mut fleet, old) = Fleet::with_template();
        fleet.apply(keep("k", kept_by));
        let new = fleet.try_on(Some("k"));
        let ids = [1, 2].map(|drone| {
            let id = fleet.start_as("k", new);
            assert_eq!(fleet.drone_of(&id), drone);
            fleet.exit(&id, 3);
            if kept_by.is_some() {
                assert!(!fleet.is_due("k"));
                fleet.advance(2_000);
                assert!(fleet.is_due("k"));
            }
            id
        });
        let failed = Failed { backend_id: ids.last().cloned(), cause: "exit code 3".to_owned() };
        assert_eq!((fleet.trial(), fleet.history()), (None, vec![(new, failed), (old, Released)]));
        let id = fleet.start_as("k", old);
        fleet.ready(&id);
        assert!(BOTH.iter().all(|id| fleet.drone(*id).scheduling().demotions.is_empty()));
    }
}

#[test]
fn a_failure_on_one_drone_is_not_blamed_on_a_version_that_works_on_another() {
    let (mut fleet, _) = Fleet::with_template();
    let new = fleet.try_on(Some("k"));
    let failed = fleet.start_as("k", new);
    fleet.exit(&failed, 127);
    let id = fleet.start_as("k", new);
    fleet.ready(&id);
    fleet.advance(WATCH_MS);
    assert!(fleet.release(new));
    assert_eq!(fleet.drone(fleet.drone_of(&failed)).scheduling().demotions.len(), 1);
}

#[test]
fn failures_on_a_drone_that_reports_a_problem_are_not_blamed_on_the_version() {
    let (mut fleet, _) = Fleet::with_template();
    fleet.set_condition(1, DroneCondition { problem: Some("full".to_owned()), ..DroneCondition::default() });
    let new = fleet.try_on(Some("k"));
    for _ in 0..6 {
        fleet.advance(BACK_OFF_MS_MAX);
        let id = fleet.start("k", &[1]).unwrap();
        fleet.kill(&id, TerminationReason::InternalError);
    }
    assert_eq!(fleet.trial().map(|trial| (trial.version, trial.strikes)), Some((new, 0)));
    assert!(matches!(fleet.start("k", &[1]), Err(Refusal::BacksOff { failed_starts: 6, .. })));
}

#[test]
fn a_start_on_a_drone_that_cannot_use_the_store_is_blamed_on_the_version_only_if_it_got_its_files() {
    for gets_files in [false, true] {
        let (mut fleet, _) = Fleet::with_template();
        fleet.set_condition(1, files::condition(files::STORE, Some("unreachable")));
        fleet.apply(files::command(files::STORE, 1, FilesAction::Own { awaited: Vec::new() }));
        let with_files = Template { launch: files::executable("resume"), ..named("new") };
        fleet.store(try_template("t", with_files, Some(key("k", "")), WATCH_MS));
        let id = fleet.start("k", &[1]).unwrap();
        if gets_files {
            let change =
                FilesChange::Open { token: fleet.backend(&id).token.0, head: None, continues: false };
            let open =
                FilesAction::Change { key: key("k", ""), drone: Some((DroneId(1), "d1".to_owned())), change };
            fleet.apply(files::command(files::STORE, 1, open));
        }
        fleet.kill(&id, TerminationReason::InternalError);
        assert_eq!(fleet.trial().unwrap().strikes > 0, gets_files);
    }
}

#[test]
fn a_key_that_was_failing_is_not_blamed_and_alternates_and_still_backs_off() {
    for kept_by in [None, Some("t")] {
        let (mut fleet, old) = Fleet::with_template();
        fleet.apply(keep("k", kept_by));
        let id = fleet.start_as("k", old);
        fleet.exit(&id, 1);
        let new = fleet.try_on(Some("k"));
        for version in [new, old, new, old, new, old] {
            fleet.advance(BACK_OFF_MS_MAX);
            let id = fleet.start_as("k", version);
            fleet.exit(&id, 1);
            assert!(matches!(fleet.start("k", BOTH), Err(Refusal::BacksOff { .. })), "{kept_by:?}");
        }
        assert_eq!(fleet.trial().unwrap().strikes, 0);
        fleet.advance(BACK_OFF_MS_MAX);
        let cured = fleet.start_as("k", new);
        fleet.ready(&cured);
        fleet.advance(WATCH_MS);
        assert!(fleet.release(new));
    }
}

#[test]
fn an_open_trial_goes_to_one_start_at_a_time_that_was_placed_for_it() {
    let (mut fleet, old) = Fleet::with_template();
    let replaced = fleet.try_on(None);
    let new = fleet.try_on(None);
    for (name, asked) in [("unaware", None), ("stale", Some(replaced))] {
        let id = fleet.acquired(placed(start(key(name, ""), "t", CONNECT, name, BOTH), 0, asked)).unwrap();
        assert_eq!(fleet.backend(&id).template_version(), Some(old));
    }
    assert_eq!(fleet.start("refused", &[]), Err(Refusal::NoDrone));
    let first = fleet.start_as("first", new);
    fleet.start_as("second", old);
    fleet.stop(&first);
    fleet.start_as("third", new);
}

#[test]
fn a_backend_that_is_interrupted_neither_passes_nor_fails_its_trial() {
    let declare_lost: fn(&mut Fleet, &str) = |fleet, id| {
        let cluster = "c".to_owned();
        let drone = fleet.backend(id).drone.name;
        fleet.apply(Command::DeclareDroneLost { cluster, drone, incarnation: "i1".to_owned() });
    };
    for interrupt in [declare_lost, Fleet::stop, Fleet::lose] {
        let (mut fleet, _) = Fleet::with_template();
        // This is over before the key of a silent drone expires.
        let brief = Template { lifetime_limit_seconds: Some(5), ..template() };
        let new = fleet.store(try_template("t", brief, None, WATCH_MS));
        let before = fleet.trial();
        let id = fleet.start_as("k", new);
        fleet.ready(&id);
        interrupt(&mut fleet, &id);
        assert_eq!(fleet.trial(), before);
    }
}

#[test]
fn a_backend_that_reaches_its_lifetime_passes() {
    let (mut fleet, _) = Fleet::with_template();
    let brief = Template { lifetime_limit_seconds: Some(5), ..template() };
    let new = fleet.store(try_template("t", brief, None, WATCH_MS));
    let id = fleet.start_as("k", new);
    fleet.ready(&id);
    fleet.advance(5_000);
    fleet.apply(Command::EnforceTimeLimits);
    fleet.kill(&id, TerminationReason::Swept);
    assert_eq!(fleet.current(), new);
}

#[test]
fn an_idle_limit_does_not_end_a_backend_before_its_trial() {
    let (mut fleet, _) = Fleet::with_template();
    let sleepy = Template { max_idle_seconds: Some(1), ..template() };
    let new = fleet.store(try_template("t", sleepy, None, WATCH_MS));
    let tried = fleet.start_as("k", new);
    assert!(u64::from(fleet.backend(&tried).limits.max_idle_seconds.unwrap()) * 1000 > WATCH_MS);
    fleet.ready(&tried);
    fleet.advance(WATCH_MS);
    assert!(fleet.release(new));
    let later = fleet.start_as("later", new);
    assert_eq!(fleet.backend(&later).limits.max_idle_seconds, Some(1));
}

#[test]
fn a_clean_exit_passes_unless_the_key_is_kept() {
    for (kept_by, passes) in [(None, true), (Some("t"), false)] {
        let (mut fleet, _) = Fleet::with_template();
        fleet.apply(keep("k", kept_by));
        let new = fleet.try_on(None);
        let id = fleet.start_as("k", new);
        fleet.ready(&id);
        fleet.exit(&id, 0);
        assert_eq!(fleet.current() == new, passes);
        assert_eq!(fleet.trial().is_some_and(|trial| trial.strikes > 0), !passes);
    }
}

#[test]
fn a_withdrawal_or_a_put_ends_a_trial_and_its_backend_decides_nothing_more() {
    for puts in [false, true] {
        let (mut fleet, _) = Fleet::with_template();
        fleet.apply(keep("k", Some("t")));
        let new = fleet.try_on(None);
        let id = fleet.start_as("k", new);
        fleet.apply(if puts { put("t", named("newer")) } else { end_trial("t", new, false) });
        assert_eq!(fleet.apply(end_trial("t", new, false)), Outcome::Updated(false));
        let history = fleet.history();
        assert!(history.contains(&(new, Withdrawn)));
        fleet.exit(&id, 1);
        assert_eq!((fleet.trial(), fleet.history()), (None, history));
        fleet.advance(BACK_OFF_MS_MAX);
        assert!(fleet.is_due("k"));
        let current = fleet.current();
        fleet.start_as("k", current);
    }
}

#[test]
fn a_deleted_template_leaves_neither_history_nor_trial() {
    let (mut fleet, _) = Fleet::with_template();
    let new = fleet.try_on(None);
    let id = fleet.start_as("k", new);
    assert_eq!(fleet.apply(Command::DeleteTemplate { name: "t".to_owned() }), Outcome::Updated(true));
    assert_eq!((fleet.trial(), fleet.history()), (None, Vec::new()));
    let missing = Outcome::Refused(Refusal::NoSuchTemplate("t".to_owned()));
    assert_eq!(fleet.apply(try_template("t", template(), None, 0)), missing);
    assert_eq!(fleet.apply(roll_back("t", new, new, None)), missing);
    let again = fleet.store(put("t", template()));
    fleet.ready(&id);
    fleet.exit(&id, 0);
    assert_eq!(fleet.history(), [(again, Released)]);
}

#[test]
fn a_rollback_stores_an_earlier_version_again_unless_the_template_has_changed() {
    let (mut fleet, old) = Fleet::with_template();
    let broken = fleet.store(put("t", named("broken")));
    assert_eq!(fleet.apply(roll_back("t", broken, 0, None)), Outcome::Refused(Refusal::NoSuchVersion(0)));
    let command = roll_back("t", broken, old, Some("500"));
    let back = fleet.store(command.clone());
    assert_eq!(fleet.apply(command), Outcome::Refused(Refusal::VersionChanged(back)));
    let failed = Failed { backend_id: None, cause: "500".to_owned() };
    assert_eq!(fleet.history(), [(back, Released), (broken, failed), (old, Released)]);
    assert_eq!(fleet.replica.view().template("t").unwrap().unwrap().template, named("old"));
}

#[test]
fn a_clean_exit_passes_no_trial_of_a_template_that_has_kept_keys() {
    let (mut fleet, old) = Fleet::with_template();
    fleet.apply(keep("kept", Some("t")));
    let new = fleet.try_on(Some("job"));
    let id = fleet.start_as("job", new);
    fleet.ready(&id);
    fleet.exit(&id, 0);
    assert_eq!((fleet.current(), fleet.trial().map(|trial| trial.version)), (old, Some(new)));
}

#[test]
fn one_sick_key_does_not_fail_an_open_trial() {
    let (mut fleet, old) = Fleet::with_template();
    let new = fleet.try_on(None);
    for version in [new, old, new, old] {
        let id = fleet.start_as("sick", version);
        fleet.exit(&id, 1);
        fleet.advance(BACK_OFF_MS_MAX);
    }
    assert_eq!(fleet.history()[0], (new, OnTrial));
}

#[test]
fn a_kept_key_backs_off_neither_for_its_trial_nor_after_its_drone_has_shut_down() {
    let (mut fleet, old) = Fleet::with_template();
    fleet.apply(keep("k", Some("t")));
    let id = fleet.start_as("k", old);
    fleet.kill(&id, TerminationReason::Swept);
    assert!(fleet.is_due("k"));
    let id = fleet.start_as("k", old);
    fleet.exit(&id, 1);
    assert!(!fleet.is_due("k"));
    fleet.try_on(Some("k"));
    assert!(fleet.is_due("k"));
}
