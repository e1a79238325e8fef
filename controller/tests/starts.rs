//! What a start costs in log entries.

use crate::common::{CLUSTER, LOCAL_TIME_MS, Server, process};
use futures::{SinkExt, StreamExt};
use holdfast_state::backends::BackendReads;
use holdfast_tables::{ReadState, Table};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream, connect_async_with_config};

const WAIT_MAX: Duration = Duration::from_secs(10);

/// A drone's socket without Nagle's algorithm, which would join messages that a real drone sends one by one.
struct PromptDrone(WebSocketStream<MaybeTlsStream<TcpStream>>);

impl PromptDrone {
    async fn connect(server: &Server) -> Self {
        let url = format!("ws://{}/ctrl/c/{CLUSTER}/drone-socket", server.addr);
        let mut drone = Self(connect_async_with_config(url, None, true).await.unwrap().0);
        let version = json!({"version": "1", "git_hash": "x"});
        drone
            .send(json!({"version": version, "name": "dr-a", "incarnation": "one", "data_id": "disk"}))
            .await;
        drone.next("cluster_id").await;
        drone.send(json!({"Heartbeat": {"local_time": LOCAL_TIME_MS}})).await;
        drone.send(json!({"Backends": {"backends": [], "last": true}})).await;
        drone.next("AckBackends").await;
        server.wait_for_drone("dr-a").await;
        drone
    }

    async fn send(&mut self, message: Value) {
        self.0.send(Message::text(message.to_string())).await.unwrap();
    }

    /// The value of this field in the next message that has it.
    async fn next(&mut self, field: &str) -> Value {
        loop {
            let frame = tokio::time::timeout(WAIT_MAX, self.0.next()).await.unwrap().unwrap().unwrap();
            if let Message::Text(text) = frame {
                let message: Value = serde_json::from_str(&text).unwrap();
                if let Some(content) = message.get(field) {
                    return content.clone();
                }
            }
        }
    }
}

/// A stall of the machine or an unrelated entry can only add to the count, so one start of many is enough.
#[tokio::test]
async fn a_start_whose_states_arrive_one_by_one_takes_two_entries() {
    let server = Server::start().await;
    let mut drone = PromptDrone::connect(&server).await;
    let (mut event_id, mut counts) = (0_i64, Vec::<u64>::new());
    while !counts.contains(&2) {
        assert!(counts.len() < 50, "entries of each start: {counts:?}");
        let connected = server.connect(&json!({"spawn_config": process()})).await;
        let id = connected["backend_id"].as_str().unwrap();
        // It is the index of the first entry.
        let token = connected["fencing_token"].as_u64().unwrap();
        let action = drone.next("Action").await;
        drone.send(json!({"AckAction": {"action_id": action["action_id"]}})).await;
        for state in [
            json!({"status": "loading"}),
            json!({"status": "starting"}),
            json!({"status": "waiting", "address": "127.0.0.1:4000"}),
            json!({"status": "ready", "address": "127.0.0.1:4000"}),
        ] {
            tokio::time::sleep(Duration::from_millis(3)).await;
            event_id += 1;
            let event = json!({"event_id": event_id, "backend_id": id, "state": state, "timestamp": 0, "token": token});
            drone.send(json!({"BackendEvent": event})).await;
        }
        while drone.next("AckEvent").await["event_id"] != event_id {}
        let point = server.store.linearizable(WAIT_MAX).await.unwrap();
        assert_eq!(point.view.backend(id).unwrap().unwrap().history.len(), 5, "every state is recorded");
        counts.push(point.applied + 1 - token);
    }
    server.stop().await;
}

#[tokio::test]
async fn one_report_records_all_states_of_a_start_and_acknowledges_its_spawn() {
    let server = Server::start().await;
    let mut drone = PromptDrone::connect(&server).await;
    let connected = server.connect(&json!({"spawn_config": process()})).await;
    let id = connected["backend_id"].as_str().unwrap();
    drone.next("Action").await;
    let pending_actions = || server.store.local().view.0.scan(Table::Actions, &[], None, 9).unwrap().len();
    assert_eq!(pending_actions(), 1);
    let state = |status| json!({"status": status, "address": "127.0.0.1:4000"});
    let event = json!({"event_id": 4, "backend_id": id, "state": state("ready"), "timestamp": 0,
        "token": connected["fencing_token"]});
    let earlier = [json!({"status": "loading"}), json!({"status": "starting"}), state("waiting")];
    drone.send(json!({"BackendReport": {"event": event, "earlier": earlier, "held_ms": 12}})).await;
    assert_eq!(drone.next("AckEvent").await["event_id"], 4);
    let point = server.store.linearizable(WAIT_MAX).await.unwrap();
    let history = point.view.backend(id).unwrap().unwrap().history;
    let statuses: Vec<_> = history.iter().map(|(_, state)| state.status().as_str()).collect();
    assert_eq!(statuses, ["scheduled", "loading", "starting", "waiting", "ready"]);
    assert_eq!(pending_actions(), 0);
    drop(point);
    server.stop().await;
}
