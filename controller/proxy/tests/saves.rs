//! Responses that wait for a save of their backend's files.

use crate::common::*;
use holdfast_api::proxy::{MessageToProxy, RouteInfo};
use holdfast_proxy::Server;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

const EMPTY: &str = "HTTP/1.1 204 No Content\r\n\r\n";

/// A proxy whose token `t` and whose key URL lead to a backend whose responses wait for saves.
pub struct SavingProxy {
    pub controller: Controller,
    pub proxy: Server,
}

fn saving_route(backend: &Backend) -> Option<RouteInfo> {
    route(backend.address).map(|route| RouteInfo { save_token: Some(7), ..route })
}

impl SavingProxy {
    /// With `save: response`.
    pub async fn start(backend: &Backend, flags: &[&str]) -> Self {
        Self::start_in_mode(backend, false, flags).await
    }

    pub async fn start_in_mode(backend: &Backend, saves_always: bool, flags: &[&str]) -> Self {
        let controller = Controller::start().await;
        let route = saving_route(backend).map(|route| RouteInfo { saves_always, ..route });
        controller.set_route("t", route.clone());
        controller.set_route(&key::question(), route);
        let proxy = start_with(&[&controller], limits(), flags).await;
        Self { controller, proxy }
    }

    pub async fn send(&self, method: &str) -> TcpStream {
        let mut client = connect(self.proxy.address()).await;
        let request = get_text("/t/", "te: trailers\r\n").replacen("GET", method, 1);
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    /// Reads a response, and confirms each save that is asked for meanwhile.
    pub async fn confirm_until_end(&self, client: &mut TcpStream) -> Answer {
        let confirms = until("the response", async || {
            if let Some(request) = self.controller.save_requests().pop() {
                respond(&self.controller, request.id, true);
            }
            false
        });
        tokio::select! {
            response = read_answer(client) => response,
            () = confirms => unreachable!(),
        }
    }
}

/// Waits for the request with this number, from 1, and returns its id.
pub async fn asked(controller: &Controller, number: usize) -> u64 {
    until("a request for a save", async || controller.save_requests().len() >= number).await;
    let request = controller.save_requests().remove(number - 1);
    assert_eq!((request.backend.as_str(), request.save_token), ("ba-1", 7));
    request.id
}

pub fn respond(controller: &Controller, id: u64, saved: bool) {
    controller.push(MessageToProxy::SaveResponse { id, saved });
}

pub async fn assert_held(client: &mut TcpStream) {
    let read = timeout(Duration::from_millis(100), client.read_u8()).await;
    assert!(read.is_err(), "{read:?}");
}

pub fn assert_not_saved(response: &Answer) {
    assert!(response.status == 502 && response.body.contains("may not be saved"), "{response:?}");
}

#[tokio::test]
async fn the_head_of_a_write_waits_for_a_save_whatever_its_status_and_a_read_does_not() {
    let backend = answering("HTTP/1.1 500 Failed\r\ncontent-length: 0\r\n\r\n").await;
    let site = SavingProxy::start(&backend, &[]).await;
    for (done, method) in ["POST", "DELETE", "MKCOL"].into_iter().enumerate() {
        let mut client = site.send(method).await;
        let id = asked(&site.controller, done + 1).await;
        for read in ["GET", "HEAD", "OPTIONS"] {
            assert_eq!(read_answer(&mut site.send(read).await).await.status, 500);
        }
        assert_held(&mut client).await;
        respond(&site.controller, id, true);
        assert_eq!(read_answer(&mut client).await.status, 500);
    }
    assert_eq!(site.controller.save_requests().len(), 3);
}

#[tokio::test]
async fn a_small_body_needs_no_second_save_and_keeps_its_length() {
    let backend = answering("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nsmall").await;
    let site = SavingProxy::start(&backend, &[]).await;
    // On a busy machine the body can miss the time in which it is read ahead.
    until("a response with one save", async || {
        let before = site.controller.save_requests().len();
        let response = site.confirm_until_end(&mut site.send("POST").await).await;
        assert_eq!((response.header("content-length"), response.body.as_str()), (Some("5"), "small"));
        site.controller.save_requests().len() == before + 1
    })
    .await;
}

#[tokio::test]
async fn responses_that_arrive_during_a_save_are_not_released_by_it_and_share_the_next() {
    const LATE: usize = 16;
    let responded = Arc::new(Semaphore::new(0));
    let counter = responded.clone();
    let backend = Backend::start(move |mut stream| {
        let counter = counter.clone();
        async move {
            while read_head(&mut stream).await.is_some() {
                stream.write_all(EMPTY.as_bytes()).await.unwrap();
                counter.add_permits(1);
            }
        }
    })
    .await;
    let site = SavingProxy::start(&backend, &[]).await;
    let mut first = site.send("POST").await;
    let id = asked(&site.controller, 1).await;
    let mut late = futures::future::join_all((0..LATE).map(|_| site.send("POST"))).await;
    until("the backend's responses", async || responded.available_permits() > LATE).await;
    assert_held(&mut first).await;
    assert_eq!(site.controller.save_requests().len(), 1);
    respond(&site.controller, id, true);
    assert_eq!(read_answer(&mut first).await.status, 204);
    futures::future::join_all(late.iter_mut().map(assert_held)).await;
    for client in &mut late {
        assert_eq!(site.confirm_until_end(client).await.status, 204);
    }
    assert!(site.controller.save_requests().len() < LATE);
}

#[tokio::test]
async fn after_a_no_the_client_is_told_and_the_request_is_not_sent_again() {
    let backend = echo().await;
    let site = SavingProxy::start(&backend, &["--metrics-listen=127.0.0.1:0"]).await;
    let request = key::begin(&site.proxy, "PUT /", &[key::BEARER]);
    respond(&site.controller, asked(&site.controller, 1).await, false);
    assert_not_saved(&request.await.unwrap());
    let metrics = get(site.proxy.metrics_address().unwrap(), "/metrics", "").await.body;
    for line in ["holdfast_proxy_save_failures_total 1\n", "holdfast_proxy_save_wait_seconds_count 1\n"] {
        assert!(metrics.contains(line), "{metrics}");
    }
}

#[tokio::test]
async fn a_response_does_not_wait_forever() {
    let backend = answering(EMPTY).await;
    let site = SavingProxy::start(&backend, &["--save-timeout=100ms"]).await;
    assert_not_saved(&read_answer(&mut site.send("POST").await).await);
}

#[tokio::test]
async fn a_wait_outlasts_its_session_its_backend_and_the_grace_of_a_stopping_proxy() {
    let (first, backend) = (Controller::start().await, answering(EMPTY).await);
    let second = first.another().await;
    second.set_ready(false);
    first.set_route(&key::question(), saving_route(&backend));
    let proxy = start_with(&[&first, &second], limits(), &[]).await;
    let request = key::begin(&proxy, "POST /", &[key::BEARER]);
    asked(&first, 1).await;
    second.set_ready(true);
    drop((first, backend));
    let id = asked(&second, 2).await;
    second.push(MessageToProxy::BackendEnding { backend: "ba-1".into() });
    second.push(MessageToProxy::BackendRemoved { backend: "ba-1".into() });
    let mut stopped = tokio::spawn(proxy.stop(std::future::pending()));
    assert!(timeout(Duration::from_secs(2), &mut stopped).await.is_err());
    respond(&second, id, true);
    assert_eq!(request.await.unwrap().status, 204);
    timeout(WAIT_MAX, stopped).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_proxy_that_asks_for_saves_moves_to_the_leader_and_no_write_fails() {
    let backend = answering(EMPTY).await;
    let site = SavingProxy::start(&backend, &[]).await;
    let leader = site.controller.another().await;
    leader.lead();
    let write = async || assert_eq!(site.confirm_until_end(&mut site.send("POST").await).await.status, 204);
    let moved = async {
        while leader.sessions() == 0 {
            write().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(10 * WAIT_MAX, moved).await.expect("a session with the leader");
    write().await;
}
