//! Very many keys with the short ttl. A run is one kill of the leader.
//!
//! The drones run nothing, but they have the real drone's session, and renew by the deadlines that they get. Everything is on
//! 127.0.0.1, because the switch between hosts would take the controllers' CPU.

use super::{TTL_S, Verdict};
use crate::beats::phase_ms;
use crate::holdfast::Cluster;
use crate::holdfast::fleet::{Notes, fill};
use crate::load::float;
use crate::place::NodeChoice;
use crate::problem::{During, Result, problem};
use crate::results::{median_and_max, median_and_worst};
use crate::usage::own_cpu_s;
use futures::TryStreamExt;
use holdfast_api::LeaseConfig;
use holdfast_tests::harness::{LONG, wait_until};
use holdfast_tests::sim_drone::Fleet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until};

/// The bar for the CPU of all controllers, in cores.
const CORES_MAX: f64 = 1.0;
/// Clients that acquire the keys.
const FILLERS: usize = 16;
/// How long the CPU is measured before the first kill.
const CALM: Duration = Duration::from_secs(10);
/// Length of a run: a key that is not renewed after the kill expires within it.
const RUN: Duration = Duration::from_secs(TTL_S + 1);

/// Kills the leader, starts it again once another leads, and returns the cores that the controllers took during the run.
async fn kill_leader(cluster: &mut Cluster) -> Result<f64> {
    let old = cluster.inner.leader().await;
    let killed = Instant::now();
    cluster.inner.controllers[old].kill9();
    let before_s = cluster.servers().cpu_s()?;
    cluster.inner.leader_other_than(old).await;
    cluster.inner.restart_controller(old);
    cluster.inner.wait_controller(old).await;
    sleep_until((killed + RUN).into()).await;
    Ok((cluster.servers().cpu_s()? - before_s) / killed.elapsed().as_secs_f64())
}

/// Acquires the keys, holds them for a while, and makes the runs one after the other.
pub async fn measure(keys: u64, drones: usize, runs: u16) -> Result<Verdict> {
    let ttl_ms = TTL_S * 1_000;
    let mut cluster = Cluster::start_with_lease(&LeaseConfig::default().to_string(), None, &[]).await?;
    cluster.ttl_ms = Some(ttl_ms);
    let fleet = Fleet::start(&cluster.inner.urls(), &cluster.inner.name, drones);
    wait_until("all drones have a session", LONG, async || match fleet.stats.connected.load(Relaxed) {
        connected if connected == drones => Ok(()),
        connected => Err(connected),
    })
    .await;
    cluster.wait_ready("", NodeChoice::Leader).await?;
    let began = Instant::now();
    let notes = Arc::new(Notes::default());
    fill(&cluster, FILLERS, NodeChoice::Leader, "fill", 0..keys, &notes).await?;
    if let (failed, Some(first)) = notes.errors() {
        return problem(format!("{failed} connects failed; the first: {first}"));
    }
    // Prints the progress, and returns the least margin since the last call.
    let progress = |what: String| {
        let lapsed = fleet.stats.lapsed.load(Relaxed);
        let margin_ms = fleet.stats.least_margin_ms.swap(i64::MAX, Relaxed);
        println!("{what}; least margin {margin_ms} ms, {lapsed} lapses and refusals so far");
        margin_ms
    };
    let mut margin_ms = progress(format!("acquired {keys} keys in {:.0?}", began.elapsed()));

    let began = Instant::now();
    let before_s = cluster.servers().cpu_s()?;
    let own_s = own_cpu_s(std::process::id())?;
    sleep(CALM).await;
    let calm = (cluster.servers().cpu_s()? - before_s) / began.elapsed().as_secs_f64();
    let own = (own_cpu_s(std::process::id())? - own_s) / began.elapsed().as_secs_f64();
    margin_ms =
        margin_ms.min(progress(format!("without a fault: {calm:.2} cores, and {own:.2} for the drones")));
    let mut cores = Vec::new();
    for run in 0..runs {
        sleep(Duration::from_millis(phase_ms(LeaseConfig::of_ttl(ttl_ms).renew_ms, run, runs))).await;
        let took = kill_leader(&mut cluster).await?;
        margin_ms = margin_ms.min(progress(format!("kill {}: {took:.2} cores", run + 1)));
        cores.push(took);
    }

    let at_drones = fleet.stats.lapsed.load(Relaxed);
    let client = cluster.inner.client();
    let listed: Vec<_> = client.list_keys(Default::default()).try_collect().await.during("the keys")?;
    let held =
        listed.iter().filter(|key| key.name.starts_with("fill-") && key.ttl_ms == Some(ttl_ms)).count();
    let missing = keys.saturating_sub(held as u64);
    let is_cheap = median_and_max(cores.clone()).is_some_and(|(median, _)| median.max(calm) <= CORES_MAX);
    Ok(Verdict {
        measured: format!(
            "{at_drones} lapses at drones, {missing} keys lost, at least {:.1} s left for each renewal; {calm:.2} cores, and {} in the {RUN:?} after a kill",
            float(margin_ms.try_into().unwrap_or(0)) / 1e3,
            median_and_worst(cores, 2)
        ),
        is_met: at_drones + missing == 0 && margin_ms > 0 && is_cheap,
    })
}
