//! `bench million`: very many keys, held by very many simulated drones that renew them as real ones do.
//!
//! ```text
//!   for each stage (1,000 keys, then all):
//!     fill    clients connect to free keys as fast as they are answered
//!     settle  the first renewals and the compactions that the fill has caused
//!     hold    only renewals, and connects to free keys at a fixed rate, whose times are the latency of the stage
//!     rates   the fill's clients connect to held keys, and then to further free keys
//!   with --kill-leader: kill the leader, and hold for longer than a lease lasts
//!   at the end: each listed key must have the backend and the token that its drone holds
//! ```

mod growth;
mod rates;

use crate::arrivals::Arrivals;
use crate::holdfast::Cluster;
use crate::holdfast::fleet::{Fleet, Notes, Probes, Rounds, Sample, fill};
use crate::load::{Times, float};
use crate::place::NodeChoice;
use crate::plot;
use crate::problem::{During, Result, problem, write_json};
use crate::report::check_limits;
use crate::usage::{self, Memory, Steal};
use holdfast_api::http::KeyPage;
use holdfast_tests::harness::{Process, files_below};
use rates::Rates;
use serde::Serialize;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Clients that connect while keys are held.
const PROBE_CLIENTS: usize = 32;
/// Time after which their backends are ended.
const PROBE_KEEP: Duration = Duration::from_secs(2);
/// Time between two looks at the cluster.
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// The keys of the fill are `fill-0`, `fill-1`, …
const FILL_PREFIX: &str = "fill";
/// Compactions have ended when no table file has changed for so long.
const QUIET: Duration = Duration::from_secs(3);
/// Pause between two checks of the drones.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The expiry of [`crate::holdfast::LEASE`].
const EXPIRY: Duration = Duration::from_secs(60);
/// How long keys are held after the leader was killed, in seconds. A key that is not renewed expires in this time.
const AFTER_KILL_S: f64 = 90.0;
/// How much of the log of a controller that has ended is shown.
const LOG_END_BYTES: usize = 4096;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Keys to hold
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Simulated drones
    #[arg(long, default_value_t = 1_000)]
    drones: usize,
    /// Clients that fill, and that measure the rates of connects; 512 are a flood that competes with the renewals
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    fill_clients: u16,
    /// How long all keys are held
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Numbers of keys at which the fill pauses for a measurement. All keys are compared with the first
    #[arg(long, value_delimiter = ',', default_values_t = [1_000], value_parser = clap::value_parser!(u64).range(1..))]
    stages: Vec<u64>,
    /// How long the keys of each of these stages are held
    #[arg(long, default_value_t = 30)]
    stage_seconds: u64,
    /// Longest wait for the compactions after a fill
    #[arg(long, default_value_t = 180)]
    settle_seconds: u64,
    /// Connects per second while keys are held
    #[arg(long, default_value_t = 50)]
    probes_per_second: u32,
    /// Time between two renewals of a key. A new cluster's lease has 10
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    round_seconds: u64,
    /// Largest number of keys in one renewal frame
    #[arg(long, default_value_t = 1_000)]
    batch: usize,
    /// Kill the leader at the end, and report when the drones have sessions again
    #[arg(long)]
    kill_leader: bool,
    /// Where clients and drones connect
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    place: NodeChoice,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
    /// File for the result
    #[arg(long, default_value = "target/million.json")]
    json: PathBuf,
    /// File for its plot
    #[arg(long, default_value = "target/million.svg")]
    svg: PathBuf,
}

impl Options {
    fn round(&self) -> Duration {
        Duration::from_secs(self.round_seconds)
    }
}

/// A part of the fill.
#[derive(Debug, Clone, Serialize)]
pub struct Filled {
    /// Keys held at the end of it.
    pub keys: u64,
    /// Connects per second.
    pub connects_per_s: f64,
    /// Their median.
    pub p50_ms: f64,
    /// Their 99th percentile.
    pub p99_ms: f64,
}

