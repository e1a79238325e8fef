//! A key's variables and host names, and the deletion of a key.

use crate::common::alarms::wake;
use crate::common::fleet::{BOTH, Fleet};
use crate::common::templates::{keep, put, template};
use crate::common::{files, key, key_named};
use holdfast_state::access::RevocationReads;
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::Launch;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::files::FilesAction;
use holdfast_state::hosts::{HostReads, HostRecord};
use holdfast_state::kept::{KeptReads, KeyRules};
use holdfast_state::key_settings::{
    KEY_ENV_BYTES_MAX, KEY_HOSTS_MAX, KEY_VARIABLES_MAX, KeySettings, KeySettingsCommand, SettingsReads,
};
use holdfast_state::log::Command;
use holdfast_state::templates::Template;
use holdfast_tables::{ReadState, Table};
use holdfast_types::run_options::RunOptions;
use holdfast_types::{TerminationKind, TerminationReason};
use serde_json::json;

const CHANGED: Outcome = Outcome::Updated(true);
const UNCHANGED: Outcome = Outcome::Updated(false);

/// Its template `t` lists the variable `PLAN`.
fn fleet() -> Fleet {
    let mut fleet = Fleet::formed();
    let launch = Launch::new(json!({"image": "i"}), RunOptions::default());
    fleet.apply(put("t", Template { launch, key_env: vec!["PLAN".to_owned()], ..template() }));
    fleet
}

fn command(command: KeySettingsCommand) -> Command {
    Command::KeySettings(Box::new(command))
}

fn change_env(name: &str, changes: &[(&str, Option<&str>)]) -> Command {
    let changes = changes.iter().map(|&(name, value)| (name.to_owned(), value.map(str::to_owned))).collect();
    command(KeySettingsCommand::ChangeEnv { namespace: String::new(), name: name.to_owned(), changes })
}

fn host_record(name: &str, template: &str, is_public: bool) -> HostRecord {
    HostRecord { key: key(name, ""), template: template.to_owned(), is_public }
}

fn add_host(host: &str, record: HostRecord) -> Command {
    command(KeySettingsCommand::AddHost { host: host.to_owned(), record })
}

fn remove_host(host: &str, name: &str) -> Command {
    let host = host.to_owned();
    command(KeySettingsCommand::RemoveHost { host, namespace: String::new(), name: name.to_owned() })
}

fn delete(name: &str, is_last: bool) -> Command {
    command(KeySettingsCommand::Delete { namespace: String::new(), name: name.to_owned(), is_last })
}

fn settings(fleet: &Fleet, name: &str) -> KeySettings {
    fleet.replica.view().key_settings(key_named(name)).unwrap()
}

fn values(fleet: &Fleet, table: Table) -> Vec<Vec<u8>> {
    let rows = fleet.replica.state.scan(table, &[], None, usize::MAX).unwrap();
    rows.into_iter().map(|(_, value)| value).collect()
}

/// What the namespace uses, and what all do.
fn quota_bytes(fleet: &Fleet) -> Vec<u64> {
    let sums = values(fleet, Table::SettingsBytes).into_iter();
    sums.map(|sum| u64::from_be_bytes(sum.try_into().unwrap())).collect()
}

#[track_caller]
fn assert_too_much(outcome: Outcome, limit: &str) {
    let Outcome::Refused(Refusal::TooMuchForKey(what)) = outcome else { panic!("{outcome:?}") };
    assert!(what.starts_with(limit), "{what}");
}

#[test]
fn variables_stay_within_their_limits_and_return_their_quota() {
    let mut fleet = fleet();
    let longest = "v".repeat(KEY_ENV_BYTES_MAX - 1);
    assert_eq!(fleet.apply(change_env("k", &[("A", Some(longest.as_str()))])), CHANGED);
    assert_eq!(fleet.apply(change_env("k", &[("A", Some(longest.as_str())), ("B", None)])), UNCHANGED);
    assert_too_much(fleet.apply(change_env("k", &[("B", Some(""))])), "16384 bytes");
    // A row counts as 256 bytes, and its key as two.
    assert_eq!(quota_bytes(&fleet), [16_384 + 258; 2]);
    assert_eq!(fleet.apply(change_env("k", &[("A", None), ("B", Some("1"))])), CHANGED);
    assert_eq!(quota_bytes(&fleet), [2 + 258; 2]);

    let names: Vec<_> = (0..KEY_VARIABLES_MAX).map(|number| format!("V{number}")).collect();
    let with =
        |value: Option<&'static str>| -> Vec<_> { names.iter().map(|it| (it.as_str(), value)).collect() };
    assert_too_much(fleet.apply(change_env("k", &with(Some("")))), "64 variables");
    assert_eq!(Vec::from_iter(settings(&fleet, "k").env), [("B".to_owned(), "1".to_owned())]);
    assert_eq!(fleet.apply(change_env("other", &with(Some("")))), CHANGED);
    assert_eq!(fleet.apply(change_env("other", &with(None))), CHANGED);
    assert_eq!(quota_bytes(&fleet), [2 + 258; 2]);
    assert_eq!(fleet.apply(change_env("k", &[("B", None)])), CHANGED);
    assert!(quota_bytes(&fleet).is_empty() && values(&fleet, Table::KeySettings).is_empty());
}

#[test]
fn only_the_variables_that_the_template_lists_reach_the_spawn() {
    let mut fleet = fleet();
    fleet.apply(change_env("k", &[("PLAN", Some("listed-value")), ("LD_PRELOAD", Some("other-value"))]));
    fleet.apply(change_env("neighbour", &[("PLAN", Some("foreign-value"))]));
    fleet.start("k", BOTH).unwrap();
    let spawn = values(&fleet, Table::Actions).concat().escape_ascii().to_string();
    let found = ["listed-value", "other-value", "foreign-value"].map(|value| spawn.contains(value));
    assert_eq!(found, [true, false, false], "{spawn}");
}

