//! Templates and kept keys, against a controller that responds as the test says.

use crate::commands::{assert_fails, command, run, stderr, stdout};
use holdfast_api::{ApiError, ApiErrorKind};
use holdfast_fake_controller::{CONNECTED, Fake, closed_url, json, refusal};
use serde_json::{Value, json as value};
use std::process::Output;

async fn holdfast(controller: &Fake, line: &str) -> Output {
    run(&controller.url, &line.split(' ').collect::<Vec<_>>()).await
}

fn last_request(controller: &Fake) -> (String, Value) {
    let asked = controller.asked().pop().unwrap();
    (asked.line, serde_json::from_str(&asked.body).unwrap_or_default())
}

fn template(version: u64) -> Value {
    value!({"name": "t", "version": version, "kept_keys": 2, "spawn_config": {"cluster": "c"}})
}

fn kept(name: &str, version: u64) -> Value {
    value!({"name": name, "template": "t", "suspended": name == "paused", "held": true, "quick_ends": 0, "backend": {
        "id": name, "cluster": "c", "drone": "dr-a", "status": "ready", "ending": false, "age_ms": 0,
        "template": "t", "template_version": version}})
}

fn by_alarm(mut kept: Value) -> Value {
    kept["by_alarm"] = true.into();
    kept
}

fn crashed() -> Value {
    value!({"id": "ba-1", "key": {"name": "a"}, "cluster": "c", "drone": "dr-a", "status": "terminated", "exit_code": 3,
        "fencing_token": 7, "created_at": 0, "status_at": 1, "template": "t", "template_version": 2})
}

#[tokio::test]
async fn a_template_is_read_from_a_file_or_standard_input_and_stored_once() {
    let controller = Fake::start(|number, _| match number {
        0 => refusal(ApiErrorKind::OutcomeUnknown),
        _ => json(&template(9).to_string()),
    })
    .await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let put = ["templates", "put", "t", file.path().to_str().unwrap()];
    std::fs::write(&file, "\u{feff}{\"pool\":\r\n\"p\"}").unwrap();
    let stored = run(&controller.url, &put).await;
    assert_eq!(
        stdout(&stored),
        "t is stored as version 9; `holdfast templates roll t` restarts its 2 kept keys\n"
    );
    let asked = controller.asked();
    assert!(asked[0].idempotency_key.is_some() && asked[0].idempotency_key == asked[1].idempotency_key);
    let mut piped = command(&controller.url, &["templates", "put", "u", "-"]);
    assert!(piped.stdin(file.reopen().unwrap()).output().await.unwrap().status.success());
    assert_eq!(last_request(&controller), ("PUT /ctrl/templates/u".to_owned(), value!({"pool": "p"})));

    std::fs::write(&file, "{\"pool\": \"p\",\n}").unwrap();
    assert_fails(&run(&controller.url, &put).await, 2, ", line 2: invalid JSON: trailing comma");
    assert_fails(
        &holdfast(&controller, "templates put t /no/such/file").await,
        2,
        "/no/such/file: No such file",
    );
    assert_fails(&holdfast(&controller, "templates delete ..").await, 2, "template ");
    assert_eq!(controller.asked().len(), 3);
    assert_eq!(stdout(&holdfast(&controller, "templates show t").await), "{\n  \"cluster\": \"c\"\n}\n");
}

#[tokio::test]
async fn what_templates_new_prints_is_read_however_it_was_saved() {
    let controller = Fake::start(|_, _| json(&template(9).to_string())).await;
    let words = ["sh", "-c", "echo \"a\\b\" 'COMMAND'\n\t\u{7f}é🦀", "10m", ""];
    let printed = run(&closed_url().await, &[&["templates", "new", "--"], &words[..]].concat()).await;
    let text = stdout(&printed);
    let expected = value!({"executable": {"command": words}, "ttl_ms": 10_000, "max_idle_seconds": 600,
        "files": {"max_bytes": 1_000_000_000, "max_files": 100_000}});
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = Vec::from_iter(windows.encode_utf16().flat_map(u16::to_le_bytes));
    let as_json =
        run(&closed_url().await, &[&["templates", "new", "--json", "--"], &words[..]].concat()).await;
    assert_eq!(serde_json::from_slice::<Value>(&as_json.stdout).unwrap(), expected);
    for saved in [text.as_bytes(), windows.as_bytes(), &utf16] {
        let file = tempfile::NamedTempFile::with_suffix(".json").unwrap();
        std::fs::write(&file, saved).unwrap();
        let mut piped = command(&controller.url, &["templates", "put", "t", "-"]);
        let output = piped.stdin(file.reopen().unwrap()).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(last_request(&controller).1, expected);
    }
}