/// A time in which the number of held keys stayed the same.
#[derive(Debug, Clone, Serialize)]
pub struct Holding {
    /// Keys held.
    pub keys: u64,
    /// Its length.
    pub seconds: f64,
    /// Renewals granted per second.
    pub renewals_per_s: f64,
    /// Connects per second.
    pub connects_per_s: f64,
    /// Their median.
    pub p50_ms: f64,
    /// Their 99th percentile.
    pub p99_ms: f64,
    /// The longest of them.
    pub max_ms: f64,
    /// CPU of all controllers, in cores.
    pub controllers_cpu: f64,
    /// CPU of this process, in cores.
    pub driver_cpu: f64,
    /// Largest resident memory of a controller.
    pub resident_bytes: u64,
    /// Bytes that reached the disk per second.
    pub written_bytes_per_s: f64,
    /// See [`Steal`].
    pub stolen_percent: f64,
}

/// The state of the cluster at one moment.
#[derive(Debug, Clone, Serialize)]
pub struct Look {
    /// Time since the start.
    at_s: f64,
    /// Keys that the drones hold.
    held: usize,
    /// Renewals granted since the last look.
    renewed: u64,
    /// Connects since the last look.
    connects: usize,
    p50_ms: f64,
    p99_ms: f64,
    /// Resident memory of each controller.
    resident_bytes: Vec<u64>,
    /// The same without mapped files.
    anonymous_bytes: Vec<u64>,
    term: u64,
    /// See [`Steal`]; since the last look.
    stolen_percent: f64,
}

/// What followed the kill of the leader.
#[derive(Debug, Clone, Serialize)]
struct AfterKill {
    arrivals: Arrivals,
    hold: Holding,
    failed_connects: u64,
    looks: Vec<Look>,
}

/// The result of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    keys: u64,
    /// Simulated drones.
    pub drones: usize,
    /// Cores of the machine.
    pub cores: usize,
    /// How long all keys were held.
    minutes: f64,
    /// Keys that were not held as their drones held them.
    lapsed: u64,
    /// Renewals refused.
    refused: u64,
    /// Longest time between two granted renewals of one key.
    longest_gap_s: f64,
    /// Elections after the first, until the leader is killed.
    elections: u64,
    /// Sessions that drones lost.
    lost_sessions: u64,
    failed_connects: u64,
    /// The parts of the fill.
    pub fill: Vec<Filled>,
    /// The stages.
    pub hold: Vec<Holding>,
    /// The rates of connects at each stage.
    rates: Vec<Rates>,
    after_kill: Option<AfterKill>,
    looks: Vec<Look>,
}

fn times(samples: &[Sample]) -> Times {
    samples.iter().map(|sample| sample.took).collect()
}

/// Returns the ends of the parts of the fill: 1, 2, 5, 10, 20, 50, … thousand keys.
fn cuts(keys: u64) -> Vec<u64> {
    let mut cuts: Vec<u64> =
        (3..).map(|power| 10u64.saturating_pow(power)).take_while(|ten| *ten < keys).collect();
    cuts = cuts.iter().flat_map(|ten| [*ten, 2 * ten, 5 * ten]).filter(|cut| *cut < keys).collect();
    cuts.push(keys);
    cuts
}

/// Cuts the samples of a fill that began at `first` keys into parts. They are in the order of their answers.
fn filled(samples: &[Sample], begin: Instant, first: u64, keys: u64) -> Vec<Filled> {
    let mut rows = Vec::new();
    let mut from = 0usize;
    let mut since = begin;
    for cut in cuts(keys) {
        let Ok(to) = usize::try_from(cut.saturating_sub(first)) else { break };
        if to <= from || to > samples.len() {
            continue;
        }
        let part = &samples[from..to];
        let Some(last) = part.last() else { continue };
        let seconds = last.answered.saturating_duration_since(since).as_secs_f64();
        let times = times(part);
        rows.push(Filled {
            keys: cut,
            connects_per_s: float(part.len() as u64) / seconds.max(1e-6),
            p50_ms: times.quantile_ms(0.5),
            p99_ms: times.quantile_ms(0.99),
        });
        (from, since) = (to, last.answered);
    }
    rows
}

