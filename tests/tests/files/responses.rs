//! A response to a write waits for its save, whatever else fails or changes meanwhile.

use super::database::Engine;
use super::key::Key;
use super::service::{Service, Setup, plan};
use super::site::{FilesCluster, export};
use holdfast_api::http::ConnectResponse;
use holdfast_test_s3::{Fault, S3};
use holdfast_tests::harness::{ClusterBuilder, LONG, wait_slowly, wait_until};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Only writes wait, and one that cannot be saved fails after a second.
async fn with_short_save_timeout(plan: ClusterBuilder) -> Service {
    let mut setup = Setup::new(plan, Engine::SqliteWal).await.files(json!({"save": "response"}));
    setup.proxy.set_flag("--save-timeout", "1s");
    let service = setup.start().await;
    service.visitor.write().await;
    service
}

async fn assert_only_reads_are_served(service: &Service) {
    let before = service.visitor.try_read().await.unwrap().rows;
    let refusal = service.visitor.try_write().await.unwrap();
    assert_eq!(refusal.status, 502, "{refusal:?}");
    let after = service.visitor.try_read().await.unwrap().rows;
    assert_eq!(after.len(), before.len() + 1, "the write has reached the backend");
}

#[tokio::test]
async fn while_the_store_is_away_reads_are_served_and_no_write_is_acknowledged() {
    let service = with_short_save_timeout(plan()).await;
    let backend = service.backend().await;
    for fault in [Fault::HoldPuts, Fault::Down] {
        service.s3.set_fault(Some(fault));
        assert_only_reads_are_served(&service).await;
        if fault == Fault::Down {
            wait_slowly("the failure is reported", LONG, async || {
                let files = service.site.files(&service.key).await;
                if files.problem.is_some() { Ok(()) } else { Err(files) }
            })
            .await;
        }
        service.s3.set_fault(None);
        service.visitor.write().await;
        service.assert_saved().await;
    }
    assert_eq!(service.site.files(&service.key).await.problem, None);
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn while_the_majority_is_away_reads_are_served_and_no_write_is_acknowledged() {
    let mut service = with_short_save_timeout(plan().controllers(3)).await;
    let backend = service.backend().await;
    service.site.cluster.controllers[1..].iter_mut().for_each(|controller| controller.kill9());
    assert_only_reads_are_served(&service).await;

    service.site.cluster.restart_controller(1);
    service.visitor.write().await;
    service.assert_saved().await;
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn writes_are_acknowledged_through_a_proxy_at_another_controller_than_the_drones() {
    let mut setup = Setup::new(plan().controllers(3).no_elections(), Engine::SqliteWal).await;
    // A drone follows the leader, and a proxy stays with any controller that serves.
    setup.site.cluster.make_leader(0).await;
    setup.proxy.set_flag("--controller", &setup.site.cluster.url(1));
    let service = setup.start().await;
    let writers = service.visitor.writers(4);
    for leader in [0, 2] {
        service.site.cluster.make_leader(leader).await;
        service.visitor.wait_acks(20).await;
        service.assert_saved().await;
    }
    writers.finish().await;
    assert_eq!(service.visitor.failures(), [""; 0]);
}

#[tokio::test]
async fn no_write_fails_while_its_drone_is_reloaded() {
    let mut service = Setup::new(plan(), Engine::SqliteWal).await.start().await;
    let (backend, writers) = (service.backend().await, service.visitor.writers(4));
    service.visitor.wait_acks(20).await;
    service.site.cluster.drones[0].signal(Signal::SIGHUP);
    service.site.cluster.drones[0].wait(LONG).await;
    service.site.restart(0).await;

    service.visitor.wait_acks(20).await;
    writers.finish().await;
    assert_eq!(service.visitor.failures(), [""; 0]);
    service.assert_saved().await;
    assert_eq!(service.backend().await, backend);
}

#[tokio::test]
async fn no_write_fails_in_a_deploy() {
    let mut service = Setup::new(plan().drones(2), Engine::SqliteWal).await.start().await;
    let writers = service.visitor.writers(4);
    service.visitor.wait_acks(20).await;
    service.key.config["executable"]["env"]["VERSION"] = json!("new");
    tokio::join!(service.deploy(), async {
        // The rest of the trial needs no load.
        wait_until("the new version responds", LONG, async || {
            let found = service.visitor.try_read().await.unwrap();
            if found.env["VERSION"] == "new" { Ok(()) } else { Err(()) }
        })
        .await;
        service.visitor.wait_acks(20).await;
        writers.finish().await;
    });
    assert_eq!(service.visitor.failures(), [""; 0]);
    assert_eq!(service.visitor.read_all().await.env["VERSION"], "new");
    service.assert_saved().await;
    assert_eq!(service.site.files(&service.key).await.loss, None);
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn an_event_in_a_stream_reaches_the_client_only_when_its_write_is_saved() {
    let s3 = S3::start().await;
    let mut site = FilesCluster::start(plan().files_store(&s3.url(), &s3.variables())).await;
    let (_proxy, address) = site.cluster.start_proxy();
    let server = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/files/events_server.py");
    let mut key = Key::new("events", json!({"command": ["python3", "-I", "-S", server]}));
    key.config["files"] = json!({"save": "response"});
    site.cluster.assert_ready(&site.connect(&key).await).await;
    let connected: ConnectResponse = site.try_connect(&key).await.ok();
    let host = &site.cluster.name;
    let (_, path) = connected.url.split_once(host).unwrap();

    let client = wait_until("the proxy listens", LONG, async || TcpStream::connect(address).await).await;
    let (events, mut rows) = client.into_split();
    let mut events = BufReader::new(events).lines();
    let mut next_event = async || loop {
        let line = events.next_line().await.unwrap().expect("the stream stays open");
        if line.starts_with("data:") {
            return line;
        }
    };
    let archive = site.cluster.dir().join("save.tar");
    let request = format!("POST {path} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 9\r\n\r\n1");
    rows.write_all(request.as_bytes()).await.unwrap();
    assert_eq!(timeout(LONG, next_event()).await.unwrap(), "data: stored 1");
    assert_eq!(export(&key, &s3.url(), &s3.variables(), &archive).await, [1]);

    s3.set_fault(Some(Fault::Down));
    rows.write_all(b"2").await.unwrap();
    let save_fails = wait_slowly("a save fails", LONG, async || site.files(&key).await.problem.ok_or(()));
    tokio::select! {
        event = next_event() => panic!("{event:?} was sent while the store was down"),
        _ = save_fails => {}
    }
    s3.set_fault(None);
    assert_eq!(timeout(LONG, next_event()).await.unwrap(), "data: stored 2");
    assert_eq!(export(&key, &s3.url(), &s3.variables(), &archive).await, [1, 2]);
}
