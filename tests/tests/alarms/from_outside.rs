//! `holdfast keys wake`, and the keys of tenants.

use super::site::{AlarmSite, KEY, TEMPLATE, time_of};
use crate::support::wall_ms;
use holdfast_api::{AccessRole, ApiErrorKind, BackendStatus};
use holdfast_tests::harness::{Cluster, KEY_DOMAIN, KeyUrl, LONG, libfaketime, skip, wait_until};
use reqwest::{Method, Url};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

/// Runs `holdfast keys wake` with the template and a time.
async fn wake(site: &AlarmSite, flag: &str, time: &str, succeeds: bool) -> String {
    site.keys_command(&["wake", KEY, "--template", TEMPLATE, flag, time], succeeds).await
}

#[tokio::test]
async fn keys_wake_runs_a_job_once_at_its_time() {
    let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
    let env = json!({"ON_ALARM": "exit"});
    site.put_template(json!({}), env.clone()).await;
    let refused = wake(&site, "--in", "1s", false).await;
    assert!(refused.contains("does not allow alarms"), "{refused}");
    site.put_template(json!({"allow": ["alarm"]}), env).await;
    let refused = wake(&site, "--at", "tomorrow", false).await;
    assert!(refused.contains("RFC 3339"), "{refused}");
    assert_eq!(site.status().await.alarm, None);

    wake(&site, "--at", "2999-01-31T14:00:00+02:00", true).await;
    let alarm = site.status().await.alarm.unwrap();
    assert_eq!((alarm.at.as_str(), alarm.due), ("2999-01-31T12:00:00Z", false));
    let shown = site.keys_command(&["alarm", KEY, "--json"], true).await;
    assert!(shown.contains("2999-01-31T12:00:00Z"), "{shown}");

    let asked_ms = wall_ms();
    wake(&site, "--in", "2s", true).await;
    let start = site.wait_event("started by alarm", 0).await;
    assert!(start.unix_ms >= asked_ms + 2_000, "{start:?} was asked for at {asked_ms}");
    assert_eq!(site.cluster.wait_status(&start.backend, BackendStatus::Terminated).await.exit_code, Some(0));
    let status = site.status().await;
    assert!(status.alarm.is_none() && status.kept.is_none() && !status.held, "{status:?}");
    assert_eq!(site.events("finishes").len(), 1);
}

#[tokio::test]
async fn a_follower_with_a_wrong_clock_does_not_count_in_seconds() {
    if libfaketime().is_none() {
        return skip("libfaketime is not installed");
    }
    let site = AlarmSite::start(
        Cluster::builder().no_elections().controller_clock(1, "+1d").controller_clock(2, "-1d"),
    )
    .await;
    site.cluster.make_leader(0).await;
    site.put_template(json!({"allow": ["alarm"]}), json!({})).await;
    let body = json!({"name": KEY, "template": TEMPLATE, "in_seconds": 600});
    for follower in [1, 2] {
        let url = format!("{}/ctrl/key/wake", site.cluster.url(follower));
        // The log may still have the clock of the first leader.
        wait_until("the follower refuses", LONG, async || {
            let said = site.cluster.http.post(&url, &body).await.text;
            if said.contains("differs from the leader's") { Ok(()) } else { Err(said) }
        })
        .await;
    }
    let asked_ms = wall_ms();
    wake(&site, "--in", "10m", true).await;
    let at_ms = time_of(&site.status().await.alarm.unwrap());
    assert!((asked_ms..=wall_ms() + 1).contains(&(at_ms - 600_000)), "{at_ms} was asked for at {asked_ms}");
}

#[tokio::test]
async fn a_woken_server_stays_up_until_its_alarm_is_cancelled() {
    let site = AlarmSite::start(Cluster::builder().controllers(1)).await;
    site.put_template(json!({"allow": ["alarm"], "max_idle_seconds": 1}), json!({})).await;
    wake(&site, "--in", "0s", true).await;
    let backend = site.wait_event("started by alarm", 0).await.backend;
    site.cluster.assert_ready(&backend).await;
    let kept = site.keys_command(&["kept"], true).await;
    assert!(kept.lines().any(|line| line.contains(KEY) && line.contains("alarm")), "{kept}");

    // Three times its idle limit. There is no event to wait for, since nothing may happen.
    sleep(Duration::from_secs(3)).await;
    site.cluster.assert_ready(&backend).await;
    site.keys_command(&["wake", KEY, "--cancel"], true).await;
    site.assert_idles_out(&backend).await;
    let status = site.status().await;
    assert!(status.alarm.is_none() && status.kept.is_none() && !status.held, "{status:?}");
}

#[tokio::test]
async fn two_tenants_keys_of_one_name_have_their_own_ids_and_alarms() {
    let site = AlarmSite::start(Cluster::builder().controllers(1).tokens()).await;
    let fields =
        json!({"allow": ["alarm"], "key_domain": KEY_DOMAIN, "namespaces": ["tenant-a", "tenant-b"]});
    site.put_template(fields, json!({})).await;
    let mut ids = Vec::new();
    for (namespace, other) in [("tenant-a", "tenant-b"), ("tenant-b", "tenant-a")] {
        let token = site.cluster.create_token(namespace, AccessRole::Connect, Some(namespace)).await;
        let bearer = format!("Bearer {token}");
        let post = async |path: &str, body: &Value| {
            let url = format!("{}/ctrl/{path}", site.cluster.url(0));
            site.cluster.http.post_with(&url, body, &[("authorization", bearer.as_str())]).await
        };
        let mut request = KeyUrl::connect_body(KEY, TEMPLATE);
        request["key"]["namespace"] = json!(namespace);
        let connected: Value =
            wait_until("the tenant connects", LONG, async || post("connect", &request).await.success()).await;
        let backend = site.ready(connected["backend_id"].as_str().unwrap()).await;
        let get = async |path: &str| site.ask(&backend, Method::GET, path, Value::Null).await.ok::<Value>();

        let (env, own) = (get("/").await, get("/socket/self").await);
        let id = env["HOLDFAST_KEY_ID"].as_str().unwrap().to_owned();
        let url = Url::parse(connected["key_url"].as_str().unwrap()).unwrap();
        assert_eq!(url.host_str().unwrap(), format!("{id}.{KEY_DOMAIN}"));
        assert_eq!((own["key"].as_str(), own["key_id"].as_str()), (Some(KEY), Some(id.as_str())));
        assert_eq!(own["fencing_token"].as_u64(), Some(backend.fencing_token));
        assert!(!format!("{env}{own}").contains(namespace), "{env} {own}");
        ids.push(id);

        // The second tenant does not see the alarm of the first.
        assert_eq!(get("/socket/alarm").await, json!({"alarm": null}));
        let body = |of: &str| json!({"name": KEY, "namespace": of, "template": TEMPLATE, "in_seconds": 3600});
        post("key/wake", &body(other)).await.refused(ApiErrorKind::Forbidden);
        let alarm: Value = post("key/wake", &body(namespace)).await.ok();
        assert_eq!(get("/socket/alarm").await, json!({"alarm": alarm}));
    }
    assert_ne!(ids[0], ids[1]);
}
