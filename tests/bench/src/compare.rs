//! `bench compare`: Holdfast, etcd, ZooKeeper and PostgreSQL in turn, in one run.
//!
//! Every measurement has a fresh cluster, so that none inherits another's keys, caches or compactions, and only one system
//! runs at a time. Rows that are compared are measured after each other, so that a machine that becomes slower during a
//! run does so for all systems.

use crate::holdfast::LockRequest;
use crate::holdfast::fleet::{Fleet, Rounds};
use crate::holdfast::long_locks::{LockRenewer, LongLocker};
use crate::holdfast::lookup::Finder;
use crate::load::{self, Measured, Span};
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem, write_json};
use crate::report::{self, Operation, Row, System};
use crate::summary::{self, first_line};
use crate::usage::Steal;
use crate::{etcd, holdfast, postgres, zookeeper};
use holdfast_api::limits::RENEW_KEYS_MAX;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// How long the load runs before it is counted.
const WARM_UP: Duration = Duration::from_secs(2);
/// Longest time between two renewals of a drone or a session: that of Holdfast's default lease.
const RENEW_EVERY_MAX: Duration = Duration::from_secs(10);
/// Keys that each client holds, unless the operation has a number of its own.
const RENEW_KEYS: usize = 100;
/// Keys of each drone for `renew_batched`, and of each client for `renew_lock`.
const BATCH_KEYS: usize = 1_000;
/// Keys of all of them together: if there are more than 64, each has fewer.
const BATCH_KEYS_ALL: usize = 64_000;

fn positive(text: &str) -> std::result::Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("must be at least 1".to_owned()),
        Ok(count) => Ok(count),
        Err(error) => Err(format!("{error}")),
    }
}

/// What to measure.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Numbers of clients
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 64, 256], value_parser = positive)]
    clients: Vec<usize>,
    /// Systems to measure
    #[arg(long, value_delimiter = ',', default_values_t = System::ALL)]
    systems: Vec<System>,
    /// Operations to measure
    #[arg(long, value_delimiter = ',', default_values_t = Operation::ALL)]
    operations: Vec<Operation>,
    /// Seconds that are counted for each row, after the warm-up
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// How often each row is measured; the run with the middle rate counts
    #[arg(long, default_value_t = 1, value_parser = positive)]
    repeat: usize,
    /// Where the clients of Holdfast connect
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    holdfast_place: NodeChoice,
    /// Where the clients of etcd connect
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    etcd_place: NodeChoice,
    /// The program of the system etcd35; that of etcd is found in PATH
    #[arg(long, default_value = "target/etcd-3.5/etcd")]
    etcd35_program: PathBuf,
    /// Seconds of load that each ZooKeeper cluster gets before the usual warm-up
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    jvm_warm_up_seconds: u64,
    /// Connections that the clients of PostgreSQL share
    #[arg(long, default_value_t = 20, value_parser = positive)]
    postgres_connections: usize,
    /// Drones that take the backends of `acquire` and `lookup`
    #[arg(long, default_value_t = 12, value_parser = positive)]
    drones: usize,
    /// Directory for the data of the other systems; Holdfast's is in target/tmp
    #[arg(long, default_value = "target/tmp")]
    dir: PathBuf,
    /// File for the rows
    #[arg(long, default_value = "target/bench.json")]
    json: PathBuf,
    /// Markdown file for the page of results; its plot is written beside it
    #[arg(long)]
    page: Option<PathBuf>,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
}

impl Options {
    fn span(&self) -> Span {
        Span { warm_up: WARM_UP, measured: Duration::from_secs(self.seconds) }
    }

    /// Returns the time between two renewals of a drone or a session. Every window includes one, however short it is.
    fn renew_every(&self) -> Duration {
        self.span().measured.min(RENEW_EVERY_MAX)
    }

    async fn cluster(&self) -> Result<holdfast::Cluster> {
        holdfast::Cluster::start(self.election_timeout.as_deref(), &[]).await
    }

    fn etcd(&self, system: System) -> &Path {
        if system == System::Etcd35 { &self.etcd35_program } else { Path::new("etcd") }
    }

    fn version(&self, system: System) -> Result<String> {
        Ok(match system {
            System::Holdfast => {
                let args = ["describe", "--always", "--dirty", "--exclude=*", "--abbrev=12"];
                format!("commit {}", first_line("git", &args))
            }
            System::Etcd | System::Etcd35 => first_line(self.etcd(system), &["--version"]),
            System::Zookeeper => format!(
                "{} on {}, warmed up for {} s",
                first_line("dpkg-query", &["-W", "-f", "${Version}", "libzookeeper-java"]),
                first_line("java", &["--version"]),
                self.jvm_warm_up_seconds
            ),
            System::Postgres => first_line(postgres::programs()?.join("postgres"), &["--version"]),
        })
    }