#[tokio::test]
async fn a_refusal_names_the_line_of_the_file_and_not_that_of_the_request() {
    let controller = Fake::start(|_, _| {
        let message = "files: invalid type: string, expected u64 at line 1 column 84".to_owned();
        let error = ApiError { id: "er-1".into(), kind: ApiErrorKind::InvalidRequest, message };
        let mut response = json(&value!(error).to_string());
        *response.status_mut() = axum::http::StatusCode::BAD_REQUEST;
        response
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("app");
    std::fs::write(&file, "{\n\"files\": {\n\"max_files\": \"many\"}}").unwrap();
    let code = ["--code", dir.path().to_str().unwrap()];
    for (verb, flags) in [("put", &[][..]), ("put", &code), ("deploy", &[]), ("deploy", &code)] {
        let line = [&["templates", verb, "t", file.to_str().unwrap()], flags].concat();
        let output = run(&controller.url, &line).await;
        assert_fails(
            &output,
            1,
            "app, line 3: files.max_files: invalid type: string, expected a whole number\n",
        );
    }
}

#[tokio::test]
async fn a_rollback_does_not_send_the_unknown_fields_of_a_stored_version() {
    let placement =
        value!({"executable": {"command": ["true"]}, "code": "1-1-1", "cluster": "c", "pool": "p"});
    let mut stored = placement.clone();
    stored["executable"]["image"] = value!("ignored");
    stored["live"] = value!({"http": "/", "failure": 1});
    let history = value!({"current": 2, "versions": [
        {"version": 2, "state": "released", "spawn_config": {}},
        {"version": 1, "state": "released", "spawn_config": stored}]});
    let controller = Fake::start(move |number, _| match number {
        0 => json(&history.to_string()),
        _ => refusal(ApiErrorKind::Forbidden),
    })
    .await;
    holdfast(&controller, "templates rollback t").await;
    assert_eq!(last_request(&controller), ("POST /ctrl/templates/t/code/fetch".to_owned(), placement));
}

#[tokio::test]
async fn keys_url_prints_only_the_url() {
    let controller = Fake::start(|_, _| json(r#"{"key_url":"https://k/?t","expires_at":1}"#)).await;
    let line = r#"keys url k --template t --ttl 1m --namespace n --tag g --user u --auth {"a":1}"#;
    assert_eq!(stdout(&holdfast(&controller, line).await), "https://k/?t\n");
    let body = value!({"name": "k", "namespace": "n", "tag": "g", "template": "t", "ttl_ms": 60_000, "user": "u", "auth": {"a": 1}});
    assert_eq!(last_request(&controller), ("POST /ctrl/key/url".to_owned(), body));
    holdfast(&controller, "keys url k --template t").await;
    assert_eq!(last_request(&controller).1["ttl_ms"], 86_400_000);
    assert_fails(&holdfast(&controller, "keys url k --template t --ttl 31d").await, 2, "ttl");
}

#[tokio::test]
async fn each_change_reaches_its_route() {
    let controller = Fake::start(|_, _| json(r#"{"updated":true}"#)).await;
    for (line, route, body) in [
        (
            "keys keep k --template t --tag g",
            "POST /ctrl/key/keep",
            value!({"name": "k", "namespace": "", "tag": "g", "template": "t"}),
        ),
        ("keys unkeep k --namespace n", "POST /ctrl/key/unkeep", value!({"name": "k", "namespace": "n"})),
        ("keys wake k --cancel", "POST /ctrl/key/cancel-alarm", value!({"name": "k", "namespace": ""})),
        (
            "keys revoke-tokens k",
            "POST /ctrl/key/revoke",
            value!({"name": "k", "namespace": "", "close_connections": true}),
        ),
        (
            "keys revoke-tokens k --user u",
            "POST /ctrl/key/revoke",
            value!({"name": "k", "namespace": "", "user": "u", "close_connections": true}),
        ),
        (
            "keys revoke-tokens k --close-connections",
            "POST /ctrl/key/revoke",
            value!({"name": "k", "namespace": "", "close_connections": true}),
        ),
        ("templates delete t --yes", "DELETE /ctrl/templates/t", Value::Null),
    ] {
        assert!(holdfast(&controller, line).await.status.success(), "{line}");
        let change = controller.asked().into_iter().rfind(|asked| !asked.line.starts_with("GET")).unwrap();
        assert_eq!(
            (change.line.as_str(), serde_json::from_str::<Value>(&change.body).unwrap_or_default()),
            (route, body)
        );
    }
}

#[tokio::test]
async fn wake_needs_one_valid_time_and_says_when_the_key_starts() {
    let alarm = value!({"at": "2027-01-31T12:00:00Z", "due": false, "template": "t"});
    let body = alarm.to_string();
    let controller = Fake::start(move |_, _| json(&body)).await;
    for (flags, error) in [
        ("--template t", "either --in or --at"),
        ("--in 1m", "give --template"),
        ("--template t --in 1m --at 2027-01-31T12:00:00Z", "either --in or --at"),
        ("--template t --in 10", "a number has no unit"),
        ("--template t --at 2027-01-31T12:00:00", "with an offset"),
        ("--cancel --in 1m", "cannot be used with"),
    ] {
        assert_fails(&holdfast(&controller, &format!("keys wake k {flags}")).await, 2, error);
    }
    assert!(controller.asked().is_empty());

    let set = holdfast(&controller, "keys wake k --template t --in 1500ms --namespace n --tag g").await;
    assert!(stdout(&set).contains(" starts from t at 2027-01-31T12:00:00Z; it is then kept"), "{set:?}");
    let sent = value!({"name": "k", "namespace": "n", "tag": "g", "template": "t", "in_seconds": 1.5});
    assert_eq!(last_request(&controller), ("POST /ctrl/key/wake".to_owned(), sent));
    let set = holdfast(&controller, "keys wake k --template t --at 2027-01-31T14:00:00+02:00 --json").await;
    assert_eq!(serde_json::from_str::<Value>(stdout(&set)).unwrap(), alarm);
    assert_eq!(last_request(&controller).1["at"], "2027-01-31T14:00:00+02:00");
}

#[tokio::test]
async fn a_key_that_only_its_alarm_keeps_is_a_job_and_not_a_service() {
    let controller = Fake::start(|_, asked| {
        let mut done = crashed();
        done["exit_code"] = value!(0);
        let body = match asked.line.split(['/', '?']).collect::<Vec<_>>()[2..] {
            ["templates", "t"] => template(2),
            ["templates", "t", "versions"] => {
                value!({"current": 2, "versions": [{"version": 2, "state": "released", "spawn_config": {}}]})
            }
            ["keys", "kept", ..] => value!({"keys": [by_alarm(kept("a", 1))]}),
            ["key", _] => value!({"name": "a", "namespace": "", "tag": "", "token": 7, "allow_renew": true,
                "acquired_at": 0, "expires_at": 1, "expires_in_ms": 1, "template": "t"}),
            ["cluster", ..] => {
                value!({"cluster_id": "c", "leader": 1, "term": 1, "cluster_time": 1, "members": [],
                "checksum": {"index": 1, "value": "2"}, "lease": null, "format_level": 6})
            }
            ["connect"] => return json(&CONNECTED.replacen('{', r#"{"template":"t","ttl_ms":6000,"#, 1)),
            _ => value!({"backends": [done]}),
        };
        json(&body.to_string())
    })
    .await;
    assert!(stdout(&holdfast(&controller, "keys kept").await).contains("  alarm  "));
    let rolled = holdfast(&controller, "templates roll t").await;
    assert_eq!(stdout(&rolled), "version 2 of t runs on 0 kept keys; 0 restarted\n", "{rolled:?}");
    let restarted = holdfast(&controller, "keys restart a").await;
    assert_eq!(stdout(&restarted), "a is restarted from t@2: ba-1 is terminated\n", "{restarted:?}");
}

#[tokio::test]
async fn listings_show_templates_also_after_an_empty_page() {
    let controller = Fake::start(|_, asked| {
        let held = value!({"name": "a", "namespace": "", "tag": "", "token": 7, "allow_renew": true, "acquired_at": 0,
            "expires_at": 1, "expires_in_ms": 1, "template": "t", "template_version": 2});
        let key = if asked.line.contains("/kept") { kept("a", 2) } else { held };
        let token = value!({"name": "web", "role": "connect", "created_at": 0, "templates": ["t", "u"]});
        let page = match asked.line.contains("cursor=") {
            true => value!({"keys": [key], "backends": [crashed()], "tokens": [token], "templates": [template(2)]}),
            false => value!({"keys": [], "backends": [], "tokens": [], "templates": [], "next_cursor": "x"}),
        };
        json(&page.to_string())
    })
    .await;
    for line in ["keys list", "keys kept", "backends list", "backends show ba-1"] {
        assert!(stdout(&holdfast(&controller, line).await).contains("  t@2"), "{line}");
        let output = holdfast(&controller, &format!("{line} --json")).await;
        assert!(stdout(&output).contains(r#""template_version": 2"#), "{output:?}");
    }
    assert!(stdout(&holdfast(&controller, "tokens list").await).contains("web   connect  t,u"));
    assert!(
        stdout(&holdfast(&controller, "templates list").await).ends_with("t           2          2  c\n")
    );
}

#[tokio::test]
async fn a_connect_asks_for_a_key_url_and_shows_it() {
    let more = r#"{"template":"t","key_url":"http://k/","ttl_ms":6000,"#;
    let controller = Fake::start(move |_, _| json(&CONNECTED.replacen('{', more, 1))).await;
    let output = holdfast(&controller, "connect --template t --key-url 1d").await;
    assert!(stdout(&output).contains("key url        http://k/\n"));
    let request: Value = serde_json::from_str(&controller.asked()[0].body).unwrap();
    assert_eq!(request["key_url_ttl_ms"], 86_400_000);
}

#[tokio::test]
async fn a_token_is_created_with_its_templates() {
    let token = value!({"secret": "hf-x", "name": "web", "role": "connect", "created_at": 0, "templates": ["t", "u"]});
    let controller = Fake::start(move |_, _| json(&token.to_string())).await;
    let output = holdfast(&controller, "tokens create web --role connect --templates t,u").await;
    assert_eq!(stdout(&output), "hf-x\n");
    assert_eq!(last_request(&controller).1["templates"], value!(["t", "u"]));
}

#[tokio::test]
async fn drain_and_lost_count_the_kept_keys_and_work_without_their_listing() {
    for is_listed in [true, false] {
        let controller = Fake::start(move |_, asked| {
            if !is_listed && asked.line.contains("/kept") {
                return refusal(ApiErrorKind::Other);
            }
            let mut keys = [kept("a", 1), kept("paused", 1), kept("elsewhere", 1), by_alarm(kept("job", 1))];
            keys[2]["backend"]["cluster"] = value!("other");
            let drone = value!({"id": 1, "name": "dr-a", "cluster": "c", "pool": "", "ready": true, "draining": false,
                "backend_count": 2, "version": "0"});
            json(&value!({"updated": true, "remaining": 2, "keys": keys, "drones": [drone]}).to_string())
        })
        .await;
        for (line, when) in [
            ("drones lost dr-a --yes", "as soon as"),
            ("drones drain dr-a", "only once terminated"),
            ("drones drain dr-a --deadline 1m", "at the deadline"),
        ] {
            let output = holdfast(&controller, line).await;
            let is_said =
                stderr(&output).contains(&format!("1 kept key, which will start on other drones {when}"));
            assert!(output.status.success() && is_said == is_listed, "{output:?}");
        }
    }
}
