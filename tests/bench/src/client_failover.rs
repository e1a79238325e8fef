//! `bench client-failover`: how long clients wait for a connect after `kill -9` of the leader.
//!
//! Two clients ask at the moment of the kill: a plain one, which goes from controller to controller until it gets an answer,
//! and `holdfast-client`. Afterwards the killed controller is started again and catches up, so that each kill meets three
//! controllers.

use crate::holdfast::Cluster;
use crate::holdfast::fleet::Following;
use crate::load::Times;
use crate::place::NodeChoice;
use crate::problem::{During, Result};
use holdfast_api::http::ClusterInfo;
use holdfast_client::{Client, RequestOptions};
use holdfast_tests::harness::{LONG, wait_until};
use holdfast_tests::load::{drones, request};
use std::time::{Duration, Instant};

/// Simulated drones.
const DRONES: usize = 3;
/// Longest time for one attempt of the plain client.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// Pause of the plain client after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Longest time for a connect after a kill.
const FAILOVER_MAX: Duration = Duration::from_secs(60);
/// Entries that a follower may lack when it counts as caught up: heartbeats never stop.
const LAG_MAX: u64 = 8;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How often the leader is killed
    #[arg(long, default_value_t = 20)]
    runs: usize,
    /// The controllers' --election-timeout, if not their default
    #[arg(long)]
    election_timeout: Option<String>,
}

async fn plain_connect(mut http: Following, key: &str) -> Duration {
    let begin = Instant::now();
    while !matches!(tokio::time::timeout(ATTEMPT_MAX, http.connect(key)).await, Ok(Ok(_))) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    begin.elapsed()
}

/// Kills the leader. Returns the times until a connect of the plain client and one of `holdfast-client` succeeded.
async fn kill_leader(cluster: &mut Cluster, run: usize) -> Result<(Duration, Duration)> {
    cluster.leader = cluster.inner.leader().await;
    let options = RequestOptions { retry_no_drone: true, ..RequestOptions::default() };
    let client = Client::new(cluster.inner.urls()).during("the client")?.with_options(options);
    let request = |name: &str| request(&cluster.inner.name, &format!("{name}-{run}"));
    // As in a running program, the client has found the leader before.
    client.connect_key(&request("before")).await.during("a connect before the kill")?;

    let (plain, plain_key) = (Following::new(cluster, 0, NodeChoice::Leader), format!("plain-{run}"));
    let ours = request("ours");
    let begin = Instant::now();
    cluster.inner.controllers[cluster.leader].kill9();
    let connects = async {
        tokio::join!(plain_connect(plain, &plain_key), async {
            client.connect_key(&ours).await.map(|_| begin.elapsed())
        })
    };
    let (plain, ours) = tokio::time::timeout(FAILOVER_MAX, connects).await.during("no new leader")?;

    cluster.inner.restart_controller(cluster.leader);
    cluster.inner.wait_controller(cluster.leader).await;
    wait_until("all controllers have caught up", LONG, async || {
        // Only the leader knows how far the others are.
        let leader = cluster.inner.url(cluster.inner.leader().await);
        let info: ClusterInfo = cluster.inner.http.get(&format!("{leader}/ctrl/cluster")).await.ok();
        let behind = info.members.iter().filter(|member| member.lag.is_none_or(|lag| lag > LAG_MAX)).count();
        if behind == 0 { Ok(()) } else { Err(info.members) }
    })
    .await;
    Ok((plain, ours.during("a connect after the kill")?))
}

/// Kills leaders and prints each time, then the medians.
pub async fn run(options: &Options) -> Result<()> {
    let mut cluster = Cluster::start(options.election_timeout.as_deref(), &[]).await?;
    let drones = drones(&cluster.inner.name, DRONES, &cluster.inner.urls());
    cluster.wait_ready("", NodeChoice::Leader).await?;
    println!("from kill -9 of the leader to the next acknowledged connect to a free key, ms:");
    let mut plain = Times::default();
    let mut ours = Times::default();
    for run in 0..options.runs {
        let (plain_time, ours_time) = kill_leader(&mut cluster, run).await?;
        println!(
            "  run {:>2}: {:>6} plain client, {:>6} holdfast-client",
            run + 1,
            plain_time.as_millis(),
            ours_time.as_millis()
        );
        plain.add(plain_time);
        ours.add(ours_time);
    }
    drop(drones);
    for (name, times) in [("plain client", plain), ("holdfast-client", ours)] {
        let median = times.quantile_ms(0.5);
        let worst = times.quantile_ms(1.0);
        println!("{name:<16} median {median:>6.0}, worst {worst:>6.0}, {} runs", times.count());
    }
    Ok(())
}