/// The error has the end of the controller's log, which is deleted with the cluster.
fn memory_of(controller: &Process) -> Result<Memory> {
    if let Some(memory) = controller.pid().and_then(usage::memory) {
        return Ok(memory);
    }
    let log = controller.log();
    let end = &log[log.floor_char_boundary(log.len().saturating_sub(LOG_END_BYTES))..];
    problem(format!("a controller has ended (see dmesg too); its log ends with:\n{end}"))
}

/// Looks at cluster and drones, and prints a line each time.
struct Looker<'a> {
    cluster: &'a Cluster,
    fleet: &'a Fleet,
    begin: Instant,
    renewed: u64,
    steal: Steal,
    looks: Vec<Look>,
}

impl Looker<'_> {
    async fn look(&mut self, samples: &[Sample]) -> Result<()> {
        let published = self.fleet.published();
        let memory = self.cluster.inner.controllers.iter().map(memory_of).collect::<Result<Vec<_>>>()?;
        let times = times(samples);
        let steal = Steal::read()?;
        let look = Look {
            at_s: self.begin.elapsed().as_secs_f64(),
            held: published.held,
            renewed: published.counts.renewed - self.renewed,
            connects: samples.len(),
            p50_ms: times.quantile_ms(0.5),
            p99_ms: times.quantile_ms(0.99),
            resident_bytes: memory.iter().map(|memory| memory.resident_bytes).collect(),
            anonymous_bytes: memory.iter().map(|memory| memory.anonymous_bytes).collect(),
            term: self.cluster.inner.info().await.term,
            stolen_percent: steal.percent_since(self.steal),
        };
        (self.renewed, self.steal) = (published.counts.renewed, steal);
        println!(
            "{:>7.0} s {:>9} held {:>8} renewed {:>7} connects p50 {:>8.2} p99 {:>8.2} ms  rss {} MiB  term {}  refused {} gap {:.0} s  stolen {:.0} %",
            look.at_s,
            look.held,
            look.renewed,
            look.connects,
            look.p50_ms,
            look.p99_ms,
            look.resident_bytes.iter().map(|bytes| (bytes >> 20).to_string()).collect::<Vec<_>>().join("/"),
            look.term,
            published.counts.refused,
            published.counts.longest_gap.as_secs_f64(),
            look.stolen_percent,
        );
        self.looks.push(look);
        Ok(())
    }
}

/// Fills up to `to` keys.
async fn fill_to(
    looker: &mut Looker<'_>,
    from: u64,
    to: u64,
    options: &Options,
    notes: &Arc<Notes>,
) -> Result<Vec<Filled>> {
    let begin = Instant::now();
    let mut all = Vec::new();
    let filling =
        fill(looker.cluster, options.fill_clients.into(), options.place, FILL_PREFIX, from..to, notes);
    tokio::pin!(filling);
    let mut tick = tokio::time::interval(SAMPLE_EVERY);
    tick.tick().await;
    loop {
        tokio::select! {
            done = &mut filling => {
                done?;
                all.extend(notes.take());
                break;
            }
            _ = tick.tick() => {
                let samples = notes.take();
                looker.look(&samples).await?;
                all.extend(samples);
            }
        }
    }
    all.sort_by_key(|sample| sample.answered);
    Ok(filled(&all, begin, from, options.keys.max(to)).into_iter().filter(|row| row.keys <= to).collect())
}

/// Returns the size of the table files of all replicas' states. It changes while RocksDB flushes or compacts.
fn table_bytes(cluster: &Cluster) -> u64 {
    let of_replica = |controller: &Process| {
        let state = controller.data_dir().join("state");
        let mut tables = files_below(&state);
        tables.retain(|file| file.extension().is_some_and(|extension| extension == "sst"));
        // A compaction may have deleted a file meanwhile.
        tables.iter().filter_map(|file| state.join(file).metadata().ok()).map(|file| file.len()).sum::<u64>()
    };
    cluster.inner.controllers.iter().map(of_replica).sum()
}

