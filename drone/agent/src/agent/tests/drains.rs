//! When a backend with an open request gets its signal. The world checks invariant 10 at each step.

use super::world::{DRAIN_MS, World};
use super::*;
use holdfast_types::guard::EndNow;

const ID: &str = "ba-0";

impl World {
    /// A world with a ready backend, which has an open request.
    pub(super) fn serving() -> Self {
        let mut world = Self::new();
        world.connect("c-1");
        world.spawn(ID, "key-0", 0, 2);
        world.run_for(100);
        world.gets_request(ID);
        world.run_for(100);
        world
    }

    /// Everything works, except that the key is not renewed.
    fn run_for(&mut self, ms: i64) {
        for _ in 0..ms / 50 {
            self.acknowledge_events();
            self.tick();
        }
    }

    fn tick(&mut self) {
        self.advance(50);
        while !self.io.is_empty() {
            self.happen(0, true);
        }
        self.deliver(ID);
    }

    fn signal(&self) -> Option<EndNow> {
        self.guards[ID].end
    }
}

#[test]
fn the_signal_follows_the_end_of_the_last_request() {
    let mut world = World::serving();
    world.terminate(ID, TerminationKind::Soft);
    world.run_for(3_000);
    assert_eq!(world.signal(), None);
    world.finishes_request(ID);
    world.run_for(300);
    assert!(world.signal().is_some());
}

#[test]
fn an_endless_stream_costs_the_timeout_once_and_none_of_the_grace_period() {
    let mut world = World::serving();
    let grace_ends_at = world.now + DRAIN_MS + RunOptions::default().grace_ms();
    for _ in 0..2 {
        world.terminate(ID, TerminationKind::Soft);
        world.run_for(DRAIN_MS / 2);
    }
    assert_eq!(world.signal(), Some(EndNow::Soft { kill_boot_ms: grace_ends_at }));
}

#[test]
fn the_soft_deadline_does_not_wait_for_requests() {
    let mut world = World::serving();
    world.run_for(world.guards[ID].soft_at - world.now - 1_000);
    world.terminate(ID, TerminationKind::Soft);
    world.run_for(950);
    assert_eq!(world.signal(), None);
    world.run_for(50);
    assert!(world.signal().is_some());
}

#[test]
fn a_stopping_drone_signals_only_after_the_proxies_can_know() {
    let mut world = World::serving();
    world.finishes_request(ID);
    world.stop();
    (0..20).for_each(|_| world.tick());
    assert_eq!(world.signal(), None);
    world.run_for(300);
    assert!(world.signal().is_some());
}

#[test]
fn the_next_drone_continues_a_drain_until_the_same_timeout() {
    let ends: [fn(&mut World); 2] = [|world| world.terminate(ID, TerminationKind::Soft), World::stop];
    for end in ends {
        let mut world = World::serving();
        end(&mut world);
        world.run_for(DRAIN_MS / 2);
        world.restart(|_| true, false);
        world.run_for(DRAIN_MS / 2 - 100);
        assert_eq!(world.signal(), None);
        world.run_for(100);
        assert!(world.signal().is_some());
    }
}
