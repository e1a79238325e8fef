//! `bench locks`: short locks at a steady rate for a long time, to show that nothing fills up.

use crate::holdfast::Cluster;
use crate::holdfast::http::{HttpClient, lock_headers, released_lock_headers};
use crate::load::{Times, float};
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use crate::usage::memory;
use holdfast_api::lock::LockLease;
use std::time::{Duration, Instant};

const CLIENTS: u32 = 100;
const MINUTE: Duration = Duration::from_secs(60);

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How long to run
    #[arg(long, default_value_t = 60)]
    minutes: u32,
    /// Locks that are acquired and released per second
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Percentage of clients that send only an Idempotency-Key, as released clients do. Each of their locks leaves a record
    #[arg(long, default_value_t = 0)]
    released_percent: u32,
}

/// Returns the body of a successful response.
pub async fn post<'a>(http: &'a mut HttpClient, path: &str, headers: &str, body: &str) -> Result<&'a [u8]> {
    match http.post_with(path, headers, body).await? {
        (200, response) => Ok(response),
        (status, response) => problem(format!("{path}: {status}: {}", String::from_utf8_lossy(response))),
    }
}

/// One client's locks for a minute, in a namespace of its own. After a delay it catches up.
async fn minute(http: &mut HttpClient, client: u32, options: &Options) -> Result<Times> {
    let began = Instant::now();
    let mut times = Times::default();
    let step = Duration::from_secs(1) / options.rate;
    let mut due = began + step * client;
    while due < began + MINUTE && began.elapsed() < MINUTE {
        tokio::time::sleep_until(due.into()).await;
        let asked = Instant::now();
        let key = format!(r#""name":"job","namespace":"tenant-{client}""#);
        let headers =
            if client < options.released_percent { released_lock_headers() } else { lock_headers() };
        let lease =
            post(http, "/ctrl/key/acquire", &headers, &format!(r#"{{{key},"holder":"bench"}}"#)).await?;
        let LockLease { token, .. } = serde_json::from_slice(lease).during("a lease")?;
        times.add(asked.elapsed());
        post(http, "/ctrl/key/release", "", &format!(r#"{{{key},"token":{token}}}"#)).await?;
        due += step * CLIENTS;
    }
    Ok(times)
}

/// Prints a line for each minute. Any refusal is an error.
pub async fn run(options: &Options) -> Result<()> {
    let cluster = Cluster::start(None, &[]).await?;
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(HttpClient::open(cluster.addr(0, NodeChoice::Leader)).await?);
    }
    println!(
        "{:>6} {:>10} {:>10} {:>7} {:>18}",
        "minute", "locks/s", "p99 (ms)", "cores", "largest RSS (MiB)"
    );
    for number in 1..=options.minutes {
        let cpu_before_s = cluster.servers().cpu_s()?;
        let mut all = Times::default();
        let working = clients.iter_mut().zip(0..).map(|(http, client)| minute(http, client, options));
        for times in futures::future::try_join_all(working).await? {
            all.merge(&times)?;
        }
        let rate = float(all.count()) / 60.0;
        let cores = (cluster.servers().cpu_s()? - cpu_before_s) / 60.0;
        let resident =
            cluster.pids().into_iter().filter_map(memory).map(|memory| memory.resident_bytes >> 20).max();
        println!(
            "{number:>6} {rate:>10.0} {:>10.1} {cores:>7.2} {:>18}",
            all.quantile_ms(0.99),
            resident.unwrap_or(0)
        );
    }
    Ok(())
}
