//! `bench held-locks`: holds more and more locks at the default lease, until their renewals fall behind.

use crate::holdfast::Cluster;
use crate::holdfast::http::{HttpClient, lock_headers};
use crate::load::{Times, float};
use crate::locks::post;
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use holdfast_api::LeaseConfig;
use holdfast_api::lock::LockLease;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

/// Connections, each with one request in flight.
const CLIENTS: u32 = 250;
/// A stage's new locks are acquired evenly over one renewal interval, which also spreads their renewals.
const FILL: Duration = Duration::from_secs(10);
/// A stage keeps up if no renewal is acknowledged later than this after it was due, in milliseconds.
const LATE_MS_MAX: f64 = 1_000.0;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Locks that each stage adds, rounded up to a multiple of 250
    #[arg(long, default_value_t = 25_000, value_parser = clap::value_parser!(u32).range(1..))]
    step: u32,
    /// How long each stage is measured, once its locks are acquired
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(10..))]
    seconds: u64,
}

/// A lock and its next request.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lock {
    due: Instant,
    name: String,
    /// `None` until it is acquired.
    token: Option<u64>,
}

/// Holds some of the locks through one connection.
struct Holder {
    http: HttpClient,
    number: u32,
    locks: BinaryHeap<Reverse<Lock>>,
}

impl Holder {
    fn plan_acquisitions(&mut self, count: u32, start: Instant) {
        let pause = FILL / (count * CLIENTS);
        for turn in 0..count {
            let name = format!("held-{}-{}", self.number, self.locks.len());
            let due = start + pause * (turn * CLIENTS + self.number);
            self.locks.push(Reverse(Lock { due, name, token: None }));
        }
    }

    /// Sends each request when it is due. Returns the time from then to each response.
    async fn hold_until(&mut self, end: Instant) -> Result<Times> {
        let mut lateness = Times::default();
        while let Some(mut next) = self.locks.peek_mut()
            && next.0.due.max(Instant::now()) < end
        {
            let Reverse(Lock { due, name, token }) = &mut *next;
            tokio::time::sleep_until((*due).into()).await;
            let (path, headers, field) = match token {
                None => ("/ctrl/key/acquire", lock_headers(true), r#""holder":"bench""#.to_owned()),
                Some(token) => ("/ctrl/key/renew", String::new(), format!(r#""token":{token}"#)),
            };
            let sent = Instant::now();
            let body = format!(r#"{{"name":"{name}",{field}}}"#);
            let response = post(&mut self.http, path, &headers, &body).await?;
            let lease: LockLease = serde_json::from_slice(response).during("a lease")?;
            lateness.add(due.elapsed());
            (*due, *token) = (sent + Duration::from_millis(lease.renew_in_ms), Some(lease.token));
        }
        Ok(lateness)
    }
}

async fn hold(holders: &mut [Holder], duration: Duration) -> Result<Times> {
    let end = Instant::now() + duration;
    let mut all = Times::default();
    let holding = holders.iter_mut().map(|holder| holder.hold_until(end));
    for lateness in futures::future::try_join_all(holding).await? {
        all.merge(&lateness)?;
    }
    Ok(all)
}

/// Prints a line for each stage, up to the first that does not keep up. Any refusal is an error.
pub async fn run(options: &Options) -> Result<()> {
    let cluster = Cluster::start_with_lease(&LeaseConfig::default().to_string(), None, &[]).await?;
    let mut holders = Vec::new();
    for number in 0..CLIENTS {
        let http = HttpClient::open(cluster.addr(0, NodeChoice::Leader)).await?;
        holders.push(Holder { http, number, locks: BinaryHeap::new() });
    }
    let each = options.step.div_ceil(CLIENTS);
    println!(
        "{:>8} {:>11} {:>14} {:>14} {:>6}",
        "locks", "renewals/s", "late p99 (ms)", "late max (ms)", "cores"
    );
    let mut held = 0;
    loop {
        let start = Instant::now();
        holders.iter_mut().for_each(|holder| holder.plan_acquisitions(each, start));
        hold(&mut holders, FILL).await?;
        let start = Instant::now();
        let cpu_before_s = cluster.servers().cpu_s()?;
        let lateness = hold(&mut holders, Duration::from_secs(options.seconds)).await?;
        let seconds = start.elapsed().as_secs_f64();
        let locks = held + each * CLIENTS;
        let late_ms = lateness.quantile_ms(1.0);
        println!(
            "{locks:>8} {:>11.0} {:>14.1} {late_ms:>14.1} {:>6.2}",
            float(lateness.count()) / seconds,
            lateness.quantile_ms(0.99),
            (cluster.servers().cpu_s()? - cpu_before_s) / seconds,
        );
        if late_ms > LATE_MS_MAX {
            break;
        }
        held = locks;
    }
    if held == 0 {
        return problem("the first stage did not keep up: give a smaller --step");
    }
    println!("{held} locks were held with no renewal more than {LATE_MS_MAX} ms late");
    Ok(())
}
