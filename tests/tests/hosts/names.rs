//! Controllers that are known by name, and a name server that is slow, silent or out of date.

use super::KEY;
use holdfast_tests::harness::{LONG, wait_slowly};
use holdfast_tests::hosts::{Hosts, NameServer};
use nix::sys::signal::Signal;
use std::time::Duration;

const ALL: [usize; 3] = [0, 1, 2];
/// Longer than every timeout of a connect, and than the command line waits for a controller that cannot be reached.
const SLOW: Duration = Duration::from_secs(4);

/// Waits until the key was renewed twice, since the first renewal may have been on its way before.
async fn wait_renewals(hosts: &Hosts, at: usize) {
    let expiry = async || hosts.key(at, KEY).await.expect("the key is held").expires_at;
    for _ in 0..2 {
        let before = expiry().await;
        let has_grown = async || if expiry().await > before { Ok(()) } else { Err(before) };
        wait_slowly("the key is renewed", LONG, has_grown).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drone_keeps_its_backend_when_the_name_server_is_silent_or_slow() {
    let mut hosts = Hosts::make(3, 1);
    hosts.lease = "renew=1s,soft=25s,hard=27s,expiry=35s";
    let names = NameServer::start(&mut hosts);
    hosts.form(3).await;
    let held = hosts.connect(0, KEY, 0).await;

    // Each controller dies once, so the drone loses its session, and each restarts without an address of the others.
    names.fall_silent();
    for at in ALL {
        hosts.members[at].process.kill9();
        hosts.leader_of(&[(at + 1) % 3, (at + 2) % 3]).await;
        wait_renewals(&hosts, (at + 1) % 3).await;
        hosts.start(&[at]);
        hosts.wait_ready(&ALL).await;
    }

    names.slow_down(SLOW);
    let drone = &mut hosts.drones[0].process;
    drone.signal(Signal::SIGHUP);
    drone.wait(LONG).await;
    drone.start();
    wait_renewals(&hosts, 0).await;
    assert_eq!(hosts.connect(0, KEY, 0).await, held);
    hosts.checker.assert_watched_and_clean();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_have_moved_find_each_other_while_their_names_are_stale() {
    let mut hosts = Hosts::make(3, 0);
    let mut names = NameServer::start(&mut hosts);
    hosts.form(3).await;
    names.move_members(&mut hosts, &[1, 2]);
    hosts.wait_ready(&ALL).await;

    // The two know of each other only through the member that has stayed.
    hosts.members[0].process.kill9();
    hosts.leader_of(&[1, 2]).await;

    // Now that no one knows where the others are, they follow the names once those change.
    names.move_members(&mut hosts, &ALL);
    for at in ALL {
        hosts.members[at].wait_not_ready("").await;
    }
    names.catch_up();
    hosts.wait_ready(&ALL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_address_does_not_hide_the_other_address_of_a_name() {
    let mut hosts = Hosts::make(2, 1);
    let names = NameServer::start(&mut hosts);
    hosts.net.cut_off(1);
    names.set_api(0, vec![hosts.net.addr(1), hosts.net.addr(0)]);
    // This waits for the drone's session.
    hosts.form(1).await;
    hosts.drones[0].cli_at(&NameServer::url(0), &["keys", "list"]).await.ok();
}
