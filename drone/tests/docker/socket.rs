//! The socket of a container.

use crate::backend_socket::ask_as_stranger;
use crate::common::*;
use crate::docker_support::*;
use serde_json::json;

#[tokio::test]
async fn any_user_in_a_container_reaches_its_socket_also_after_a_crash_of_the_drone() {
    let Some(ground) = Ground::new() else { return };
    let (mut fake, drone, mut conn) = ground.connected(long_lease()).await;
    let backend = "ba-socket-container";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    let (container, socket) = (ground.container(backend), dir_of(&drone.data_dir, backend).join("api/sock"));
    let ask = ["exec", "--user", "12345", "--env", "ASK=/self", container.as_str(), "/backend"];
    let is_served = || {
        let response = ground.docker(&ask);
        response.starts_with("HTTP/1.1 200") && response.contains(backend)
    };
    assert!(is_served());
    assert!(ask_as_stranger(&socket).contains("wrong_caller"));
    kill9(drone);
    let _drone = ground.drone(&fake);
    let _conn = fake.conn().await;
    until("the socket is bound again", || ground.docker_can(&ask)).await;
    assert!(is_served());
}
