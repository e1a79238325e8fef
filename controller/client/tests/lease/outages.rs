//! Waits and holder watches whose URL stops serving their cluster.

use super::{LEASE, job};
use axum::body::Body;
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_api::http::CLUSTER_HEADER;
use holdfast_client::types::{AcquireLock, ApiErrorKind};
use holdfast_client::{Client, ClientError, RequestOptions};
use holdfast_fake_controller::{Fake, json, refusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const LONG: Duration = Duration::from_secs(30);
const KEY: &str = r#"{"name":"job","namespace":"","tag":"","holder":"test","token":8,"allow_renew":true,
    "acquired_at":1,"expires_at":2,"expires_in_ms":1,"ttl_ms":8000}"#;

fn of_cluster(id: &str, mut response: Response) -> Response {
    response.headers_mut().insert(CLUSTER_HEADER, id.parse().unwrap());
    response
}

fn balancers_page(status: u16) -> Response {
    Response::builder().status(status).body(Body::from("no route")).unwrap()
}

/// A stream that stays open after `text`.
fn open_stream(text: &'static str) -> Response {
    Response::new(Body::from_stream(stream::iter([Ok::<_, !>(text)]).chain(stream::pending())))
}

fn endless_wait() -> AcquireLock {
    AcquireLock { wait_ms: Some(u64::MAX), ..job() }
}

fn client(fake: &Fake) -> Client {
    Client::new(vec![fake.url.clone()]).unwrap()
}

#[tokio::test]
async fn a_wait_outlasts_any_page_of_a_balancer_that_has_served_the_cluster() {
    let balancer = Fake::start(|number, _| match number {
        0 => of_cluster("own", refusal(ApiErrorKind::KeyHeld)),
        1..=5 => balancers_page([404, 500, 403, 302, 200][number - 1]),
        _ => of_cluster("own", json(LEASE)),
    })
    .await;
    // Without retries, each page ends a round of the wait.
    let options = RequestOptions { deadline_ms: 0, ..RequestOptions::default() };
    assert_eq!(client(&balancer).with_options(options).acquire_lock(&endless_wait()).await.unwrap().token, 7);
}

#[tokio::test]
async fn a_wait_fails_at_a_url_that_has_never_served_the_cluster() {
    let web_server = Fake::start(|_, _| balancers_page(404)).await;
    let failed = timeout(LONG, client(&web_server).acquire_lock(&endless_wait())).await.unwrap();
    assert!(matches!(failed, Err(ClientError::BadResponse { .. })), "{failed:?}");
}

#[tokio::test]
async fn a_wait_and_a_holder_watch_fail_and_name_both_clusters_once_only_another_responds() {
    let controller = Fake::start(|number, _| match number {
        0 => of_cluster("cl-own", refusal(ApiErrorKind::NotFound)),
        _ => of_cluster("cl-fresh", json(LEASE)),
    })
    .await;
    let client = client(&controller);
    assert_eq!(client.holder("job", "").await, Ok(None));
    let request = endless_wait();
    let mut holders = client.watch_holder("job", "");
    let both = async { tokio::join!(client.acquire_lock(&request), holders.try_next()) };
    let (wait, watch) = timeout(LONG, both).await.unwrap();
    for error in [wait.unwrap_err().to_string(), watch.unwrap_err().to_string()] {
        assert!(error.contains("cl-own") && error.contains("cl-fresh"), "{error}");
    }
}

#[tokio::test]
async fn a_holder_watch_does_not_know_after_a_ttl_without_contact_and_then_names_the_same_holder() {
    let has_listed = Arc::new(AtomicBool::new(false));
    let controller = Fake::start(move |_, asked| match asked.line.split('?').next().unwrap() {
        "GET /ctrl/keys" if !has_listed.swap(true, Ordering::Relaxed) => json(r#"{"keys":[],"index":7}"#),
        "GET /ctrl/keys" => json(&format!(r#"{{"keys":[{KEY}],"index":8}}"#)),
        "GET /ctrl/keys/watch" => open_stream(
            "data: {\"kind\":\"acquired\",\"id\":\"8.0\",\"name\":\"job\",\"holder\":\"test\",\"token\":8,\"time\":1}\n\n",
        ),
        _ => json(KEY),
    })
    .await;
    let mut holders = client(&controller).watch_holder("job", "");
    let mut next = async || {
        let holder = timeout(Duration::from_secs(20), holders.try_next()).await.unwrap().unwrap().unwrap();
        (holder.map(|holder| holder.token), holders.is_known())
    };
    assert_eq!(next().await, (None, true));
    let began = Instant::now();
    assert_eq!(next().await, (Some(8), true));
    assert_eq!(next().await, (None, false));
    assert!(began.elapsed() >= Duration::from_millis(7_990), "{:?}", began.elapsed());
    assert_eq!(next().await, (Some(8), true));
}
