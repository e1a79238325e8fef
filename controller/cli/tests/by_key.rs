//! Finding a key's state, backends and output by the key's name, and the times that are printed with them.

use crate::commands::{assert_fails, command, run, stderr, stdout};
use axum::response::Response;
use holdfast_api::ApiErrorKind::NotFound;
use holdfast_fake_controller::{Asked, Fake, json, refusal, sse};
use serde_json::{Value, json as value};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

fn path(asked: &Asked) -> &str {
    asked.line.split(['?', ' ']).nth(1).unwrap()
}

/// The backend `ba-TOKEN`, which has exited with 3 at `TOKEN` seconds.
fn crashed(token: u64) -> Value {
    value!({"id": format!("ba-{token}"), "key": {"name": "k"}, "cluster": "c", "drone": "dr-a", "status": "terminated",
        "exit_code": 3, "fencing_token": token, "created_at": 0, "status_at": token * 1000})
}

fn status(tokens: &[u64]) -> Response {
    let backends: Vec<_> = tokens.iter().copied().map(crashed).collect();
    let status = value!({"name": "k", "namespace": "", "held": false, "reason": "backing off", "crashes": 2,
        "backends": backends, "alarm": {"at": "2027-01-31T12:00:00Z", "due": true, "template": "t"}});
    json(&status.to_string())
}

#[tokio::test]
async fn a_free_key_is_explained_with_times_of_day_and_still_fails_for_scripts() {
    let controller = Fake::start(|_, asked| match path(asked) {
        "/ctrl/key/status" => status(&[9, 1]),
        "/ctrl/cluster/clock" => {
            json(r#"{"offsets":[{"from":0,"offset_ms":0},{"from":5000,"offset_ms":3600000}]}"#)
        }
        _ => refusal(NotFound),
    })
    .await;
    let shown = run(&controller.url, &["keys", "show", "k"]).await;
    assert_eq!(
        stdout(&shown),
        "name     k\nstate    backing off\nalarm    2027-01-31T12:00:00Z with t, due\ncrashes  2 in a row\n\n\
         BACKEND  DRONE  SINCE                 STATUS\n\
         ba-9     dr-a   1970-01-01T01:00:09Z  terminated, exit code 3\n\
         ba-1     dr-a   1970-01-01T00:00:01Z  terminated, exit code 3\n"
    );
    assert_eq!((shown.status.code(), stderr(&shown)), (Some(1), ""));
    assert_fails(&run(&controller.url, &["keys", "show", "k", "--json"]).await, 1, "(NotFound)");
}

#[tokio::test]
async fn a_lock_is_shown_with_its_waiters_and_last_holders() {
    let controller = Fake::start(|_, asked| match path(asked) {
        "/ctrl/key/holders" => json(
            r#"{"waiters":2,"ended":[{"holder":"host-a","token":7,"acquired_at":1000,"ended_at":9000,
                "end":"expired","description":"expired; why"}]}"#,
        ),
        _ => refusal(NotFound),
    })
    .await;
    assert_eq!(
        stdout(&run(&controller.url, &["keys", "show", "k"]).await),
        "name     k\nwaiters  2\n\n\
         HOLDER  TOKEN  FROM                  UNTIL                 END\n\
         host-a      7  1970-01-01T00:00:01Z  1970-01-01T00:00:09Z  expired; why\n"
    );
}

#[tokio::test]
async fn a_limited_listing_has_the_newest_backends_of_all_pages() {
    let controller = Fake::start(|number, _| match number {
        0 => json(&value!({"backends": [crashed(2), crashed(1)], "next_cursor": "c"}).to_string()),
        _ => json(&value!({"backends": [crashed(3)]}).to_string()),
    })
    .await;
    let list = ["backends", "list", "--key", "k", "--template", "t", "--limit", "2", "--json"];
    let rows: Vec<Value> = serde_json::from_str(stdout(&run(&controller.url, &list).await)).unwrap();
    assert_eq!(rows.iter().map(|row| row["id"].as_str().unwrap()).collect::<Vec<_>>(), ["ba-3", "ba-2"]);
    assert_eq!(controller.lines()[0], "GET /ctrl/backends?key=k&template=t&limit=1000");
}

/// After the first poll, `ba-2` and `ba-3` are only in the listing. The output of `ba-3` is gone.
#[tokio::test]
async fn following_a_key_misses_no_backend_that_is_on_record() {
    let controller = Fake::start(|number, asked| match path(asked) {
        "/ctrl/key/status" => status(if number == 0 { &[1][..] } else { &[5, 4][..] }),
        "/ctrl/backends" => json(&value!({"backends": (0..=5).map(crashed).collect::<Vec<_>>()}).to_string()),
        "/ctrl/b/ba-3/logs" => refusal(NotFound),
        logs => sse(&format!("output of {}\n", logs.split('/').nth(3).unwrap())),
    })
    .await;
    let mut follow = command(&controller.url, &["keys", "logs", "k", "-f"]);
    let mut follower = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    for token in [1, 2, 4, 5] {
        let line = tokio::time::timeout(Duration::from_secs(60), lines.next_line()).await.expect("it hangs");
        assert_eq!(line.unwrap(), Some(format!("output of ba-{token}")));
    }
    follower.start_kill().unwrap();
    let followed = follower.wait_with_output().await.unwrap();
    assert_eq!(stderr(&followed).matches(" on dr-a, terminated, exit code 3]").count(), 5, "{followed:?}");
    assert_eq!(stdout(&run(&controller.url, &["keys", "logs", "k"]).await), "output of ba-5\n");
}

#[tokio::test]
async fn keep_names_the_remedy_for_a_worker_without_http() {
    for (spawn_config, is_named) in [(value!({}), true), (value!({"ready": "tcp"}), false)] {
        let answer = value!({"updated": true, "name": "t", "version": 1, "spawn_config": spawn_config});
        let controller = Fake::start(move |_, _| json(&answer.to_string())).await;
        let kept = run(&controller.url, &["keys", "keep", "k", "--template", "t"]).await;
        assert_eq!(stderr(&kept).contains(r#""ready": "none""#), is_named, "{kept:?}");
    }
}

#[tokio::test]
async fn following_a_backend_waits_for_its_start() {
    let controller = Fake::start(|number, _| {
        let mut backend = crashed(1);
        backend["status"] = if number == 1 { "scheduled" } else { "ready" }.into();
        match number {
            0 => refusal(NotFound),
            1 | 2 => json(&value!({"backends": [backend]}).to_string()),
            _ => sse("its first line\n"),
        }
    })
    .await;
    let followed = run(&controller.url, &["backends", "logs", "ba-1", "--follow"]).await;
    assert_eq!((followed.status.code(), stdout(&followed)), (Some(0), "its first line\n"), "{followed:?}");
}
