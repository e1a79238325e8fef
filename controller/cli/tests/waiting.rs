//! Commands that wait, and how they end when the wait is in vain.

use crate::commands::{KEY, assert_fails, command, run, stderr};
use axum::body::Body;
use axum::response::Response;
use holdfast_api::ApiErrorKind::{self, Forbidden, KeyHeld, NotHolder};
use holdfast_fake_controller::{Fake, closed_url, json, refusal};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::FromRawFd;
use std::sync::atomic::{AtomicUsize, Ordering};

#[tokio::test]
async fn add_with_wait_fails_if_the_member_does_not_vote_in_time() {
    let controller = Fake::start(|number, _| match number {
        0 => json(r#"{"id":4,"role":"learner","updated":true}"#),
        _ => json(
            r#"{"cluster_id":"c","leader":1,"term":2,"cluster_time":1,"checksum":{"index":1,"value":"2"},
                "format_level":6,"members":[{"id":4,"peer_addr":"d:1","role":"learner"}]}"#,
        ),
    })
    .await;
    let added = run(&controller.url, &["cluster", "add", "d:1", "--wait", "--wait-timeout", "1ms"]).await;
    assert_eq!(added.status.code(), Some(1));
    assert!(stderr(&added).contains("does not vote yet"), "{added:?}");
}

#[tokio::test]
async fn ready_waits_for_each_controller() {
    let late =
        Fake::start(|number, _| if number < 2 { refusal(ApiErrorKind::NoLeader) } else { json("{}") }).await;
    let once = ["cluster", "ready", "--timeout", "0s"];
    assert_eq!(run(&late.url, &once).await.status.code(), Some(1));
    assert_eq!(run(&late.url, &["cluster", "ready"]).await.status.code(), Some(0));
    let dead = Fake::breaking("").await;
    let with_a_dead_one = format!("{},{}", late.url, dead.url);
    let partly = run(&with_a_dead_one, &once).await;
    assert_fails(&partly, 3, &format!("{} could not be reached", dead.url));
    assert_fails(&partly, 3, "Others respond");
    assert_fails(&run(&dead.url, &once).await, 3, "no controller could be reached");
}

#[tokio::test]
async fn a_save_that_is_interrupted_leaves_no_file_and_deletes_none() {
    let (asked, mut was_asked) = tokio::sync::mpsc::unbounded_channel();
    let controller = Fake::start(move |_, _| {
        asked.send(()).unwrap();
        Response::new(Body::from_stream(futures::stream::pending::<std::io::Result<String>>()))
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let older = dir.path().join("holdfast-20260101T000000Z.backup");
    std::fs::write(&older, "").unwrap();
    let mut save =
        command(&controller.url, &["snapshot", "save", "--keep", "1"]).arg(dir.path()).spawn().unwrap();
    tokio::select! {
        _ = was_asked.recv() => {}
        ended = save.wait() => panic!("it asked for no backup: {ended:?}"),
    }
    kill(Pid::from_raw(save.id().unwrap().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(save.wait().await.unwrap().code(), Some(1));
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(left, [older]);
}

#[tokio::test]
async fn a_wait_is_continued_if_the_key_expired_before_its_answer_came() {
    let acquisitions = AtomicUsize::new(0);
    let controller = Fake::start(move |_, asked| match asked.line.as_str() {
        "GET /ctrl/status" => json("{}"),
        _ => refusal([KeyHeld, NotHolder, Forbidden][acquisitions.fetch_add(1, Ordering::Relaxed)]),
    })
    .await;
    let output = run(&controller.url, &["run", "--key", "k", "--wait", "--", "true"]).await;
    assert_fails(&output, 1, "this is Forbidden");
}

#[tokio::test]
async fn a_standby_says_that_it_reaches_no_controller() {
    let output = run(
        &closed_url().await,
        &["--timeout", "500ms", "run", "--key", "k", "--wait-timeout", "3s", "--", "true"],
    )
    .await;
    let said = stderr(&output);
    let note = said.lines().find(|line| line.contains("still waiting, but no controller could be reached"));
    let advice = ["use --controller", "only root can read", "systemctl status"];
    assert!(note.is_some_and(|note| advice.iter().any(|it| note.contains(it))), "{output:?}");
}

#[tokio::test]
async fn a_standby_names_the_holder_only_on_a_terminal() {
    let controller = Fake::start(|_, asked| match asked.line.split('?').next().unwrap() {
        "GET /ctrl/status" => json("{}"),
        "GET /ctrl/key" => json(KEY),
        _ => refusal(KeyHeld),
    })
    .await;
    let (mut screen, mut terminal) = (-1, -1);
    let none = std::ptr::null_mut();
    // SAFETY: two integers to write to; no name, no settings, no size.
    let rc =
        unsafe { nix::libc::openpty(&raw mut screen, &raw mut terminal, none, none.cast(), none.cast()) };
    assert_eq!(rc, 0);
    // SAFETY: both are new and owned by no one else.
    let (screen, terminal) = unsafe { (File::from_raw_fd(screen), File::from_raw_fd(terminal)) };
    let args = ["run", "--key", "room", "--wait-timeout", "3s", "--", "true"];
    let mut at_terminal = command(&controller.url, &args).stderr(terminal).spawn().unwrap();
    let in_script = run(&controller.url, &args).await;
    assert_fails(&in_script, 1, "KeyHeld");
    assert!(!stderr(&in_script).contains("waiting for"), "{in_script:?}");
    at_terminal.wait().await.unwrap();
    let first = BufReader::new(screen).lines().next().unwrap().unwrap();
    assert_eq!(first, "holdfast: waiting for room, which is held by ba-1");
}
