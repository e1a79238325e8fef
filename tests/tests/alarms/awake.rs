//! `PUT /awake` against the idle limit.

use super::site::{AlarmSite, KEY};
use holdfast_api::BackendStatus;
use holdfast_tests::harness::Cluster;
use reqwest::Method;
use serde_json::{Value, json};

/// A connect to a backend that may stay awake.
fn request(site: &AlarmSite, idle_seconds: u64, env: Value) -> Value {
    let config = site.config(json!({"allow": ["awake"], "max_idle_seconds": idle_seconds}), env);
    json!({"key": {"name": KEY}, "spawn_config": config})
}

/// The job renews a request for less time than it takes.
async fn finish_and_idle_out(job_seconds: u64, idle_seconds: u64) {
    let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
    let env = json!({"JOB_SECONDS": job_seconds.to_string(), "AWAKE_SECONDS": "4"});
    let backend = site.connect(&request(&site, idle_seconds, env)).await;
    assert_eq!(site.wait_event("started", 0).await.what, "started by connect");
    site.wait_event("finishes", 0).await;
    site.assert_idles_out(&backend).await;
}

#[tokio::test]
async fn a_job_outlasts_its_idle_limit_and_idles_out_afterwards() {
    finish_and_idle_out(7, 1).await;
}

#[tokio::test]
#[ignore = "over a minute: make test-soak"]
async fn a_job_of_a_minute_outlasts_an_idle_limit_of_five_seconds() {
    finish_and_idle_out(60, 5).await;
}

#[tokio::test]
async fn nothing_stays_awake_after_a_crash() {
    let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
    let first = site.connect(&request(&site, 1, json!({"AWAKE_SECONDS": "3600"}))).await;
    let first = site.ready(&first).await;
    let own: Value = site.ask(&first, Method::GET, "/socket/self", Value::Null).await.ok();
    assert!(own["awake_for_ms"].as_u64() > Some(3_000_000), "{own}");

    let crash = format!("http://{}/crash", first.address.unwrap());
    site.cluster.http.send(Method::GET, &crash, &[], None).await.unwrap_err();
    assert_eq!(site.cluster.wait_status(&first.id, BackendStatus::Terminated).await.exit_code, Some(1));
    site.cluster.wait_free(KEY).await;

    let second = site.connect(&request(&site, 1, json!({}))).await;
    assert_ne!(second, first.id);
    site.assert_idles_out(&second).await;
}
