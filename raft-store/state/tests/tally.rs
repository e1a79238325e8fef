//! What metrics count of the entries.

use crate::common::{LEASE, Replica, acquire, form, heartbeat, key, plain, register, renew, spawn, stamp};
use holdfast_keys::Tally;
use holdfast_state::log::Command;

#[test]
fn late_renewals_and_expired_keys_are_counted() {
    let mut replica = Replica::default();
    let beat = || Command::Heartbeats(vec![heartbeat(1, "s1", 500_000)]);
    let connect = |id: &str| acquire(key("k", ""), Some(spawn(id, &[1])));
    for (at_ms, command, late_renewals, expired_keys) in [
        (0, form(LEASE, 1000), 0, 0),
        (0, register("d1", "i1", "s1", true), 0, 0),
        (0, beat(), 0, 0),
        (0, connect("b1"), 0, 0),
        // Half of the time between `renew` and `soft_terminate`, and more.
        (35_000, renew(1, "b1", None), 0, 0),
        (70_001, renew(1, "b1", None), 1, 0),
        (130_000, beat(), 0, 0),
        (130_001, connect("b2"), 0, 1),
    ] {
        let tally = replica.apply(1, stamp(at_ms), &plain(command)).0.tally;
        assert_eq!(tally, Tally { expired_keys, late_renewals }, "at {at_ms} ms");
    }
}