/// Waits for the work that a fill leaves behind, which is no cost of holding keys: their first renewals, and compactions.
async fn settle(cluster: &Cluster, options: &Options) {
    let begin = Instant::now();
    tokio::time::sleep(options.round()).await;
    while begin.elapsed() < Duration::from_secs(options.settle_seconds) {
        let before = table_bytes(cluster);
        tokio::time::sleep(QUIET).await;
        if table_bytes(cluster) == before {
            let took = begin.elapsed().as_secs();
            return println!("settled after {took} s, with {} MB in the three states", before / 1_000_000);
        }
    }
    println!("NOT SETTLED within --settle-seconds: the next figures may include compactions of the fill");
}

async fn hold(
    looker: &mut Looker<'_>,
    keys: u64,
    seconds: f64,
    options: &Options,
    prefix: &str,
) -> Result<(Holding, u64)> {
    let orders = looker.fleet.orders();
    let probes = Probes::start(
        looker.cluster,
        &orders,
        PROBE_CLIENTS,
        options.place,
        options.probes_per_second,
        PROBE_KEEP,
        prefix,
    );
    let servers = looker.cluster.servers();
    let cpu_s = servers.cpu_s()?;
    let written = servers.written_bytes()?;
    let own = usage::own_cpu_s(std::process::id())?;
    let renewed = looker.fleet.published().counts.renewed;
    let begin = Instant::now();
    let steal = Steal::read()?;
    let end = begin + Duration::from_secs_f64(seconds);
    let mut all = Vec::new();
    let first_look = looker.looks.len();
    while Instant::now() < end {
        tokio::time::sleep_until((Instant::now() + SAMPLE_EVERY).min(end).into()).await;
        let samples = probes.notes.take();
        looker.look(&samples).await?;
        all.extend(samples);
    }
    let took = begin.elapsed().as_secs_f64();
    let cpu_s = servers.cpu_s()? - cpu_s;
    let written = servers.written_bytes()?.saturating_sub(written);
    let driver = usage::own_cpu_s(std::process::id())? - own;
    let renewed = looker.fleet.published().counts.renewed - renewed;
    let notes = probes.stop().await?;
    let (failed, first) = notes.errors();
    if let Some(first) = first {
        println!("{failed} connects failed; the first: {first}");
    }
    let times = times(&all);
    let p50_ms = times.quantile_ms(0.5);
    let p99_ms = times.quantile_ms(0.99);
    let max_ms = times.quantile_ms(1.0);
    let resident = looker.looks[first_look..].iter().flat_map(|look| &look.resident_bytes).max();
    let holding = Holding {
        keys,
        seconds: took,
        renewals_per_s: float(renewed) / took,
        connects_per_s: float(times.count()) / took,
        p50_ms,
        p99_ms,
        max_ms,
        controllers_cpu: cpu_s / took,
        driver_cpu: driver / took,
        resident_bytes: resident.copied().unwrap_or_default(),
        written_bytes_per_s: float(written) / took,
        stolen_percent: Steal::read()?.percent_since(steal),
    };
    println!(
        "held {keys} keys for {took:.0} s: {:.0} renewals/s, {:.0} connects/s, p50 {p50_ms:.2} p99 {p99_ms:.2} max {max_ms:.0} ms, controllers {:.2} cores, driver {:.2}, {:.1} MB/s written, {:.0} % stolen",
        holding.renewals_per_s,
        holding.connects_per_s,
        holding.controllers_cpu,
        holding.driver_cpu,
        holding.written_bytes_per_s / 1e6,
        holding.stolen_percent,
    );
    Ok((holding, failed))
}

/// Kills the leader, starts it again once another controller leads, and continues to hold all keys.
async fn kill_leader(
    cluster: &mut Cluster,
    fleet: &Fleet,
    keys: u64,
    options: &Options,
) -> Result<AfterKill> {
    println!("killing the leader");
    let lists = fleet.published().counts.lists;
    let killed = cluster.replace_leader().await;
    let renewed = fleet.published().counts.renewed;
    let mut looker = Looker { cluster, fleet, begin: killed, renewed, steal: Steal::read()?, looks: vec![] };
    let (holding, failed_connects) = hold(&mut looker, keys, AFTER_KILL_S, options, "probe-killed").await?;
    let arrivals = Arrivals::new(killed, &fleet.sessions());
    arrivals.print();
    println!("{} sessions began with a list", fleet.published().counts.lists - lists);
    Ok(AfterKill { arrivals, hold: holding, failed_connects, looks: looker.looks })
}

