//! A capture without a stop has the files of one instant.

use crate::run;
use holdfast_model::capture;

#[test]
fn a_capture_without_a_stop_is_of_one_instant_and_needs_each_rule() {
    run(capture::scenarios(), "", 5_000_000);
}
