//! The alarms of one tenant do not starve those of another.

use holdfast_api::http::KeyStatus;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};
use reqwest::Method;
use serde_json::{Value, json};

#[tokio::test]
async fn an_alarm_starts_its_key_before_the_backlog_of_another_namespace_is_done() {
    let cluster = Cluster::builder().controllers(1).drone_env("HOLDFAST_MAX_BACKENDS", "2").start().await;
    let url = cluster.url(0);
    let template = json!({"executable": {"command": ["sleep", "1"]}, "ready": "none", "allow": ["alarm"]});
    let put = cluster.http.raw.request(Method::PUT, format!("{url}/ctrl/templates/job")).json(&template);
    put.send().await.unwrap().error_for_status().unwrap();
    let wake = async |namespace: &str, name: &str| {
        let alarm = json!({"name": name, "namespace": namespace, "template": "job", "in_seconds": 0});
        cluster.http.post(&format!("{url}/ctrl/key/wake"), &alarm).await.ok::<Value>();
    };
    let has_started = async |namespace: &str, name: &str| {
        let status =
            cluster.http.get(&format!("{url}/ctrl/key/status?name={name}&namespace={namespace}")).await;
        !status.ok::<KeyStatus>().backends.is_empty()
    };
    for number in 0..400 {
        wake("a", &format!("k{number}")).await;
    }
    wake("b", "k").await;

    wait_slowly("the other tenant's key starts", LONG, async || {
        has_started("b", "k").await.then_some(()).ok_or(())
    })
    .await;
    assert!(!has_started("a", "k200").await);
}
