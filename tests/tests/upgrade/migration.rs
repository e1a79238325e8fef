//! A cluster below format level 6 raises itself before it serves. The directories are those of `killed-N.tar.xz`,
//! whose controllers were killed among acquisitions at level N, so each must first apply the end of its old log.

use super::stored::{prepare_on, read_json, restore};
use super::{LAST_RELEASE, fixture, released};
use crate::cli::json;
use crate::members::assert_equal_checksums;
use holdfast_api::ApiErrorKind;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tests::harness::{Cluster, LONG, binary, command, wait_until};
use serde_json::{Value, json};
use std::fs::File;

const RAISING: &str = "raising the format level";

/// Three controllers that do not run yet, and the acknowledged locks with their tokens.
async fn killed_at(level: u32) -> (Cluster, Value) {
    let mut facts = read_json(&fixture(LAST_RELEASE, &format!("killed-{level}.json")));
    let plan = Cluster::builder().waiting().drones(0);
    let cluster = prepare_on(LAST_RELEASE, &format!("killed-{level}.tar.xz"), &facts["peer"], plan).await;
    (cluster, facts["locks"].take())
}

async fn start(cluster: &mut Cluster, members: &[usize]) {
    members.iter().for_each(|index| cluster.controllers[*index].start());
    for index in members {
        cluster.wait_controller(*index).await;
    }
}

/// Checks that this member serves at the new level, has every lock, and grants a larger token.
async fn assert_serves(cluster: &Cluster, index: usize, locks: &Value) {
    let url = cluster.url(index);
    let info: Value = cluster.http.get(&format!("{url}/ctrl/cluster")).await.ok();
    assert_eq!(info["format_level"], FORMAT_LEVEL_MIN);
    let page: Value = cluster.http.get(&format!("{url}/ctrl/keys?limit=1000")).await.ok();
    let held = page["keys"].as_array().unwrap();
    let request = json!({"name": format!("new-{index}"), "holder": "test"});
    let new: Value = cluster.http.post(&format!("{url}/ctrl/key/acquire"), &request).await.ok();
    for (name, token) in locks.as_object().unwrap() {
        assert!(held.iter().any(|key| key["name"] == *name && key["token"] == *token), "{name} is lost");
        assert!(new["token"].as_u64() > token.as_u64());
    }
    let taken = json!({"name": "crash-0", "holder": "second"});
    cluster.http.post(&format!("{url}/ctrl/key/acquire"), &taken).await.refused(ApiErrorKind::KeyHeld);
}

/// The reason why a controller is not ready, once that names the level.
async fn wait_until_it_names_the_level(cluster: &Cluster, index: usize, level: u32) -> String {
    wait_until("the controller names its level", LONG, async || {
        let response = cluster.http.raw.get(format!("{}/ctrl/ready", cluster.url(index))).send().await;
        let text = response.map_err(|error| error.to_string())?.text().await.unwrap();
        if text.contains(&format!("has format level {level}")) { Ok(text) } else { Err(text) }
    })
    .await
}

#[tokio::test]
async fn a_killed_cluster_of_each_level_continues_with_every_acknowledged_lock() {
    for level in 1..=FORMAT_LEVEL_MIN {
        let (mut cluster, locks) = killed_at(level).await;
        start(&mut cluster, &[0, 1, 2]).await;
        assert_serves(&cluster, 0, &locks).await;
        assert_equal_checksums(&cluster).await;
        let raised = cluster.controllers.iter().any(|controller| controller.log().contains(RAISING));
        assert_eq!(raised, level < FORMAT_LEVEL_MIN, "level {level}");
    }
}

#[tokio::test]
async fn one_member_says_what_it_needs_two_raise_the_level_and_the_third_follows() {
    for level in 1..FORMAT_LEVEL_MIN {
        let (mut cluster, locks) = killed_at(level).await;
        cluster.controllers[0].start();
        assert!(wait_until_it_names_the_level(&cluster, 0, level).await.contains("a majority"));
        start(&mut cluster, &[1]).await;
        assert_serves(&cluster, 1, &locks).await;
        start(&mut cluster, &[2]).await;
        assert_serves(&cluster, 2, &locks).await;
        assert_equal_checksums(&cluster).await;
    }
}

