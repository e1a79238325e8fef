//! What needs a real controller, drone and proxy together, but no browser.

use super::site::EmbeddingCluster;
use crate::support::wait_proxy;
use futures::StreamExt;
use holdfast_api::AccessRole;
use holdfast_tests::harness::{Answer, LONG, SHORT};
use reqwest::{Method, Response, Url};
use serde_json::json;
use std::net::SocketAddr;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::{WebSocketStream, client_async};

/// Sends a request for a key URL to a proxy.
async fn send(site: &EmbeddingCluster, proxy: SocketAddr, method: Method, url: &str, path: &str) -> Answer {
    let url = Url::parse(url).unwrap();
    let headers = [("host", url.authority()), ("x-verified-proxy-secret", "forged")];
    let body = (method == Method::POST).then(|| b"milk".to_vec());
    site.cluster
        .http
        .ask(method, &format!("http://{proxy}{path}?{}", url.query().unwrap()), &headers, body)
        .await
}

/// Opens a WebSocket and a response that never ends.
async fn listen(site: &EmbeddingCluster, url: &str) -> (WebSocketStream<TcpStream>, Response) {
    let url = Url::parse(url).unwrap();
    let (host, query, proxy) = (url.authority(), url.query().unwrap(), site.proxy_address);
    let connection = TcpStream::connect(proxy).await.unwrap();
    let (mut socket, _) = client_async(format!("ws://{host}/changes?{query}"), connection).await.unwrap();
    assert_changed(&mut socket).await;
    let request = site.cluster.http.raw.get(format!("http://{proxy}/stream?{query}")).header("host", host);
    let stream = request.timeout(2 * LONG).send().await.unwrap();
    assert_eq!(stream.status(), 200);
    (socket, stream)
}

async fn assert_changed(socket: &mut WebSocketStream<TcpStream>) {
    let message = timeout(LONG, socket.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(message.to_text().unwrap(), "changed");
}

#[tokio::test]
async fn a_backend_gets_its_own_proxy_secret_with_every_request_through_the_proxy() {
    let site = EmbeddingCluster::start(1).await;
    let (http, proxy) = (&site.cluster.http, site.proxy_address);
    let url = site.url("woken", "ann").await;
    let [variable, header]: [String; 2] = send(&site, proxy, Method::GET, &url, "/secrets").await.ok();
    assert_eq!(variable, header);

    let connected = site.call("connect", json!({"key": {"name": "connected"}, "template": "app"})).await;
    let path = format!("http://{proxy}/{}/secrets", connected.json()["token"].as_str().unwrap());
    let [other, header]: [String; 2] =
        http.ask(Method::GET, &path, &[("host", &site.cluster.name)], None).await.ok();
    assert_eq!(other, header);
    assert_ne!(other, variable);
    assert!(!connected.text.contains(&other), "{connected:?}");

    let backend = site.cluster.client().get_backend(connected.json()["backend_id"].as_str().unwrap()).await;
    let direct = format!("http://{}/user", backend.unwrap().unwrap().address.unwrap());
    for (secret, status) in [(&variable, 403), (&other, 200)] {
        let answer = http.ask(Method::GET, &direct, &[("x-verified-proxy-secret", secret)], None).await;
        assert_eq!(answer.status, status);
    }
}

#[tokio::test]
async fn a_revocation_closes_the_websocket_and_the_stream_of_its_user_alone() {
    let site = EmbeddingCluster::start(1).await;
    let (ann, bob) = (site.url("doc", "ann").await, site.url("doc", "bob").await);
    let (mut anns_socket, mut anns_stream) = listen(&site, &ann).await;
    let (mut bobs_socket, mut bobs_stream) = listen(&site, &bob).await;

    site.call("key/revoke", json!({"name": "doc", "user": "bob"})).await;
    let closed = timeout(SHORT, async {
        while let Some(Ok(_)) = bobs_socket.next().await {}
        while let Ok(Some(_)) = bobs_stream.chunk().await {}
    });
    closed.await.expect("Bob's connections are closed");
    let refusal = send(&site, site.proxy_address, Method::POST, &bob, "/notes").await;
    assert_eq!(refusal.status, 410, "{refusal:?}");
    assert_eq!(refusal.headers["x-holdfast-error"], "revoked");

    assert_eq!(send(&site, site.proxy_address, Method::POST, &ann, "/notes").await.status, 200);
    assert_changed(&mut anns_socket).await;
    // The stream counts the notes, so this was not in a buffer before.
    let mut received = String::new();
    while !received.contains("1 notes") {
        let chunk = anns_stream.chunk().await.unwrap().expect("Ann's stream goes on");
        received.push_str(&String::from_utf8_lossy(&chunk));
    }
}

#[tokio::test]
async fn a_proxy_of_another_cluster_refuses_a_key_url_and_starts_nothing() {
    let mut site = EmbeddingCluster::start(1).await;
    let (mut other, address) = site.cluster.prepare_proxy();
    other.set_flag("--cluster", "other.test");
    other.set_env("HOLDFAST_TOKEN", &site.cluster.create_token("other", AccessRole::Proxy, None).await);
    other.start();
    wait_proxy(&site.cluster, address).await;

    let url = site.url("doc", "ann").await;
    let refusal = send(&site, address, Method::GET, &url, "/user").await;
    assert_eq!(refusal.status, 403, "{refusal:?}");
    assert!(site.cluster.keys().await.is_empty());

    assert_eq!(send(&site, site.proxy_address, Method::GET, &url, "/user").await.text, "ann");
    assert_eq!(send(&site, address, Method::GET, &url, "/user").await.status, 403);
}
