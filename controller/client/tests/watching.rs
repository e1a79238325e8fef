//! A watch of keys, with controllers that end it at any point.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

use futures::StreamExt;
use holdfast_client::types::{ApiErrorKind, KeyEventKind, KeyPosition};
use holdfast_client::{Client, ClientError, KeyWatch};
use holdfast_fake_controller::{Fake, refusal, sse};
use std::pin::pin;

fn client(controller: &Fake) -> Client {
    Client::new(vec![controller.url.clone()]).unwrap()
}

fn event(id: &str) -> String {
    let data = format!(r#"{{"kind":"acquired","id":"{id}","name":"k","namespace":"n","token":8,"time":1}}"#);
    format!("event: acquired\nid: {id}\ndata: {data}\n\n")
}

#[tokio::test]
async fn a_watch_continues_where_it_was_until_events_are_gone() {
    let controller = Fake::start(|number, _| match number {
        // The last event is not complete.
        0 => sse(&format!("id: 7\n\n{}{}id: 9.0\ndata: {{", event("8.0"), event("8.1"))),
        1 => refusal(ApiErrorKind::NoLeader),
        // The events up to entry 30 are about other keys.
        2 => sse(&format!("{}: here\n\nid: 30\n\n", event("9.0"))),
        3 => sse("id: 31.0\ndata: nonsense\n\n"),
        4 => sse(&event("31.0")),
        _ => refusal(ApiErrorKind::Gone),
    })
    .await;
    let from = Some(KeyPosition::end_of(7));
    let watch = KeyWatch { namespace: Some("n".into()), prefix: Some("k".into()), from, renewals: false };
    let mut events = pin!(client(&controller).watch_keys(watch));
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(events.next().await.unwrap().unwrap().id.unwrap().to_string());
    }
    assert!(matches!(events.next().await, Some(Err(ClientError::BadResponse { .. }))));
    ids.push(events.next().await.unwrap().unwrap().id.unwrap().to_string());
    assert_eq!(ids, ["8.0", "8.1", "9.0", "31.0"]);
    for _ in 0..2 {
        assert_eq!(events.next().await.unwrap().unwrap_err().kind(), Some(ApiErrorKind::Gone));
    }
    let asked = ["7", "8.1", "8.1", "30", "30", "31.0", "31.0"];
    assert_eq!(
        controller.lines(),
        asked.map(|from| format!("GET /ctrl/keys/watch?namespace=n&prefix=k&from={from}"))
    );
}

/// Otherwise it would begin at a later moment when it connects again.
#[tokio::test]
async fn a_watch_from_now_on_continues_from_its_first_moment() {
    let renewal = r#"{"kind":"renewed","name":"k","token":7,"time":1,"expires_at":9}"#;
    let controller = Fake::start(move |number, _| match number {
        0 => sse("id: 7\n\n"),
        1 => sse(&format!("event: renewed\ndata: {renewal}\n\n")),
        _ => sse(&event("8.0")),
    })
    .await;
    let watch = KeyWatch { renewals: true, ..KeyWatch::default() };
    let mut events = pin!(client(&controller).watch_keys(watch));
    let renewed = events.next().await.unwrap().unwrap();
    assert_eq!((renewed.kind, renewed.id), (KeyEventKind::Renewed, None));
    assert_eq!(events.next().await.unwrap().unwrap().kind, KeyEventKind::Acquired);
    let path = "GET /ctrl/keys/watch?";
    assert_eq!(
        controller.lines(),
        ["renewals=true", "from=7&renewals=true", "from=7&renewals=true"]
            .map(|query| format!("{path}{query}"))
    );
}

#[tokio::test]
async fn a_watch_from_now_on_has_its_position_before_the_next_request_is_sent() {
    let controller = Fake::start(|number, _| match number {
        0 => refusal(ApiErrorKind::NoLeader),
        1 => sse(""),
        2 => sse("id: 7\n\n"),
        3 => refusal(ApiErrorKind::NotFound),
        _ => sse(&event("8.0")),
    })
    .await;
    let client = client(&controller);
    let mut events = pin!(client.watch_keys(KeyWatch::default()));
    assert_eq!(client.get_key("k", "n").await.unwrap_err().kind(), Some(ApiErrorKind::NotFound));
    assert_eq!(events.next().await.unwrap().unwrap().kind, KeyEventKind::Acquired);
    assert_eq!(controller.lines()[3..], ["GET /ctrl/key?name=k&namespace=n", "GET /ctrl/keys/watch?from=7"]);
}

#[tokio::test]
async fn a_watch_that_could_not_begin_says_so_first() {
    let controller = Fake::start(|number, _| match number {
        ..2 => refusal(ApiErrorKind::Overloaded),
        _ => sse(&event("8.0")),
    })
    .await;
    let client = client(&controller);
    let mut events = pin!(client.watch_keys(KeyWatch::default()));
    client.get_key("k", "n").await.unwrap_err();
    assert_eq!(events.next().await.unwrap().unwrap_err().kind(), Some(ApiErrorKind::Overloaded));
    assert_eq!(events.next().await.unwrap().unwrap().kind, KeyEventKind::Acquired);
}

#[tokio::test]
async fn keep_alives_are_no_part_of_a_backends_output() {
    let controller =
        Fake::start(|_, _| axum::response::Response::new(b"\xffone\n\xff\xfftwo\n".to_vec().into())).await;
    let mut stream = client(&controller).logs("ba-1", 10, true).await.unwrap();
    let mut output = Vec::new();
    while let Some(bytes) = stream.next().await.unwrap() {
        output.extend(bytes);
    }
    assert_eq!(output, b"one\ntwo\n");
}
