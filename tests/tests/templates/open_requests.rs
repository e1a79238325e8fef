//! Planned terminations of a backend that has open requests, and exits at once on SIGTERM.

use super::admin::Admin;
use holdfast_api::{BackendStatus, TerminationKind};
use holdfast_tests::harness::{Cluster, LONG, Responder, deliveries, wait_until};
use reqwest::Method;
use serde_json::json;

#[tokio::test]
async fn a_termination_waits_for_open_requests_but_not_for_an_endless_one() {
    let mut cluster = Cluster::builder().controllers(1).drones(1).start().await;
    let admin = Admin::with_two_proxies(&mut cluster).await;
    let requests = cluster.dir().join("requests");
    let backend = cluster.backend().env("REQUESTS", requests.to_str().unwrap());
    let terminate_during = async |path: &str| {
        wait_until("the backend has the request", LONG, async || {
            deliveries(&requests).remove(path).ok_or("not yet")
        })
        .await;
        let id = admin.keys().await["k"].backend.clone();
        cluster.client().terminate(&id, TerminationKind::Soft).await.unwrap();
        id
    };
    // The test would time out before this drain does.
    admin.put(&backend, json!({"drain_seconds": 3600})).await;
    let url = admin.key_url("k").await;
    admin.put(&backend, json!({"drain_seconds": 1})).await;

    let (open, held) = tokio::join!(admin.open(&url, Method::POST, "/held"), async {
        let id = terminate_during("/held").await;
        cluster.wait_status(&id, BackendStatus::Terminating).await;
        std::fs::remove_file(&requests).unwrap();
        // This proxy has no route to the old backend.
        admin.request(&url, 1, Method::POST, "/next").await
    });
    assert!(Responder::of(held).unwrap().token > open.token);

    let (endless, _) = tokio::join!(admin.request(&url, 1, Method::GET, "/hang"), terminate_during("/hang"));
    assert_eq!(endless.unwrap().status, 502);
    cluster.journal.assert_no_overlap();
}
