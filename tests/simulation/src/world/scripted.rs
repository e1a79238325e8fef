//! Runs that drive a world step by step, and panic if it goes wrong. The tests call them.

#![allow(clippy::unwrap_used, reason = "a run that panics has found something")]

use super::sessions::Session;
use super::{MS, SECOND, World};
use crate::options::Options;
use crate::raft::Owner;
use crate::runtime;
use holdfast_types::DroneId;

/// How long the cluster may be without a leader, in percent of the election timeout. A member takes part in elections 180 % after
/// its start, or after its leader's last pulse. On the fastest clock a lease lasts 381 %.
const ALLOWED_PERCENT: u64 = 350;

/// Lets time pass without random faults.
fn pass(world: &mut World, time_ns: u64) {
    world.has_faults = true;
    world.after(time_ns, |world| world.has_faults = false);
    world.run().unwrap();
}

/// The leader's host, and the term of the last entry that it has applied.
fn leader_and_term(world: &World) -> Option<(usize, u64)> {
    let leader = world.leading_host()?;
    Some((leader, world.hosts[leader].controller()?.state.applied()?.leader_id.term))
}

/// Restarts up to `followers` followers, and kills the leader at the same moment.
///
/// openraft lets a restarted follower refuse its vote for a whole lease, four election timeouts here. No
/// election may wait for that.
pub fn a_new_leader_commits_in_time(followers: usize, restarts_leader: bool) {
    for seed in 0..10 {
        let mut world = World::new(Options { minutes: 0, has_templates: false, ..Options::new(seed) });
        pass(&mut world, 30 * SECOND);
        let (leader, term) = leader_and_term(&world).unwrap();
        for host in (0..world.hosts.len()).filter(|host| *host != leader).take(followers) {
            world.kill_host(host);
            world.start_host(host, None);
        }
        world.kill_host(leader);
        if restarts_leader {
            world.start_host(leader, None);
        }
        let allowed_ns = world.election_timeout_ms * MS * ALLOWED_PERCENT / 100;
        pass(&mut world, allowed_ns);
        let has_committed = leader_and_term(&world).is_some_and(|(_, now)| now > term);
        assert!(has_committed, "seed {seed}: {:#?}", world.describe());
        drop(world);
        runtime::reset(0);
    }
}

/// Ends a session while a message to its drone is in flight.
pub fn a_session_ends_in_order() {
    let mut world = World::new(Options::new(0));
    let answered_ns = world.now_ns() + 900 * MS;
    let owner = Owner { host: 0, start: 0, member: 1 };
    let session = Session::new("se-0".to_owned(), owner, (0, 0), DroneId(1), (0, answered_ns));
    let number = world.number();
    world.sessions.insert(number, session);
    let until_answered = |world: &World| world.events.range(..=(answered_ns, u64::MAX)).count();
    let count = world.events.len();
    let earlier = until_answered(&world);
    world.end_session(number, false);
    assert_eq!((world.events.len(), until_answered(&world)), (count + 1, earlier));
}
