//! A name, an address or an id that is used again leads to nothing of its earlier owner.

use crate::common::{CLUSTER, Client, Drone, LOCAL_TIME_MS, Server, process, wait_until};
use crate::proxies::report;
use holdfast_api::drone::CLOSE_NAME_TAKEN;
use holdfast_keys::KeyReads;
use holdfast_types::KeyName;
use serde_json::{Value, json};

const ADDRESS: &str = "10.0.0.1:20001";

fn handshake(name: &str, disk: &str) -> Value {
    json!({"version": {"version": "1", "git_hash": "x"}, "name": name, "incarnation": format!("on {disk}"), "data_id": disk})
}

async fn open_drone(server: &Server, query: &str, handshake: Value) -> Client {
    Client::open(server, &format!("/ctrl/c/{CLUSTER}/drone-socket?{query}"), Some(handshake)).await
}

/// A drone in a pool of its own name.
async fn drone(server: &Server, name: &str) -> Drone {
    let drone = Drone::connect(server, name, Some("one"), name).await;
    server.wait_for_drone(name).await;
    drone
}

fn request(key: &str, pool: &str) -> Value {
    let mut request = json!({"key": {"name": key}, "spawn_config": process()});
    request["spawn_config"]["pool"] = json!(pool);
    request
}

async fn run(server: &Server, drone: &mut Drone, request: Value, address: &str) -> Value {
    let connected = server.connect(&request).await;
    report(drone, 1, &connected, json!({"status": "ready", "address": address})).await;
    connected
}

#[tokio::test]
async fn a_name_stays_with_the_data_directory_that_has_its_backends_until_it_is_declared_lost() {
    let server = Server::start().await;
    let mut original = drone(&server, "dr-a").await;
    let connected = run(&server, &mut original, request("k", "dr-a"), ADDRESS).await;
    drop(original);
    assert_eq!(open_drone(&server, "", handshake("dr-a", "clone")).await.closed().await, CLOSE_NAME_TAKEN);
    assert_eq!(Drone::refused(&server, "dr-a", None).await, CLOSE_NAME_TAKEN, "a drone of Plane's");

    let mut reloaded = Drone::unlisted(&server, "dr-a", Some("two"), "dr-a").await;
    reloaded.list(json!([{"backend": connected["backend_id"]}])).await;
    assert_eq!(server.connect(&request("k", "dr-a")).await["backend_id"], connected["backend_id"]);

    drop(reloaded);
    assert_eq!(server.post(format!("/ctrl/c/{CLUSTER}/d/dr-a/lost"), &Value::Null).await.0.as_u16(), 200);
    Drone::connect_on(&server, "dr-a", "three", "replacement").await;
    server.stop().await;
}

#[tokio::test]
async fn a_replacement_gets_the_name_once_the_keys_have_expired() {
    let server = Server::start_with_lease("renew=2s,soft=3s,hard=3500ms,expiry=5s").await;
    let mut original = drone(&server, "dr-a").await;
    run(&server, &mut original, request("k", "dr-a"), ADDRESS).await;
    drop(original);
    assert_eq!(open_drone(&server, "", handshake("dr-a", "new")).await.closed().await, CLOSE_NAME_TAKEN);
    wait_until("the key is free", || {
        server.store.local().view.key(KeyName { namespace: "", name: "k" }).unwrap().is_none()
    })
    .await;
    Drone::connect_on(&server, "dr-a", "two", "new").await;
    server.stop().await;
}

