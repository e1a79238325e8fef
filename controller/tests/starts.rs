//! What a start costs in log entries.

use crate::common::{Server, process};
use holdfast_state::backends::BackendReads;
use holdfast_tables::{ReadState, Table};
use serde_json::json;
use std::time::Duration;

const WAIT_MAX: Duration = Duration::from_secs(10);

#[tokio::test]
async fn one_report_records_all_states_of_a_start_and_acknowledges_its_spawn() {
    let (server, mut drone) = Server::start_with_drone().await;
    let connected = server.connect(&json!({"spawn_config": process()})).await;
    let id = connected["backend_id"].as_str().unwrap();
    drone.next("Action").await;
    let pending_actions = || server.store.local().view.0.scan(Table::Actions, &[], None, 9).unwrap().len();
    assert_eq!(pending_actions(), 1);
    let state = |status| json!({"status": status, "address": "127.0.0.1:4000"});
    let event = json!({"event_id": 4, "backend_id": id, "state": state("ready"), "timestamp": 0,
        "token": connected["fencing_token"]});
    let earlier = [json!({"status": "loading"}), json!({"status": "starting"}), state("waiting")];
    drone.send(&json!({"BackendReport": {"event": event, "earlier": earlier, "held_ms": 12}})).await;
    assert_eq!(drone.next("AckEvent").await["event_id"], 4);
    let point = server.store.linearizable(WAIT_MAX).await.unwrap();
    let history = point.view.backend(id).unwrap().unwrap().history;
    let statuses: Vec<_> = history.iter().map(|(_, state)| state.status().as_str()).collect();
    assert_eq!(statuses, ["scheduled", "loading", "starting", "waiting", "ready"]);
    assert_eq!(pending_actions(), 0);
    drop(point);
    server.stop().await;
}
