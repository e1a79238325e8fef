//! Three replicas in one process, on real disks and sockets.

use crate::common;
use crate::common::replicas::{Cluster, DEADLINE, LONG_LEASE, acquire, change_members, drone, hold, propose};
use holdfast_keys::{KeyReads, RenewKey, RenewOutcome};
use holdfast_raft_store::{Answer, MemberChange, ProposeError, Store, StoreConfig};
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Holder, Outcome};
use holdfast_state::log::{Command, Proposal};
use holdfast_types::{FencingToken, KeyName};
use std::time::Duration;

async fn start(snapshot_every: u64) -> Cluster {
    let mut cluster = Cluster::plan(snapshot_every);
    cluster.election_timeout_ms = 500;
    cluster.lease = LONG_LEASE.parse().unwrap();
    cluster.form().await;
    cluster
}

/// Stops a member and loses its disk: what starts on it is a new process at the same address.
async fn wipe(cluster: &mut Cluster, id: u64) {
    cluster.stop(id).await;
    std::fs::remove_dir_all(cluster.data_dir(id)).unwrap();
}

/// Starts an emptied process at the address of `lost`, removes that member, and adds the process under a new id, which
/// takes the place of the old one here.
async fn replace(cluster: &mut Cluster, lost: u64) -> u64 {
    let waiting = common::wait(&cluster.config(lost)).await;
    let any = cluster.stores.values().next().unwrap();
    change_members(any, MemberChange::Remove { id: lost }).await.unwrap();
    let added = cluster.admit(lost).await;
    let store = waiting.into_member().await.unwrap();
    assert_eq!(store.id(), added);
    cluster.stores.insert(added, store);
    added
}

