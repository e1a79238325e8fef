//! `bench compare`: Holdfast, etcd and ZooKeeper in turn, in one run.
//!
//! Only one system is under load at a time. Every measurement has a fresh cluster, so that none inherits another's keys, caches
//! or compactions. ZooKeeper is the exception: its one warmed cluster idles between its turns. Each turn measures all rows, so
//! that a machine that becomes slower during a run does so for all systems.

use crate::holdfast::LockRequest;
use crate::holdfast::connects::{Connect, free_keys, revisited_keys};
use crate::holdfast::fleet::{Fleet, Rounds};
use crate::holdfast::long_locks::{LockRenewer, LongLocker};
use crate::load::{self, Measured, Span};
use crate::place::{Connections, NodeChoice};
use crate::problem::{During, Result, problem, write_json};
use crate::report::{Case, Operation, Row, System};
use crate::summary::{self, first_line};
use crate::usage::Steal;
use crate::{etcd, holdfast, zookeeper};
use holdfast_api::limits::RENEW_KEYS_MAX;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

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
    #[arg(long, value_delimiter = ',', default_values_t = [64], value_parser = positive)]
    clients: Vec<usize>,
    /// Systems to measure
    #[arg(long, value_delimiter = ',', default_value = "holdfast,etcd35,zookeeper")]
    systems: Vec<System>,
    /// Operations to measure
    #[arg(long, value_delimiter = ',', default_value = "lookup,lookup_template,acquire,lock")]
    operations: Vec<Operation>,
    /// How the clients connect
    #[arg(long, value_delimiter = ',', default_value = "shared,per_client")]
    connections: Vec<Connections>,
    /// Seconds that are counted in each turn, after a warm-up of a third as long
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Turns of each row; the median of each figure counts
    #[arg(long, default_value_t = 5, value_parser = positive)]
    repeat: usize,
    /// Where the raw clients of Holdfast connect; the Rust client follows the leader
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    holdfast_place: NodeChoice,
    /// Where the clients of etcd connect
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    etcd_place: NodeChoice,
    /// The program of the system etcd35; that of etcd is found in PATH
    #[arg(long, default_value = "target/etcd-3.5/etcd")]
    etcd35_program: PathBuf,
    /// Seconds of load that ZooKeeper gets before the first turn
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    jvm_warm_up_seconds: u64,
    /// Drones that take the backends of connects
    #[arg(long, default_value_t = 12, value_parser = positive)]
    drones: usize,
    /// Directory for the data of the other systems; Holdfast's is in target/tmp
    #[arg(long, default_value = "target/tmp")]
    dir: PathBuf,
    /// File for the rows
    #[arg(long, default_value = "target/bench.json")]
    json: PathBuf,
    /// Markdown file for the page of results; its chart is written beside it
    #[arg(long)]
    page: Option<PathBuf>,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
}

impl Options {
    fn span(&self) -> Span {
        let measured = Duration::from_secs(self.seconds);
        Span { warm_up: measured / 3, measured }
    }

    /// Returns the time between two renewals of a drone or a session. Every window includes one, however short it is.
    fn renew_every(&self) -> Duration {
        self.span().measured.min(RENEW_EVERY_MAX)
    }

    async fn cluster(&self) -> Result<holdfast::Cluster> {
        holdfast::Cluster::start(self.election_timeout.as_deref()).await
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
        })
    }

    /// Describes the run for the page. Must be called before the load begins.
    fn facts(&self) -> Result<Vec<String>> {
        let mut facts = vec![
            format!("date: {}", first_line("date", &["-u", "+%F %R UTC"])),
            format!("machine: {}", summary::machine()),
            format!("command: `{}`", std::env::args().collect::<Vec<_>>().join(" ")),
            format!(
                "each row: {} × {} s, each after {:.1?} of warm-up",
                self.repeat,
                self.seconds,
                self.span().warm_up
            ),
        ];
        for &system in &self.systems {
            facts.push(format!("{system}: {}", self.version(system)?));
        }
        facts.push(format!("load average before the run: {}", summary::load_average()));
        Ok(facts)
    }

    fn temp_dir(&self) -> Result<TempDir> {
        std::fs::create_dir_all(&self.dir).during(self.dir.display())?;
        tempfile::Builder::new().prefix("bench-").tempdir_in(&self.dir).during(self.dir.display())
    }
}

