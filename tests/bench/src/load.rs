//! The same load for every system: N clients, each with one request in flight, for a warm-up and then a measured window.
//! A request counts if it ends inside the window, whenever it began.

use crate::problem::{During, Problem, Result, problem};
use crate::usage::{self, Servers};
use hdrhistogram::Histogram;
use std::future::Future;
use std::time::Duration;
use tokio::time::Instant;

/// A client of one of the systems.
pub trait Client: Send + 'static {
    /// Sends one request and waits for its answer. Returns the number of operations that it was. A request that only keeps
    /// keys alive returns 0: it delays the client's next request, but its own time is not recorded.
    fn once(&mut self) -> impl Future<Output = Result<u64>> + Send;
}

/// How long the load runs.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    /// Time before the window, in which nothing is counted.
    pub warm_up: Duration,
    /// Length of the window.
    pub measured: Duration,
}

/// The result of one run.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub struct Measured {
    /// Operations in the window.
    pub ops: u64,
    /// Length of the window in seconds.
    pub seconds: f64,
    /// Median time of a request, in microseconds.
    pub p50_us: u64,
    /// 99th percentile, in microseconds.
    pub p99_us: u64,
    /// CPU time of the servers in the window, in seconds.
    pub servers_cpu_s: f64,
    /// Bytes that reached the disk for each operation, those that were written after the last one included.
    pub bytes_per_op: f64,
    /// Cache flushes of the disk in the window, if they are counted.
    pub flushes: Option<u64>,
    /// CPU time of this process in the window, in seconds.
    pub driver_cpu_s: f64,
}

impl Measured {
    /// Returns the operations per second.
    pub fn ops_per_s(&self) -> f64 {
        float(self.ops) / self.seconds
    }

    /// Returns the CPU time of the servers for an operation, in microseconds.
    pub fn servers_us_per_op(&self) -> f64 {
        self.servers_cpu_s * 1e6 / float(self.ops)
    }

    /// Returns the same of this process, which runs the clients and the simulated drones.
    pub fn driver_us_per_op(&self) -> f64 {
        self.driver_cpu_s * 1e6 / float(self.ops)
    }
}

impl std::fmt::Display for Measured {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:>7.0}/s  p50 {:>6.2} p99 {:>6.2} ms  CPU for each: servers {:>4.0}, load {:>3.0} µs",
            self.ops_per_s(),
            float(self.p50_us) / 1000.0,
            float(self.p99_us) / 1000.0,
            self.servers_us_per_op(),
            self.driver_us_per_op(),
        )
    }
}

/// Longest time that a histogram tells from longer ones.
const TIME_MAX: Duration = Duration::from_secs(3600);

/// Times of requests in microseconds, exact to three digits.
#[derive(Debug, Clone)]
pub struct Times(Histogram<u64>);

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Default for Times {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, micros(TIME_MAX), 3).expect("a histogram"))
    }
}

impl Times {
    /// Counts one request.
    pub fn add(&mut self, time: Duration) {
        self.0.saturating_record(micros(time));
    }

    /// Counts all requests of another histogram.
    pub fn merge(&mut self, other: &Self) -> Result<()> {
        self.0.add(&other.0).during("adding histograms")
    }

    /// Returns the time, in microseconds, within which this share of the requests was answered; 1.0 gives the longest.
    pub fn quantile_us(&self, share: f64) -> u64 {
        self.0.value_at_quantile(share)
    }
}

/// Converts a count.
#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
pub fn float(count: u64) -> f64 {
    count as f64
}

#[derive(Default)]
struct Tally {
    times: Times,
    /// Operations in the window.
    ops: u64,
    /// Operations of the whole run.
    all_ops: u64,
}

async fn one<C: Client>(mut client: C, begin: Instant, end: Instant) -> Result<(C, Tally)> {
    let mut tally = Tally::default();
    loop {
        let asked = Instant::now();
        if asked >= end {
            return Ok((client, tally));
        }
        let ops = client.once().await?;
        let answered = Instant::now();
        tally.all_ops += ops;
        if ops > 0 && answered >= begin && answered < end {
            tally.times.add(answered - asked);
            tally.ops += ops;
        }
    }
}

