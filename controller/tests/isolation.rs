//! Templates with `egress`, and the addresses that drones with isolated backends get.

use crate::common::{ADMIN, CLUSTER, Client, Drone, Server, process};
use serde_json::{Value, json};

fn with_egress(egress: Value) -> Value {
    let mut config = process();
    config["egress"] = egress;
    config
}

/// Opens a socket, and returns it with the controller's handshake.
async fn open(server: &Server, socket: &str, token: &str, mut handshake: Value) -> (Client, Value) {
    handshake["version"] = json!({"version": "1", "git_hash": "x"});
    let path = format!("/ctrl/c/{socket}");
    let mut client = Client::open_with_token(server, &path, token, Some(handshake)).await.unwrap();
    let response = client.read().await;
    (client, response)
}

/// A drone that asks for addresses.
pub async fn open_drone(server: &Server, cluster: &str) -> (Client, Value) {
    let condition = json!({"isolates_backends": true, "ip": "10.9.0.1", "public_addresses": ["203.0.113.1"]});
    let handshake = json!({"name": "dr-a", "incarnation": "one", "data_id": "disk", "addresses": true,
        "condition": condition});
    open(server, &format!("{cluster}/drone-socket"), ADMIN, handshake).await
}

pub async fn open_proxy(server: &Server, cluster: &str, token: &str, interfaces: &[&str]) -> Client {
    let handshake = json!({"name": "px-a", "listen": "0.0.0.0:8443", "interfaces": interfaces});
    open(server, &format!("{cluster}/proxy-socket"), token, handshake).await.0
}

/// Reads lists until one has this value in this field.
pub async fn until_listed(drone: &mut Client, field: &str, expected: Value) -> Value {
    let mut list = Value::Null;
    let read = async {
        while list[field] != expected {
            list = drone.next("ClusterAddresses").await;
        }
    };
    let outcome = tokio::time::timeout(std::time::Duration::from_secs(60), read).await;
    assert!(outcome.is_ok(), "{field} is not {expected} in {list}");
    list
}

#[tokio::test]
async fn only_a_template_has_egress_and_only_a_drone_that_isolates_gets_it() {
    let server = Server::start().await;
    let mut shared = Drone::connect(&server, "dr-shared", Some("one"), "").await;
    server.wait_for_drone("dr-shared").await;
    let egress = json!(["10.0.0.5:5432"]);
    let config = with_egress(egress.clone());
    let (status, refusal) = server.post("/ctrl/connect", &json!({"spawn_config": config})).await;
    assert!(status == 400 && refusal.to_string().contains("only in a template"), "{refusal}");
    let mut nested = process();
    nested["executable"]["run_options"] = json!({"egress": egress});
    let (status, refusal) = server.post("/ctrl/connect", &json!({"spawn_config": nested})).await;
    assert!(status == 400 && refusal.to_string().contains("run_options"), "{refusal}");
    server.connect(&json!({"spawn_config": process()})).await;
    let spawn = shared.next("Action").await;
    assert!(!spawn.to_string().contains("egress"), "{spawn}");

    let put = async |config: &Value| server.request("PUT", "/ctrl/templates/t", &[], Some(config)).await.1;
    let refusal = put(&with_egress(json!(["db:5432"]))).await["message"].to_string();
    assert!(refusal.contains("egress") && refusal.contains("host names are not allowed"), "{refusal}");
    let stored = put(&config).await;
    assert!(stored["warnings"].to_string().contains("--isolate-backends"), "{stored}");
    let start = async || server.post("/ctrl/connect", &json!({"template": "t"})).await.1;
    let refusal = start().await;
    assert_eq!(refusal["code"], "NoDroneAvailable", "{refusal}");
    assert!(refusal["message"].to_string().contains("--isolate-backends"), "{refusal}");

    let condition = json!({"isolates_backends": true});
    let mut isolating = Drone::connect_with(&server, "dr-isolating", "condition", condition).await;
    // By load alone, the other drone would get one of these.
    for _ in 0..3 {
        assert_eq!(start().await["drone"], "dr-isolating");
    }
    let spawn = isolating.next("Action").await;
    assert_eq!(spawn["action"]["Spawn"]["executable"]["run_options"]["egress"], egress);
    let (_, page) = server.get("/ctrl/drones").await;
    assert_eq!([0, 1].map(|at| page["drones"][at]["isolates_backends"] == true), [false, true], "{page}");
    server.stop().await;
}

#[tokio::test]
async fn a_drone_learns_the_proxies_of_other_controllers_and_keeps_them_when_those_stop() {
    let mut servers = Server::start_cluster_with_tokens(3).await;
    servers.sort_by_key(|server| !server.store.status().is_leader);
    let mut proxy = open_proxy(&servers[0], CLUSTER, ADMIN, &["10.9.0.2"]).await;
    let _foreign = open_proxy(&servers[2], "other", ADMIN, &["10.9.0.3", "203.0.113.3"]).await;
    let (mut drone, handshake) = open_drone(&servers[1], CLUSTER).await;
    assert_eq!(handshake["addresses"], true);
    until_listed(&mut drone, "proxy_listeners", json!(["10.9.0.2:8443", "203.0.113.3:8443"])).await;

    let interfaces = json!(["10.9.0.2", "203.0.113.2"]);
    proxy.send(&json!({"Interfaces": interfaces})).await;
    let list = until_listed(&mut drone, "proxy_sources", interfaces.clone()).await;
    for address in ["203.0.113.1", "203.0.113.2", "203.0.113.3"] {
        assert!(list["machines"].as_array().unwrap().contains(&json!(address)), "{list}");
    }

    drop(drone);
    servers[0].stop().await;
    servers[2].store.linearizable(std::time::Duration::from_secs(60)).await.unwrap();
    let (mut drone, _) = open_drone(&servers[2], CLUSTER).await;
    assert_eq!(drone.read().await["ClusterAddresses"]["proxy_sources"], interfaces);
    futures::future::join_all(servers[1..].iter().map(Server::stop)).await;
}
