//! The URL of a connect, opened through the real proxy.

use futures::{SinkExt, StreamExt};
use holdfast_api::http::ConnectResponse;
use holdfast_tests::harness::{Cluster, LONG, boot_ms, wait_slowly, wait_until};
use reqwest::Method;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio_tungstenite::tungstenite::Message;

/// Opens the URL as a browser does for which the DNS leads the cluster's name to the proxy, and expects the backend's answer.
pub(crate) async fn assert_opens(cluster: &Cluster, proxy: SocketAddr, connected: &ConnectResponse) {
    let url = connected.url.replacen(&cluster.name, &proxy.to_string(), 1);
    let answer = cluster.http.ask(Method::GET, &url, &[("host", &cluster.name)], None).await;
    assert_eq!(answer.ok::<Value>()["SESSION_BACKEND_ID"], connected.backend_id.as_str());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn urls_open_without_the_leader_and_without_a_majority() {
    // Backends outlast the time without a majority, also on a busy machine.
    let lease = "renew=60s,soft=80s,hard=100s,expiry=120s";
    let mut cluster = Cluster::builder().lease(lease).start().await;
    let (proxy, address) = cluster.start_proxy();
    let client = cluster.client();
    let first = client.connect_key(&cluster.backend().request("first")).await.unwrap();
    assert_opens(&cluster, address, &first).await;

    let leader = cluster.leader().await;
    cluster.controllers[leader].kill9();
    assert_opens(&cluster, address, &first).await;
    let second = client.connect_key(&cluster.backend().request("second")).await.unwrap();
    assert_opens(&cluster, address, &second).await;

    let next = cluster.leader_other_than(leader).await;
    cluster.controllers[next].kill9();
    wait_slowly("the proxy has tried the last controller again and again", LONG, async || {
        for connected in [&first, &second] {
            assert_opens(&cluster, address, connected).await;
        }
        let attempts = proxy.log().matches("cannot serve requests").count();
        if attempts > 2 { Ok(()) } else { Err(attempts) }
    })
    .await;

    cluster.restart_controller(next);
    let third = client.connect_key(&cluster.backend().request("third")).await.unwrap();
    assert_opens(&cluster, address, &third).await;
}

/// The proxy recognises tokens by their shape, which must fit those that controllers issue.
#[tokio::test]
async fn a_link_that_leaves_the_token_is_led_back_or_told_that_there_is_no_such_address() {
    let mut cluster = Cluster::builder().controllers(1).start().await;
    let (_proxy, address) = cluster.start_proxy();
    let http =
        holdfast_test_support::http::builder().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    wait_until("the proxy listens", LONG, async || tokio::net::TcpStream::connect(address).await.map(drop))
        .await;
    let stray = || http.get(format!("http://{address}/app.js")).header("host", &cluster.name);
    for is_static in [false, true] {
        let mut request = cluster.backend().request(&format!("static-{is_static}"));
        request.spawn_config.as_mut().unwrap().use_static_token = is_static;
        let connected = cluster.client().connect_key(&request).await.unwrap();
        let answer = stray().header("referer", &connected.url).send().await.unwrap();
        assert_eq!(answer.headers()["location"], format!("/{}/app.js", connected.token));
    }
    assert_eq!(stray().send().await.unwrap().status(), 404);
}

async fn connect_ready(cluster: &Cluster, key: &str, ttl_ms: u64) -> ConnectResponse {
    let request = cluster.backend().request_with_ttl(key, ttl_ms);
    let connected = cluster.client().connect_key(&request).await.unwrap();
    cluster.assert_ready(&connected.backend_id).await;
    connected
}

#[tokio::test]
async fn without_controllers_a_long_key_opens_for_longer_than_the_clusters_lease() {
    let lease = "renew=1s,soft=6s,hard=8s,expiry=10s";
    let mut cluster = Cluster::builder().controllers(1).lease(lease).max_ttl_ms(600_000).start().await;
    let (_proxy, address) = cluster.start_proxy();
    let long = connect_ready(&cluster, "long", 600_000).await;
    assert_opens(&cluster, address, &long).await;
    cluster.controllers[0].kill9();
    let killed_ms = boot_ms();
    wait_slowly("the cluster's lease is over", LONG, async || {
        let passed_ms = boot_ms() - killed_ms;
        assert_opens(&cluster, address, &long).await;
        if passed_ms > 10_000 { Ok(()) } else { Err(passed_ms) }
    })
    .await;
}

#[tokio::test]
async fn a_proxy_learns_the_ttl_of_a_route_and_its_end_when_the_key_expires() {
    let cluster = Cluster::builder().controllers(1).proxied_drones().start().await;
    let short = connect_ready(&cluster, "short", 6_000).await;
    let url = format!("{}/ctrl/c/{}/proxy-socket", cluster.url(0).replacen("http", "ws", 1), cluster.name);
    let (mut sink, mut stream) = tokio_tungstenite::connect_async(url).await.unwrap().0.split();
    let mut next = async || loop {
        if let Message::Text(text) =
            tokio::time::timeout(LONG, stream.next()).await.unwrap().unwrap().unwrap()
        {
            break serde_json::from_str::<Value>(&text).unwrap();
        }
    };
    let mut send = async |message: Value| sink.send(Message::text(message.to_string())).await.unwrap();
    send(json!({"version": {"version": "0.1.0", "git_hash": "abc"}, "name": "px-a"})).await;
    next().await;
    send(json!({"RouteInfoRequest": {"token": short.token}})).await;
    assert_eq!(next().await["RouteInfoResponse"]["route_info"]["ttl_ms"], 6_000);

    cluster.links[0].silence();
    let cut_ms = boot_ms();
    assert_eq!(next().await, json!({"BackendRemoved": {"backend": short.backend_id}}));
    assert!(cluster.key("short").await.is_none());
    assert!(boot_ms() - cut_ms < 30_000, "it took as long as with the cluster's lease");
}
