//! `bench held-locks`: very many locks through the loss of the leader, and their cost beside backends' keys.

use crate::holdfast::fleet::{self, Fleet, Rounds};
use crate::holdfast::lock_holders::LockHolders;
use crate::holdfast::{Cluster, count_keys};
use crate::load::float;
use crate::place::NodeChoice;
use crate::problem::{Result, problem};
use crate::report::check_limits;
use holdfast_api::LeaseConfig;
use holdfast_api::limits::{RENEW_KEYS_MAX, ROUND_LOCKS_MAX};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The renewal interval of the default lease.
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// Limit for the controllers' CPU with locks, in percent of that with backends.
const CPU_PERCENT_MAX: f64 = 150.0;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Locks to hold
    #[arg(long, default_value_t = 1_000_000)]
    locks: u64,
    /// Backends' keys to compare with, by default as many as locks. Fewer fill sooner, and make the bar
    /// harder
    #[arg(long)]
    backends: Option<u64>,
    /// Clients that hold the locks, and drones that hold the backends' keys
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Requests in flight during a fill
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    fill_clients: u16,
    /// Pause between a fill and its measurement, for the first renewals and for compactions
    #[arg(long, default_value_t = 60)]
    settle_seconds: u64,
    /// How long the CPU is measured
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// How long the locks are held after the kill. Less than their ttl of 60 s can hide a lapse
    #[arg(long, default_value_t = 70)]
    after_kill_seconds: u64,
}

/// Awaits a fill, and prints its progress.
async fn with_progress(fill: impl Future<Output = Result<()>>, held: impl Fn() -> u64) -> Result<()> {
    let begin = Instant::now();
    tokio::pin!(fill);
    loop {
        let ended = tokio::time::timeout(RENEW_EVERY, &mut fill).await;
        println!("{:>7} s {:>9} held", begin.elapsed().as_secs(), held());
        if let Ok(result) = ended {
            return result;
        }
    }
}

/// Returns the CPU of all controllers over the next `seconds`, in cores.
async fn measure(what: &str, cluster: &Cluster, seconds: u64, renewed: impl Fn() -> u64) -> Result<f64> {
    let servers = cluster.servers();
    let begin = Instant::now();
    let cpu_s = servers.cpu_s()?;
    let written = servers.written_bytes()?;
    let renewed_before = renewed();
    sleep(Duration::from_secs(seconds)).await;
    let took = begin.elapsed().as_secs_f64();
    let cores = (servers.cpu_s()? - cpu_s) / took;
    println!(
        "{what}, for {took:.0} s: {:.0} renewals/s, controllers {cores:.3} cores, {:.1} MB/s written",
        float(renewed() - renewed_before) / took,
        float(servers.written_bytes()?.saturating_sub(written)) / took / 1e6,
    );
    Ok(cores)
}

async fn start_cluster() -> Result<Cluster> {
    Cluster::start_with_lease(&LeaseConfig::default().to_string(), None, &[]).await
}

/// Returns the controllers' CPU in cores, and the number of locks that lapsed.
async fn hold_locks(options: &Options) -> Result<(f64, u64)> {
    println!("acquiring {} locks for {} clients", options.locks, options.clients);
    let mut cluster = start_cluster().await?;
    let holders = LockHolders::start(&cluster, options.clients, RENEW_EVERY)?;
    with_progress(holders.fill(&cluster, options.fill_clients, options.locks), || holders.held()).await?;
    measure("settling", &cluster, options.settle_seconds, || holders.renewed()).await?;
    let cores = measure("locks", &cluster, options.seconds, || holders.renewed()).await?;
    println!("the slowest round so far took {:.2?}; killing the leader", holders.take_slowest_round());

    cluster.replace_leader().await;
    measure("after the kill", &cluster, options.after_kill_seconds, || holders.renewed()).await?;
    println!("the slowest round since the kill took {:.2?}", holders.take_slowest_round());
    let listed = count_keys(&cluster.inner, "fill-").await?;
    let held = holders.held();
    println!("the clients hold {held} locks, and the cluster lists {listed}");
    Ok((cores, options.locks.saturating_sub(held.min(listed))))
}

/// Returns the controllers' CPU in cores.
async fn hold_backends(keys: u64, options: &Options) -> Result<f64> {
    println!("acquiring {keys} backends' keys on {} drones", options.clients);
    let cluster = start_cluster().await?;
    let place = NodeChoice::Leader;
    let rounds = Rounds { every: RENEW_EVERY, batch: RENEW_KEYS_MAX, end_after: None };
    let fleet = Fleet::start(&cluster, options.clients.into(), rounds, place);
    cluster.wait_ready("", place).await?;
    let notes = Arc::default();
    let fill = fleet::fill(&cluster, options.fill_clients.into(), place, "fill", 0..keys, &notes);
    with_progress(fill, || fleet.published().held as u64).await?;
    if let (failed, Some(first)) = notes.errors() {
        println!("{failed} connects failed; the first: {first}");
    }
    let renewed = || fleet.published().counts.renewed;
    measure("settling", &cluster, options.settle_seconds, renewed).await?;
    let cores = measure("backends' keys", &cluster, options.seconds, renewed).await?;
    let seen = fleet.published();
    println!("the drones hold {} keys, and lost {} sessions", seen.held, seen.lost_sessions);
    fleet.stop().await?;
    if seen.counts.refused > 0 {
        return problem(format!("the drones did not keep their keys: {seen:?}"));
    }
    Ok(cores)
}

/// Measures locks and then backends' keys, each on a cluster of its own. A missed limit is an error.
pub async fn run(options: &Options) -> Result<()> {
    if options.locks.div_ceil(options.clients.into()) > ROUND_LOCKS_MAX as u64 {
        return problem(format!("a client holds at most {ROUND_LOCKS_MAX} locks: give more --clients"));
    }
    let (lock_cores, lapsed) = hold_locks(options).await?;
    let backends = options.backends.unwrap_or(options.locks);
    let backend_cores = hold_backends(backends, options).await?;
    let cpu = format!("CPU of all controllers, % of that for {backends} backends' keys");
    check_limits([
        ("locks that lapsed", float(lapsed), 0.0),
        (cpu.as_str(), 100.0 * lock_cores / backend_cores, CPU_PERCENT_MAX),
    ])
}
