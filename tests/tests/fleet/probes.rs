//! Probes of an application that checks its host name, and what `holdfast keys show` says of them.

use super::site::{FleetCluster, TEMPLATE};
use holdfast_api::BackendStatus;
use holdfast_tests::harness::Cluster;
use reqwest::Method;
use serde_json::{Value, json};
use std::fs;

async fn begin_start(site: &FleetCluster, template: Value) -> String {
    site.put(template).await;
    let connect = json!({"key": {"name": "shop"}, "template": TEMPLATE});
    site.send(Method::POST, "/ctrl/connect", Some(connect)).await.json()["backend_id"]
        .as_str()
        .unwrap()
        .to_owned()
}

#[tokio::test]
async fn probes_get_what_a_visitor_gets_and_the_last_one_is_shown() {
    let site = FleetCluster::new(Cluster::builder().controllers(1).start().await).await;
    let status_file = site.cluster.dir().join("status");
    let app = json!({"command": ["python3", "-c", include_str!("picky_app.py")],
        "env": {"ALLOWED_HOST": "shop.example", "STATUS_FILE": status_file}});
    let wait_shown =
        async |text: &str| site.wait_printed("keys show shop", |shown| shown.contains(text)).await;

    fs::write(&status_file, "200").unwrap();
    site.put(json!({"executable": app})).await;
    for host in ["refused.example", "shop.example"] {
        let host = json!({"host": host, "name": "shop", "template": TEMPLATE});
        site.send(Method::POST, "/ctrl/hosts", Some(host)).await;
    }
    let direct = json!({"executable": app, "probe_as_visitor": false, "ready": {"http": "/up"}});
    let backend = begin_start(&site, direct).await;
    assert_eq!(site.cluster.wait_status(&backend, BackendStatus::Ready).await.status, BackendStatus::Ready);
    wait_shown("200 OK for GET https://shop.example/up").await;
    site.terminate(&backend).await;

    fs::write(&status_file, "503").unwrap();
    let live = json!({"http": "/live", "every_seconds": 1});
    let backend = begin_start(&site, json!({"executable": app, "live": live})).await;
    wait_shown("503 Service Unavailable for GET https://shop.example/,").await;
    wait_shown("is waiting on").await;
    fs::write(&status_file, "200").unwrap();
    site.cluster.wait_status(&backend, BackendStatus::Ready).await;
    fs::write(&status_file, "500").unwrap();
    wait_shown("it failed its liveness check").await;

    begin_start(&site, json!({"executable": {"command": ["sleep", "600"]}, "ready": "tcp"})).await;
    wait_shown("nothing listens on port").await;
}