/// Returns the number of keys of the fill that the controllers do not list as their drones hold them.
async fn lapsed(cluster: &Cluster, fleet: &Fleet, keys: u64) -> Result<u64> {
    let begin = Instant::now();
    // The last spawns may still be on their way. The drones also hold the key with which the run has waited for them.
    while fleet.published().held as u64 <= keys && begin.elapsed() < EXPIRY {
        tokio::time::sleep(POLL_EVERY).await;
    }
    let held: HashMap<String, u64> = fleet.keys().await?.into_iter().collect();
    let leader = cluster.inner.leader().await;
    let mut right = 0;
    let mut cursor = None::<String>;
    loop {
        let after = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
        let url = format!("{}/ctrl/keys?prefix={FILL_PREFIX}-&limit=1000{after}", cluster.inner.url(leader));
        let page: KeyPage = cluster.inner.http.get(&url).await.ok();
        right += page.keys.iter().filter(|key| held.get(&key.backend) == Some(&key.token)).count() as u64;
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }
    println!("listed and compared {keys} keys in {:.1} s", begin.elapsed().as_secs_f64());
    Ok(keys.saturating_sub(right))
}

/// Fills, holds, and writes result and plot. Only a fault is an error; what grows with the keys is printed.
pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(options.election_timeout.as_deref(), &[]).await?;
    let rounds = Rounds { every: options.round(), batch: options.batch, end_after: None };
    let fleet = Fleet::start(&cluster, options.drones, rounds, options.place);
    cluster.wait_ready("", options.place).await?;
    let begin = Instant::now();
    let steal = Steal::read()?;
    let mut looker = Looker { cluster: &cluster, fleet: &fleet, begin, renewed: 0, steal, looks: vec![] };
    let first_term = cluster.inner.info().await.term;
    let mut fills = Vec::new();
    let mut holds = Vec::new();
    let mut rates = Vec::new();
    let mut failed = 0;
    let fill_notes = Arc::new(Notes::default());
    let mut stages: Vec<u64> = options.stages.iter().copied().filter(|stage| *stage < options.keys).collect();
    stages.push(options.keys);
    let mut at = 0;
    for stage in stages {
        let last = stage == options.keys;
        // The rates of the stage before may have acquired more keys than this one asks for.
        let stage = stage.max(at);
        println!("filling from {at} to {stage} keys");
        fills.extend(fill_to(&mut looker, at, stage, options, &fill_notes).await?);
        if let (failed, Some(first)) = fill_notes.errors() {
            return problem(format!("{failed} connects failed while filling; the first: {first}"));
        }
        settle(&cluster, options).await;
        let seconds = if last { options.minutes * 60.0 } else { float(options.stage_seconds) };
        // Each stage has names of its own.
        let prefix = format!("probe-{stage}");
        let (holding, probes_failed) = hold(&mut looker, stage, seconds, options, &prefix).await?;
        holds.push(holding);
        failed += probes_failed;
        let measured = rates::measure(&cluster, stage, options).await?;
        at = measured.keys_after;
        rates.push(measured);
    }
    let looks = looker.looks;
    let elections = cluster.inner.info().await.term.saturating_sub(first_term);
    let after_kill =
        if options.kill_leader { Some(kill_leader(&mut cluster, &fleet, at, options).await?) } else { None };
    let published = fleet.published();
    let lapsed = lapsed(&cluster, &fleet, at).await?;
    let report = Report {
        keys: options.keys,
        drones: options.drones,
        cores: std::thread::available_parallelism().map_or(0, usize::from),
        minutes: options.minutes,
        lapsed,
        refused: published.counts.refused,
        longest_gap_s: published.counts.longest_gap.as_secs_f64(),
        elections,
        lost_sessions: published.lost_sessions,
        failed_connects: failed,
        fill: fills,
        hold: holds,
        rates,
        after_kill,
        looks,
    };
    fleet.stop().await?;
    write_json(&options.json, &report)?;
    std::fs::write(&options.svg, plot::svg(&report)).during(options.svg.display())?;
    println!("\n{}", growth::table(&report).during("nothing was held")?);
    verdict(&report)
}

