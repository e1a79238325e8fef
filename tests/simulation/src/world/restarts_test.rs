//! openraft lets a restarted follower refuse its vote for a whole lease, four election timeouts here. No election may wait for that.

use super::{MS, SECOND, World};
use crate::options::Options;
use crate::runtime;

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
fn a_new_leader_commits_in_time(followers: usize, restarts_leader: bool) {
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

#[test]
fn a_leader_that_dies_just_after_a_restart_of_followers_is_replaced_within_a_lease() {
    a_new_leader_commits_in_time(1, false);
    a_new_leader_commits_in_time(usize::MAX, false);
}

#[test]
fn a_cluster_whose_members_all_restart_elects_a_leader_within_a_lease() {
    a_new_leader_commits_in_time(usize::MAX, true);
}
