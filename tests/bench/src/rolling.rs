//! `bench rolling`: how long clients pause while each controller is stopped by SIGTERM and started again, under load.

use crate::holdfast::Cluster;
use crate::place::NodeChoice;
use crate::problem::{Result, problem};
use holdfast_tests::harness::LONG;
use holdfast_tests::load::{Load, Report, drones};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// Load before the first restart and after each one.
const CALM: Duration = Duration::from_secs(2);
/// Simulated drones.
const DRONES: usize = 6;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How often each controller is restarted
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Clients that connect and read in turn
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// Mean pause of a client between two requests, in milliseconds
    #[arg(long, default_value_t = 50)]
    pause_ms: u64,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
}

/// A part of the run.
struct Part {
    name: String,
    from: Instant,
    to: Instant,
    /// From SIGTERM to the exit.
    stopping: Duration,
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

fn print(parts: &[Part], report: &Report) {
    println!(
        "{:<28} {:>8} {:>7} {:>16} {:>20} {:>14}",
        "restarted", "requests", "failed", "longest gap (ms)", "longest request (ms)", "stopping (ms)"
    );
    for part in parts {
        let seen = report.between(part.from, part.to);
        println!(
            "{:<28} {:>8} {:>7} {:>16.1} {:>20.1} {:>14.1}",
            part.name,
            seen.requests,
            seen.failed,
            ms(seen.longest_gap),
            ms(seen.longest_request),
            ms(part.stopping)
        );
    }
}

/// Restarts the controllers and prints what the clients saw. A failed request is an error.
pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(options.election_timeout.as_deref(), &[]).await?;
    let urls = cluster.inner.urls();
    let drones = drones(&cluster.inner.name, DRONES, &urls);
    cluster.wait_ready("", NodeChoice::Leader).await?;
    let cluster = &mut cluster.inner;
    let pause = Duration::from_millis(options.pause_ms);
    let load = Load::start("rolling", &cluster.name, &urls, options.clients, pause);
    tokio::time::sleep(CALM).await;
    let mut parts = vec![Part {
        name: "none".to_owned(),
        from: load.began() + CALM / 2,
        to: Instant::now(),
        stopping: Duration::ZERO,
    }];
    let term_before = cluster.info().await.term;
    let mut handovers = 0;
    for round in 1..=options.rounds {
        for index in 0..cluster.controllers.len() {
            let led = cluster.leader().await == index;
            handovers += u64::from(led);
            let from = Instant::now();
            cluster.controllers[index].signal(Signal::SIGTERM);
            let status = cluster.controllers[index].wait(LONG).await;
            let stopping = from.elapsed();
            if !status.success() {
                return problem(format!("{status}: {}", cluster.controllers[index].log()));
            }
            cluster.restart_controller(index);
            cluster.wait_controller(index).await;
            tokio::time::sleep(CALM).await;
            let role = if led { "leader" } else { "follower" };
            let name = format!("round {round}: {} ({role})", index + 1);
            parts.push(Part { name, from, to: Instant::now(), stopping });
        }
    }
    let terms = cluster.info().await.term - term_before;
    let report = load.stop().await;
    drop(drones);
    print(&parts, &report);
    println!("{} requests, {terms} new terms, {handovers} handovers", report.seen.len());
    match report.failures().as_slice() {
        [] => Ok(()),
        failures => problem(format!("requests failed:\n{}", failures.join("\n"))),
    }
}
