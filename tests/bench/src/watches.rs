//! `bench watches`: the controllers' CPU under a steady rate of events, without watches and with one on each namespace.

use crate::holdfast::Cluster;
use crate::holdfast::http::{HttpClient, lock_headers};
use crate::load::float;
use crate::locks::post;
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use holdfast_api::lock::LockLease;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const CLIENTS: u32 = 50;
/// How long the last events may take to arrive.
const ARRIVAL_MAX: Duration = Duration::from_secs(10);

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Namespaces, each with one watch at the leader
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    watches: u32,
    /// Events per second: a lock is two
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Duration of each of the two measurements
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// Opens a watch, and adds its events to `received` from then on.
async fn watch(addr: SocketAddr, namespace: u32, received: Arc<AtomicU64>) -> Result<()> {
    let mut stream = TcpStream::connect(addr).await.during(addr)?;
    let request =
        format!("GET /ctrl/keys/watch?namespace=tenant-{namespace} HTTP/1.1\r\nhost: {addr}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.during("opening a watch")?;
    let mut lines = BufReader::new(stream).lines();
    let status = lines.next_line().await.during("opening a watch")?.unwrap_or_default();
    if status != "HTTP/1.1 200 OK" {
        return problem(format!("opening a watch: {status}"));
    }
    tokio::spawn(async move {
        while let Ok(Some(line)) = lines.next_line().await {
            received.fetch_add(u64::from(line.starts_with("data:")), Ordering::Relaxed);
        }
    });
    Ok(())
}

/// One client's share of the locks. Returns the number of events.
async fn change_keys(addr: SocketAddr, client: u32, options: &Options) -> Result<u64> {
    let mut http = HttpClient::open(addr).await?;
    let began = Instant::now();
    let span = Duration::from_secs(options.seconds);
    let step = Duration::from_secs(2) / options.rate;
    let mut number = client;
    let mut events = 0;
    while step * number < span && began.elapsed() < span {
        tokio::time::sleep_until((began + step * number).into()).await;
        let key = format!(r#""name":"job-{client}","namespace":"tenant-{}""#, number % options.watches);
        let body = format!(r#"{{{key},"holder":"bench"}}"#);
        let lease = post(&mut http, "/ctrl/key/acquire", &lock_headers(), &body).await?;
        let LockLease { token, .. } = serde_json::from_slice(lease).during("a lease")?;
        post(&mut http, "/ctrl/key/release", "", &format!(r#"{{{key},"token":{token}}}"#)).await?;
        number += CLIENTS;
        events += 2;
    }
    Ok(events)
}

/// Prints and returns the number of events, and the cores that the controllers used.
async fn measure(cluster: &Cluster, watches: u32, options: &Options) -> Result<(u64, f64)> {
    let began = Instant::now();
    let cpu_before_s = cluster.servers().cpu_s()?;
    let clients =
        (0..CLIENTS).map(|client| change_keys(cluster.addr(0, NodeChoice::Leader), client, options));
    let events: u64 = futures::future::try_join_all(clients).await?.into_iter().sum();
    let seconds = began.elapsed().as_secs_f64();
    let cores = (cluster.servers().cpu_s()? - cpu_before_s) / seconds;
    println!("{watches:>6} watches: {:.0} events/s, {cores:.2} cores", float(events) / seconds);
    Ok((events, cores))
}

/// Prints what the watches cost. It is an error unless each event arrives once.
pub async fn run(options: &Options) -> Result<()> {
    let cluster = Cluster::start(None, &[("--connects-per-client", "10000")]).await?;
    let (_, without) = measure(&cluster, 0, options).await?;
    let received = Arc::new(AtomicU64::new(0));
    for namespace in 0..options.watches {
        watch(cluster.addr(0, NodeChoice::Leader), namespace, Arc::clone(&received)).await?;
    }
    let (events, with) = measure(&cluster, options.watches, options).await?;
    let end = Instant::now() + ARRIVAL_MAX;
    while received.load(Ordering::Relaxed) < events && Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let arrived = received.load(Ordering::Relaxed);
    if arrived != events {
        return problem(format!("the watches received {arrived} of {events} events"));
    }
    println!("the watches cost {:.2} cores", with - without);
    Ok(())
}