/// Runs the load and returns the clients with its result.
pub async fn run<C: Client>(clients: Vec<C>, span: Span, servers: &Servers) -> Result<(Measured, Vec<C>)> {
    // Otherwise earlier writes would reach the disk during the run and count.
    servers.sync()?;
    let written_before = servers.written_bytes()?;
    let begin = Instant::now() + span.warm_up;
    let end = begin + span.measured;
    let tasks: Vec<_> = clients.into_iter().map(|client| tokio::spawn(one(client, begin, end))).collect();
    tokio::time::sleep_until(begin).await;
    let flushes_before = servers.flushes();
    let (before, driver_before) = (servers.cpu_s()?, usage::own_cpu_s(std::process::id())?);
    tokio::time::sleep_until(end).await;
    let flushes = servers.flushes().zip(flushes_before).map(|(now, then)| now.saturating_sub(then));
    let (after, driver_after) = (servers.cpu_s()?, usage::own_cpu_s(std::process::id())?);
    let (mut all, mut clients) = (Tally::default(), Vec::with_capacity(tasks.len()));
    for task in tasks {
        let (client, tally) = task.await.during("a client")??;
        clients.push(client);
        all.times.merge(&tally.times)?;
        all.ops += tally.ops;
        all.all_ops += tally.all_ops;
    }
    if all.ops == 0 {
        return problem("no request ended in the window");
    }
    servers.sync()?;
    let written = servers.written_bytes()?.saturating_sub(written_before);
    let measured = Measured {
        ops: all.ops,
        seconds: span.measured.as_secs_f64(),
        p50_us: all.times.quantile_us(0.5),
        p99_us: all.times.quantile_us(0.99),
        servers_cpu_s: after - before,
        bytes_per_op: float(written) / float(all.all_ops),
        flushes,
        driver_cpu_s: driver_after - driver_before,
    };
    Ok((measured, clients))
}

/// Prepares a measurement: each client sends `count` requests, all clients at once.
pub async fn prepare<C: Client>(clients: Vec<C>, count: usize) -> Result<Vec<C>> {
    let tasks: Vec<_> = clients
        .into_iter()
        .map(|mut client| {
            tokio::spawn(async move {
                for _ in 0..count {
                    client.once().await?;
                }
                Ok::<_, Problem>(client)
            })
        })
        .collect();
    let mut done = Vec::with_capacity(tasks.len());
    for task in tasks {
        done.push(task.await.during("a client")??);
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> Servers {
        Servers::new(vec![std::process::id()], &std::env::temp_dir())
    }

    struct Counter(u64);

    impl Client for Counter {
        async fn once(&mut self) -> Result<u64> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.0 += 1;
            Ok(10)
        }
    }

    #[test]
    fn quantiles_are_exact_to_three_digits() {
        let mut times = Times::default();
        (1..=100).for_each(|ms| times.add(Duration::from_millis(ms)));
        for (share, expected_us) in [(0.5, 50_000), (0.99, 99_000), (1.0, 100_000)] {
            let found_us = times.quantile_us(share);
            assert!(found_us.abs_diff(expected_us) <= expected_us / 1000, "{share}: {found_us}");
        }
        assert_eq!(Times::default().quantile_us(0.5), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_window_counts_and_the_clients_come_back() {
        let span = Span { warm_up: Duration::from_millis(50), measured: Duration::from_millis(50) };
        let clients = prepare(vec![Counter(0), Counter(100)], 3).await.unwrap();
        assert_eq!(clients[0].0, 3);
        let (measured, clients) = run(clients, span, &own()).await.unwrap();
        let all: u64 = clients.iter().map(|client| client.0).sum::<u64>() - 106;
        assert!(measured.ops > 0 && measured.ops < all * 10, "{measured:?} of {all}");
        assert!(measured.p99_us >= measured.p50_us && measured.p50_us >= 1000);
    }

    /// Every second request is a renewal.
    struct Renewing(u64);

    impl Client for Renewing {
        async fn once(&mut self) -> Result<u64> {
            self.0 += 1;
            Ok(self.0 % 2)
        }
    }

    #[tokio::test]
    async fn renewals_are_neither_counted_nor_timed() {
        let begin = Instant::now();
        let (client, tally) = one(Renewing(0), begin, begin + Duration::from_millis(20)).await.unwrap();
        assert_eq!(tally.all_ops, client.0.div_ceil(2));
        assert_eq!(tally.times.0.len(), tally.ops);
    }

    struct Failing;

    impl Client for Failing {
        async fn once(&mut self) -> Result<u64> {
            problem("it failed")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_request_ends_the_run() {
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_millis(10) };
        let error = run(vec![Failing], span, &own()).await.map(|_| ()).unwrap_err();
        assert_eq!(error.to_string(), "it failed");
    }
}
