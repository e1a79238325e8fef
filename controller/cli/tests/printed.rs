//! How logs and names look.

use crate::commands::{run, stderr, stdout};
use holdfast_fake_controller::{Fake, json};
use serde_json::Value;

const KEYS: &str = r#"{"keys":[{"name":"a\u202eb","namespace":"","tag":"","backend":"ba-1","drone":"dr-a","token":7,
    "allow_renew":true,"acquired_at":1000,"expires_at":61000,"expires_in_ms":42000}]}"#;

/// U+202E turns the rest of a line around.
#[tokio::test]
async fn no_name_changes_how_a_listing_looks() {
    let controller = Fake::start(|_, _| json(KEYS)).await;
    let table = run(&controller.url, &["keys", "list"]).await;
    assert!(stdout(&table).contains(r"a\u{202e}b  ba-1     dr-a       7  yes"), "{table:?}");
    let rows = run(&controller.url, &["keys", "list", "--json"]).await;
    assert!(stdout(&rows).contains(r#""a\u202eb""#), "{rows:?}");
    assert_eq!(serde_json::from_str::<Value>(stdout(&rows)).unwrap()[0]["name"], "a\u{202e}b");
}

#[tokio::test]
async fn logs_are_plain_text_or_json_objects() {
    let controller = Fake::start(|_, _| json(KEYS)).await;
    let list = ["keys", "list", "--log", "trace"];
    let text = run(&controller.url, &list).await;
    assert!(stderr(&text).contains("TRACE") && !stderr(&text).contains('\u{1b}'), "{text:?}");
    let logged = run(&controller.url, &[&list[..], &["--log-format", "json"]].concat()).await;
    assert!(stderr(&logged).lines().count() > 0);
    for line in stderr(&logged).lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        assert!(line["timestamp"].is_string() && line["level"].is_string(), "{line}");
    }
    let wrong = run(&controller.url, &["keys", "list", "--log-format", "xml"]).await;
    assert_eq!(wrong.status.code(), Some(2));
    assert!(stderr(&wrong).contains("text or json"), "{wrong:?}");
}