#[tokio::test]
async fn a_drone_learns_the_routed_ports_of_its_address_before_its_list_takes_effect() {
    let server = Server::start().await;
    let (mut old, mut elsewhere) = (drone(&server, "dr-old").await, drone(&server, "dr-else").await);
    run(&server, &mut elsewhere, request("far", "dr-else"), "10.0.0.2:20999").await;
    server.connect(&request("not started", "dr-old")).await;
    // More than one scan reads.
    let ports: Vec<u16> = (20_000..20_020).collect();
    for port in &ports {
        let request = request(&port.to_string(), "dr-old");
        let connected = run(&server, &mut old, request, &format!("10.0.0.1:{port}")).await;
        if port % 10 == 0 {
            report(&mut old, 1, &connected, json!({"status": "terminated", "last_status": "ready"})).await;
        }
    }
    let mut hello = handshake("dr-new", "new");
    (hello["own_leases"], hello["backends_digest"]) = (json!(true), json!(0));
    // The second session could be resumed, but the drone may not have received the ports.
    for _ in 0..2 {
        let mut new = open_drone(&server, "ip=10.0.0.1", hello.clone()).await;
        assert_eq!(new.read().await["resumed"], Value::Null);
        new.send(&json!({"Heartbeat": {"local_time": LOCAL_TIME_MS}})).await;
        new.send(&json!({"Backends": {"backends": [], "last": true}})).await;
        let routed = json!({"ports": ports, "routed_ms": 2 * server.lease.expiry_ms});
        assert_eq!(new.read().await, json!({"RoutedPorts": routed}));
        assert_eq!(new.read().await, json!({"AckBackends": {}}));
    }
    assert_eq!(open_drone(&server, "", hello).await.read().await["resumed"], true);
    let (_, refused) = server.get(&format!("/ctrl/c/{CLUSTER}/drone-socket?ip=host")).await;
    assert!(refused["message"].as_str().unwrap().starts_with("ip"), "{refused}");
    server.stop().await;
}

/// The new drone does not ask for routed ports.
#[tokio::test]
async fn routes_to_a_departed_drone_end_when_a_newer_backend_has_their_address() {
    let server = Server::start().await;
    let template = json!({"cluster": CLUSTER, "pool": "dr-old", "key_domain": "keys.example", "executable": {"command": ["true"]}});
    assert_eq!(server.request("PUT", "/ctrl/templates/app", &[], Some(&template)).await.0.as_u16(), 200);
    let mut old = drone(&server, "dr-old").await;
    let by_template = json!({"key": {"name": "old"}, "template": "app", "key_url_ttl_ms": 600_000});
    let first = run(&server, &mut old, by_template, ADDRESS).await;
    let spared = run(&server, &mut old, request("spared", "dr-old"), "10.0.0.1:20002").await;
    let key_url =
        first["key_url"].as_str().unwrap().replace("https://", "start/").replace("?holdfast-token=", "");
    let hello = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    let mut proxy = Client::open(&server, &format!("/ctrl/c/{CLUSTER}/proxy-socket"), Some(hello)).await;
    let ask = |token: &Value| json!({"RouteInfoRequest": {"token": token}});
    proxy.send(&ask(&first["token"])).await;
    assert_eq!(proxy.next("RouteInfoResponse").await["route_info"]["address"], ADDRESS);

    // The closed socket is recorded long before another drone has registered and run a backend.
    drop(old);
    let mut new = drone(&server, "dr-new").await;
    let second = run(&server, &mut new, request("new", "dr-new"), ADDRESS).await;
    let removed = json!({"BackendRemoved": {"backend": first["backend_id"]}});
    assert_eq!(proxy.read().await, removed);
    proxy.send(&ask(&first["token"])).await;
    assert_eq!(proxy.read().await["RouteInfoResponse"]["reason"], "ended");
    proxy.send(&ask(&json!(key_url))).await;
    assert_eq!(proxy.read().await["KeyWaits"]["reason"], "ending");
    assert_eq!(proxy.read().await, removed);
    for connected in [second, spared] {
        proxy.send(&ask(&connected["token"])).await;
        assert_eq!(
            proxy.read().await["RouteInfoResponse"]["route_info"]["backend_id"],
            connected["backend_id"]
        );
    }
    server.stop().await;
}

/// A container of that id may have outlived its directory. The drone then gets as far as `starting`.
#[tokio::test]
async fn no_drone_is_asked_for_the_output_of_a_supplied_id_before_its_backend_has_started() {
    let server = Server::start().await;
    let mut drone = drone(&server, "dr-a").await;
    let mut request = request("k", "dr-a");
    request["spawn_config"]["id"] = json!("ba-used-before");
    let connected = server.connect(&request).await;
    let path = "/ctrl/b/ba-used-before/logs";
    report(&mut drone, 1, &connected, json!({"status": "starting"})).await;
    let (status, refused) = server.get(path).await;
    assert_eq!((status.as_u16(), &refused["code"]), (404, &json!("NotFound")), "{refused}");

    report(&mut drone, 1, &connected, json!({"status": "waiting", "address": ADDRESS})).await;
    let respond = async {
        let id = drone.next("ReadLogs").await["id"].take();
        drone.send(&json!({"Logs": {"id": id, "lines": ["own"], "last": true}})).await;
    };
    assert_eq!(tokio::join!(server.text(path, &[]), respond).0, "own\n");
    server.stop().await;
}