#[test]
fn settings_and_deletions_need_level_4() {
    let mut fleet = Fleet::at_level(3);
    fleet.apply(put("t", template()));
    for command in [
        change_env("k", &[("A", Some("1"))]),
        add_host("a.example", host_record("k", "t", true)),
        remove_host("a.example", "k"),
        delete("k", false),
    ] {
        assert_eq!(fleet.apply(command), Outcome::Refused(Refusal::LevelTooLow));
    }
}

#[test]
fn a_host_name_belongs_to_one_key_until_that_key_gives_it_up() {
    const HOST: &str = "a.example";
    let mut fleet = fleet();
    let unknown = Outcome::Refused(Refusal::NoSuchTemplate("typo".to_owned()));
    assert_eq!(fleet.apply(add_host(HOST, host_record("k", "typo", false))), unknown);
    assert_eq!(fleet.apply(add_host(HOST, host_record("k", "t", false))), CHANGED);
    assert_eq!(fleet.apply(add_host(HOST, host_record("k", "t", false))), UNCHANGED);
    assert_eq!(fleet.apply(add_host(HOST, host_record("k", "t", true))), CHANGED);

    let mut namesake = host_record("k", "t", false);
    namesake.key.namespace = "other".to_owned();
    for rival in [host_record("rival", "t", false), namesake] {
        assert_eq!(fleet.apply(add_host(HOST, rival)), Outcome::Refused(Refusal::HostTaken(HOST.to_owned())));
    }
    assert_eq!(fleet.apply(remove_host(HOST, "rival")), UNCHANGED);
    assert_eq!(fleet.replica.view().host(HOST).unwrap(), Some(host_record("k", "t", true)));
    assert_eq!(fleet.apply(remove_host(HOST, "k")), CHANGED);
    assert!(values(&fleet, Table::Hosts).is_empty() && quota_bytes(&fleet).is_empty());

    for number in 0..KEY_HOSTS_MAX {
        assert_eq!(
            fleet.apply(add_host(&format!("{number}.example"), host_record("k", "t", false))),
            CHANGED
        );
    }
    assert_too_much(fleet.apply(add_host(HOST, host_record("k", "t", false))), "16 host names");
    assert_eq!(fleet.apply(add_host(HOST, host_record("rival", "t", false))), CHANGED);
}

#[test]
fn a_deletion_removes_all_that_starts_a_key_and_suspends_it_until_the_last_step() {
    let mut fleet = fleet();
    for name in ["k", "neighbour"] {
        fleet.apply(change_env(name, &[("PLAN", Some("pro"))]));
        fleet.apply(add_host(&format!("{name}.example"), host_record(name, "t", true)));
    }
    let neighbour = settings(&fleet, "neighbour");
    let backend = fleet.start("k", BOTH).unwrap();
    fleet.ready(&backend);
    fleet.apply(keep("k", Some("t")));
    fleet.apply(wake("k", "t", 9_000_000));
    let issued_index = fleet.replica.index;
    let has_starts = |fleet: &Fleet| {
        let view = fleet.replica.view();
        [
            view.key_rules(key_named("k")).unwrap().keep.is_some(),
            view.alarm(key_named("k")).unwrap().is_some(),
            view.host("k.example").unwrap().is_some(),
            !view.is_revoked(&key("k", ""), Some("ann"), None, issued_index).unwrap(),
        ]
    };
    assert_eq!(has_starts(&fleet), [true; 4]);

    for _ in 0..2 {
        assert_eq!(fleet.apply(delete("k", false)), CHANGED);
        assert_eq!(has_starts(&fleet), [false; 4]);
        assert!(fleet.replica.view().key_rules(key_named("k")).unwrap().is_suspended);
    }
    assert_eq!(settings(&fleet, "k"), KeySettings::default());
    let asked = fleet.backend(&backend).termination_asked;
    assert_eq!(asked, Some((TerminationKind::Hard, TerminationReason::External)));

    // An alarm that is set between the steps goes too.
    fleet.apply(wake("k", "t", 9_000_000));
    assert_eq!(has_starts(&fleet), [false, true, false, false]);
    fleet.kill(&backend, TerminationReason::External);
    assert_eq!(fleet.apply(delete("k", true)), CHANGED);
    assert_eq!(has_starts(&fleet), [false; 4]);
    assert_eq!(fleet.replica.view().key_rules(key_named("k")).unwrap(), KeyRules::default());
    assert_eq!(fleet.replica.view().known_keys(&[], None, 10).unwrap(), [key("neighbour", "")]);
    assert_eq!(settings(&fleet, "neighbour"), neighbour);
}

#[test]
fn a_key_that_a_program_holds_is_not_deleted() {
    let mut fleet = fleet();
    fleet.apply(change_env("k", &[("PLAN", Some("pro"))]));
    fleet.apply(files::command(files::STORE, 1, FilesAction::Own { awaited: Vec::new() }));
    let locked = fleet.apply(files::command(files::STORE, 1, FilesAction::Reserve { key: key("k", "") }));
    assert!(matches!(locked, Outcome::Locked { .. }), "{locked:?}");
    for is_last in [false, true] {
        let held = Refusal::Held { holder: "holdfast files".to_owned() };
        assert_eq!(fleet.apply(delete("k", is_last)), Outcome::Refused(held));
    }
    assert_eq!(settings(&fleet, "k").env["PLAN"], "pro");
    assert!(!fleet.replica.view().key_rules(key_named("k")).unwrap().is_suspended);
}
