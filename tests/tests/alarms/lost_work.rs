//! An alarm outlasts the run during which it was set, and ends only once that run's files are saved.

use super::site::{AlarmSite, KEY, TEMPLATE};
use crate::cli::{holdfast, said};
use futures::future::join_all;
use holdfast_api::http::BackendInfo;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};
use reqwest::Method;
use serde_json::{Value, json};
use std::fs;

const PAST: &str = "2020-01-01T09:00:00Z";

async fn wake(site: &AlarmSite) {
    site.keys_command(&["wake", KEY, "--template", TEMPLATE, "--at", PAST], true).await;
}

/// Wakes a backend with these fields of its template, and waits until it is at work. `on_alarm` is what it
/// does after [`finish`].
async fn begin_work(site: &AlarmSite, mut fields: Value, on_alarm: &str) -> BackendInfo {
    fs::write(site.cluster.dir().join("hold"), "").unwrap();
    fields["allow"] = json!(["alarm"]);
    let mut env = json!({"ON_ALARM": on_alarm});
    if fields.get("files").is_some() {
        env["RESULTS"] = json!("results");
    }
    site.put_template(fields, env).await;
    wake(site).await;
    site.ready(&site.wait_event("begins", 0).await.backend).await
}

fn finish(site: &AlarmSite) {
    fs::remove_file(site.cluster.dir().join("hold")).unwrap();
}

async fn wait_no_alarm(site: &AlarmSite) {
    site.wait_key("the alarm has ended", |key| key.alarm.is_none()).await;
}

/// The key has files that are saved only at a backend's end, or on request.
async fn begin_work_with_files(on_alarm: &str) -> (AlarmSite, BackendInfo) {
    let site = AlarmSite::start(Cluster::builder().controllers(1).drones(2).files()).await;
    let files = json!({"save": "interval", "every_seconds": 86_400});
    let backend = begin_work(&site, json!({"files": files, "ttl_ms": 6_000}), on_alarm).await;
    (site, backend)
}

fn move_store(site: &AlarmSite, from: &str, to: &str) {
    fs::rename(site.cluster.dir().join(from), site.cluster.dir().join(to)).unwrap();
}

/// The number of results that each run has left in its files.
fn results(site: &AlarmSite) -> Vec<String> {
    site.events("has results: ").iter().map(|event| event.what.replace("has results: ", "")).collect()
}

#[tokio::test]
async fn a_job_is_run_again_for_an_alarm_that_was_set_to_the_same_time_during_its_run() {
    for is_from_outside in [false, true] {
        let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
        let job = begin_work(&site, json!({}), "exit").await;
        if is_from_outside {
            wake(&site).await;
        } else {
            let set: Value = site.ask(&job, Method::PUT, "/socket/alarm", json!({"at": PAST})).await.ok();
            assert_eq!(set["alarm"]["due"], true);
        }
        finish(&site);
        wait_no_alarm(&site).await;
        assert_eq!(site.events("finishes").len(), 2, "from outside: {is_from_outside}");
    }
}

#[tokio::test]
async fn a_server_deletes_only_the_alarm_that_it_has_seen() {
    let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
    let server = begin_work(&site, json!({}), "delete").await;
    wake(&site).await;
    finish(&site);
    wait_no_alarm(&site).await;
    let finished = site.events("finishes");
    assert!(finished.len() == 2 && finished.iter().all(|it| it.backend == server.id), "{finished:?}");
}

async fn lose_unsaved_results(on_alarm: &str) {
    let (mut site, first) = begin_work_with_files(on_alarm).await;
    move_store(&site, "store", "away");
    finish(&site);
    site.wait_key("the alarm is not due", |key| key.alarm.as_ref().is_none_or(|it| !it.due)).await;
    site.power_off(&first);
    move_store(&site, "away", "store");

    let again = site.wait_event("finishes", 1).await;
    assert_ne!(again.backend, first.id);
    wait_no_alarm(&site).await;
    assert_eq!(results(&site), ["1", "1"], "{on_alarm}");
}

#[tokio::test]
async fn an_alarm_rings_again_if_the_machine_dies_before_the_results_are_saved() {
    // Each case mostly waits for its key to expire, so they overlap.
    join_all(["exit", "delete"].map(lose_unsaved_results)).await;
}

#[tokio::test]
async fn a_job_that_waits_for_the_store_is_shown_and_not_repeated() {
    let (site, _) = begin_work_with_files("exit").await;
    move_store(&site, "store", "away");
    finish(&site);
    let status = site.wait_key("the job has exited", |key| !key.held).await;
    assert!(status.alarm.as_ref().is_some_and(|alarm| alarm.awaits_save), "{status:?}");
    assert!(status.reason.unwrap().contains("for a save of its files"));
    let shown = site.keys_command(&["alarm", KEY], true).await;
    assert!(shown.contains("comes back if its files are lost"), "{shown}");
    wait_slowly("the cluster's status names the key", LONG, async || {
        let status = said(&holdfast(&["--controller", &site.cluster.url(0), "cluster", "status"]).await);
        if status.contains(&format!("{KEY} (on ")) { Ok(()) } else { Err(status) }
    })
    .await;

    move_store(&site, "away", "store");
    wait_no_alarm(&site).await;
    assert_eq!(results(&site), ["1"]);
}

#[tokio::test]
async fn a_server_that_has_deleted_its_alarm_is_saved_without_asking() {
    let (mut site, first) = begin_work_with_files("delete").await;
    finish(&site);
    wait_no_alarm(&site).await;
    site.power_off(&first);
    let expired = site.wait_key("the key has expired", |key| !key.held).await;
    assert_eq!(expired.alarm, None);
    wake(&site).await;
    site.wait_event("finishes", 1).await;
    assert_eq!(results(&site), ["1", "2"]);
}
