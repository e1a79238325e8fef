//! Followers that have evidence of their leader's end elect at once. A firewall can forge that evidence.

use super::KEY;
use holdfast_tests::harness::{LONG, command, wait_until};
use holdfast_tests::hosts::Hosts;
use std::path::Path;
use std::time::{Duration, Instant};

/// What a follower logs when it has the evidence.
const WITNESS: &str = "the leader has closed its connections and refuses new ones";
/// What it logs when it stands.
const STANDS: &str = "a majority has no leader: standing for election";
/// Less than a follower waits for a silent leader, with the election time-out of [`Hosts::calm`].
const SILENCE: Duration = Duration::from_secs(3);
/// Longer than any member waits before it stands, with the election time-out of [`Hosts::calm`].
const NO_ELECTION_FOR: Duration = Duration::from_secs(6);
const ALL: [usize; 3] = [0, 1, 2];

/// The leader, the followers and the term.
async fn roles(hosts: &Hosts) -> (usize, Vec<usize>, u64) {
    let mut members: Vec<usize> = (0..hosts.members.len()).collect();
    let leader = hosts.leader_of(&members).await;
    members.remove(leader);
    (leader, members, term(hosts, leader).await)
}

async fn term(hosts: &Hosts, at: usize) -> u64 {
    hosts.members[at].local_view().await.unwrap().term
}

async fn wait_logged(hosts: &Hosts, by_one_of: &[usize], line: &str) {
    let is_logged = || by_one_of.iter().any(|at| hosts.members[*at].process.log().contains(line));
    wait_until(line, LONG, async || is_logged().then_some(()).ok_or("not logged")).await;
}

fn shell(hosts: &Hosts, at: usize, script: &str) {
    let mut sh = command(Path::new("/bin/sh"), Some(&hosts.net.namespace(at)));
    let output = sh.env("PATH", "/usr/sbin:/usr/bin").args(["-c", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Makes a follower see what it would see if the leader's process had ended: its connections are reset, and new ones too.
fn reject(hosts: &Hosts, leader: usize, follower: usize) {
    let from = hosts.net.addr(follower);
    shell(hosts, leader, &format!("iptables -A INPUT -s {from} -p tcp -j REJECT --reject-with tcp-reset"));
    shell(hosts, leader, &format!("ss --tcp --kill dst {from}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_a_time_out() {
    let mut hosts = Hosts::calm(5, 0, 1).await;
    let (leader, followers, before) = roles(&hosts).await;
    let held = hosts.connect(leader, KEY, 0).await;
    hosts.members[leader].process.kill9();
    let killed = Instant::now();
    wait_logged(&hosts, &followers, STANDS).await;
    assert!(killed.elapsed() < SILENCE, "the followers have waited for the leader's silence");
    let next = hosts.leader_of(&followers).await;
    assert_eq!(term(&hosts, next).await, before + 1, "the vote was split");
    assert_eq!(hosts.connect(next, KEY, 0).await, held);
    hosts.finish(&followers).await;
}

/// A rejected minority causes no election and a rejected majority one. The old leader, which still runs, serves nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_firewall_that_rejects_costs_one_election_and_no_stale_read() {
    let hosts = Hosts::calm(3, 0, 1).await;
    let (leader, followers, before) = roles(&hosts).await;
    reject(&hosts, leader, followers[0]);
    wait_logged(&hosts, &followers, WITNESS).await;
    let held = hosts.connect(followers[1], KEY, 0).await;
    assert_eq!([term(&hosts, leader).await, term(&hosts, followers[0]).await], [before; 2]);

    reject(&hosts, leader, followers[1]);
    wait_logged(&hosts, &followers, STANDS).await;
    let next = hosts.leader_of(&followers).await;
    hosts.assert_serves_nothing(leader, KEY).await;
    let rejected = Instant::now();
    while rejected.elapsed() < NO_ELECTION_FOR {
        assert_eq!(hosts.connect(next, KEY, 0).await, held);
        assert_eq!(term(&hosts, next).await, before + 1, "the firewall has caused another election");
    }
    shell(&hosts, leader, "iptables -F INPUT");
    hosts.wait_ready(&ALL).await;
    assert_eq!(hosts.connect(leader, KEY, 0).await, held);
    assert_eq!(term(&hosts, next).await, before + 1);
    hosts.finish(&ALL).await;
}
