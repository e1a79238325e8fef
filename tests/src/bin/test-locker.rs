//! Drives the Rust client in the lock scenarios. `tests/tests/lock_scenarios/locker.rs` describes its arguments and output.

#![allow(clippy::print_stdout, reason = "the test reads what it prints")]

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_api::ControllerUrl;
use holdfast_api::lock::AcquireLock;
use holdfast_client::{Client, ClientTls, Holder, KeyWatch, Lease, LeaseState, Lost, RequestOptions};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// How long after the first way to learn of a loss all others must have reported it.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(20);

const USAGE: &str = "usage: test-locker hold KEY SECONDS | work KEY TTL_SECONDS \
                     | stubborn KEY TTL_SECONDS | busy KEY TTL_SECONDS STEP_MS \
                     | watch KEY | holder KEY | holders KEY | stop KEY";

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

fn request_without_wait(name: String, ttl_s: &str) -> Result<AcquireLock, Box<dyn Error>> {
    let ttl_ms = Some(ttl_s.parse::<u64>()? * 1_000);
    Ok(AcquireLock { name, holder: "rust".to_owned(), ttl_ms, ..AcquireLock::default() })
}

/// Acquires a key without waiting, and prints its token.
async fn acquire(client: &Client, name: String, ttl_s: &str) -> Result<Lease, Box<dyn Error>> {
    let lease = Lease::acquire(client, &request_without_wait(name, ttl_s)?).await?;
    println!("{}", lease.token());
    Ok(lease)
}

