//! `holdfast keys watch`.

use crate::commands::{run, stderr, stdout};
use holdfast_api::ApiErrorKind;
use holdfast_fake_controller::{Fake, json, refusal, sse};
use serde_json::Value;

const EVENTS: &str = r#"event: acquired
id: 8.0
data: {"kind":"acquired","id":"8.0","name":"a\u202eb","namespace":"n","token":8,"time":1000,"tag":"t","backend":"ba-1"}

event: renewed
data: {"kind":"renewed","name":"a","namespace":"","token":7,"time":2000,"expires_at":62000}

event: expired
id: 9.1
data: {"kind":"expired","id":"9.1","name":"a","namespace":"","token":7,"time":62000}

"#;

/// A controller that sends these events, and then says that the next ones are gone. Its clock falls a minute behind before the last.
async fn controller() -> Fake {
    Fake::start(|number, asked| match number {
        0 => sse(EVENTS),
        _ if asked.line.ends_with("/clock") => {
            json(r#"{"offsets":[{"from":0,"offset_ms":0},{"from":3000,"offset_ms":60000}]}"#)
        }
        _ => refusal(ApiErrorKind::Gone),
    })
    .await
}

#[tokio::test]
async fn a_watch_prints_a_line_for_each_event() {
    let controller = controller().await;
    let filters = ["--namespace", "n", "--prefix", "a", "--from", "7", "--renewals"];
    let watched = run(&controller.url, &[&["keys", "watch"][..], &filters].concat()).await;
    assert_eq!(
        stdout(&watched),
        "1970-01-01T00:00:01Z  acquired  n/a\\u{202e}b by ba-1  token 8\n\
         1970-01-01T00:00:02Z  renewed   a until 1970-01-01T00:02:02Z  token 7\n\
         1970-01-01T00:02:02Z  expired   a  token 7\n"
    );
    assert_eq!(
        controller.lines().into_iter().filter(|line| !line.ends_with("/clock")).collect::<Vec<_>>(),
        ["7", "9.1"]
            .map(|from| format!("GET /ctrl/keys/watch?namespace=n&prefix=a&from={from}&renewals=true"))
    );
    assert_eq!(watched.status.code(), Some(1));
    assert!(stderr(&watched).contains("--from 9.1") && stderr(&watched).contains("(Gone)"), "{watched:?}");
    let wrong = run(&controller.url, &["keys", "watch", "--from", "x"]).await;
    assert_eq!(wrong.status.code(), Some(2), "{wrong:?}");
}

#[tokio::test]
async fn a_watch_says_where_it_begins_and_resumes_there_if_its_first_stream_brings_nothing() {
    let controller = Fake::start(|number, _| match number {
        0 => json(r#"{"keys":[],"index":7}"#),
        1 => sse(""),
        2 => sse(EVENTS),
        _ => refusal(ApiErrorKind::Gone),
    })
    .await;
    let watched = run(&controller.url, &["keys", "watch", "--json"]).await;
    assert!(stderr(&watched).starts_with("watching from 7\n"), "{watched:?}");
    assert_eq!(controller.lines()[1..3], ["GET /ctrl/keys/watch?from=7"; 2]);
    assert_eq!(stdout(&watched).lines().count(), 3);
}

#[tokio::test]
async fn a_watch_as_json_has_one_object_on_each_line() {
    let controller = controller().await;
    let watched = run(&controller.url, &["keys", "watch", "--json", "--from", "7"]).await;
    let events: Vec<Value> =
        stdout(&watched).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let ids: Vec<_> = events.iter().map(|event| event["id"].as_str()).collect();
    assert_eq!(ids, [Some("8.0"), None, Some("9.1")]);
    assert_eq!(events[0]["name"], "a\u{202e}b");
}