fn verdict(report: &Report) -> Result<()> {
    let missing = report.after_kill.as_ref().map(|after| after.arrivals.missing as u64);
    let missing = missing.map(|count| ("drones without a session after the kill", float(count), 0.0));
    let limits = [
        ("keys that lapsed", float(report.lapsed), 0.0),
        ("renewals refused", float(report.refused), 0.0),
        ("longest time between renewals of a key, s", report.longest_gap_s, EXPIRY.as_secs_f64()),
        ("connects that failed", float(report.failed_connects), 0.0),
        ("elections", float(report.elections), 0.0),
    ];
    check_limits(limits.into_iter().chain(missing))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::turn;

    #[test]
    fn the_fill_is_cut_at_one_two_five() {
        assert_eq!(cuts(1_000), [1_000]);
        assert_eq!(cuts(12_000), [1_000, 2_000, 5_000, 10_000, 12_000]);
    }

    #[test]
    fn each_part_of_the_fill_has_its_own_rate() {
        let begin = Instant::now();
        let sample = |n: u64, ms: u64| Sample {
            answered: begin + Duration::from_millis(ms),
            took: Duration::from_micros(n),
        };
        // A thousand in one second, a thousand in two.
        let mut samples: Vec<Sample> = (1..=1_000).map(|n| sample(n, n)).collect();
        samples.extend((1..=1_000).map(|n| sample(n, 1_000 + 2 * n)));
        let rows = filled(&samples, begin, 0, 2_000);
        assert_eq!(rows.iter().map(|row| row.keys).collect::<Vec<_>>(), [1_000, 2_000]);
        assert!((rows[0].connects_per_s - 1_000.0).abs() < 1.0, "{rows:?}");
        assert!((rows[1].connects_per_s - 500.0).abs() < 1.0, "{rows:?}");
        // From the second thousand on, only its cut is there.
        assert_eq!(filled(&samples[1_000..], begin, 1_000, 2_000).len(), 1);
    }

    #[test]
    fn growth_is_stated_and_only_a_fault_is_an_error() {
        let holding = Holding {
            keys: 1,
            seconds: 1.0,
            renewals_per_s: 1.0,
            connects_per_s: 1.0,
            p50_ms: 1.0,
            p99_ms: 26.0,
            max_ms: 60.0,
            controllers_cpu: 0.5,
            driver_cpu: 1.0,
            resident_bytes: 1,
            written_bytes_per_s: 1.0,
            stolen_percent: 0.0,
        };
        let grown = Holding { controllers_cpu: 1.0, ..holding.clone() };
        let rates =
            |keys, held, free| Rates { keys, held: turn(held, 1.0), free: turn(free, 1.0), keys_after: keys };
        let mut report = Report {
            keys: 1,
            drones: 1,
            cores: 2,
            minutes: 1.0,
            lapsed: 0,
            refused: 0,
            longest_gap_s: 31.0,
            elections: 0,
            lost_sessions: 0,
            failed_connects: 0,
            fill: Vec::new(),
            hold: vec![holding, grown],
            rates: vec![rates(1, 100, 50), rates(1_000, 90, 30)],
            after_kill: None,
            looks: Vec::new(),
        };
        let table = growth::table(&report).unwrap();
        for row in [
            "held keys, per second | 100 | 90 | 0.90 × | ≥ 0.85: met",
            "free keys, per second | 50 | 30 | 0.60 × | ≥ 0.85: MISSED",
            "cores | 0.50 | 1.00 | 2.00 ×",
        ] {
            assert!(table.contains(row), "{row} is not in {table}");
        }
        assert!(verdict(&report).is_ok());
        report.failed_connects = 1;
        assert!(verdict(&report).unwrap_err().to_string().contains("connects that failed"));
    }
}
