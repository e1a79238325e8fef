//! `bench elections`: runs at full load and counts elections, and the pauses in which no connect is acknowledged.

use crate::holdfast::Cluster;
use crate::holdfast::fleet::{Fleet, Following, Notes, Rounds, Sample, fill};
use crate::load::{Times, float};
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem, write_json};
use crate::usage;
use holdfast_api::http::ClusterInfo;
use serde::Serialize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Time between two looks at the term.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time between two lines of output.
const PRINT_EVERY: Duration = Duration::from_secs(30);
/// Pause of a client after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// Keys in one renewal frame.
const BATCH: usize = 1_000;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Length of the run
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Clients that acquire keys
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Simulated drones
    #[arg(long, default_value_t = 30)]
    drones: usize,
    /// Keys that are held throughout
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// How long a key that is acquired under load is kept
    #[arg(long, default_value_t = 10)]
    keep_seconds: u64,
    /// Where clients and drones connect
    #[arg(long, value_enum, default_value_t = NodeChoice::Leader)]
    place: NodeChoice,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
    /// The controllers' --terminated-keep: with their default of an hour this would be a test of the disk
    #[arg(long, default_value = "1m")]
    terminated_keep: String,
    /// File for the result
    #[arg(long, default_value = "target/elections.json")]
    json: PathBuf,
}

/// The result of a run.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    minutes: f64,
    election_timeout: String,
    /// By how much the term has grown.
    elections: u64,
    /// How often another controller led than a second before.
    leader_changes: u64,
    /// Longest time without an acknowledged connect.
    longest_pause_ms: f64,
    /// When that pause began.
    longest_pause_at_s: f64,
    connects: u64,
    failed_connects: u64,
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
    renewed: u64,
    refused: u64,
    lost_sessions: u64,
    /// Largest resident memory of a controller.
    resident_bytes: u64,
}

/// Updates the longest time between two answers and when it began. `last` is the newest answer so far.
fn longest_pause(samples: &[Sample], last: &mut Instant, longest: &mut (Duration, Instant)) {
    for sample in samples {
        let pause = sample.answered.saturating_duration_since(*last);
        if pause > longest.0 {
            *longest = (pause, *last);
        }
        *last = (*last).max(sample.answered);
    }
}

/// Returns the highest term that any controller knows, and its leader.
async fn look(cluster: &Cluster) -> Option<(u64, Option<u64>)> {
    let mut newest = None;
    for url in cluster.inner.urls() {
        let asked =
            cluster.inner.http.raw.get(format!("{url}/ctrl/cluster")).timeout(LOOK_EVERY).send().await;
        // A controller that does not answer now may answer in a second.
        let Ok(answer) = asked else { continue };
        let Ok(text) = answer.text().await else { continue };
        if let Ok(info) = serde_json::from_str::<ClusterInfo>(&text) {
            newest = newest.max(Some((info.term, info.leader)));
        }
    }
    newest
}

