//! `bench overload`: whether a cluster with very many keys keeps them under overload, and recovers.
//!
//! ```text
//!   fill          clients connect to free keys
//!   floods        each kind for some seconds          no renewal may take more than a second
//!   mass end      some drones end all backends        the other drones may lose no key
//!   fill          the ended keys are acquired again
//!   mass expiry   all drones are away for a lease     after their return, connects must be served within 10 s
//! ```

use crate::flood::{Flood, Statuses};
use crate::holdfast::fleet::{Fleet, Notes, Probes, Published, Rounds, fill};
use crate::holdfast::http::HttpClient;
use crate::holdfast::{Cluster, LEASE};
use crate::load::{Times, float};
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem, write_json};
use clap::ValueEnum;
use holdfast_api::LeaseConfig;
use holdfast_api::lock::LockLease;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::time::sleep;

/// Limit for the time of a renewal during a flood, in seconds.
const RENEWAL_S_MAX: f64 = 1.0;
/// Limit for the time in which no connect is served after a mass expiry, in seconds.
const UNSERVED_S_MAX: f64 = 10.0;
/// How long renewals are still timed after a flood.
const AFTER_FLOOD: Duration = Duration::from_secs(2);
/// Drones notice an order within this time.
const ORDER_DELAY: Duration = Duration::from_millis(1_500);
/// Time between two polls of the drones, and between two renewals of the key without a drone.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Keys to hold
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Simulated drones
    #[arg(long, default_value_t = 1_000)]
    drones: usize,
    /// Part of the drones that end all their backends at once
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u8).range(0..=100))]
    ending_percent: u8,
    /// The cluster's lease
    #[arg(long, default_value = LEASE)]
    lease: String,
    /// Clients of the fill and of each flood
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// The floods; by default all
    #[arg(long, value_enum, value_delimiter = ',')]
    floods: Vec<Flood>,
    /// Length of each flood
    #[arg(long, default_value_t = 8)]
    flood_seconds: u64,
    /// Parts to leave out
    #[arg(long, value_enum, value_delimiter = ',')]
    skip: Vec<Part>,
    /// Longest wait for the recovery from a flood, a mass end or a mass expiry
    #[arg(long, default_value_t = 240)]
    patience_seconds: u64,
    /// Where drones connect. Floods go to all controllers
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    place: NodeChoice,
    /// File for the result
    #[arg(long, default_value = "target/overload.json")]
    json: PathBuf,
}

impl Options {
    /// The number of drones that end all their backends.
    fn ending(&self) -> usize {
        self.drones * usize::from(self.ending_percent) / 100
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Floods,
    MassEnd,
    Refill,
    MassExpiry,
}

/// A figure with its limit.
#[derive(Debug, Serialize)]
struct Bar {
    what: String,
    value: f64,
    limit: f64,
}

struct Run<'a> {
    options: &'a Options,
    lease: LeaseConfig,
    cluster: Cluster,
    fleet: Fleet,
    began: Instant,
    bars: Vec<Bar>,
}

/// Returns the keys that drones have lost: not renewed in time, refused, or ended by a controller.
fn lost(drones: &Published) -> u64 {
    drones.counts.lapsed + drones.counts.refused + drones.counts.ended
}

