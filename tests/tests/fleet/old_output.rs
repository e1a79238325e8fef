//! `holdfast keys logs` after the controllers have forgotten the key's backends.

use super::site::FleetCluster;
use holdfast_api::BackendStatus;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly, wait_until};
use reqwest::Method;
use serde_json::json;

/// Runs a backend of the key `job` that prints a word. Returns its id and its drone.
async fn print(site: &FleetCluster, namespace: &str, word: &str) -> (String, String) {
    let spawn_config = json!({"executable": {"command": ["echo", word]}, "ready": "none"});
    let connect = json!({"key": {"name": "job", "namespace": namespace}, "spawn_config": spawn_config});
    let connected = site.send(Method::POST, "/ctrl/connect", Some(connect)).await.json();
    let id = connected["backend_id"].as_str().unwrap().to_owned();
    let client = site.cluster.client();
    wait_until("it has ended", LONG, async || {
        let backend = client.get_backend(&id).await.unwrap();
        backend.filter(|backend| backend.status != BackendStatus::Terminated).map_or(Ok(()), Err)
    })
    .await;
    (id, connected["drone"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn a_keys_output_outlasts_its_backends_on_all_drones_and_not_its_deletion() {
    let cluster = Cluster::builder().controllers(3).drones(2).controller_flag("--terminated-keep", "1s");
    let site = FleetCluster::new(cluster.start().await).await;
    let client = site.cluster.client();
    let wait_logs = async |flags: &str, expected: &str| {
        site.wait_printed(&format!("keys logs job {flags}"), |printed| printed == expected).await;
    };
    let (_, first_drone) = print(&site, "", "monday").await;
    site.wait_printed(&format!("drones drain {first_drone}"), |printed| !printed.is_empty()).await;
    let (last, second_drone) = print(&site, "", "tuesday").await;
    assert_ne!(first_drone, second_drone);
    print(&site, "other", "private").await;
    wait_slowly("it is forgotten", LONG, async || {
        client.get_backend(&last).await.unwrap().map_or(Ok(()), Err)
    })
    .await;
    wait_logs("", "tuesday\n").await;
    wait_logs("--since 7d", "monday\ntuesday\n").await;

    // Every controller serves it, whichever has the drones' sessions.
    let mut archived = String::new();
    for url in site.cluster.urls() {
        archived = wait_until("the oldest output is read", LONG, async || {
            let listed = site.cluster.http.get(&format!("{url}/ctrl/key/outputs?name=job")).await.json();
            let oldest = &listed["outputs"][0];
            let query = format!("archive={}&fencing_token={}", oldest["archive"], oldest["fencing_token"]);
            let archived = format!("{url}/ctrl/key/output?name=job&{query}");
            let response = site.cluster.http.get(&archived).await;
            if response.text == "monday\n" { Ok(archived) } else { Err(response) }
        })
        .await;
    }

    client.delete_key("job", "").await.unwrap();
    print(&site, "", "successor").await;
    wait_logs("--since 7d", "successor\n").await;
    wait_logs("--since 7d --namespace other", "private\n").await;
    wait_until("the deleted key's output is refused", LONG, async || {
        let response = site.cluster.http.get(&archived).await;
        if response.status == 404 { Ok(()) } else { Err(response) }
    })
    .await;
}
