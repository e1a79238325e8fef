//! Alarms and saves while controllers, drones and machines fail.

use super::site::{AlarmSite, time_of};
use crate::support::wall_ms;
use holdfast_tests::harness::{Cluster, LONG, Process, wait_slowly};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};
use std::fs;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The shortest ttl that a key can have.
const TTL_MS: u64 = 6_000;

#[tokio::test]
async fn the_work_of_an_alarm_is_done_despite_a_new_leader_an_outage_and_a_dead_machine() {
    let mut site = AlarmSite::start(Cluster::builder().drones(2)).await;
    let hold = site.cluster.dir().join("hold");
    fs::write(&hold, "").unwrap();
    site.put_template(json!({"allow": ["alarm"], "ttl_ms": TTL_MS}), json!({"ON_ALARM": "delete"})).await;
    let first = site.start_key().await;
    let alarm = site.set_alarm(&first, 9).await;
    site.terminate(&first).await;

    let leader = site.cluster.leader().await;
    site.cluster.controllers[leader].kill9();
    site.cluster.leader_other_than(leader).await;
    assert_eq!(site.status().await.alarm.unwrap().at, alarm.at);

    // The outage lasts until the alarm's time. A clock that stood still meanwhile would need as long again.
    site.cluster.controllers.iter_mut().for_each(Process::kill9);
    let outage = Duration::from_millis(time_of(&alarm).saturating_sub(wall_ms()));
    sleep(outage).await;
    site.cluster.controllers.iter_mut().for_each(Process::start);
    site.cluster.wait_controllers().await;
    let back = Instant::now();
    let status = site.wait_key("the alarm is due", |key| key.alarm.as_ref().is_some_and(|it| it.due)).await;
    let late = back.elapsed();
    assert!(late < Duration::from_secs(5), "due {late:?} after an outage of {outage:?}");
    assert_eq!(status.alarm.unwrap().at, alarm.at);

    // On a busy machine, an earlier worker may have lost its key.
    let worker = wait_slowly("the key's holder is working", LONG, async || {
        let (holders, begun) = (site.cluster.keys().await, site.events("begins").pop());
        begun.filter(|event| holders.iter().any(|key| key.backend == event.backend)).ok_or(holders)
    })
    .await;
    let worker = site.ready(&worker.backend).await;
    let attempts = site.events("begins").len();
    site.power_off(&worker);

    let successor = site.ready(&site.wait_event("begins", attempts).await.backend).await;
    assert_ne!(successor.drone, worker.drone);
    assert!(successor.fencing_token > worker.fencing_token, "{successor:?} after {worker:?}");
    assert!(site.events("finishes").is_empty());
    fs::remove_file(&hold).unwrap();
    site.wait_event("has deleted its alarm", 0).await;
    assert_eq!(site.status().await.alarm, None);
    site.assert_woken_by(&alarm);
}

#[tokio::test]
async fn a_running_backend_gets_its_alarm_across_a_new_leader_and_a_reload_of_its_drone() {
    let mut site = AlarmSite::start(Cluster::builder()).await;
    site.put_template(json!({"allow": ["alarm"]}), json!({"ON_ALARM": "delete"})).await;
    let backend = site.start_key().await;

    let leader = site.cluster.leader().await;
    let first = site.set_alarm(&backend, 2).await;
    site.cluster.controllers[leader].kill9();
    site.wait_event("has deleted its alarm", 0).await;
    assert!(site.events("repeats GET /alarm?wait").is_empty(), "the wait has not outlasted the leader");

    let second = site.set_alarm(&backend, 2).await;
    site.cluster.drones[0].signal(Signal::SIGHUP);
    site.cluster.drones[0].wait(LONG).await;
    site.cluster.restart_drone(0);
    site.wait_event("has deleted its alarm", 1).await;
    assert_eq!(site.status().await.alarm, None);

    let begun = site.events("begins");
    assert_eq!(begun.len(), 2, "{begun:?}");
    for (event, alarm) in begun.iter().zip([first, second]) {
        assert_eq!(event.backend, backend.id);
        assert!(event.unix_ms >= time_of(&alarm), "{event:?} is before {alarm:?}");
    }
}

#[tokio::test]
async fn what_a_backend_has_saved_survives_its_machine() {
    let mut site = AlarmSite::start(Cluster::builder().controllers(1).drones(2).files()).await;
    // Nothing but the request causes a save.
    let files = json!({"save": "interval", "every_seconds": 86_400});
    site.put_template(json!({"files": files, "ttl_ms": TTL_MS}), json!({})).await;
    let first = site.start_key().await;
    site.ask(&first, Method::PUT, "/file", json!("before the save")).await.ok::<Value>();
    let saved: Value = site.ask(&first, Method::POST, "/socket/save", Value::Null).await.ok();
    assert_eq!(saved, json!({"saved": true}));
    site.ask(&first, Method::PUT, "/file", json!("after the save")).await.ok::<Value>();

    site.power_off(&first);
    site.wait_key("the key has expired", |key| !key.held).await;
    let second = site.start_key().await;
    assert_ne!(second.drone, first.drone);
    assert_eq!(site.ask(&second, Method::GET, "/file", Value::Null).await.ok::<String>(), "before the save");
}
