//! Under `save: always`, the default, no client sees anything that is not saved, by a read or on a WebSocket,
//! and reading costs no save.

use super::database::Engine;
use super::image::Image;
use super::key::Key;
use super::service::{Service, Setup, plan};
use super::site::rows_in;
use super::visitor::Visitor;
use crate::support::metric;
use futures::{SinkExt, StreamExt};
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{ClusterBuilder, KeySocket, LONG, wait_until};
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::Message;

/// Time between two writes of a client, and before it connects again.
const PAUSE: Duration = Duration::from_millis(40);

/// Runs `test-backend`, in a container if there is an image. Only clients cause saves.
async fn setup(plan: ClusterBuilder, image: Option<&Image>) -> Setup {
    let mut setup = Setup::new(plan, Engine::Plain).await;
    setup.key = image.map_or_else(|| Key::plain(&setup.site.cluster, "k"), |it| Key::container(&it.tag()));
    setup.env("ROW_BYTES", 100).files(json!({"every_seconds": 86_400}))
}

async fn open_socket(service: &Service) -> KeySocket {
    wait_until("a WebSocket opens", LONG, async || service.visitor.open_socket().await).await
}

/// The rows in the next broadcast, unless the connection ends first.
async fn next_rows(socket: &mut KeySocket) -> Option<Vec<u64>> {
    let Some(Ok(Message::Text(text))) = socket.next().await else { return None };
    let shown: Value = serde_json::from_str(text.as_str()).unwrap();
    Some(serde_json::from_value(shown["rows"].clone()).unwrap())
}

async fn saved_rows(service: &Service) -> Vec<u64> {
    let head = service.site.files(&service.key).await.head.expect("a save");
    rows_in(service.unpack(&head).await.path())
}

/// What all clients have sent and seen.
#[derive(Default)]
struct Broadcasts {
    last_row: u64,
    seen: BTreeSet<u64>,
}

/// Keeps adding rows through a WebSocket, and connects again when that ends.
async fn edit(visitor: Visitor, broadcasts: Arc<Mutex<Broadcasts>>) {
    loop {
        sleep(PAUSE).await;
        let Ok(mut socket) = visitor.open_socket().await else { continue };
        'connected: loop {
            let row = {
                let mut broadcasts = broadcasts.lock();
                broadcasts.last_row += 1;
                broadcasts.last_row
            };
            // After a failure, the reads below still get what had arrived.
            let _ = socket.send(Message::text(format!("POST /add/{row}"))).await;
            let next_at = Instant::now() + PAUSE;
            while let Ok(rows) = timeout_at(next_at, next_rows(&mut socket)).await {
                let Some(rows) = rows else { break 'connected };
                broadcasts.lock().seen.extend(rows);
            }
        }
    }
}

async fn assert_backend_has_all_that_was_seen(service: &Service, broadcasts: &Mutex<Broadcasts>) {
    let seen = broadcasts.lock().seen.clone();
    let found = service.visitor.read().await.rows;
    let lost: Vec<_> = seen.iter().filter(|row| found.binary_search(row).is_err()).collect();
    assert!(lost.is_empty(), "the backend lacks {lost:?} of the {} rows that clients have seen", seen.len());
}

