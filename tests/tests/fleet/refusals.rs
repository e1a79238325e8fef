//! Requests that cannot be served are told why, and do no harm.

use super::site::{FleetCluster, TEMPLATE};
use holdfast_tests::harness::{Cluster, KeyUrl, LONG, Responder, wait_until};
use reqwest::Method;
use serde_json::json;

/// A site whose only drone has room for one backend.
async fn with_one_slot() -> FleetCluster {
    let mut site = FleetCluster::new(Cluster::builder().controllers(1).start().await).await;
    site.replace_drone(0, "dr-small", |drone| drone.set_flag("--max-backends", "1")).await;
    let requests = site.cluster.dir().join("requests");
    let backend = site.cluster.backend().env("REQUESTS", requests.to_str().unwrap());
    site.put(json!({"executable": backend.spawn_config("").executable})).await;
    site
}

async fn assert_refused(site: &FleetCluster, url: &KeyUrl, text: &str) {
    let answer = site.request(url, Method::GET, "/").await.unwrap();
    assert!(answer.status == 503 && answer.text.contains(text), "{answer:?}");
}

/// Repeats a request until a backend responds.
async fn responder(site: &FleetCluster, url: &KeyUrl) -> Responder {
    wait_until("a backend responds", LONG, async || Responder::of(site.request(url, Method::GET, "/").await))
        .await
}

#[tokio::test]
async fn a_key_that_no_drone_can_take_is_refused_as_such_and_the_operator_sees_it() {
    let site = with_one_slot().await;
    let url = site.sleeping("doc").await;
    let (_, other) = site.start("other").await;
    let refusals = async || {
        let metrics = site.cluster.metrics(0).await;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix(r#"holdfast_refusals_total{code="NoDroneAvailable"} "#));
        count.map_or(0, |count| count.parse::<u64>().unwrap())
    };
    let before = refusals().await;
    assert_refused(&site, &url, "no drone can take this key").await;
    assert!(refusals().await > before);
    site.cluster.controllers[0].wait_log(0, "no drone can take the key of a key URL", LONG).await;
    site.terminate(&other).await;
    responder(&site, &url).await;
}

#[tokio::test]
async fn a_kept_key_keeps_its_slot_against_a_visitor_while_it_backs_off() {
    let site = with_one_slot().await;
    let visitor = site.sleeping("doc").await;
    let (kept, _) = site.start("billing").await;
    site.send(Method::POST, "/ctrl/key/keep", Some(json!({"name": "billing", "template": TEMPLATE}))).await;
    let first = responder(&site, &kept).await;
    // This also replaces the controller's cached list of drones, which may be from before the slot was taken.
    assert_refused(&site, &visitor, "no drone can take this key").await;
    assert_eq!(site.request(&kept, Method::POST, "/crash").await.unwrap().status, 502);
    assert_refused(&site, &visitor, "no drone can take this key").await;
    assert!(responder(&site, &kept).await.token > first.token);
    assert_eq!(site.starts("/key/name", "doc").await, 1);
}

#[tokio::test]
async fn one_request_runs_a_job_only_a_few_times() {
    let site = FleetCluster::new(Cluster::builder().controllers(1).start().await).await;
    // The first usually ends before the proxy gets its route, and the second afterwards.
    for (key, script) in [("quick", "exit 0"), ("slow", "sleep 0.2")] {
        site.put(json!({"executable": {"command": ["sh", "-c", script]}, "ready": "none"})).await;
        let (url, _) = site.start(key).await;
        site.cluster.wait_free(key).await;
        assert_refused(&site, &url, "this key's backends").await;
        // Four, and one more if the proxy refreshes the route just as the last one exits.
        let runs = site.starts("/key/name", key).await - 1;
        assert!((1..=5).contains(&runs), "{key}: {runs} runs");
    }
}
