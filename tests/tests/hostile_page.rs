//! A page in a real browser attacks a controller on loopback that has no authentication.

use crate::embedding::browser::{Brand, Browser};
use holdfast_tests::harness::{Cluster, LONG, NO_EXPIRY};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

const ATTACK: &str = include_str!("hostile_page.js");
/// How the audit log shows the request of the attack's image.
const SNAPSHOT: &str = "GET /ctrl/snapshot";

/// The attacker's site. Its connections end with it.
async fn serve_page(listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((mut stream, _)) = listener.accept().await {
        connections.spawn(async move {
            let _request_bytes = stream.read(&mut [0; 8192]).await?;
            stream.write_all(b"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n<body>hostile").await
        });
    }
}

fn attack(base: &str, cluster: &Cluster, backend: &str) -> String {
    format!("({ATTACK})({base:?}, {:?}, {backend:?})", cluster.name)
}

#[tokio::test]
async fn a_page_reaches_ctrl_neither_across_origins_nor_by_dns_rebinding() {
    attack_in(Brand::Chromium).await;
}

#[tokio::test]
async fn a_page_in_firefox_reaches_ctrl_neither_across_origins_nor_by_dns_rebinding() {
    attack_in(Brand::Firefox).await;
}

/// To the browser, DNS rebinding is a name and port that lead first to the attacker and then to the controller. Here the name
/// keeps its address, and the listener behind it changes.
async fn attack_in(brand: Brand) {
    let Some(mut browser) = Browser::start(brand).await else {
        return;
    };
    browser.step("the attack");
    let mut cluster = Cluster::builder().controllers(1).lease(NO_EXPIRY).start().await;
    let own = cluster.url(0);
    let rebound = own.replace("127.0.0.1", "evil.example");
    cluster.controllers[0].kill9();
    let listener = TcpListener::bind(own.trim_start_matches("http://")).await.unwrap();
    let site = tokio::spawn(serve_page(listener));
    let tab = browser.open(&rebound, "hostile").await;
    site.abort();
    site.await.unwrap_err();
    cluster.restart_controller(0);
    cluster.wait_controller(0).await;
    cluster.wait_drone(0).await;
    let victim = cluster.connect_ready("victim").await.backend_id;

    for base in [&own, &rebound] {
        // `/pub` shows that the browser lets the page's requests through.
        assert_eq!(browser.run(&tab, &attack(base, &cluster, &victim)).await, "pub", "{base}");
        assert_eq!(cluster.keys().await.len(), 1, "{base}");
        let backend = cluster.client().get_backend(&victim).await.unwrap().unwrap();
        assert_eq!(backend.termination_kind, None, "{base}");
        assert!(!cluster.controllers[0].log().contains(SNAPSHOT), "{base}");
    }

    // The same script does its harm in a page of the controller's own origin.
    let tab = browser.open(&format!("{own}/pub/health"), "status").await;
    let succeeded = browser.run(&tab, &attack(&own, &cluster, &victim)).await;
    assert_eq!(succeeded, "pub,read,json,terminate,drone,proxy,dns");
    cluster.controllers[0].wait_log(0, SNAPSHOT, LONG).await;
    cluster.wait_free("victim").await;
}
