//! A backend starts with the files that the previous one left and with every acknowledged write, within small bounds, and each
//! rule is needed. `make test-model` explores larger bounds.

use crate::run;
use holdfast_model::files::scenarios;

/// No run of these tests may need more states.
const STATES: usize = 5_000_000;
/// This variant has a test of its own, since it takes as long as all others.
const SLOWEST: &str = "heals an old record";
const OLD_BACKUP: &str = "saves: old backup";

#[test]
fn files_survive_lost_late_and_duplicated_messages() {
    run(scenarios::quick(), "messages", STATES);
}

#[test]
fn a_reboot_loses_only_what_was_neither_synced_nor_saved() {
    run(scenarios::quick(), "reboots", STATES);
}

#[test]
fn a_backend_that_only_reads_needs_no_save() {
    run(scenarios::quick(), "readers", STATES);
}

#[test]
fn a_lost_disk_is_a_recorded_loss() {
    run(scenarios::quick(), "disks", STATES);
}

#[test]
fn a_home_that_is_silent_or_cannot_save_is_given_up_only_as_configured() {
    run(scenarios::quick(), "homes", STATES);
    run(scenarios::quick(), "save problems", STATES);
}

#[test]
fn a_damaged_head_is_never_used() {
    run(scenarios::quick(), "damage", STATES);
}

#[test]
fn an_operators_save_outdates_every_copy() {
    run(scenarios::quick(), "files: replace", STATES);
}

#[test]
fn the_head_and_its_history_are_never_collected() {
    run(scenarios::quick(), "collect", STATES);
}

#[test]
fn a_backup_of_the_controllers_does_not_turn_files_back() {
    run(scenarios::quick(), "take-over", STATES);
}

#[test]
fn an_acknowledged_write_survives_a_failing_saver_a_power_loss_and_a_lost_home() {
    let mut quick = scenarios::quick();
    quick.retain(|scenario| !scenario.name.contains(OLD_BACKUP));
    run(quick, "saves:", STATES);
}

#[test]
fn an_acknowledged_write_survives_a_restore_of_the_controllers() {
    run(scenarios::quick(), OLD_BACKUP, STATES);
}

#[test]
fn every_broken_rule_violates_its_property() {
    let mut variants = scenarios::variants();
    variants.retain(|scenario| !scenario.name.contains(SLOWEST));
    run(variants, "", STATES);
}

#[test]
fn healing_a_record_from_a_backup_turns_files_back() {
    run(scenarios::variants(), SLOWEST, STATES);
}
