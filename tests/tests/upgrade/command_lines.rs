//! Controllers with `--id` and `--initial-cluster` form, grow and restore a cluster.

use crate::cli::json;
use holdfast_tests::harness::{Cluster, LONG, wait_until};

const LEASE: &str = "renew=1s,soft=4s,hard=4500ms,expiry=6s";

/// Three controllers that do not run, with `--id`, `--initial-cluster` and `--lease`. Returns the list too.
pub(super) async fn planned(ids: [u64; 3], lease: &str) -> (Cluster, String) {
    let mut cluster = Cluster::builder().waiting().drones(1).start().await;
    let members: Vec<_> =
        (0..3).map(|index| format!("{}={}", ids[index], cluster.peer_addr(index))).collect();
    for (controller, id) in cluster.controllers.iter_mut().zip(ids) {
        controller.kill9();
        controller.set_flag("--id", &id.to_string());
        controller.set_flag("--initial-cluster", &members.join(","));
        controller.set_flag("--lease", lease);
    }
    (cluster, members.join(","))
}

async fn assert_voters(cluster: &mut Cluster, ids: &[u64]) {
    for (index, id) in ids.iter().enumerate() {
        assert_eq!(cluster.wait_role(index, &["follower", "leader"]).await, *id);
    }
    cluster.wait_controllers().await;
}

async fn assert_refused(cluster: &mut Cluster, index: usize, [flag, value]: [&str; 2], said: &str) {
    let controller = &mut cluster.controllers[index];
    controller.set_flag(flag, value);
    controller.start();
    assert_eq!(controller.wait(LONG).await.code(), Some(2));
    assert!(controller.log().contains(said), "{}", controller.log());
    controller.unset_flag(flag);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_initial_cluster_forms_when_all_wait_and_a_lost_disk_waits() {
    let (mut cluster, _) = planned([1, 2, 3], LEASE).await;
    cluster.restart_controller(1);
    cluster.restart_controller(0);
    cluster.controllers[0].wait_log(0, &format!("waiting for {}", cluster.peer_addr(2)), LONG).await;
    assert!(!cluster.client().ready_at(&cluster.url(0)).await.unwrap());
    cluster.restart_controller(2);
    assert_voters(&mut cluster, &[1, 2, 3]).await;
    let formed = cluster.info().await;
    assert_eq!(formed.lease, Some(LEASE.parse().unwrap()));
    cluster.wait_drone(0).await;
    cluster.connect_ready("room").await;

    cluster.controllers[2].terminate().await;
    cluster.controllers[2].unset_flag("--initial-cluster");
    assert_refused(&mut cluster, 2, ["--lease", "renew=2s,soft=4s,hard=5s,expiry=7s"], "was formed with")
        .await;
    assert_refused(&mut cluster, 2, ["--id", "2"], "belongs to member 3").await;
    cluster.restart_controller(2);

    // The member that runs the init, and one more: a majority waits, and forms nothing.
    for index in [1, 0] {
        cluster.wipe(index);
    }
    cluster.restart_controller(1);
    cluster.restart_controller(0);
    cluster.controllers[0]
        .wait_log(0, "forms no cluster, and this controller waits for an operator", LONG)
        .await;
    let ready = cluster.http.get(&format!("{}/ctrl/ready", cluster.url(0))).await;
    assert!(ready.text.contains("waiting for"), "{ready:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_get_the_ids_that_are_chosen_and_keep_them_in_a_restore() {
    let (mut cluster, members) = planned([20, 5, 31], LEASE).await;
    cluster.controllers.iter_mut().for_each(|controller| controller.start());
    assert_voters(&mut cluster, &[20, 5, 31]).await;
    let (url, backup) = (cluster.url(0), cluster.dir().join("backup").display().to_string());
    let joins = cluster.new_controller(std::slice::from_ref(&url));
    cluster.controllers[joins].set_flag("--id", "7");
    cluster.restart_controller(joins);
    assert_voters(&mut cluster, &[20, 5, 31, 7]).await;

    json(&["--controller", &url, "snapshot", "save", &backup]).await;
    let old = cluster.info().await.cluster_id;
    cluster.controllers.iter_mut().for_each(|controller| controller.kill9());
    for (index, id) in ["20", "5", "31"].into_iter().enumerate() {
        let dir = cluster.dir().join(format!("restored-{id}")).display().to_string();
        json(&[
            "snapshot",
            "restore",
            &backup,
            "--quarantine=1s",
            "--data-dir",
            &dir,
            "--id",
            id,
            "--initial-cluster",
            &members,
        ])
        .await;
        cluster.controllers[index].set_flag("--data-dir", &dir);
        cluster.restart_controller(index);
    }
    for (index, id) in [20, 5, 31].into_iter().enumerate() {
        assert_eq!(cluster.wait_role(index, &["follower", "leader"]).await, id);
    }
    assert_ne!(cluster.info().await.cluster_id, old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_has_outgrown_its_list_is_not_formed_again() {
    let (mut cluster, _) = planned([1, 2, 3], LEASE).await;
    let (alone, url) = (format!("1={}", cluster.peer_addr(0)), cluster.url(0));
    for (index, controller) in cluster.controllers.iter_mut().enumerate() {
        controller.set_flag("--initial-cluster", &alone);
        if index > 0 {
            controller.set_flag("--join", &url);
        }
        controller.start();
    }
    assert_voters(&mut cluster, &[1, 2, 3]).await;
    cluster.wipe(0);
    cluster.restart_controller(0);
    cluster.controllers[0].wait_log(0, "a running cluster has a member at this address", LONG).await;
    assert!(!cluster.client().ready_at(&url).await.unwrap());
}

#[tokio::test]
async fn the_bootstrap_token_administers_an_initial_cluster() {
    let mut cluster = Cluster::builder().controllers(1).drones(0).tokens().waiting().start().await;
    let members = format!("1={}", cluster.peer_addr(0));
    let controller = &mut cluster.controllers[0];
    controller.kill9();
    controller.set_flag("--id", "1");
    controller.set_flag("--initial-cluster", &members);
    controller.start();
    let url = format!("{}/ctrl/tokens", cluster.url(0));
    wait_until("the token is the cluster's", LONG, async || {
        let answer = cluster.http.send(reqwest::Method::GET, &url, &[], None).await;
        answer.map_err(|error| error.to_string()).and_then(|answer| match answer.status.is_success() {
            true if answer.text.contains("bootstrap") => Ok(()),
            _ => Err(answer.text),
        })
    })
    .await;
}
