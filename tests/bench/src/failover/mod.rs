//! `bench failover`: for how long no write is acknowledged after the leader was lost, for Holdfast and versions of etcd.
//!
//! Each node and the client have a network namespace of their own, so that a leader can be cut off, or lose its power without
//! closing a connection. Each measurement is appended to a file at once, and an interrupted run continues from there.

mod etcd;
mod holdfast;
mod outage;
mod page;
mod picture;

use crate::holdfast::hosted::Hosted;
use crate::problem::{During, Result};
use crate::results::{data_of, line, publish, read_results};
use holdfast_tests::harness::Process;
use holdfast_tests::hosts::{Host, HostClient, Network};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Nodes of each cluster.
const NODES: usize = 3;
/// Drones of Holdfast: one loses its power together with the leader.
const DRONES: usize = 2;
/// Hosts of nodes, drones and the client.
const HOSTS: usize = NODES + DRONES + 1;
/// A whole cluster rests for this long before the next fault, so that leases of leadership and back-offs are over.
const REST: Duration = Duration::from_secs(1);
/// Each run rests for this much longer than the one before, so that faults meet every phase of the heartbeats.
const REST_STEP: Duration = Duration::from_millis(7);

/// How the leader is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// `kill -9`: the kernel closes its connections.
    Kill,
    /// SIGSTOP: its connections stay open and silent.
    Stop,
    /// It runs, and no packet reaches or leaves it.
    Partition,
    /// SIGTERM, as a restart does.
    Terminate,
    /// Its host disappears from the network with everything on it, and so does one drone's.
    PowerOff,
}

impl Fault {
    const ALL: [Self; 5] = [Self::Kill, Self::Stop, Self::Partition, Self::Terminate, Self::PowerOff];

    fn label(self) -> &'static str {
        match self {
            Self::Kill => "kill -9",
            Self::Stop => "SIGSTOP",
            Self::Partition => "partition",
            Self::Terminate => "SIGTERM",
            Self::PowerOff => "power-off, with a drone",
        }
    }
}

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Measurements of each fault and system
    #[arg(long, default_value_t = 20)]
    runs: u16,
    /// Faults to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::ALL)]
    faults: Vec<Fault>,
    /// Systems to measure: "holdfast", or a program of etcd
    #[arg(long, value_delimiter = ',', default_value = "holdfast")]
    systems: Vec<PathBuf>,
    /// Holds the measurements until the run is complete; those that are in it are not made again
    #[arg(long, default_value = "target/failover.jsonl")]
    progress: PathBuf,
    /// Replace what was measured in this page's table, and in the picture and the data in "benchmarks" beside it
    #[arg(long)]
    page: Option<PathBuf>,
}

/// One measurement.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Measured {
    system: String,
    fault: Fault,
    outage_ms: f64,
    /// The machine's load average over the minute before.
    load: f64,
}

/// A cluster whose nodes are on the first hosts of a network.
trait System {
    fn net(&self) -> &Network;
    fn node(&mut self, at: usize) -> &mut Process;
    /// The host that loses its power together with the leader.
    fn drone(&mut self) -> Option<&mut Host>;
    /// A client on a host that no fault hits.
    fn client(&self) -> HostClient;
    /// URL and body of a request at a node that writes `key` if it is not there.
    fn write(&self, node: usize, key: &str) -> (String, Value);
    async fn leader(&self) -> usize;
    /// Waits until every node serves.
    async fn wait_whole(&self);
}

fn load_average() -> Result<f64> {
    let text = fs::read_to_string("/proc/loadavg").during("/proc/loadavg")?;
    text.split_whitespace().next().and_then(|first| first.parse().ok()).during("/proc/loadavg")
}

/// Makes the measurements of one system that are missing.
async fn measure(mut system: impl System, name: &str, options: &Options) -> Result<()> {
    let path = &options.progress;
    let made = read_results(path)?;
    let mut file = OpenOptions::new().create(true).append(true).open(path).during(path.display())?;
    for &fault in &options.faults {
        for run in (0..options.runs).skip(page::outages(&made, name, fault).len()) {
            system.wait_whole().await;
            tokio::time::sleep(REST + REST_STEP * run.into()).await;
            let outage = outage::measure(&mut system, fault, run.into()).await.during(name)?;
            let outage_ms = (outage.as_secs_f64() * 1e3).round();
            println!("{name}, {}, run {}: {outage_ms} ms", fault.label(), run + 1);
            let measured = Measured { system: name.to_owned(), fault, outage_ms, load: load_average()? };
            file.write_all(line(&measured)?.as_bytes()).during(path.display())?;
        }
    }
    Ok(())
}

/// Puts new results in the place of those of the same system and fault.
fn update(page: &Path, new: Vec<Measured>) -> Result<()> {
    let mut results: Vec<Measured> = read_results(&data_of(page, "failover"))?;
    results.retain(|old| page::outages(&new, &old.system, old.fault).is_empty());
    results.extend(new);
    publish(page, "failover", &results, &page::table(&results), &picture::draw(&results))
}

/// Measures what is missing, prints the table, and writes the page.
pub async fn run(options: &Options) -> Result<()> {
    for system in &options.systems {
        if system == Path::new("holdfast") {
            measure(Hosted::start(NODES, &[""; DRONES], 0, &[]).await?, "Holdfast", options).await?;
        } else {
            let name = etcd::name(system)?;
            measure(etcd::Nodes::start(system)?, &name, options).await?;
        }
    }
    let results = read_results(&options.progress)?;
    println!("{}", page::table(&results));
    if let Some(path) = &options.page {
        update(path, results)?;
    }
    fs::remove_file(&options.progress).during(options.progress.display())
}
