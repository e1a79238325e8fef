//! A start goes only to a drone that can run it as it asks.

use crate::common::{CLUSTER, Drone, Server};
use serde_json::{Value, json};

/// Returns the name of the drone that has got a new backend, or else the refusal's message.
async fn start(server: &Server, mut request: Value) -> Result<String, String> {
    request["wait_ms"] = json!(0);
    let (status, response) = server.post("/ctrl/connect", &request).await;
    if status.is_success() {
        return Ok(response["drone"].as_str().unwrap().to_owned());
    }
    assert_eq!(response["code"], "NoDroneAvailable", "{response}");
    Err(response["message"].as_str().unwrap().to_owned())
}

fn config(runtime: &str, pool: &str) -> Value {
    let executable = if runtime == "docker" { json!({"image": "app"}) } else { json!({"command": ["true"]}) };
    json!({"cluster": CLUSTER, "pool": pool, "executable": executable})
}

async fn drone_of(server: &Server, runtime: &str) -> Drone {
    Drone::connect_with(server, &format!("dr-{runtime}"), "labels", json!({"holdfast.runtime": runtime}))
        .await
}

#[tokio::test]
async fn a_mount_goes_only_to_a_drone_with_a_base() {
    let server = Server::start().await;
    let _plain = drone_of(&server, "process").await;
    let mut request = json!({"spawn_config": config("process", "")});
    request["spawn_config"]["executable"]["mount"] = json!(true);
    let refusal = start(&server, request.clone()).await.unwrap_err();
    assert!(refusal.contains("no suitable drone has a --mount-base"), "{refusal}");
    let _based =
        Drone::connect_with(&server, "dr-based", "labels", json!({"holdfast.mount-base": "1"})).await;
    // By load alone, the two drones would take turns.
    for _ in 0..2 {
        assert_eq!(start(&server, request.clone()).await.unwrap(), "dr-based");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_drone_of_planes_gets_no_start_whose_options_it_would_ignore() {
    let server = Server::start().await;
    let _planes = Drone::connect(&server, "dr-plane", None, "").await;
    server.wait_for_drone("dr-plane").await;
    let plain = json!({"spawn_config": config("docker", "")});
    for (field, value) in [
        ("ready", json!("tcp")),
        ("live", json!({"http": "/"})),
        ("allow", json!(["awake"])),
        ("ready_timeout_seconds", json!(5)),
        ("grace_seconds", json!(5)),
        ("drain_seconds", json!(5)),
    ] {
        let mut request = plain.clone();
        request["spawn_config"][field] = value;
        let refusal = start(&server, request).await.unwrap_err();
        assert!(refusal.contains(&format!("`{field}`")), "{refusal}");
    }
    assert_eq!(start(&server, plain).await.unwrap(), "dr-plane");
    server.stop().await;
}

#[tokio::test]
async fn images_and_commands_go_to_drones_of_their_runtime_or_to_one_that_names_none() {
    for [present, missing] in [["process", "docker"], ["docker", "process"]] {
        let server = Server::start().await;
        let _present = drone_of(&server, present).await;
        let refusal = start(&server, json!({"spawn_config": config(missing, "")})).await.unwrap_err();
        assert!(refusal.contains(&format!("--runtime {missing}")), "{refusal}");

        let _missing = drone_of(&server, missing).await;
        for runtime in [present, missing] {
            let path = format!("/ctrl/templates/{runtime}");
            let (status, stored) = server.request("PUT", &path, &[], Some(&config(runtime, ""))).await;
            assert!(status.is_success(), "{stored}");
            // By load alone, the two drones would take turns.
            for _ in 0..2 {
                for request in [json!({"spawn_config": config(runtime, "")}), json!({"template": runtime})] {
                    assert_eq!(start(&server, request).await, Ok(format!("dr-{runtime}")));
                }
            }
        }

        let _unnamed = Drone::connect(&server, "dr-unnamed", Some("one"), "other").await;
        server.wait_for_drone("dr-unnamed").await;
        for runtime in [present, missing] {
            let request = json!({"spawn_config": config(runtime, "other")});
            assert_eq!(start(&server, request).await.unwrap(), "dr-unnamed");
        }
        server.stop().await;
    }
}
