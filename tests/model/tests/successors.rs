//! A cluster stops for a restore only if it had no leader when that was made. Otherwise the restore stops.

use crate::run;
use holdfast_model::successors;

#[test]
fn only_a_restore_during_an_outage_stops_a_cluster_and_each_rule_is_needed() {
    run(successors::scenarios(), "", 5_000_000);
}
