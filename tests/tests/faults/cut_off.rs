//! Drones that are cut off, and leaders that are gone.

use super::arena::{Arena, CALM};
use holdfast_tests::harness::{Cluster, LONG, boot_ms, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_backend_outlives_its_deadline_when_its_drone_is_cut_off() {
    let mut arena = Arena::start(3).await;

    for silent in [false, true] {
        let held = arena.settle().await.remove(0);
        let at = boot_ms();
        let links = &arena.cluster.links[held.drone];
        if silent {
            links.silence()
        } else {
            links.cut()
        }
        let deadline = arena.hard_deadline(&held).await;
        assert!(deadline.is_some(), "a key outlives the cut");
        let fault = if silent { "drone hears only silence" } else { "drone gets its connections refused" };
        arena.taken_over(fault, &held, deadline, at).await;
        arena.cluster.links[held.drone].heal();
        arena.cluster.wait_drone(held.drone).await;
    }
    arena.settle().await;
    arena.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_backend_outlives_its_deadline_when_controllers_are_killed() {
    let mut arena = Arena::of(Cluster::builder(), CALM, 3).await;

    let held = arena.settle().await.remove(0);
    let at = boot_ms();
    let leader = arena.cluster.leader().await;
    arena.cluster.controllers[leader].kill9();
    arena.cluster.drones[held.drone].kill9();
    // The outage lengthens what the controllers allow, not what the guard does.
    let deadline = Some(at + arena.lease.hard_terminate_ms);
    arena.taken_over("leader and drone killed", &held, deadline, at).await;
    arena.cluster.restart_controller(leader);
    arena.cluster.wait_controller(leader).await;
    arena.revive(held.drone).await;

    let held = arena.settle().await.remove(0);
    let at = boot_ms();
    (0..3).for_each(|index| arena.cluster.controllers[index].kill9());
    let deadline = at + arena.lease.hard_terminate_ms;
    let last_ms = arena.checker.processes.gone(&held.backend, LONG).await;
    wait_until("the outage is longer than the lease", LONG, async || {
        if boot_ms() > at + arena.lease.expiry_ms { Ok(()) } else { Err(last_ms) }
    })
    .await;
    for index in 0..3 {
        arena.cluster.restart_controller(index);
    }
    arena.taken_over("all controllers killed for longer than the lease", &held, Some(deadline), at).await;
    arena.settle().await;
    arena.finish();
}
