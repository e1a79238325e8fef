//! `bench drone`: how long a backend takes to be ready, and what its drone costs.
//!
//! First the run connects to free keys one after the other and follows each backend until it is ready. Then one
//! drone holds many backends at once, and the run measures the memory of the guards and the CPU of the drone.

use crate::holdfast::LEASE;
use crate::load::{Times, float};
use crate::problem::{During, Result, problem};
use crate::usage;
use futures::{StreamExt, TryStreamExt};
use holdfast_api::BackendStatus;
use holdfast_tests::harness::Cluster;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Connects in flight while the many backends are started.
const CONNECTS_AT_ONCE: usize = 8;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Connects that are timed one after the other
    #[arg(long, default_value_t = 100)]
    latencies: usize,
    /// Backends that one drone then holds
    #[arg(long, default_value_t = 1_000)]
    backends: usize,
    /// Seconds for which its CPU is measured
    #[arg(long, default_value_t = 30)]
    seconds: u64,
}

async fn start() -> Cluster {
    Cluster::builder().lease(LEASE).start().await
}

/// Connects to a free key and waits until its backend is ready.
async fn follow(cluster: &Cluster, key: &str, to_answer: &mut Times) -> Result<()> {
    let client = cluster.client();
    let begin = Instant::now();
    let answer = client.connect_key(&cluster.backend().request(key)).await.during("a connect")?;
    to_answer.add(begin.elapsed());
    let mut stream = std::pin::pin!(client.status_stream(&answer.backend_id));
    while let Some(message) = stream.next().await {
        let message = message.during("a status")?;
        match message.status {
            BackendStatus::Ready => return Ok(()),
            status if status > BackendStatus::Ready => break,
            _ => {}
        }
    }
    problem(format!("the backend of {key} did not become ready"))
}

async fn latencies(cluster: &Cluster, count: usize) -> Result<()> {
    let (mut to_answer, mut to_ready) = (Times::default(), Times::default());
    for number in 0..count {
        let begin = Instant::now();
        follow(cluster, &format!("latency-{number}"), &mut to_answer).await?;
        to_ready.add(begin.elapsed());
    }
    println!("{:<56} {:>8} {:>8} {:>8}", format!("{count} connects, ms"), "p50", "p99", "worst");
    for (name, times) in [("to the answer", &to_answer), ("to ready", &to_ready)] {
        let [p50, p99, worst] = [0.5, 0.99, 1.0].map(|share| times.quantile_ms(share));
        println!("  {name:<54} {p50:>8.1} {p99:>8.1} {worst:>8.1}");
    }
    Ok(())
}

/// Memory of all processes of one name, in KiB.
#[derive(Debug, Default)]
struct Memory {
    processes: u64,
    resident: u64,
    /// With shared pages divided among the processes that share them.
    proportional: u64,
    /// The same for anonymous pages. A guard shares most of them with its init alone, so they do not count as private.
    anonymous: u64,
}

fn memory() -> Result<BTreeMap<String, Memory>> {
    let mut found: BTreeMap<String, Memory> = BTreeMap::new();
    for entry in std::fs::read_dir("/proc").during("/proc")?.flatten() {
        // A process may end while it is looked at.
        let Ok(name) = std::fs::read_to_string(entry.path().join("comm")) else { continue };
        let Ok(rollup) = std::fs::read_to_string(entry.path().join("smaps_rollup")) else { continue };
        if !name.starts_with("holdfast-") {
            continue;
        }
        let kib = |field: &str| -> u64 {
            let lines = rollup.lines().filter(|line| line.starts_with(field));
            lines.filter_map(|line| line.split_ascii_whitespace().nth(1)?.parse::<u64>().ok()).sum()
        };
        let memory = found.entry(name.trim().to_owned()).or_default();
        memory.processes += 1;
        memory.resident += kib("Rss:");
        memory.proportional += kib("Pss:");
        memory.anonymous += kib("Pss_Anon:");
    }
    Ok(found)
}

async fn costs(cluster: &Cluster, backends: usize, seconds: u64) -> Result<()> {
    let begin = Instant::now();
    let started = futures::stream::iter(0..backends).map(|number| async move {
        let request = cluster.backend().request(&format!("many-{number}"));
        cluster.client().connect_key(&request).await.map(|answer| answer.backend_id)
    });
    let ids: Vec<String> =
        started.buffer_unordered(CONNECTS_AT_ONCE).try_collect().await.during("a connect")?;
    for id in &ids {
        cluster.assert_ready(id).await;
    }
    println!("\n{backends} backends were ready after {:.1} s", begin.elapsed().as_secs_f64());
    println!(
        "{:<20} {:>8} {:>14} {:>18} {:>13}",
        "KiB each", "count", "resident", "proportional", "anonymous"
    );
    for (name, Memory { processes, resident, proportional, anonymous }) in memory()? {
        let [resident, proportional, anonymous] =
            [resident, proportional, anonymous].map(|sum| sum / processes);
        println!("{name:<20} {processes:>8} {resident:>14} {proportional:>18} {anonymous:>13}");
    }
    let drone = cluster.drones[0].pid().during("the drone does not run")?;
    let before = usage::own_cpu_s(drone)?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let share = (usage::own_cpu_s(drone)? - before) / float(seconds.max(1));
    println!("the drone uses {:.1} % of a core while it renews {backends} keys every 30 s", share * 100.0);
    let held =
        cluster.client().list_keys(Default::default()).try_collect::<Vec<_>>().await.during("the keys")?;
    match held.iter().filter(|key| key.name.starts_with("many-")).count() {
        count if count == backends => Ok(()),
        count => problem(format!("{count} of {backends} keys are held")),
    }
}

/// Measures and prints.
pub async fn run(options: &Options) -> Result<()> {
    latencies(&start().await, options.latencies).await?;
    costs(&start().await, options.backends, options.seconds).await
}