    /// Describes the run for the page. Must be called before the load begins.
    fn facts(&self) -> Result<Vec<String>> {
        let mut facts = vec![
            format!("date: {}", first_line("date", &["-u", "+%F %R UTC"])),
            format!("machine: {}", summary::machine()),
            format!("command: `{}`", std::env::args().collect::<Vec<_>>().join(" ")),
            format!("each row: {} s, measured {} ×", self.seconds, self.repeat),
        ];
        for &system in &self.systems {
            facts.push(format!("{system}: {}", self.version(system)?));
        }
        facts.push(format!("load average before the run: {}", summary::load_average()));
        Ok(facts)
    }

    fn temp_dir(&self) -> Result<TempDir> {
        std::fs::create_dir_all(&self.dir).during(self.dir.display())?;
        let dir =
            tempfile::Builder::new().prefix("bench-").tempdir_in(&self.dir).during(self.dir.display())?;
        // PostgreSQL does not run as root and must be able to enter it.
        let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(dir.path(), open).during(dir.path().display())?;
        Ok(dir)
    }
}

/// Starts a cluster whose drones take backends and renew their keys.
async fn cluster_with_drones(options: &Options) -> Result<(holdfast::Cluster, Fleet)> {
    let cluster = options.cluster().await?;
    let rounds = Rounds { every: options.renew_every(), batch: RENEW_KEYS_MAX, end_after: None };
    let fleet = Fleet::start(&cluster, options.drones, rounds, options.holdfast_place);
    cluster.wait_ready("", options.holdfast_place).await?;
    Ok((cluster, fleet))
}

/// Stops the drones. It is an error if one has failed, or if none has renewed a key.
async fn stop_drones(fleet: Fleet) -> Result<()> {
    let seen = fleet.published();
    fleet.stop().await?;
    if seen.lost_sessions > 0 || seen.counts.refused > 0 || seen.counts.renewed == 0 {
        return problem(format!("the drones did not keep their sessions and keys: {seen:?}"));
    }
    Ok(())
}

async fn acquire(system: System, clients: usize, options: &Options, dir: &Path) -> Result<Measured> {
    let span = options.span();
    match system {
        System::Holdfast => {
            let (cluster, fleet) = cluster_with_drones(options).await?;
            let load = cluster.acquirers(clients, options.holdfast_place).await?;
            let measured = load::run(load, span, &cluster.servers()).await?.0;
            stop_drones(fleet).await?;
            Ok(measured)
        }
        System::Etcd | System::Etcd35 => {
            let cluster = etcd::Cluster::start(options.etcd(system), dir).await?;
            let load = cluster.acquirers(clients, options.etcd_place, options.renew_every()).await?;
            Ok(load::run(load, span, &cluster.servers()).await?.0)
        }
        System::Zookeeper => {
            let cluster =
                zookeeper::Cluster::start(dir, Duration::from_secs(options.jvm_warm_up_seconds)).await?;
            let load = cluster.acquirers(clients).await?;
            Ok(load::run(load, span, &cluster.servers()).await?.0)
        }
        System::Postgres => {
            let database = postgres::Database::start(dir, options.drones).await?;
            let load = database.acquirers(clients, options.postgres_connections).await?;
            Ok(load::run(load, span, &database.servers()).await?.0)
        }
    }
}

async fn lookup(clients: usize, options: &Options) -> Result<Measured> {
    let (cluster, fleet) = cluster_with_drones(options).await?;
    let load = Finder::prepare(&cluster, clients, options.holdfast_place, RENEW_KEYS).await?;
    let measured = load::run(load, options.span(), &cluster.servers()).await?.0;
    stop_drones(fleet).await?;
    Ok(measured)
}

async fn etcd_lookup(system: System, clients: usize, options: &Options, dir: &Path) -> Result<Measured> {
    let cluster = etcd::Cluster::start(options.etcd(system), dir).await?;
    let sessions = cluster.acquirers(clients, options.etcd_place, options.renew_every()).await?;
    let load = load::prepare(sessions, RENEW_KEYS).await?.into_iter().map(etcd::Reader::new).collect();
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
}

async fn lock(request: LockRequest, clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let load = cluster.lockers(clients, options.holdfast_place, request).await?;
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
}

async fn long_lock(clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let load = LongLocker::open(&cluster, clients, options.holdfast_place).await?;
    LongLocker::measure(load, options.span(), options.renew_every(), &cluster.servers()).await
}

