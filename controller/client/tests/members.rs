//! A client that only holds a watch learns of new members.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

use axum::body::Body;
use axum::response::Response;
use futures::{StreamExt, stream};
use holdfast_api::http::MEMBERS_HEADER;
use holdfast_client::{Client, KeyWatch};
use holdfast_fake_controller::{Fake, json, sse};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const EVENT: &str = "data: {\"kind\":\"acquired\",\"id\":\"8.0\",\"name\":\"k\",\"token\":8,\"time\":1}\n\n";

/// The first controller repeats `filler` on its stream until it has listed its successor, and then fails.
async fn follows_a_replacement(filler: Option<&'static str>) {
    let new = Fake::start(|_, _| sse(EVENT)).await;
    let listing = serde_json::json!({"members": [{"url": new.url}]}).to_string();
    let has_listed = Arc::new(AtomicBool::new(false));
    let old = Fake::start(move |number, asked| {
        let mut response = if number == 0 {
            let ticks = stream::unfold(has_listed.clone(), async |has_listed| {
                sleep(Duration::from_millis(50)).await;
                (!has_listed.load(Ordering::Relaxed)).then_some(((), has_listed))
            });
            let chunks = ticks.flat_map(move |()| stream::iter(filler));
            Response::new(Body::from_stream(chunks.map(Ok::<_, !>)))
        } else if asked.line.contains("/ctrl/cluster") {
            has_listed.store(true, Ordering::Relaxed);
            json(&listing)
        } else {
            Response::builder().status(503).body(Body::empty()).unwrap()
        };
        response.headers_mut().insert(MEMBERS_HEADER, number.min(1).into());
        response
    })
    .await;
    let client = Client::new(vec![old.url.replace("://", "://secret@")]).unwrap();
    let watch = KeyWatch { from: "7".parse().ok(), ..KeyWatch::default() };
    // Less than the silence after which a stream reconnects anyway.
    let event = timeout(Duration::from_secs(28), pin!(client.watch_keys(watch)).next()).await;
    assert_eq!(event.unwrap().unwrap().unwrap().token, 8);
    assert!(new.asked().iter().any(|asked| asked.authorization.as_deref() == Some("Bearer secret")));
}

#[tokio::test]
async fn quiet_and_busy_watches_follow_a_replacement_of_all_members() {
    tokio::join!(follows_a_replacement(None), follows_a_replacement(Some(": busy\n\n")));
}
