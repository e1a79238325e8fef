//! A cluster of the real programs of commit 8c4fa31 is migrated, as docs/reference/migrate-from-0.1.md says.

use super::command_lines::planned;
use super::released;
use super::stored::refusal;
use crate::cli::holdfast;
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_tests::harness::{Cluster, EventKind, LONG, binary, wait_until};
use nix::sys::signal::Signal;

const LEASE: &str = "renew=2s,soft=10s,hard=11s,expiry=14s";

async fn old_cluster() -> (Cluster, String) {
    let (mut cluster, members) = planned([1, 2, 3], LEASE).await;
    cluster.drones[0].kill9();
    // The drone may not have created its directory yet.
    let _ = std::fs::remove_dir_all(cluster.dir().join("dr-0"));
    cluster.drones[0].unset_flag("--shared-user");
    cluster.drones[0].set_program(&released("8c4fa31", "holdfast-drone"));
    for index in 0..3 {
        std::fs::remove_dir_all(cluster.dir().join(format!("controller-{}", index + 1))).unwrap();
        cluster.controllers[index].set_program(&released("8c4fa31", "holdfast-controller"));
        cluster.restart_controller(index);
    }
    cluster.wait_controllers().await;
    cluster.restart_drone(0);
    (cluster, members)
}

/// Starts a backend with a chosen id, once a drone is there and keys can be acquired. Returns its token.
async fn spawn(cluster: &Cluster, key: &str, id: &str) -> u64 {
    let request = cluster.backend().id(id).request(key);
    let answer =
        wait_until("a connect succeeds", LONG, async || cluster.client().connect_key(&request).await).await;
    cluster.wait_status(id, BackendStatus::Ready).await;
    answer.fencing_token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released programs: make test-upgrade"]
async fn a_cluster_of_8c4fa31_is_migrated_while_its_backends_run() {
    let (mut cluster, members) = old_cluster().await;
    let old_token = spawn(&cluster, "room", "ba-old").await;
    cluster.drones[0].kill9();
    let leader = wait_until("a leader is named", LONG, async || {
        cluster.http.get(&format!("{}/ctrl/cluster", cluster.url(0))).await.json()["leader"]
            .as_u64()
            .ok_or(())
    })
    .await;
    for controller in &mut cluster.controllers {
        controller.terminate().await;
    }
    let source = cluster.dir().join(format!("controller-{leader}")).display().to_string();
    for (index, id) in ["1", "2", "3"].into_iter().enumerate() {
        let dir = cluster.dir().join(format!("new-{id}")).display().to_string();
        let restore =
            ["snapshot", "restore", &source, "--data-dir", &dir, "--id", id, "--initial-cluster", &members];
        assert_eq!(
            holdfast(&restore).await.status.success(),
            index == 0,
            "only the first member is restored"
        );
        cluster.controllers[index].set_flag("--data-dir", &dir);
        cluster.controllers[index].set_program(&binary("holdfast-controller"));
        cluster.restart_controller(index);
    }
    assert_eq!(cluster.journal.kinds("room"), [EventKind::Start], "the old guard still runs it");
    cluster.drones[0].set_program(&binary("holdfast-drone"));
    cluster.drones[0].set_flag("--shared-user", "true");
    cluster.restart_drone(0);
    cluster.wait_controllers().await;
    assert!(spawn(&cluster, "room", "ba-new").await > old_token);
    cluster.journal.assert_no_overlap();
    let again = cluster.backend().id("ba-old").request("other");
    cluster.http.connect(&cluster.url(0), &again).await.refused(ApiErrorKind::BackendIdUsed);
}

/// The controllers stay, so the drone's treatment of each backend decides when its key is free.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released programs: make test-upgrade"]
async fn a_drone_takes_over_from_one_of_8c4fa31_and_frees_no_key_early() {
    let (mut cluster, _) = old_cluster().await;
    let token = spawn(&cluster, "room", "ba-old").await;
    cluster.drones[0].kill9();
    cluster.drones[0].set_program(&binary("holdfast-drone"));
    cluster.drones[0].set_flag("--shared-user", "true");
    cluster.restart_drone(0);
    cluster.drones[0].wait_log(0, "adopted", LONG).await;
    assert_eq!(cluster.key("room").await.unwrap().token, token);
    assert_eq!(cluster.ask("ba-old").await["SESSION_BACKEND_ID"], "ba-old");
    cluster.client().terminate("ba-old", holdfast_api::TerminationKind::Soft).await.unwrap();
    assert!(spawn(&cluster, "room", "ba-new").await > token);
    cluster.journal.assert_no_overlap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released programs: make test-upgrade"]
async fn the_directory_of_a_killed_controller_of_8c4fa31_is_refused() {
    let (mut cluster, _) = old_cluster().await;
    spawn(&cluster, "room", "ba-old").await;
    let (dir, into) = (cluster.dir().join("controller-1"), cluster.dir().join("new"));
    assert!(refusal(&dir, &into).await.contains("its controller is running"));
    let drain = format!("{}/ctrl/c/{}/d/dr-0/drain", cluster.url(0), cluster.name);
    // Many entries, so that the state cannot have been written just after the last one by chance.
    let writes = async {
        loop {
            let _ = cluster.http.send(reqwest::Method::POST, &drain, &[], None).await;
        }
    };
    let kill = async {
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        cluster.controllers[0].signal(Signal::SIGKILL);
    };
    tokio::select! { () = writes => {}, () = kill => {} }
    cluster.controllers[0].wait(LONG).await;
    assert!(refusal(&dir, &into).await.contains("not stopped cleanly"));
}