async fn lost_by_state(lease: &Lease) -> Lost {
    let mut states = lease.states();
    loop {
        let state = *states.borrow_and_update();
        if let LeaseState::Lost(why, _) = state {
            return why;
        }
        // A channel that closes without the loss counts as silent.
        if states.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

async fn lost_by_polling(lease: &Lease) -> Lost {
    while lease.is_held() {
        sleep(POLL_EVERY).await;
    }
    lease.lost().await
}

/// Waits for the loss in every way, twice each, and returns the reason on which all agree.
async fn reason_of_loss(lease: &Lease) -> Result<&'static str, Box<dyn Error>> {
    let ways = FuturesUnordered::new();
    for _ in 0..2 {
        ways.push(lease.lost().boxed_local());
        ways.push(lost_by_state(lease).boxed_local());
        ways.push(lost_by_polling(lease).boxed_local());
    }
    let mut reasons = ways.map(|why| match why {
        Lost::Deadline if lease.was_stopped() => "stopped",
        Lost::Deadline => "deadline",
        Lost::NotHolder => "not_holder",
    });
    let first = reasons.next().await.ok_or("nothing waits for the loss")?;
    let others = timeout(SILENCE_MAX, reasons.collect::<Vec<_>>()).await;
    let others = others.map_err(|_| format!("one way to learn of the loss ({first}) is silent"))?;
    if others.iter().any(|other| *other != first) {
        return Err(format!("the reasons differ: {first}, and then {others:?}").into());
    }
    Ok(first)
}

async fn work(client: &Client, name: String, ttl_s: &str) -> Result<(), Box<dyn Error>> {
    let mut terminated = signal(SignalKind::terminate())?;
    let lease = acquire(client, name, ttl_s).await?;
    println!("lost {}", reason_of_loss(&lease).await?);
    // This fails if the lease's cluster is gone. Otherwise the test sees whether the key was given back.
    let _ = lease.release().await;
    terminated.recv().await;
    Ok(())
}

/// Blocks the thread of its work for ever. The client gets another thread, so that it renews the key until it is lost.
fn stubborn(client: &Client, name: String, ttl_s: &str) -> Result<(), Box<dyn Error>> {
    let request = request_without_wait(name, ttl_s)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let work = async |lease: &Lease| {
        println!("{}", lease.token());
        std::thread::sleep(Duration::MAX);
    };
    let held =
        std::thread::scope(|scope| scope.spawn(|| runtime.block_on(client.hold(&request, work))).join());
    runtime.shutdown_background();
    Ok(held.map_err(|_| "the work has panicked")??)
}

async fn block_in_steps(step: Duration) {
    loop {
        std::thread::sleep(step);
        tokio::task::yield_now().await;
    }
}

async fn busy(client: &Client, name: String, ttl_s: &str, step_ms: &str) -> Result<(), Box<dyn Error>> {
    let mut terminated = signal(SignalKind::terminate())?;
    let step = Duration::from_millis(step_ms.parse()?);
    let lease = acquire(client, name, ttl_s).await?;
    tokio::select! {
        biased;
        why = lease.lost() => return Err(format!("the lease is lost: {why:?}").into()),
        _ = terminated.recv() => {}
        () = block_in_steps(step) => {}
    }
    lease.release().await?;
    Ok(())
}

fn print_holder(found: Option<Holder>) {
    match found {
        Some(found) => println!("{} {}", found.token, found.holder.or(found.backend).unwrap_or_default()),
        None => println!("none"),
    }
}

async fn holders(client: &Client, name: &str) -> Result<(), Box<dyn Error>> {
    let mut values = client.watch_holder(name, "");
    while let Some(found) = values.try_next().await? {
        if values.is_known() { print_holder(found) } else { println!("unknown") }
    }
    Err("the holder watch has ended".into())
}

async fn watch(client: &Client, prefix: String) -> Result<(), Box<dyn Error>> {
    let watch = KeyWatch { prefix: Some(prefix), ..KeyWatch::default() };
    let mut events = std::pin::pin!(client.watch_keys(watch));
    while let Some(event) = events.try_next().await? {
        println!("{}", serde_json::to_string(&event.kind)?);
    }
    Ok(())
}

fn client_from_environment() -> Result<Client, Box<dyn Error>> {
    let urls = std::env::var("HOLDFAST_CONTROLLER")?;
    let urls = urls.split(',').map(|url| ControllerUrl::parse("HOLDFAST_CONTROLLER", url));
    let urls = urls.collect::<Result<Vec<_>, _>>()?;
    let ca = std::env::var_os("HOLDFAST_CA").map(PathBuf::from);
    let tls = ClientTls::new(ca.as_deref(), None)?;
    let client = match std::env::var_os("HOLDFAST_TOKEN_FILE") {
        Some(path) => Client::with_token_file(&urls, &tls, Path::new(&path))?,
        None => Client::with_tls(&urls, &tls)?,
    };
    let timeout = std::env::var("HOLDFAST_TIMEOUT").unwrap_or_else(|_| "30s".to_owned());
    let deadline_ms = timeout.trim_end_matches('s').parse::<u64>()? * 1_000;
    Ok(client.with_options(RequestOptions { deadline_ms, ..RequestOptions::default() }))
}

async fn run() -> Result<(), Box<dyn Error>> {
    let client = client_from_environment()?;
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [verb, key, wait_s] if verb == "hold" => hold(&client, key.clone(), wait_s).await,
        [verb, key, ttl_s] if verb == "work" => work(&client, key.clone(), ttl_s).await,
        [verb, key, ttl_s] if verb == "stubborn" => stubborn(&client, key.clone(), ttl_s),
        [verb, key, ttl_s, step_ms] if verb == "busy" => busy(&client, key.clone(), ttl_s, step_ms).await,
        [verb, key] if verb == "watch" => watch(&client, key.clone()).await,
        [verb, key] if verb == "holder" => client.holder(key, "").await.map(print_holder).map_err(Into::into),
        [verb, key] if verb == "holders" => holders(&client, key).await,
        [verb, key] if verb == "stop" => client.stop_key(key, "").await.map(print_holder).map_err(Into::into),
        _ => Err(USAGE.into()),
    }
}

#[tokio::main(flavor = "current_thread")]
#[allow(clippy::print_stderr, reason = "the test reads what it prints")]
async fn main() -> ExitCode {
    run().await.inspect_err(|error| eprintln!("{error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
