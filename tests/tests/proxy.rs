//! The URL of a connect, opened through the real proxy.

use holdfast_api::http::ConnectResponse;
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use reqwest::Method;
use serde_json::Value;
use std::net::SocketAddr;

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
    let first = client.connect(&cluster.backend().request("first")).await.unwrap();
    assert_opens(&cluster, address, &first).await;

    let leader = cluster.leader().await;
    cluster.controllers[leader].kill9();
    assert_opens(&cluster, address, &first).await;
    let second = client.connect(&cluster.backend().request("second")).await.unwrap();
    assert_opens(&cluster, address, &second).await;

    let next = cluster.leader_other_than(leader).await;
    cluster.controllers[next].kill9();
    wait_until("the proxy has tried the last controller again and again", LONG, async || {
        for connected in [&first, &second] {
            assert_opens(&cluster, address, connected).await;
        }
        let attempts = proxy.log().matches("cannot serve requests").count();
        if attempts > 2 { Ok(()) } else { Err(attempts) }
    })
    .await;

    cluster.restart_controller(next);
    let third = client.connect(&cluster.backend().request("third")).await.unwrap();
    assert_opens(&cluster, address, &third).await;
}