/// Returns the longest time from `from` to `until` that holds none of the `moments`.
fn longest_gap(from: Instant, mut moments: Vec<Instant>, until: Instant) -> Duration {
    moments.retain(|at| (from..until).contains(at));
    moments.extend([from, until]);
    moments.sort();
    moments.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

impl Run<'_> {
    fn say(&self, text: impl std::fmt::Display) {
        println!("{:>5.0} s  {text}", self.began.elapsed().as_secs_f64());
    }

    fn bar(&mut self, what: impl Into<String>, value: f64, limit: f64) {
        self.bars.push(Bar { what: what.into(), value, limit });
    }

    /// Describes the rounds of renewals since the last call. Also returns the longest, in seconds.
    fn renewals(&self) -> (String, f64) {
        let times: Times = self.fleet.take_round_times().into_iter().collect();
        let p50 = times.quantile_ms(0.5);
        let max = times.quantile_ms(1.0);
        (format!("{} renewal rounds, p50 {p50:.0} ms, max {max:.0} ms", times.count()), max / 1e3)
    }

    async fn fill(&mut self, prefix: &'static str, keys: u64) -> Result<()> {
        let notes = Arc::new(Notes::default());
        let mut filling = Box::pin(fill(
            &self.cluster,
            self.options.clients.into(),
            NodeChoice::Leader,
            prefix,
            0..keys,
            &notes,
        ));
        loop {
            let done = tokio::time::timeout(Duration::from_secs(30), &mut filling).await;
            let held = self.fleet.published().held;
            let failed = notes.errors().0;
            self.say(format!("{prefix}: {held} keys held, {failed} connects failed; {}", self.renewals().0));
            if let Ok(done) = done {
                return done;
            }
        }
    }

    /// Acquires a key without a drone, once the cluster has recovered from the last flood. Returns the body of its renewal.
    async fn take_lock(&self, prefix: &str) -> Result<(HttpClient, String)> {
        let mut http = HttpClient::open(self.cluster.addr(0, NodeChoice::Leader)).await?;
        let began = Instant::now();
        let wait_max = Duration::from_secs(self.options.patience_seconds);
        loop {
            let asked = Instant::now();
            let name = format!("{prefix}-{}", began.elapsed().as_millis());
            let (_, body) =
                http.post("/ctrl/key/acquire", &format!(r#"{{"name":"{name}","holder":"bench"}}"#)).await?;
            match serde_json::from_slice::<LockLease>(body) {
                Ok(lock) if asked.elapsed().as_secs_f64() < RENEWAL_S_MAX => {
                    return Ok((http, format!(r#"{{"name":"{name}","token":{}}}"#, lock.token)));
                }
                _ if began.elapsed() < wait_max => sleep(POLL_EVERY).await,
                _ => return problem(format!("no lock within a second: {}", String::from_utf8_lossy(body))),
            }
        }
    }

    /// Renews a key without a drone until `end`. Returns the longest time from a request to a granted renewal.
    async fn hold_lock(&self, mut http: HttpClient, renewal: String, end: Instant) -> Result<Duration> {
        let mut longest = Duration::ZERO;
        let mut asked = Instant::now();
        while Instant::now() < end {
            let (status, _) = http.post("/ctrl/key/renew", &renewal).await?;
            longest = longest.max(asked.elapsed());
            sleep(POLL_EVERY).await;
            if status == 200 {
                asked = Instant::now();
            }
        }
        Ok(longest)
    }

    async fn flood(&mut self, flood: Flood) -> Result<()> {
        let name = flood.to_possible_value().during("a flood's name")?.get_name().to_owned();
        let (http, renewal) = self.take_lock(&name).await?;
        let time = Duration::from_secs(self.options.flood_seconds);
        self.renewals();
        let (statuses, lock): (Statuses, _) = tokio::try_join!(
            flood.run(&self.cluster.addrs, &self.cluster.inner.name, self.options.clients.into(), time),
            self.hold_lock(http, renewal, Instant::now() + time + AFTER_FLOOD),
        )?;
        let (rounds, longest_s) = self.renewals();
        self.say(format!(
            "flood {name}: statuses {statuses:?}; {rounds}; a lock's renewal max {} ms",
            lock.as_millis()
        ));
        self.bar(
            format!("longest renewal during the flood {name}, s"),
            longest_s.max(lock.as_secs_f64()),
            RENEWAL_S_MAX,
        );
        Ok(())
    }

    /// Waits until the first `drones` have sessions and all their reports are acknowledged.
    async fn settle(&mut self, what: &str, drones: usize, since: Instant) {
        let wait_max = Duration::from_secs(self.options.patience_seconds);
        sleep(ORDER_DELAY).await;
        while self.fleet.published_of(0..drones).unsettled > 0 && since.elapsed() < wait_max {
            sleep(POLL_EVERY).await;
        }
        let unsettled = self.fleet.published_of(0..drones).unsettled;
        self.say(format!(
            "{what}: {unsettled} drones have reports left after {:.1} s",
            since.elapsed().as_secs_f64()
        ));
        self.bar(format!("drones that have not recovered from the {what}"), float(unsettled), 0.0);
    }

    /// Returns the number of backends that were ended.
    async fn mass_end(&mut self) -> u64 {
        let ending = self.options.ending();
        let others = ending..self.options.drones;
        let keys = self.fleet.published_of(0..ending).held;
        let before = self.fleet.published_of(others.clone());
        self.say(format!("mass end: {ending} drones end {keys} backends"));
        let began = Instant::now();
        self.fleet.end_all(0..ending, None);
        self.settle("mass end", ending, began).await;
        // A renewal that is still unanswered now loses its key within this time.
        sleep(Duration::from_millis(self.lease.soft_terminate_ms - self.lease.renew_ms) + ORDER_DELAY).await;
        let after = self.fleet.published_of(others);
        let sessions = after.lost_sessions - before.lost_sessions;
        self.say(format!(
            "mass end: the others hold {} keys and lost {sessions} sessions; {}",
            after.held,
            self.renewals().0
        ));
        self.bar("keys that the other drones lost in the mass end", float(lost(&after) - lost(&before)), 0.0);
        keys as u64
    }

    async fn mass_expiry(&mut self) -> Result<()> {
        self.say(format!("mass expiry: all drones leave with {} keys", self.fleet.published().held));
        let back = Instant::now() + Duration::from_millis(self.lease.expiry_ms) + 2 * ORDER_DELAY;
        self.fleet.end_all(0..self.options.drones, Some(back));
        tokio::time::sleep_until(back.into()).await;
        // They ask for the expired keys, and fail if one is still held.
        let keep = Duration::from_secs(self.options.patience_seconds);
        let probes =
            Probes::start(&self.cluster, &self.fleet.orders(), 32, NodeChoice::Leader, 20, keep, "fill");
        self.settle("mass expiry", self.options.drones, back).await;
        let until = Instant::now();
        let notes = probes.stop().await?;
        let samples = notes.take();
        let (failed, first_error) = notes.errors();
        let served: Vec<_> = samples.iter().map(|sample| sample.answered).collect();
        let first = served.iter().min().map(|first| *first - back);
        let times: Times = samples.iter().map(|sample| sample.took).collect();
        self.say(format!(
            "mass expiry: first connect served after {first:.1?}; {} served, p50 {:.0} ms, max {:.0} ms; {failed} failed {}",
            times.count(),
            times.quantile_ms(0.5),
            times.quantile_ms(1.0),
            first_error.unwrap_or_default(),
        ));
        let unserved_s =
            if served.is_empty() { f64::INFINITY } else { longest_gap(back, served, until).as_secs_f64() };
        self.bar(
            "longest time without a served connect after the mass expiry, s",
            unserved_s,
            UNSERVED_S_MAX,
        );
        Ok(())
    }

    async fn all_parts(&mut self) -> Result<()> {
        let options = self.options;
        let runs = |part| !options.skip.contains(&part);
        self.cluster.wait_ready("", options.place).await?;
        self.fill("fill", options.keys).await?;
        if runs(Part::Floods) {
            for flood in if options.floods.is_empty() { Flood::value_variants() } else { &options.floods } {
                self.flood(*flood).await?;
            }
        }
        self.bar("keys lost before the mass end", float(lost(&self.fleet.published())), 0.0);
        if runs(Part::MassEnd) {
            let ended = self.mass_end().await;
            if runs(Part::Refill) {
                let held = self.fleet.published().held as u64;
                self.fill("refill", ended.min(options.keys.saturating_sub(held))).await?;
            }
        }
        if runs(Part::MassExpiry) {
            self.mass_expiry().await?;
        }
        Ok(())
    }
}

/// Runs all parts on one cluster. A missed limit is an error.
pub async fn run(options: &Options) -> Result<()> {
    let lease: LeaseConfig = options.lease.parse().during("--lease")?;
    let cluster = Cluster::start_with_lease(&options.lease, None, &[]).await?;
    let [every, soft] = [lease.renew_ms, lease.soft_terminate_ms].map(Duration::from_millis);
    let rounds = Rounds { every, batch: 4_096, end_after: Some(soft) };
    // To make 800,000 reports takes one thread seconds, in which the other drones must not fall silent.
    let apart = tokio::runtime::Builder::new_current_thread().enable_all().build().during("a runtime")?;
    let ending = apart.handle().clone();
    std::thread::spawn(move || apart.block_on(std::future::pending::<()>()));
    let runtime = |number| if number < options.ending() { ending.clone() } else { Handle::current() };
    let fleet = Fleet::start_on(&cluster, options.drones, rounds, options.place, runtime);
    let first_term = cluster.inner.info().await.term;
    let mut run = Run { options, lease, cluster, fleet, began: Instant::now(), bars: Vec::new() };
    let ended = run.all_parts().await;
    let mut missed = Vec::new();
    for Bar { what, value, limit } in &run.bars {
        println!("{value:>10.2}  {what} (at most {limit}){}", if value <= limit { "" } else { "  MISSED" });
        missed.extend((value > limit).then_some(what.as_str()));
    }
    write_json(&options.json, &run.bars)?;
    ended?;
    run.say(format!("{} elections", run.cluster.inner.info().await.term.saturating_sub(first_term)));
    // Those on the other thread would outlive the cluster, and complain.
    run.fleet.stop().await?;
    if missed.is_empty() { Ok(()) } else { problem(format!("missed: {}", missed.join("; "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_at_the_start_in_the_middle_and_at_the_end() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let gap =
            |served: &[u64]| longest_gap(start, served.iter().copied().map(at).collect(), at(20)).as_secs();
        assert_eq!([gap(&[]), gap(&[12, 19]), gap(&[18, 1]), gap(&[1, 5, 30])], [20, 12, 17, 15]);
    }
}