async fn destroy_under_broadcasts(times: usize) {
    let mut service = setup(plan().drones(2), None).await.short_ttl().start().await;
    let broadcasts = Arc::new(Mutex::new(Broadcasts::default()));
    let mut clients = JoinSet::new();
    for _ in 0..2 {
        clients.spawn(edit(service.visitor.clone(), Arc::clone(&broadcasts)));
    }
    let wait_for_rows = async || {
        let goal = broadcasts.lock().seen.len() + 20;
        wait_until("the clients see more rows", LONG, async || {
            let count = broadcasts.lock().seen.len();
            if count >= goal { Ok(()) } else { Err(count) }
        })
        .await;
    };
    for _ in 0..times {
        wait_for_rows().await;
        let home = service.home().await;
        service.destroy(home).await;
        assert_backend_has_all_that_was_seen(&service, &broadcasts).await;
        assert_ne!(service.home().await, home);
        service.site.restart(home).await;
    }
    // No row is added twice, so this also finds one that an old socket has delivered late.
    wait_for_rows().await;
    assert_backend_has_all_that_was_seen(&service, &broadcasts).await;
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn no_client_has_seen_a_broadcast_row_that_the_backend_after_a_destroyed_machine_lacks() {
    destroy_under_broadcasts(3).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn no_broadcast_row_is_lost_with_twenty_machines() {
    destroy_under_broadcasts(20).await;
}

async fn check_that_an_unsaved_row_stays_hidden(mut setup: Setup) {
    setup.proxy.set_flag("--save-timeout", "2s");
    let service = setup.start().await;
    let mut socket = open_socket(&service).await;
    service.s3.set_fault(Some(Fault::Down));
    socket.send(Message::text("POST /add/1")).await.unwrap();
    assert_eq!(timeout(LONG, next_rows(&mut socket)).await.unwrap(), None);
    let read = service.visitor.send(Method::GET, "/").await.unwrap();
    assert!(read.status == 502 && read.headers["x-holdfast-error"] == "not_saved", "{read:?}");

    service.s3.set_fault(None);
    assert_eq!(service.visitor.read().await.rows, [1]);
    assert_eq!(saved_rows(&service).await, [1]);
}

#[tokio::test]
async fn neither_a_websocket_nor_a_get_shows_a_row_that_is_not_saved() {
    check_that_an_unsaved_row_stays_hidden(setup(plan(), None).await).await;
}

#[tokio::test]
async fn nor_do_they_show_an_unsaved_row_of_a_container() {
    let Some(image) = Image::import() else { return };
    check_that_an_unsaved_row_stays_hidden(setup(image.on(plan()), Some(&image)).await).await;
}

#[tokio::test]
async fn the_last_broadcast_of_a_backend_that_has_ended_arrives_when_it_is_saved() {
    let mut setup = setup(plan(), None).await;
    setup.key.config["drain_seconds"] = json!(0);
    let service = setup.start().await;
    let backend = service.backend().await;
    let mut socket = open_socket(&service).await;
    service.s3.set_fault(Some(Fault::HoldPuts));
    socket.send(Message::text("POST /add/1")).await.unwrap();
    wait_until("the broadcast has caused a save", LONG, async || {
        (service.s3.held() > 0).then_some(()).ok_or(())
    })
    .await;
    service.site.end(&backend).await;

    service.s3.set_fault(None);
    assert_eq!(timeout(LONG, next_rows(&mut socket)).await.unwrap(), Some(vec![1]));
    assert_eq!(saved_rows(&service).await, [1]);
}

async fn check_that_reading_is_free(other_files: usize) {
    const READS: u64 = 50;
    let mut setup = setup(plan(), None).await.env("BALLAST_FILES", other_files);
    let metrics = setup.site.restart_with_metrics(0).await;
    let service = setup.start().await;
    let cluster = &service.site.cluster;
    let stops_and_requests =
        async || (service.site.drone_metric(metrics, "stop_seconds_count").await, service.s3.requests());
    let log_index = async || metric(&cluster.metrics(0).await, "holdfast_log_last_index");
    let mut socket = open_socket(&service).await;
    let mut read_and_echo = async || {
        for _ in 0..READS {
            assert_eq!(service.visitor.try_read().await.unwrap().rows, [1]);
            socket.send(Message::text("GET /")).await.unwrap();
            assert_eq!(timeout(LONG, next_rows(&mut socket)).await.unwrap(), Some(vec![1]));
        }
    };
    service.visitor.write().await;
    assert!(stops_and_requests().await.1 > 0);

    // The first rounds may read the new row again, and the drone uses the store and the log for other work
    // too.
    let deadline = Instant::now() + LONG;
    loop {
        let before = stops_and_requests().await;
        let first_index = log_index().await;
        read_and_echo().await;
        let entries = log_index().await - first_index;
        let after = stops_and_requests().await;
        if after == before && entries < READS / 2 {
            break;
        }
        assert!(Instant::now() < deadline, "{before:?} became {after:?}, with {entries} log entries");
    }
    service.s3.set_fault(Some(Fault::Down));
    read_and_echo().await;
}

#[tokio::test]
async fn reads_and_echoes_cost_no_stop_request_or_log_entry_and_go_on_while_the_store_is_down() {
    check_that_reading_is_free(0).await;
}

#[tokio::test]
async fn they_are_as_free_in_a_directory_that_is_large_enough_to_be_watched() {
    check_that_reading_is_free(300).await;
}

#[tokio::test]
async fn planes_proxy_gets_no_route_and_the_controller_says_why() {
    let service = setup(plan(), None).await.start().await;
    let cluster = &service.site.cluster;
    let token = service.site.try_connect(&service.key).await.json()["token"].clone();
    let url = format!("{}/ctrl/c/{}/proxy-socket", cluster.url(0).replacen("http", "ws", 1), cluster.name);
    let (mut proxy, _) = connect_async(url).await.unwrap();
    let handshake = json!({"version": {"version": "0.5.6", "git_hash": "x"}, "name": "px-plane"});
    for message in [handshake, json!({"RouteInfoRequest": {"token": token}})] {
        proxy.send(Message::text(message.to_string())).await.unwrap();
    }
    let response = loop {
        let message = timeout(LONG, proxy.next()).await.unwrap().unwrap().unwrap();
        let message: Value = serde_json::from_slice(&message.into_data()).unwrap_or_default();
        if let Some(response) = message.get("RouteInfoResponse") {
            break response.clone();
        }
    };
    assert_eq!(response, json!({"token": token, "route_info": null, "reason": "files_unavailable"}));
    cluster.controllers[0].wait_log(0, "this proxy cannot hold responses", LONG).await;
}
