//! A real drone gives a new backend neither the port nor the output of an earlier one.

use futures::{StreamExt, stream};
use holdfast_api::{BackendState, BackendStatus, TerminationKind};
use holdfast_tests::harness::{Cluster, LONG, wait_until};
use holdfast_tests::load;
use holdfast_tests::sim_drone::{Identity, LocalClock, SimDrone};
use serde_json::json;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

/// A fifth of the ports that a drone picks from. One that ignored them would miss them in one run of 260.
const ROUTED: Range<u16> = 20_000..22_000;
const NEW_BACKENDS: usize = 25;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drone_at_the_address_of_a_dead_one_avoids_the_ports_that_are_still_routed() {
    // No one renews the dead drone's keys, and they must outlast the test.
    let lease = "renew=300s,soft=400s,hard=500s,expiry=600s";
    let mut cluster = Cluster::builder().controllers(1).lease(lease).start().await;
    cluster.drones[0].terminate().await;
    let client = cluster.client();
    let identity = Identity { pool: "old".into(), ..Identity::new(&cluster.name, "dr-old", "one") };
    let mut old = SimDrone::connect_any(&cluster.urls(), &identity, LONG).await.unwrap();
    old.start_heartbeats(LocalClock::default(), Duration::from_millis(100));
    let connects = stream::iter(ROUTED).for_each_concurrent(64, async |number: u16| {
        let mut request = load::request(&cluster.name, &format!("old-{number}"));
        request.spawn_config.as_mut().unwrap().pool = "old".into();
        client.connect_key(&request).await.unwrap();
    });
    let reports = async {
        let (mut seen, mut last_event) = (HashSet::new(), 0);
        for port in ROUTED {
            let spawn = loop {
                let spawn = old.next_spawn(LONG).await.unwrap();
                if seen.insert(spawn.key.token) {
                    break spawn;
                }
            };
            let ready = BackendState::Ready { address: SocketAddr::from(([127, 0, 0, 1], port)) };
            last_event = old.report(&spawn.backend_id, Some(spawn.key.token), ready).await.unwrap();
        }
        old.event_acked(last_event, LONG).await.unwrap();
    };
    tokio::join!(connects, reports);
    drop(old);

    cluster.restart_drone(0);
    cluster.wait_drone(0).await;
    for number in 0..NEW_BACKENDS {
        let connected = cluster.connect_ready(&format!("new-{number}")).await;
        let address = cluster.wait_status(&connected.backend_id, BackendStatus::Ready).await.address.unwrap();
        assert!(!ROUTED.contains(&address.port()), "{address} is routed to for another key");
    }
}

#[tokio::test]
async fn whoever_supplies_a_forgotten_id_does_not_get_its_output() {
    let cluster = Cluster::builder().controllers(1).controller_flag("--terminated-keep", "1s").start().await;
    let client = cluster.client();
    let output = async |id: &str| cluster.http.get(&format!("{}/ctrl/b/{id}/logs", cluster.url(0))).await;
    let mut request = cluster.backend().request("first");
    request.spawn_config.as_mut().unwrap().executable =
        json!({"command": ["sh", "-c", "echo private; exec sleep 100"]});
    let id = client.connect_key(&request).await.unwrap().backend_id;
    wait_until("it has written", LONG, async || match output(&id).await {
        answer if answer.text == "private\n" => Ok(()),
        answer => Err(answer),
    })
    .await;
    client.terminate(&id, TerminationKind::Hard).await.unwrap();
    wait_until("it is forgotten", LONG, async || client.get_backend(&id).await.unwrap().map_or(Ok(()), Err))
        .await;

    client.connect_key(&cluster.backend().id(&id).request("second")).await.unwrap();
    let answer = output(&id).await;
    assert!(answer.status == 404 && !answer.text.contains("private"), "{answer:?}");
}
