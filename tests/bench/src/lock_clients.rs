//! `bench lock-clients`: what many locks over TLS cost one process, with each of the client libraries.
//!
//! The three programs, [`hold`], `hold.py` and `hold.mjs`, take a prefix and a number of locks. Each prints
//! three numbers: its threads before it makes a client, the locks that it has acquired, and, when its
//! standard input ends, those that it still holds.

use crate::child;
use crate::holdfast::count_keys;
use crate::load::float;
use crate::problem::{During, Result};
use crate::report::check_limits;
use crate::usage;
use holdfast_api::lock::AcquireLock;
use holdfast_api::{ControllerUrl, LeaseConfig};
use holdfast_client::{Client, ClientTls, Lease};
use holdfast_tests::harness::Cluster;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;

const SAMPLE_EVERY: Duration = Duration::from_millis(250);
const THREADS_MAX: f64 = 10.0;
const CONNECTIONS_MAX: f64 = 10.0;
const CPU_PERCENT_MAX: f64 = 10.0;

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Locks of each process
    #[arg(long, default_value_t = 10_000)]
    locks: u64,
    /// How long a process holds them, once it has them all. Less than their ttl of 60 s can hide a loss
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// The program that uses the Rust client.
pub async fn hold(prefix: &str, locks: u64) -> Result<()> {
    println!("{}", usage::threads(std::process::id())?);
    let urls = std::env::var("HOLDFAST_CONTROLLER").during("HOLDFAST_CONTROLLER")?;
    let urls = urls.split(',').map(|url| ControllerUrl::parse("controller", url).during("a URL"));
    let ca = std::env::var_os("HOLDFAST_CA").map(PathBuf::from);
    let tls = ClientTls::new(ca.as_deref(), None).during("HOLDFAST_CA")?;
    let client = Client::with_tls(&urls.collect::<Result<Vec<_>>>()?, &tls).during("a client")?;
    let mut leases = Vec::new();
    for number in 0..locks {
        let name = format!("{prefix}-{number}");
        let request = AcquireLock { name, holder: "bench".to_owned(), ..AcquireLock::default() };
        leases.push(Lease::acquire(&client, &request).await.during(&request.name)?);
    }
    println!("{}", leases.len());
    // Tokio's `stdin` would add a thread.
    let input = std::io::stdin().as_fd().try_clone_to_owned().and_then(pipe::Receiver::from_owned_fd);
    input.during("standard input")?.read_to_end(&mut Vec::new()).await.during("standard input")?;
    println!("{}", leases.iter().filter(|lease| lease.is_held()).count());
    Ok(())
}

/// Runs one of the programs, and returns its figures with their limits.
async fn measure(
    cluster: &Cluster,
    language: &str,
    program: &Path,
    argument: &str,
    options: &Options,
) -> Result<[(String, f64, f64); 4]> {
    let user = format!("://{}@", cluster.token.as_ref().during("no access token")?);
    let mut process = tokio::process::Command::from(child::command(program, None, "HOLDFAST_"))
        .args([argument, language, &options.locks.to_string()])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("HOLDFAST_CONTROLLER", cluster.urls().join(",").replace("://", &user))
        .env("HOLDFAST_CA", cluster.certificates.as_ref().during("no CA")?.ca())
        .env("PYTHONPATH", "../../controller/client/python/src")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .during(program.display())?;
    let pid = process.id().during(language)?;
    let mut lines = BufReader::new(process.stdout.take().during(language)?).lines();
    let mut read_number = async || {
        let line = lines.next_line().await.during(language)?;
        line.during(format!("the {language} program has ended"))?.parse::<u64>().during(language)
    };
    let runtime_threads = read_number().await?;
    let begin = Instant::now();
    let acquired = read_number().await?;
    println!("{language}: acquired {acquired} locks in {:.1?}", begin.elapsed());

    let begin = Instant::now();
    let cpu_s = usage::own_cpu_s(pid)?;
    let mut threads = 0;
    let mut connections = 0;
    let mut sockets_seen = std::collections::HashSet::new();
    while begin.elapsed().as_secs() < options.seconds {
        tokio::time::sleep(SAMPLE_EVERY).await;
        threads = threads.max(usage::threads(pid)?);
        let sockets = usage::tcp_sockets(pid)?;
        connections = connections.max(sockets.len() as u64);
        sockets_seen.extend(sockets);
    }
    let cpu_percent = 100.0 * (usage::own_cpu_s(pid)? - cpu_s) / begin.elapsed().as_secs_f64();
    let listed = count_keys(cluster, language).await?;
    drop(process.stdin.take());
    let held = read_number().await?;
    println!(
        "{language}: holds {held} locks, and the cluster lists {listed}; threads: {threads}, with \
         {runtime_threads} before the client; different connections seen: {}",
        sockets_seen.len()
    );
    let figures = [
        ("locks lost", float(options.locks.saturating_sub(held.min(listed))), 0.0),
        ("threads that the client adds", float(threads.saturating_sub(runtime_threads)), THREADS_MAX),
        ("connections at once", float(connections), CONNECTIONS_MAX),
        ("CPU, % of a core", cpu_percent, CPU_PERCENT_MAX),
    ];
    Ok(figures.map(|(what, value, limit)| (format!("{language}: {what}"), value, limit)))
}

/// Runs the three programs at once, on one cluster. A missed limit is an error.
pub async fn run(options: &Options) -> Result<()> {
    let lease = LeaseConfig::default().to_string();
    let cluster =
        Cluster::builder().drones(0).lease(&lease).election_timeout("").tls().tokens().start().await;
    let bench = std::env::current_exe().during("the path of this program")?;
    let figures = futures::future::try_join_all([
        measure(&cluster, "rust", &bench, "hold", options),
        measure(&cluster, "python", Path::new("python3"), "hold.py", options),
        measure(&cluster, "javascript", Path::new("node"), "hold.mjs", options),
    ])
    .await?;
    check_limits(figures.iter().flatten().map(|(what, value, limit)| (what.as_str(), *value, *limit)))
}