async fn renew(system: System, clients: usize, options: &Options, dir: &Path) -> Result<Measured> {
    let span = options.span();
    match system {
        System::Holdfast => {
            let cluster = options.cluster().await?;
            let drones = cluster.holders(clients, RENEW_KEYS, options.holdfast_place).await?;
            let load = drones.into_iter().map(|drone| holdfast::Renewer::new(drone, RENEW_KEYS)).collect();
            Ok(load::run(load, span, &cluster.servers()).await?.0)
        }
        System::Etcd | System::Etcd35 => {
            let cluster = etcd::Cluster::start(options.etcd(system), dir).await?;
            let sessions = cluster.acquirers(clients, options.etcd_place, options.renew_every()).await?;
            let load = load::prepare(sessions, RENEW_KEYS).await?.into_iter().map(etcd::Renewer).collect();
            Ok(load::run(load, span, &cluster.servers()).await?.0)
        }
        System::Zookeeper => {
            let cluster =
                zookeeper::Cluster::start(dir, Duration::from_secs(options.jvm_warm_up_seconds)).await?;
            let load = cluster.renewers(clients, RENEW_KEYS).await?;
            Ok(load::run(load, span, &cluster.servers()).await?.0)
        }
        System::Postgres => {
            let database = postgres::Database::start(dir, options.drones).await?;
            let load = database.renewers(clients, RENEW_KEYS, options.postgres_connections).await?;
            Ok(load::run(load, span, &database.servers()).await?.0)
        }
    }
}

async fn renew_batched(clients: usize, options: &Options) -> Result<Measured> {
    let keys = BATCH_KEYS.min(BATCH_KEYS_ALL / clients).max(1);
    let cluster = options.cluster().await?;
    let drones = cluster.holders(clients, keys, options.holdfast_place).await?;
    let load = drones.into_iter().map(|drone| holdfast::BatchRenewer::new(drone, keys)).collect();
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
}

async fn renew_lock(clients: usize, options: &Options) -> Result<Measured> {
    let keys = BATCH_KEYS.min(BATCH_KEYS_ALL / clients).max(1);
    let cluster = options.cluster().await?;
    let lockers = LongLocker::open(&cluster, clients, options.holdfast_place).await?;
    let load = load::prepare(lockers, keys).await?.into_iter().map(LockRenewer).collect();
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
}

async fn measure(
    system: System,
    operation: Operation,
    clients: usize,
    options: &Options,
) -> Result<Measured> {
    let dir = options.temp_dir()?;
    match operation {
        Operation::Acquire => acquire(system, clients, options, dir.path()).await,
        Operation::Lookup if system == System::Holdfast => lookup(clients, options).await,
        Operation::Lookup => etcd_lookup(system, clients, options, dir.path()).await,
        Operation::Lock => lock(LockRequest::Acquire, clients, options).await,
        Operation::LongLock => long_lock(clients, options).await,
        Operation::EmptyWrite => lock(LockRequest::Release, clients, options).await,
        Operation::Renew => renew(system, clients, options, dir.path()).await,
        Operation::RenewBatched => renew_batched(clients, options).await,
        Operation::RenewLock => renew_lock(clients, options).await,
    }
}

/// Measures, prints each row when it is there, and writes all of them.
pub async fn run(options: &Options) -> Result<()> {
    println!(
        "{} cores for servers and load together; {} s for each row after {} s of warm-up, {} × each\n",
        std::thread::available_parallelism().map_or(0, usize::from),
        options.seconds,
        WARM_UP.as_secs(),
        options.repeat,
    );
    let mut facts = options.facts()?;
    let steal = Steal::read()?;
    println!("{}", report::head());
    let mut rows = Vec::new();
    for &clients in &options.clients {
        let mut repeated = Vec::new();
        for _ in 0..options.repeat {
            for &operation in &options.operations {
                for &system in options.systems.iter().filter(|system| operation.is_of(**system)) {
                    let measured = measure(system, operation, clients, options)
                        .await
                        .during(format!("{system} {operation} at {clients} clients"))?;
                    let row = Row::new(system, operation, clients, &measured);
                    println!("{}", report::line(&row, &measured));
                    repeated.push(row);
                }
            }
        }
        for &operation in &options.operations {
            rows.extend(
                options.systems.iter().filter_map(|system| report::middle(*system, operation, &repeated)),
            );
        }
    }
    println!("\nratios of Holdfast to the others:");
    for line in report::ratio_lines(&report::ratios(&rows)) {
        println!("{line}");
    }
    write_json(&options.json, &rows)?;
    let Some(page) = &options.page else { return Ok(()) };
    facts.push(format!("load average after the run: {}", summary::load_average()));
    facts.push(format!("CPU time stolen by the host: {:.0} %", Steal::read()?.percent_since(steal)));
    summary::write(page, &facts, &rows)
}
