//! What the models of leases and rounds leave out of their states makes no difference.

use holdfast_model::leases::{Limits, reductions};

#[test]
fn a_lost_disk_allows_nothing_that_a_leader_change_does_not() {
    reductions::compare_without_lost_disks();
}

#[test]
fn states_are_shifted_and_renumbered_without_a_difference() {
    reductions::compare_with_plain_runs(Limits::calm());
}

#[test]
fn so_are_states_with_own_timelines() {
    reductions::compare_with_plain_runs(Limits {
        ttls_ms: [Some(21_000), None, Some(42_000)],
        ..Limits::calm()
    });
}

#[test]
fn heartbeats_decide_nothing_once_the_last_spawn_has_arrived() {
    reductions::compare_without_heartbeats();
}

#[test]
fn equal_states_have_equal_successors() {
    reductions::compare_equal_states_of_rounds();
}