/// Runs the load and writes the result. An election is an error.
pub async fn run(options: &Options) -> Result<()> {
    let keep = [("--terminated-keep", options.terminated_keep.as_str())];
    let cluster = Cluster::start(options.election_timeout.as_deref(), &keep).await?;
    let rounds = Rounds { every: Duration::from_secs(30), batch: BATCH, end_after: None };
    let fleet = Fleet::start(&cluster, options.drones, rounds, options.place);
    cluster.wait_ready("", options.place).await?;
    let (first_term, mut leader) = look(&cluster).await.during("no controller answers")?;
    let mut term = first_term;

    println!("filling with {} keys", options.keys);
    let base = Arc::new(Notes::default());
    fill(&cluster, options.clients, options.place, "base", 0..options.keys, &base).await?;
    base.take();

    let begin = Instant::now();
    let end = begin + Duration::from_secs_f64(options.minutes * 60.0);
    let stop = Arc::new(AtomicBool::new(false));
    let notes = Arc::new(Notes::default());
    let orders = fleet.orders();
    let keep = Duration::from_secs(options.keep_seconds);
    let clients: Vec<_> = (0..options.clients)
        .map(|client| {
            let mut http = Following::new(&cluster, client, options.place);
            let stop = Arc::clone(&stop);
            let notes = Arc::clone(&notes);
            let orders = orders.clone();
            tokio::spawn(async move {
                let mut number = 0u64;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let asked = Instant::now();
                    match http.connect(&format!("load-{client}-{number}")).await {
                        Ok((drone, backend)) => {
                            notes.answered(asked);
                            orders.end(&drone, &backend, keep);
                        }
                        Err(problem) => {
                            notes.failed(&problem);
                            tokio::time::sleep(RETRY_PAUSE).await;
                        }
                    }
                }
            })
        })
        .collect();

    let mut leader_changes = 0;
    let mut times = Times::default();
    let mut last = begin;
    let mut longest = (Duration::ZERO, begin);
    let mut resident_bytes = 0;
    let mut print_at = begin + PRINT_EVERY;
    let mut printed = 0;
    loop {
        let now = Instant::now();
        if now >= end {
            break;
        }
        tokio::time::sleep_until((now + LOOK_EVERY).min(end).into()).await;
        if let Some((seen, leads)) = look(&cluster).await {
            if seen > term {
                println!("{:>6.0} s  term {term} → {seen}", begin.elapsed().as_secs_f64());
            }
            term = term.max(seen);
            if leads.is_some() && leads != leader {
                leader_changes += 1;
                leader = leads;
            }
        }
        let mut samples = notes.take();
        samples.sort_by_key(|sample| sample.answered);
        longest_pause(&samples, &mut last, &mut longest);
        samples.iter().for_each(|sample| times.add(sample.took));
        if Instant::now() >= print_at {
            print_at += PRINT_EVERY;
            let memory: Vec<_> = cluster.pids().into_iter().filter_map(usage::memory).collect();
            if memory.len() < cluster.addrs.len() {
                return problem("a controller has ended");
            }
            resident_bytes = memory.iter().map(|m| m.resident_bytes).max().unwrap_or(0).max(resident_bytes);
            let published = fleet.published();
            println!(
                "{:>6.0} s  {:>6.0} connects/s  term {term}  longest pause {:.0} ms  held {}  renewed {}  refused {}  errors {}  rss {} MiB",
                begin.elapsed().as_secs_f64(),
                float(times.count() - printed) / PRINT_EVERY.as_secs_f64(),
                longest.0.as_secs_f64() * 1000.0,
                published.held,
                published.counts.renewed,
                published.counts.refused,
                notes.errors().0,
                resident_bytes >> 20,
            );
            printed = times.count();
        }
    }
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.during("a client")?;
    }
    let published = fleet.published();
    fleet.stop().await?;
    let (failed_connects, first_error) = notes.errors();
    if let Some(error) = first_error {
        println!("{failed_connects} connects failed; the first: {error}");
    }
    let report = Report {
        minutes: options.minutes,
        election_timeout: options.election_timeout.clone().unwrap_or_else(|| "default".to_owned()),
        elections: term.saturating_sub(first_term),
        leader_changes,
        longest_pause_ms: longest.0.as_secs_f64() * 1000.0,
        longest_pause_at_s: longest.1.saturating_duration_since(begin).as_secs_f64(),
        connects: times.count(),
        failed_connects,
        p50_ms: times.quantile_ms(0.5),
        p99_ms: times.quantile_ms(0.99),
        max_ms: times.quantile_ms(1.0),
        renewed: published.counts.renewed,
        refused: published.counts.refused,
        lost_sessions: published.lost_sessions,
        resident_bytes,
    };
    println!("{report:#?}");
    write_json(&options.json, &report)?;
    match report.elections {
        0 => Ok(()),
        count => problem(format!("{count} elections")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_pause_is_found_across_batches() {
        let begin = Instant::now();
        let at = |ms| Sample { answered: begin + Duration::from_millis(ms), took: Duration::ZERO };
        let mut last = begin;
        let mut longest = (Duration::ZERO, begin);
        longest_pause(&[at(10), at(30)], &mut last, &mut longest);
        longest_pause(&[at(80), at(90)], &mut last, &mut longest);
        assert_eq!(longest, (Duration::from_millis(50), begin + Duration::from_millis(30)));
    }
}
