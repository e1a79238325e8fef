//! Key URLs at a controller that is behind the leader.

use super::admin::TEMPLATE;
use futures::{SinkExt, StreamExt};
use holdfast_tests::harness::{Cluster, LONG};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

/// The follower may catch up before it reads the question, so a single attempt could miss a fault.
const ATTEMPTS: usize = 5;

async fn put_template(cluster: &Cluster, leader: usize, key_domain: &str) {
    let url = format!("{}/ctrl/templates/{TEMPLATE}", cluster.url(leader));
    let body = json!({"executable": cluster.backend().spawn_config("").executable, "key_domain": key_domain});
    cluster
        .http
        .ask(Method::PUT, &url, &[("content-type", "application/json")], Some(body.to_string().into_bytes()))
        .await
        .ok::<Value>();
}

/// `apply` does not know the host of the request, so only a linearizable read can refuse it.
#[tokio::test]
async fn a_url_under_a_former_key_domain_starts_nothing() {
    let cluster = Cluster::builder().drones(1).no_elections().start().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % cluster.controllers.len();
    let url =
        format!("{}/ctrl/c/{}/proxy-socket", cluster.url(follower).replacen("http", "ws", 1), cluster.name);
    let (mut sink, mut stream) = tokio_tungstenite::connect_async(url).await.unwrap().0.split();
    let mut send = async |message: Value| sink.send(Message::text(message.to_string())).await.unwrap();
    let mut reason = async || loop {
        let frame = tokio::time::timeout(LONG, stream.next()).await.unwrap().unwrap().unwrap();
        if let Message::Text(text) = frame
            && let Some(response) = serde_json::from_str::<Value>(&text).unwrap().get("RouteInfoResponse")
        {
            break response["reason"].clone();
        }
    };
    send(json!({"version": {"version": "0.1.0", "git_hash": "abc"}, "name": "px-a"})).await;

    put_template(&cluster, leader, "keys0.test").await;
    for attempt in 1..=ATTEMPTS {
        let body = json!({"name": "k", "template": TEMPLATE, "ttl_ms": 600_000});
        let issued: Value =
            cluster.http.post(&format!("{}/ctrl/key/url", cluster.url(leader)), &body).await.ok();
        let place =
            issued["key_url"].as_str().unwrap().split_once("://").unwrap().1.replace("?holdfast-token=", "");
        let question = |verb: &str| json!({"RouteInfoRequest": {"token": format!("{verb}/{place}")}});
        send(question("find")).await;
        assert_eq!(reason().await, "asleep");

        cluster.controllers[follower].signal(Signal::SIGSTOP);
        put_template(&cluster, leader, &format!("keys{attempt}.test")).await;
        send(question("start")).await;
        cluster.controllers[follower].signal(Signal::SIGCONT);
        assert_eq!(reason().await, "wrong_host");
        assert_eq!(cluster.key("k").await.map(|key| key.backend), None);
    }
}
