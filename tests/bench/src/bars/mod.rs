//! `bench bars`: checks what short and long leases promise. `tests/bench/README.md` says what a run of each row is.
//!
//! Each row has a cluster and a thread of its own. Most rows only wait, so they run at the same time:
//!
//! ```text
//!   long-outage ──────────────────────────────────────────────┐
//!   outage ─────────────────                                  ├─ release ── fleet
//!   power-off ── kill, freeze, cut-off, rolling, reload ──────┘
//! ```

mod backend;
mod fleet;
mod power_off;
mod release;
mod survival;

use crate::problem::{During, Problem, Result, problem};
use crate::summary::{load_average, machine};
use clap::ValueEnum;
use std::thread::scope;
use std::time::Duration;
use survival::{Hiccup, Outage};

/// Controllers of each cluster.
const CONTROLLERS: usize = 3;
/// The short ttl, in seconds.
const TTL_S: u64 = 6;

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Row {
    PowerOff,
    Kill,
    Freeze,
    CutOff,
    Rolling,
    Reload,
    Outage,
    LongOutage,
    Release,
    Fleet,
}

/// What to do.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Runs of each row
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=30))]
    runs: u16,
    /// Rows to check; by default all
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Row>,
    /// Keys of the row "fleet"
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Its simulated drones
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    drones: u16,
}

/// The result of a row.
struct Verdict {
    measured: String,
    is_met: bool,
}

impl Row {
    /// The first two cells: the case, and what must hold in it.
    fn bar(self, options: &Options) -> String {
        match self {
            Self::PowerOff => {
                "ttl 6 s, power-off of the holder's machine | the successor runs within 6.5 s; no overlap"
            }
            Self::Kill => "ttl 6 s, the leader killed | nothing ends",
            Self::Freeze => "ttl 6 s, the leader frozen | nothing ends",
            Self::CutOff => "ttl 6 s, the leader cut off | nothing ends",
            Self::Rolling => "ttl 6 s, a rolling restart | nothing ends",
            Self::Reload => "ttl 6 s, a reload of the drone | nothing ends",
            Self::Outage => "the default lease, no majority for 25 s | nothing ends",
            Self::LongOutage => "ttl 10 minutes, no majority for 5 minutes | nothing ends",
            Self::Release => {
                "a release with a waiter at each controller | the successor has the key within 50 ms (median)"
            }
            Self::Fleet => {
                return format!(
                    "{} keys of ttl 6 s on {} drones, the leader killed | none lapses; at most one core for three controllers",
                    options.keys, options.drones
                );
            }
        }
        .to_owned()
    }

    async fn measure(self, options: &Options) -> Result<Verdict> {
        let runs = options.runs;
        match self {
            Self::PowerOff => power_off::measure(runs).await,
            Self::Kill => survival::hiccups(Hiccup::Kill, runs).await,
            Self::Freeze => survival::hiccups(Hiccup::Freeze, runs).await,
            Self::CutOff => survival::hiccups(Hiccup::CutOff, runs).await,
            Self::Rolling => survival::hiccups(Hiccup::Rolling, runs).await,
            Self::Reload => survival::hiccups(Hiccup::Reload, runs).await,
            Self::Outage => Outage { ttl_s: None, length: Duration::from_secs(25) }.measure(runs).await,
            Self::LongOutage => {
                Outage { ttl_s: Some(600), length: Duration::from_secs(300) }.measure(runs).await
            }
            Self::Release => release::measure(runs).await,
            Self::Fleet => fleet::measure(options.keys, options.drones.into(), runs).await,
        }
    }

    /// Measures on a new thread. A row that cannot be measured is missed, and the others continue.
    fn check(self, options: &Options) -> (Self, Verdict) {
        let measure = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.during("a runtime")?.block_on(self.measure(options))
        };
        let result = scope(|threads| threads.spawn(measure).join());
        let verdict = result.unwrap_or_else(|_| problem("it panicked")).unwrap_or_else(|Problem(text)| {
            eprintln!("{self:?}: {text}");
            Verdict {
                measured: format!("no result: {}", text.lines().next().unwrap_or_default()),
                is_met: false,
            }
        });
        println!("{self:?}: {} (load average {})", verdict.measured, load_average());
        (self, verdict)
    }
}

/// Checks those of the rows that were chosen, all at the same time.
fn together(rows: &[Row], options: &Options) -> Vec<(Row, Verdict)> {
    let chosen = rows.iter().filter(|row| options.only.is_empty() || options.only.contains(row));
    scope(|threads| {
        let running: Vec<_> = chosen.map(|row| threads.spawn(|| row.check(options))).collect();
        running.into_iter().map(joined).collect()
    })
}

fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Checks the rows and prints the table. A missed bar is an error.
pub fn run(options: &Options) -> Result<()> {
    let mut results = scope(|threads| {
        let outages = threads.spawn(|| together(&[Row::Outage, Row::LongOutage], options));
        let mut results = together(&[Row::PowerOff], options);
        results.extend(together(&[Row::Kill, Row::Freeze, Row::CutOff, Row::Rolling, Row::Reload], options));
        results.extend(joined(outages));
        results
    });
    results.extend(together(&[Row::Release], options));
    results.extend(together(&[Row::Fleet], options));
    println!("\n{} runs of each row on {}\n", options.runs, machine());
    println!("| with | must hold | measured; median (worst) | |\n| --- | --- | --- | --- |");
    for (row, Verdict { measured, is_met }) in &results {
        println!("| {} | {measured} | {} |", row.bar(options), if *is_met { "met" } else { "**missed**" });
    }
    match results.iter().filter(|(_, verdict)| !verdict.is_met).count() {
        0 => Ok(()),
        missed => problem(format!("{missed} of {} bars were missed", results.len())),
    }
}
