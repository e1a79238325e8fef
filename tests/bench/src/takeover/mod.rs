//! `bench takeover`: when the holder of a lock fails, for how long do two commands run at once, and when does the successor
//! start? For `holdfast run`, `etcdctl lock` and `consul lock`.
//!
//! The systems are measured in turn, each with one server. All runs of a system take place at the same time, each with a key and
//! a holder's host of its own.

mod others;
mod report;
mod trial;

use crate::beats::{Beats, phase_ms};
use crate::holdfast::hosted::Hosted;
use crate::problem::Result;
use crate::results::{data_of, publish, read_results, write_results};
use futures::future::try_join_all;
use holdfast_api::LeaseConfig;
use holdfast_tests::hosts::Network;
use holdfast_tests::power::clean_tmpfs_dir;
use others::Other;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use trial::{Fault, Takeover, Trial};

/// Time between the starts of two runs.
const STAGGER: Duration = Duration::from_millis(50);

/// Whose wrapper is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
enum System {
    Holdfast,
    Etcd,
    Consul,
}

impl System {
    /// The ttls to measure, in seconds. `None` is the default, which is all that `consul lock` offers.
    fn ttls_s(self) -> &'static [Option<u64>] {
        match self {
            Self::Holdfast => &[Some(6), Some(10), Some(15), None],
            Self::Etcd => &[Some(6), None, Some(15)],
            Self::Consul => &[None],
        }
    }

    fn default_ttl_s(self) -> u64 {
        match self {
            Self::Holdfast => LeaseConfig::default().expiry_ms / 1_000,
            Self::Etcd => 10,
            Self::Consul => 15,
        }
    }

    /// The time between two renewals of its wrapper, in milliseconds.
    fn renew_ms(self, ttl_s: u64) -> u64 {
        match self {
            Self::Holdfast => LeaseConfig::of_ttl(ttl_s * 1_000).renew_ms,
            Self::Etcd => ttl_s * 1_000 / 3,
            Self::Consul => ttl_s * 1_000 / 2,
        }
    }
}

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Runs of each fault, system and ttl. A network has at most 245 hosts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=15))]
    runs: u16,
    /// Systems to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "holdfast,etcd,consul")]
    systems: Vec<System>,
    /// The program etcd, with etcdctl beside it
    #[arg(long, default_value = "etcd")]
    etcd: PathBuf,
    /// The program consul
    #[arg(long, default_value = "consul")]
    consul: PathBuf,
    /// How long the commands are watched after a fault
    #[arg(long, default_value_t = 75, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    watch_seconds: u64,
    /// File for the results; the picture is written beside it
    #[arg(long, default_value = "target/takeover.jsonl")]
    data: PathBuf,
    /// Also replace the measured systems in this page's table, and in the picture and the data in "benchmarks" beside it
    #[arg(long)]
    page: Option<PathBuf>,
}

/// One run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Measured {
    system: System,
    /// The wrapper's name, with the version if it is not ours.
    wrapper: String,
    ttl_s: u64,
    is_default: bool,
    fault: Fault,
    #[serde(flatten)]
    takeover: Takeover,
}

/// Makes all runs of a system. Its server is on the first host, then come the holders, and the last host has all waiters.
async fn measure(system: System, options: &Options) -> Result<Vec<Measured>> {
    let mut plans = Vec::new();
    for run in 0..options.runs {
        for &ttl_s in system.ttls_s() {
            plans.extend(Fault::ALL.map(|fault| (run, ttl_s, fault)));
        }
    }
    let (dir, hosted, other) = (clean_tmpfs_dir("beats-"), &mut None, &mut None);
    type Wrapper<'a> = Box<dyn Fn(&str, Option<u64>) -> Vec<String> + 'a>;
    let (name, net, wrapper): (&str, &Network, Wrapper<'_>) = if system == System::Holdfast {
        let hosted = &*hosted.insert(Hosted::start(1, &[""; 0], plans.len(), &[]).await?);
        ("holdfast run", &hosted.net, Box::new(|key, ttl_s| hosted.wrapper(key, ttl_s)))
    } else {
        let started = if system == System::Etcd {
            Other::etcd(&options.etcd, plans.len() + 2).await
        } else {
            Other::consul(&options.consul, plans.len() + 2).await
        };
        let other = &*other.insert(started?);
        (&other.name, &other.net, Box::new(|key, ttl_s| other.wrapper(key, ttl_s)))
    };
    println!("{name}: {} runs at once, each watched for {} s", plans.len(), options.watch_seconds);
    let runs = plans.iter().zip(1u16..).map(|(&(run, chosen_s, fault), number)| {
        let (key, ttl_s) = (format!("key-{number}"), chosen_s.unwrap_or(system.default_ttl_s()));
        let trial = Trial {
            net,
            wrapper: wrapper(&key, chosen_s),
            beats: Beats::new(dir.path(), key),
            holder_at: number.into(),
            waiter_at: plans.len() + 1,
            fault,
            phase_ms: phase_ms(system.renew_ms(ttl_s), run, options.runs),
            watch_ms: options.watch_seconds * 1_000,
        };
        async move {
            tokio::time::sleep(STAGGER * number.into()).await;
            let (wrapper, is_default) = (name.to_owned(), chosen_s.is_none());
            trial.run().await.map(|takeover| Measured { system, wrapper, ttl_s, is_default, fault, takeover })
        }
    });
    try_join_all(runs).await
}

/// Measures, prints the table, and writes data, picture and page.
pub async fn run(options: &Options) -> Result<()> {
    let mut results = Vec::new();
    for &system in &options.systems {
        results.extend(measure(system, options).await?);
    }
    println!("\n{}", report::table(&results));
    write_results(&options.data, &results, &report::picture(&results))?;
    let Some(page) = &options.page else { return Ok(()) };
    let published: Vec<Measured> = read_results(&data_of(page, "takeover"))?;
    results.extend(published.into_iter().filter(|old| !options.systems.contains(&old.system)));
    publish(page, "takeover", &results, &report::table(&results), &report::picture(&results))
}