fn acquired(answer: Answer) -> Holder {
    match answer.outcome {
        Outcome::Acquired(holder) => {
            assert_eq!(holder.token.index(), answer.index, "the token is the log index of the acquisition");
            holder
        }
        other => panic!("not acquired: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_takes_proposals_and_all_replicas_agree() {
    let mut cluster = start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let mut last_token = FencingToken(0);
    for n in 0..90_u64 {
        let store = cluster.store(n % 3 + 1);
        let holder =
            acquired(propose(store, acquire(&format!("k{n}"), &format!("ba-{n}"), drone_id, 10)).await);
        assert!(holder.token > last_token);
        last_token = holder.token;
    }
    // A linearizable read on any member sees what was acknowledged by any other.
    for store in cluster.stores.values() {
        let read = store.linearizable(DEADLINE).await.unwrap();
        assert_eq!(read.view.key(KeyName { namespace: "", name: "k89" }).unwrap().unwrap().token, last_token);
        assert!(read.now_ms > 1_700_000_000_000, "cluster time is anchored at the wall clock");
    }
    cluster.agree().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut cluster = start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let held = acquired(propose(cluster.store(2), acquire("k", "ba-1", drone_id, 10)).await);
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let other = *cluster.stores.keys().next().unwrap();
    let found = propose(cluster.store(other), acquire("k", "ba-2", drone_id, 10)).await.outcome;
    let Outcome::Found(found) = found else { panic!("{found:?}") };
    assert_eq!((found.backend_id.as_str(), found.token), ("ba-1", held.token));
    let renewed = propose(
        cluster.store(other),
        Command::Batch(vec![FromDrone::Renew(Renew {
            drone_id,
            keys: vec![RenewKey { id: "ba-1".into(), token: Some(held.token) }],
        })]),
    )
    .await;
    let all_renewed = Outcome::Renewed(vec![RenewOutcome::Renewed]);
    assert_eq!(renewed.outcome, Outcome::Batch(vec![all_renewed]));
    cluster.open(leader).await;
    let read = cluster.store(leader).linearizable(DEADLINE).await.unwrap();
    assert_eq!(read.view.key(KeyName { namespace: "", name: "k" }).unwrap().unwrap().token, held.token);
    cluster.stop_all().await;
}

/// The followers restart with an election timeout that makes openraft's leader lease far longer than this test waits.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_followers_replace_a_stopped_leader_without_waiting_out_its_lease() {
    let mut cluster = start(10_000).await;
    propose(cluster.store(1), Command::Tick).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != leader).collect();
    cluster.election_timeout_ms = 60_000;
    for follower in &followers {
        cluster.stop(*follower).await;
        cluster.open(*follower).await;
        let index = propose(cluster.store(*follower), Command::Tick).await.index;
        cluster.store(*follower).wait_applied(index, DEADLINE).await.unwrap();
    }
    cluster.stop(leader).await;
    cluster.store(followers[0]).linearizable(DEADLINE).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn proposals_that_wait_for_a_leader_are_bounded_in_bytes() {
    let mut cluster = start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    cluster.stop(2).await;
    cluster.stop(3).await;
    let action_ids = vec!["x".repeat(4_000_000)];
    let large = Command::Batch(vec![FromDrone::AckActions { drone_id, session: "s1".into(), action_ids }]);
    let proposals = (0..40).map(|_| {
        let proposal = Proposal { command: large.clone(), idempotency: None };
        cluster.store(1).propose(proposal, Duration::from_secs(2))
    });
    let answers = futures::future::join_all(proposals).await;
    let refused = answers.iter().filter(|answer| **answer == Err(ProposeError::Overloaded)).count();
    assert_eq!(refused, 32, "the lane of reports holds 32 MiB");
    cluster.stop(1).await;
}

/// The election time-out is so long that the leader does not know yet that it is alone. It appends the entry, which a later
/// leader may still commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_followers_confirms_no_read_and_no_write() {
    let mut cluster = Cluster::plan(10_000);
    cluster.election_timeout_ms = 3_000;
    cluster.form().await;
    drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.stop(id).await;
    }
    let (store, short) = (cluster.store(leader), Duration::from_millis(300));
    let written = store.propose(Proposal { command: Command::Tick, idempotency: None }, short).await;
    assert!(matches!(written, Err(ProposeError::OutcomeUnknown(_))), "{written:?}");
    assert!(store.linearizable(short).await.is_err());
    cluster.stop(leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_handed_over_on_request() {
    let mut cluster = start(10_000).await;
    drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    assert!(cluster.store(leader).transfer_leadership(None, DEADLINE).await);
    let other = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    let mut watch = cluster.store(other).leader();
    let changed = watch.wait_for(|l| l.as_ref().is_some_and(|l| l.id != leader));
    let info = tokio::time::timeout(DEADLINE, changed).await.unwrap().unwrap().clone().unwrap();
    drone(cluster.store(leader), "s1").await;
    assert!(info.url.is_none_or(|url| url.starts_with("http://controller-")));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_machine_is_added_again_and_catches_up_by_snapshot() {
    let mut cluster = start(64).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    let lost = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    wipe(&mut cluster, lost).await;
    hold(cluster.store(leader), drone_id, "k", 400, 10).await;
    let last = cluster.store(leader).status().last_log;
    common::purged(cluster.store(leader), 1).await;
    let added = replace(&mut cluster, lost).await;
    assert_eq!(added, 4);
    cluster.store(added).wait_applied(last, DEADLINE).await.unwrap();
    {
        let view = cluster.store(added).local().view;
        assert_eq!(
            view.key(KeyName { namespace: "", name: "k0" }).unwrap().unwrap().backend_id(),
            Some("ba-k0")
        );
        assert_eq!(view.progress().unwrap().keys_held, 400);
    }
    assert!(cluster.store(added).status().snapshot > 0, "it came by a snapshot");
    cluster.agree().await;
    // It serves after a restart from what it was given, too.
    cluster.stop(added).await;
    let back = common::reopen(&cluster.config(lost)).await;
    let read = back.linearizable(DEADLINE).await.unwrap();
    assert_eq!(read.view.progress().unwrap().keys_held, 400);
    back.stop().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_in_use_is_refused() {
    let mut cluster = start(10_000).await;
    let error = Store::open(cluster.config(1)).await.err().unwrap().to_string();
    assert!(error.contains("in use by another process"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_state_is_older_than_its_snapshot_starts_from_it() {
    let mut cluster = start(64).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    hold(cluster.store(leader), drone_id, "k", 200, 10).await;
    let member = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    let last = cluster.store(leader).status().last_log;
    cluster.store(member).wait_applied(last, DEADLINE).await.unwrap();
    let state = cluster.data_dir(member).join("state");
    for _ in 0..2 {
        cluster.stop(member).await;
        std::fs::remove_dir_all(&state).unwrap();
        cluster.open(member).await;
        cluster.store(member).wait_applied(last, DEADLINE).await.unwrap();
        assert_eq!(cluster.store(member).local().view.progress().unwrap().keys_held, 200);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_log_but_not_its_state_is_refused() {
    let mut cluster = start(10_000).await;
    drone(cluster.store(1), "s1").await;
    cluster.store(2).linearizable(DEADLINE).await.unwrap();
    cluster.stop(2).await;
    std::fs::remove_dir_all(cluster.dir.path().join("2/log")).unwrap();
    let error = Store::open(cluster.config(2)).await.err().unwrap().to_string();
    assert!(error.contains("lost its log"), "{error}");
    cluster.stop_all().await;
}

/// The leader and one follower acknowledge an entry; the follower's disk is lost. What starts on it must not let the
/// third member, which lacks the entry, continue without it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_disk_elects_no_one_who_lacks_what_it_acknowledged() {
    let mut cluster = start(10_000).await;
    let drone_id = drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != leader).collect();
    let (wiped, lagging) = (others[0], others[1]);
    let base = cluster.store(leader).status().last_log;
    cluster.store(lagging).wait_applied(base, DEADLINE).await.unwrap();
    cluster.stop(lagging).await;
    let held = acquired(propose(cluster.store(leader), acquire("k", "ba-1", drone_id, 10)).await);
    cluster.stop(leader).await;
    wipe(&mut cluster, wiped).await;
    cluster.open(lagging).await;
    let waiting = common::wait(&cluster.config(wiped)).await;
    let read = cluster.store(lagging).linearizable(Duration::from_secs(3)).await;
    assert!(read.is_err(), "a member that lacks the entry leads with a member that has forgotten it");
    assert!(waiting.reason().contains("cluster add"));
    let problem =
        || cluster.store(lagging).status().members.into_iter().find(|m| m.id == wiped).unwrap().problem;
    common::eventually(problem, |problem| problem.as_ref().is_some_and(|said| said.contains("lost disk")))
        .await;
    // With the third one the good disks are a majority, and serve.
    cluster.open(leader).await;
    for store in cluster.stores.values() {
        let read = store.linearizable(DEADLINE).await.unwrap();
        assert_eq!(read.view.key(KeyName { namespace: "", name: "k" }).unwrap().unwrap().token, held.token);
    }
    waiting.close().await;
    replace(&mut cluster, wiped).await;
    cluster.agree().await;
    cluster.stop_all().await;
}

/// Of the two members that are left, one lacks the last entry and the other has a full disk.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_leads_until_another_member_has_its_entries() {
    let mut cluster = start(10_000).await;
    drone(cluster.store(1), "s1").await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.stores.keys().copied().filter(|id| *id != leader).collect();
    let (full, lagging) = (others[0], others[1]);
    cluster.stop(lagging).await;
    let last = propose(cluster.store(full), Command::Tick).await.index;
    cluster.stop(full).await;
    cluster.stop(leader).await;
    let never_fit = StoreConfig { disk_reserve_bytes: u64::MAX, ..cluster.config(full) };
    cluster.stores.insert(full, common::reopen(&never_fit).await);
    cluster.open(lagging).await;
    let mut watched = cluster.store(lagging).leader();
    let leads = watched.wait_for(|now| now.as_ref().is_some_and(|now| now.id == lagging));
    tokio::time::timeout(DEADLINE, leads).await.unwrap().unwrap();
    cluster.store(lagging).wait_applied(last, DEADLINE).await.unwrap();
    propose(cluster.store(full), Command::Tick).await;
    cluster.stop_all().await;
}