/// Starts drones that take backends and renew their keys.
async fn start_drones(cluster: &holdfast::Cluster, options: &Options) -> Result<Fleet> {
    let rounds = Rounds { every: options.renew_every(), batch: RENEW_KEYS_MAX };
    let fleet = Fleet::start(cluster, options.drones, rounds, options.holdfast_place);
    cluster.wait_ready("", options.holdfast_place).await?;
    Ok(fleet)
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

async fn acquire(Case { clients, connections, .. }: Case, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let fleet = start_drones(&cluster, options).await?;
    let connect = Connect::plain(&cluster)?;
    let load = connect.clients(&cluster, clients, options.holdfast_place, connections, free_keys).await?;
    let measured = load::run(load, options.span(), &cluster.servers()).await?.0;
    stop_drones(fleet).await?;
    Ok(measured)
}

async fn lookup(
    cluster: &holdfast::Cluster,
    connect: &Connect,
    Case { clients, connections, .. }: Case,
    options: &Options,
) -> Result<Measured> {
    let fleet = start_drones(cluster, options).await?;
    let keys = |client| revisited_keys(client, RENEW_KEYS);
    let load = connect.clients(cluster, clients, options.holdfast_place, connections, keys).await?;
    let load = load::prepare(load, RENEW_KEYS).await?;
    // A key's first renewal moves its expiry into a lease page, which makes it dearer to read.
    fleet.renew_now();
    let measured = load::run(load, options.span(), &cluster.servers()).await?.0;
    stop_drones(fleet).await?;
    Ok(measured)
}

async fn lock(request: LockRequest, clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let load = cluster.lockers(clients, options.holdfast_place, request).await?;
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
}

async fn lock_through_client(clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    Ok(load::run(cluster.lock_tasks(clients)?, options.span(), &cluster.servers()).await?.0)
}

async fn long_lock(clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let load = LongLocker::open(&cluster, clients, options.holdfast_place).await?;
    LongLocker::measure(load, options.span(), options.renew_every(), &cluster.servers()).await
}

async fn renew(clients: usize, options: &Options) -> Result<Measured> {
    let cluster = options.cluster().await?;
    let drones = cluster.holders(clients, RENEW_KEYS, options.holdfast_place).await?;
    let load = drones.into_iter().map(|drone| holdfast::Renewer::new(drone, RENEW_KEYS)).collect();
    Ok(load::run(load, options.span(), &cluster.servers()).await?.0)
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

async fn measure_holdfast(case: Case, options: &Options) -> Result<Measured> {
    let Case { operation, clients, connections, .. } = case;
    match operation {
        Operation::Lookup => {
            let cluster = options.cluster().await?;
            lookup(&cluster, &Connect::with_idle_limit(&cluster)?, case, options).await
        }
        Operation::LookupTemplate => {
            let cluster = holdfast::Cluster::start_with_tokens(options.election_timeout.as_deref()).await?;
            lookup(&cluster, &Connect::by_template(&cluster).await?, case, options).await
        }
        Operation::Acquire => acquire(case, options).await,
        Operation::Lock if connections == Connections::Shared => lock_through_client(clients, options).await,
        Operation::Lock => lock(LockRequest::Acquire, clients, options).await,
        Operation::LongLock => long_lock(clients, options).await,
        Operation::EmptyWrite => lock(LockRequest::Release, clients, options).await,
        Operation::Renew => renew(clients, options).await,
        Operation::RenewBatched => renew_batched(clients, options).await,
        Operation::RenewLock => renew_lock(clients, options).await,
    }
}

async fn measure_etcd(case: Case, options: &Options) -> Result<Measured> {
    let dir = options.temp_dir()?;
    let cluster = etcd::Cluster::start(options.etcd(case.system), dir.path()).await?;
    let servers = cluster.servers();
    let sessions =
        cluster.acquirers(case.clients, options.etcd_place, case.connections, options.renew_every()).await?;
    if case.operation == Operation::Acquire {
        return Ok(load::run(sessions, options.span(), &servers).await?.0);
    }
    let holders = load::prepare(sessions, RENEW_KEYS).await?.into_iter();
    Ok(if case.operation == Operation::Lookup {
        load::run(holders.map(etcd::Reader::new).collect(), options.span(), &servers).await?.0
    } else {
        load::run(holders.map(etcd::Renewer).collect(), options.span(), &servers).await?.0
    })
}

/// The one ZooKeeper cluster of a run, and what it costs while the other systems are measured. Stopping its processes meanwhile
/// would end its quorum, because their timeouts count the pause.
struct WarmZookeeper {
    cluster: zookeeper::Cluster,
    /// When its last load ended, and its CPU seconds until then.
    idle_since: (Instant, f64),
    idle: Duration,
    idle_cpu_s: f64,
    _dir: TempDir,
}

impl WarmZookeeper {
    async fn start(options: &Options) -> Result<Self> {
        let dir = options.temp_dir()?;
        let warm_up = Duration::from_secs(options.jvm_warm_up_seconds);
        let cluster = zookeeper::Cluster::start(dir.path(), warm_up).await?;
        let idle_since = (Instant::now(), cluster.servers().cpu_s()?);
        Ok(Self { cluster, idle_since, idle: Duration::ZERO, idle_cpu_s: 0.0, _dir: dir })
    }

    async fn measure(&mut self, case: Case, span: Span) -> Result<Measured> {
        let servers = self.cluster.servers();
        let (since, cpu_s) = self.idle_since;
        self.idle += since.elapsed();
        self.idle_cpu_s += servers.cpu_s()? - cpu_s;
        let measured = if case.operation == Operation::Acquire {
            self.cluster.measure_acquire(case.clients, case.connections, span).await?
        } else {
            self.cluster.measure_renew(case.clients, RENEW_KEYS, span).await?
        };
        self.idle_since = (Instant::now(), servers.cpu_s()?);
        Ok(measured)
    }

    fn fact(&self) -> String {
        let percent = 100.0 * self.idle_cpu_s / self.idle.as_secs_f64();
        format!("CPU of the idle ZooKeeper between its turns: {percent:.1} % of a core")
    }
}

/// Starts ZooKeeper when it is first needed.
async fn measure(case: Case, zookeeper: &mut Option<WarmZookeeper>, options: &Options) -> Result<Measured> {
    match case.system {
        System::Holdfast => measure_holdfast(case, options).await,
        System::Etcd | System::Etcd35 => measure_etcd(case, options).await,
        System::Zookeeper => {
            let warm = match zookeeper {
                Some(warm) => warm,
                None => zookeeper.insert(WarmZookeeper::start(options).await?),
            };
            warm.measure(case, options.span()).await
        }
    }
}

/// Measures, prints each turn when it is there, and writes all rows.
pub async fn run(options: &Options) -> Result<()> {
    let mut facts = options.facts()?;
    println!("{}\n", facts.join("\n"));
    let steal = Steal::read()?;
    let mut zookeeper = None;
    let mut rows = Vec::new();
    for &clients in &options.clients {
        let mut cases = Case::all(&options.operations, &options.systems, clients);
        cases.retain(|case| options.connections.contains(&case.connections));
        let mut turns = vec![Vec::new(); cases.len()];
        for turn in 1..=options.repeat {
            println!("turn {turn} of {}, {clients} in flight", options.repeat);
            for (&case, turns) in cases.iter().zip(&mut turns) {
                let measured = measure(case, &mut zookeeper, options).await.during(case.label())?;
                println!("  {:<58} {measured}", case.label());
                turns.push(measured);
            }
        }
        rows.extend(cases.into_iter().zip(&turns).map(|(case, turns)| Row::new(case, turns)));
    }
    println!("\n{}\n", summary::tables(&rows));
    write_json(&options.json, &rows)?;
    let Some(page) = &options.page else { return Ok(()) };
    if options.repeat > 1 {
        facts.extend(zookeeper.as_ref().map(WarmZookeeper::fact));
    }
    facts.push(format!("load average after the run: {}", summary::load_average()));
    facts.push(format!("CPU time stolen by the host: {:.0} %", Steal::read()?.percent_since(steal)));
    summary::write(page, &facts, &rows)
}