#[tokio::test]
async fn the_next_leader_finishes_the_raise_of_one_that_is_killed() {
    let (mut cluster, locks) = killed_at(1).await;
    cluster.controllers.iter_mut().for_each(|controller| controller.start());
    let leader = wait_until("a leader begins the raise", LONG, async || {
        cluster.controllers.iter().position(|controller| controller.log().contains(RAISING)).ok_or("none")
    })
    .await;
    cluster.controllers[leader].kill9();
    let other = (leader + 1) % 3;
    cluster.wait_controller(other).await;
    assert_serves(&cluster, other, &locks).await;
    start(&mut cluster, &[leader]).await;
    assert_equal_checksums(&cluster).await;
}

#[tokio::test]
async fn the_directory_of_a_killed_controller_of_each_level_is_restored() {
    for level in 1..=FORMAT_LEVEL_MIN {
        let (old, locks) = killed_at(level).await;
        let backup = old.dir().join("exported");
        let mut export = command(&binary("holdfast-controller"), None);
        export.arg("export").arg(old.dir().join("stored/c1")).stdout(File::create(&backup).unwrap());
        assert!(export.status().unwrap().success());
        let summary = json(&["snapshot", "inspect", backup.to_str().unwrap()]).await;
        assert_eq!(summary["format_level"], level);

        let mut cluster = Cluster::builder().controllers(1).drones(0).waiting().start().await;
        let index = restore(&mut cluster, &backup).await;
        assert!(locks.as_object().unwrap().values().all(|token| token.as_u64().unwrap() < index));
        assert_eq!(cluster.info().await.format_level, FORMAT_LEVEL_MIN);
    }
}

/// Two controllers of the last release at level 5, and one of today's as a follower.
async fn upgraded_too_early() -> (Cluster, Value) {
    let (mut cluster, locks) = killed_at(5).await;
    for index in [0, 1] {
        cluster.controllers[index].set_program(&released("holdfast-controller"));
    }
    start(&mut cluster, &[0, 1]).await;
    cluster.controllers[2].start();
    assert!(wait_until_it_names_the_level(&cluster, 2, 5).await.contains("holdfast cluster format-level 6"));
    (cluster, locks)
}

#[tokio::test]
#[ignore = "needs the released programs: make test-upgrade"]
async fn a_follower_of_the_last_release_at_level_5_serves_nothing_until_an_operator_raises_the_level() {
    let (cluster, locks) = upgraded_too_early().await;
    let request = json!({"name": "early", "holder": "test"});
    let refused = cluster.http.post(&format!("{}/ctrl/key/acquire", cluster.url(2)), &request).await;
    assert!(refused.refused(ApiErrorKind::NoLeader).message.contains("has format level 5"));
    cluster.http.get(&format!("{}/ctrl/keys", cluster.url(2))).await.refused(ApiErrorKind::NoLeader);
    cluster.http.post(&format!("{}/ctrl/key/acquire", cluster.url(0)), &request).await.ok::<Value>();

    json(&["--controller", &cluster.url(0), "cluster", "format-level", "6"]).await;
    cluster.wait_controller(2).await;
    assert_serves(&cluster, 2, &locks).await;
    assert_equal_checksums(&cluster).await;
}

#[tokio::test]
#[ignore = "needs the released programs: make test-upgrade"]
async fn a_controller_that_comes_to_lead_the_last_release_at_level_5_raises_the_level() {
    let (cluster, locks) = upgraded_too_early().await;
    let url = format!("{}/ctrl/cluster/transfer-leader", cluster.url(0));
    wait_until("today's controller leads", LONG, async || {
        let answer = cluster.http.post(&url, &json!({"to": 3})).await;
        if cluster.controllers[2].log().contains(RAISING) { Ok(()) } else { Err(answer) }
    })
    .await;
    cluster.wait_controllers().await;
    for index in [2, 0] {
        assert_serves(&cluster, index, &locks).await;
    }
    assert_equal_checksums(&cluster).await;
}
