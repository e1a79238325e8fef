//! A response to a write waits for its save, whatever else fails or changes meanwhile.

use super::database::Engine;
use super::service::{Service, Setup, plan};
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{ClusterBuilder, LONG, wait_until};
use nix::sys::signal::Signal;
use serde_json::json;

/// A write that cannot be saved fails after a second.
async fn impatient(plan: ClusterBuilder) -> Service {
    let mut setup = Setup::new(plan, Engine::SqliteWal).await;
    setup.proxy.set_flag("--save-timeout", "1s");
    let service = setup.start().await;
    service.visitor.write().await;
    service
}

async fn assert_only_reads_are_served(service: &Service) {
    let before = service.visitor.try_read().await.unwrap().rows;
    let refusal = service.visitor.try_write().await.unwrap();
    assert_eq!(refusal.status, 502, "{refusal:?}");
    let after = service.visitor.try_read().await.unwrap().rows;
    assert_eq!(after.len(), before.len() + 1, "the write has reached the backend");
}

#[tokio::test]
async fn while_the_store_is_away_reads_are_served_and_no_write_is_acknowledged() {
    let service = impatient(plan()).await;
    let backend = service.backend().await;
    for fault in [Fault::HoldPuts, Fault::Down] {
        service.s3.set_fault(Some(fault));
        assert_only_reads_are_served(&service).await;
        if fault == Fault::Down {
            wait_until("the failure is reported", LONG, async || {
                let files = service.site.files(&service.key).await;
                if files.problem.is_some() { Ok(()) } else { Err(files) }
            })
            .await;
        }
        service.s3.set_fault(None);
        service.visitor.write().await;
        service.assert_saved().await;
    }
    assert_eq!(service.site.files(&service.key).await.problem, None);
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn while_the_majority_is_away_reads_are_served_and_no_write_is_acknowledged() {
    let mut service = impatient(plan().controllers(3)).await;
    let backend = service.backend().await;
    service.site.cluster.controllers[1..].iter_mut().for_each(|controller| controller.kill9());
    assert_only_reads_are_served(&service).await;

    service.site.cluster.restart_controller(1);
    service.visitor.write().await;
    service.assert_saved().await;
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn writes_are_acknowledged_through_a_proxy_at_another_controller_than_the_drones() {
    let mut setup = Setup::new(plan().controllers(3).no_elections(), Engine::SqliteWal).await;
    // A drone follows the leader, and a proxy stays with any controller that serves.
    setup.site.cluster.make_leader(0).await;
    setup.proxy.set_flag("--controller", &setup.site.cluster.url(1));
    let service = setup.start().await;
    let writers = service.visitor.writers(4);
    for leader in [0, 2] {
        service.site.cluster.make_leader(leader).await;
        service.visitor.wait_acks(20).await;
        service.assert_saved().await;
    }
    writers.finish().await;
    assert_eq!(service.visitor.failures(), [""; 0]);
}

#[tokio::test]
async fn no_write_fails_while_its_drone_is_reloaded() {
    let mut service = Setup::new(plan(), Engine::SqliteWal).await.start().await;
    let (backend, writers) = (service.backend().await, service.visitor.writers(4));
    service.visitor.wait_acks(20).await;
    service.site.cluster.drones[0].signal(Signal::SIGHUP);
    service.site.cluster.drones[0].wait(LONG).await;
    service.site.restart(0).await;

    service.visitor.wait_acks(20).await;
    writers.finish().await;
    assert_eq!(service.visitor.failures(), [""; 0]);
    service.assert_saved().await;
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn no_write_fails_in_a_deploy() {
    let mut service = Setup::new(plan().drones(2), Engine::SqliteWal).await.start().await;
    let writers = service.visitor.writers(4);
    service.visitor.wait_acks(20).await;
    service.key.config["executable"]["env"]["VERSION"] = json!("new");
    tokio::join!(service.deploy(), async {
        // The rest of the trial needs no load.
        wait_until("the new version responds", LONG, async || {
            let found = service.visitor.try_read().await.unwrap();
            if found.env["VERSION"] == "new" { Ok(()) } else { Err(()) }
        })
        .await;
        service.visitor.wait_acks(20).await;
        writers.finish().await;
    });
    assert_eq!(service.visitor.failures(), [""; 0]);
    assert_eq!(service.visitor.read_all().await.env["VERSION"], "new");
    service.assert_saved().await;
    assert_eq!(service.site.files(&service.key).await.loss, None);
    service.site.cluster.journal.assert_no_overlap();
}
