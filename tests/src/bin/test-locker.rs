//! Drives the Rust client in the lock scenarios. `tests/tests/lock_scenarios/locker.rs` describes its arguments and output.

#![allow(clippy::print_stdout, reason = "the test reads what it prints")]

use futures::TryStreamExt;
use holdfast_api::lock::AcquireLock;
use holdfast_client::{Client, KeyWatch, Lease, RequestOptions};
use std::error::Error;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

async fn hold(client: &Client, name: String, wait_s: &str) -> Result<(), Box<dyn Error>> {
    let mut terminated = signal(SignalKind::terminate())?;
    let wait_ms = if wait_s == "Infinity" { u64::MAX } else { wait_s.parse::<u64>()? * 1_000 };
    let request =
        AcquireLock { name, holder: "rust".to_owned(), wait_ms: Some(wait_ms), ..AcquireLock::default() };
    let acquired = tokio::select! {
        lease = Lease::acquire(client, &request) => Some(lease?),
        _ = terminated.recv() => None,
    };
    if let Some(lease) = acquired {
        println!("{}", lease.token());
        terminated.recv().await;
        lease.release().await?;
    }
    client.finish_withdrawals().await;
    Ok(())
}

async fn watch(client: &Client, prefix: String) -> Result<(), Box<dyn Error>> {
    let watch = KeyWatch { prefix: Some(prefix), ..KeyWatch::default() };
    let mut events = std::pin::pin!(client.watch_keys(watch));
    while let Some(event) = events.try_next().await? {
        println!("{}", serde_json::to_string(&event.kind)?);
    }
    Ok(())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let urls = std::env::var("HOLDFAST_CONTROLLER")?;
    let client = Client::new(urls.split(',').map(str::to_owned).collect())?;
    let timeout = std::env::var("HOLDFAST_TIMEOUT").unwrap_or_else(|_| "30s".to_owned());
    let deadline_ms = timeout.trim_end_matches('s').parse::<u64>()? * 1_000;
    let client = client.with_options(RequestOptions { deadline_ms, ..RequestOptions::default() });
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [verb, key, wait_s] if verb == "hold" => hold(&client, key.clone(), wait_s).await,
        [verb, key] if verb == "watch" => watch(&client, key.clone()).await,
        _ => Err("usage: test-locker hold KEY SECONDS | watch KEY".into()),
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(clippy::print_stderr, reason = "the test reads what it prints")]
async fn main() -> ExitCode {
    run().await.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
