//! The scoped `hold`. The test that ends a process runs [`child`] in another one.

use super::job;
use holdfast_client::types::ApiErrorKind;
use holdfast_client::{Client, HoldError, Lease, Lost};
use holdfast_fake_controller::{Fake, json, refusal};
use std::future::pending;
use std::io::Write;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const LEASE: &str = r#"{"token":7,"renew_in_ms":500,"soft_in_ms":3000,"hard_in_ms":4000}"#;
const HARD: Duration = Duration::from_secs(4);
const PAST_HARD: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(30);
const RELEASE: &str = "POST /ctrl/key/release";

/// Grants and releases a key, and refuses its renewals with `refused`, if that is given.
async fn controller(refused: Option<ApiErrorKind>) -> (Fake, Client) {
    let fake = Fake::start(move |_, asked| match (asked.line.as_str(), refused) {
        (RELEASE, _) => json(r#"{"updated":true}"#),
        ("POST /ctrl/key/renew", Some(kind)) => refusal(kind),
        _ => json(LEASE),
    })
    .await;
    let client = Client::new(vec![fake.url.clone()]).unwrap();
    (fake, client)
}

fn releases(fake: &Fake) -> usize {
    fake.lines().iter().filter(|line| *line == RELEASE).count()
}

#[tokio::test]
async fn renewals_let_work_outlast_its_first_deadline_and_its_end_releases_the_key() {
    let (fake, client) = controller(None).await;
    let held = tokio::spawn(async move {
        let work = async |lease: &Lease| {
            sleep(PAST_HARD).await;
            lease.token()
        };
        client.hold(&job(), work).await
    });
    assert_eq!((held.await.unwrap().unwrap(), releases(&fake)), (7, 1));
}

#[tokio::test]
async fn a_loss_drops_the_work_gives_the_key_back_and_spares_the_process() {
    for (kind, expected) in
        [(ApiErrorKind::NoLeader, Lost::Deadline), (ApiErrorKind::NotHolder, Lost::NotHolder)]
    {
        let (fake, client) = controller(Some(kind)).await;
        let (running, mut ended) = oneshot::channel::<()>();
        let work = async move |_: &Lease| {
            let _running = running;
            pending::<()>().await;
        };
        let error = client.hold(&job(), work).await.unwrap_err();
        assert!(matches!(error, HoldError::Lost { why, .. } if why == expected), "{error}");
        assert_eq!((ended.try_recv(), releases(&fake)), (Err(oneshot::error::TryRecvError::Closed), 1));
    }
    // Both grace periods end meanwhile.
    sleep(Duration::from_secs(2)).await;
}

#[tokio::test]
async fn a_dropped_hold_releases_its_key() {
    let (fake, client) = controller(None).await;
    let (begin, begun) = oneshot::channel();
    let work = async move |_: &Lease| {
        begin.send(()).unwrap();
        pending::<()>().await;
    };
    let request = job();
    tokio::select! {
        ended = client.hold(&request, work) => panic!("{ended:?}"),
        _ = begun => {}
    }
    client.finish_withdrawals().await;
    assert_eq!(releases(&fake), 1);
}

#[tokio::test]
async fn without_end_process_work_that_blocks_too_long_ends_in_a_loss() {
    let (_fake, client) = controller(None).await;
    let ended = client.with_end_process(false).hold(&job(), async |_| std::thread::sleep(PAST_HARD)).await;
    assert!(matches!(ended, Err(HoldError::Lost { why: Lost::Deadline, .. })), "{ended:?}");
}

/// Runs [`child`], and reads its standard error only after its exit.
async fn run_child(stderr_bytes: usize) -> Output {
    let began = Instant::now();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "hold::work_that_blocks_its_thread_ends_the_process_at_the_hard_deadline"])
        .env("STDERR_BYTES", stderr_bytes.to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    timeout(LONG, child.wait()).await.unwrap().unwrap();
    assert!(began.elapsed() >= HARD, "it ended after {:?}", began.elapsed());
    child.wait_with_output().await.unwrap()
}

/// Writes that much to standard error, keeps its lock, and blocks the only runtime for ever.
async fn child(stderr_bytes: usize) {
    let (_fake, client) = controller(None).await;
    let work = async |_: &Lease| {
        let mut stderr = std::io::stderr().lock();
        stderr.write_all(&vec![b'.'; stderr_bytes]).unwrap();
        std::thread::sleep(Duration::MAX);
    };
    client.hold(&job(), work).await.unwrap();
}

#[tokio::test]
async fn work_that_blocks_its_thread_ends_the_process_at_the_hard_deadline() {
    if let Ok(stderr_bytes) = std::env::var("STDERR_BYTES") {
        return child(stderr_bytes.parse().unwrap()).await;
    }
    let (quiet, with_full_pipe) = tokio::join!(run_child(0), run_child(4 << 20));
    assert_eq!((quiet.status.code(), with_full_pipe.status.code()), (Some(1), Some(1)));
    assert_eq!(
        String::from_utf8(quiet.stderr).unwrap(),
        "holdfast: ending the process, because the key \"job\" is lost and its block has not ended\n"
    );
}
