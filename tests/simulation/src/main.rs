//! Runs seeds of the simulation, and replays one that has failed.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this program talks to a person")]

use clap::{Parser, ValueEnum};
use holdfast_simulation::{
    Breakage, Campaign, Connected, Fault, Lasting, MINUTES_DEFAULT, Operation, Options, Outcome, run,
};
use parking_lot::Mutex;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

/// Lines of the event log that are shown of a failure.
const LINES_SHOWN: usize = 40;
/// One of so many seeds has a lasting fault, unless faults are named.
const SEEDS_PER_LASTING: u64 = 3;
/// One of so many seeds has a broken drone, unless faults are named.
const SEEDS_PER_BROKEN_DRONE: u64 = 7;
/// One of so many seeds has rounds of locks, unless faults are named.
const SEEDS_PER_LOCK_ROUNDS: u64 = 5;

/// Simulates clusters with everything that goes wrong, one for each seed.
#[derive(Parser)]
struct Arguments {
    /// Run this seed and write its event log.
    #[arg(long)]
    seed: Option<u64>,
    /// Run these seeds: FIRST..END, or FIRST.. without an end.
    #[arg(long, default_value = "0..100", value_parser = seeds)]
    seeds: Range<u64>,
    /// Begin no further seed after so many minutes of real time.
    #[arg(long, value_name = "MINUTES")]
    stop_after: Option<u64>,
    /// Append the result of each seed to this file. Seeds that it has are counted and not run again, so use it for one version
    /// and one set of flags.
    #[arg(long)]
    journal: Option<PathBuf>,
    /// Cause only these kinds of faults.
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// Give every seed a lasting fault of one of these kinds, or of any kind if none is named.
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    lasting: Option<Vec<Lasting>>,
    /// Give every seed a drone that is broken in one of these ways, or in any way if none is named.
    #[arg(long, value_delimiter = ',', num_args = 0..)]
    broken_drone: Option<Vec<Breakage>>,
    /// Whether templates, kept keys and key URLs are used. By default half of the seeds use them, and all with a broken drone.
    #[arg(long)]
    templates: Option<bool>,
    /// Whether clients write to keys with files. By default they do in one seed of five, unless faults are named. They never do
    /// with a lasting fault or a broken drone.
    #[arg(long)]
    files: Option<bool>,
    /// Give every seed keys with files, which the controllers keep. It then has neither a lasting fault nor a
    /// broken drone.
    #[arg(long, conflicts_with_all = ["lasting", "broken_drone", "files"])]
    built_in_store: bool,
    /// Sweep the records of ended backends after a second. A seed then has neither a lasting fault nor a broken drone.
    #[arg(long, conflicts_with_all = ["lasting", "broken_drone"])]
    short_retention: bool,
    /// Give every seed two keys with alarms. It then has neither a lasting fault nor a broken drone.
    #[arg(long, conflicts_with_all = ["lasting", "broken_drone"])]
    alarms: bool,
    /// Have machines join and leave in every seed. It then has neither a lasting fault nor a broken drone.
    #[arg(long, conflicts_with_all = ["lasting", "broken_drone"])]
    joins: bool,
    /// Have programs renew locks in rounds in every seed. It then has neither a lasting fault nor a broken
    /// drone.
    #[arg(long, conflicts_with_all = ["lasting", "broken_drone"])]
    lock_rounds: bool,
    /// Continue after other invariants are broken, to see whether a key gets two running backends.
    #[arg(long)]
    only_exclusion: bool,
    /// Simulated minutes of each seed. A lasting fault lasts a fifth of them.
    #[arg(long, default_value_t = MINUTES_DEFAULT)]
    minutes: u64,
    /// Seeds that run at the same time.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Go on after a seed has failed.
    #[arg(long)]
    keep_going: bool,
    /// Let a member that has lost its disk keep its id, which breaks invariants.
    #[arg(long)]
    without_identity_check: bool,
    /// Let disks say that entries are durable before they are, which breaks invariants.
    #[arg(long)]
    disks_lie: bool,
    /// With --seed: end after this step of the event log, and say how everything stands.
    #[arg(long)]
    until: Option<u64>,
    /// With --seed: write the requests of all clients with their answers here, as JSON lines.
    #[arg(long)]
    history: Option<PathBuf>,
    /// Directory of the event logs.
    #[arg(long, default_value = "target/simulation")]
    logs: PathBuf,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let wrong = || format!("{text:?} is not FIRST..END");
    let (first, end) = text.split_once("..").ok_or_else(wrong)?;
    let end = if end.is_empty() { u64::MAX } else { end.parse().map_err(|_| wrong())? };
    Ok(first.parse().map_err(|_| wrong())?..end)
}

impl Arguments {
    fn options(&self, seed: u64) -> Options {
        let (usual, broken_drone) = (Options::new(seed), self.broken_drone(seed));
        Options {
            minutes: self.minutes,
            checks_identity: !self.without_identity_check,
            disks_lie: self.disks_lie,
            has_templates: self.templates.unwrap_or(usual.has_templates || broken_drone.is_some()),
            has_files: self.built_in_store || self.files.unwrap_or(usual.has_files && self.faults.is_empty()),
            has_built_in_store: self.built_in_store || usual.has_built_in_store,
            has_short_retention: self.short_retention,
            has_alarms: self.alarms,
            has_joins: self.joins,
            has_lock_rounds: self.lock_rounds
                || (!self.names_scenario() && seed % SEEDS_PER_LOCK_ROUNDS == SEEDS_PER_LOCK_ROUNDS - 1),
            broken_drone,
            faults: self.faults.clone(),
            lasting: self.lasting(seed),
            only_exclusion: self.only_exclusion,
            ..usual
        }
    }

    /// Whether a flag keeps the seeds from drawing a lasting fault or a broken drone.
    fn names_scenario(&self) -> bool {
        !self.faults.is_empty()
            || self.alarms
            || self.joins
            || self.lock_rounds
            || self.built_in_store
            || self.short_retention
    }

    fn lasting(&self, seed: u64) -> Option<Lasting> {
        if let Some(kinds) = &self.lasting {
            return Some(Lasting::in_turn(kinds, seed));
        }
        let has_one = !self.names_scenario() && seed % SEEDS_PER_LASTING == SEEDS_PER_LASTING - 1;
        has_one.then(|| Lasting::in_turn(&[], seed / SEEDS_PER_LASTING))
    }

    fn broken_drone(&self, seed: u64) -> Option<Breakage> {
        if let Some(kinds) = &self.broken_drone {
            return Some(Breakage::in_turn(kinds, seed));
        }
        let is_named = self.names_scenario() || self.lasting.is_some();
        let has_one = !is_named && seed % SEEDS_PER_BROKEN_DRONE == SEEDS_PER_BROKEN_DRONE - 1;
        has_one.then(|| Breakage::in_turn(&[], seed / SEEDS_PER_BROKEN_DRONE))
    }

    /// The command that runs a seed again.
    fn replay(&self, seed: u64) -> String {
        let mut command = format!("cargo run --bin holdfast-simulation -- --seed {seed}");
        if self.minutes != MINUTES_DEFAULT {
            command += &format!(" --minutes {}", self.minutes);
        }
        for (is_set, flag) in [
            (self.without_identity_check, " --without-identity-check"),
            (self.disks_lie, " --disks-lie"),
            (self.only_exclusion, " --only-exclusion"),
            (self.short_retention, " --short-retention"),
            (self.alarms, " --alarms"),
            (self.joins, " --joins"),
            (self.lock_rounds, " --lock-rounds"),
            (self.built_in_store, " --built-in-store"),
        ] {
            command += if is_set { flag } else { "" };
        }
        if let Some(templates) = self.templates {
            command += &format!(" --templates {templates}");
        }
        if let Some(files) = self.files {
            command += &format!(" --files {files}");
        }
        for fault in self.faults.iter().filter_map(Fault::to_possible_value) {
            command += &format!(" --faults {}", fault.get_name());
        }
        if let Some(lasting) = self.lasting(seed).filter(|_| self.lasting.is_some()) {
            command += &format!(" --lasting {}", lasting.name());
        }
        if let Some(breakage) = self.broken_drone(seed).filter(|_| self.broken_drone.is_some()) {
            command += &format!(" --broken-drone {}", breakage.name());
        }
        command
    }
}

/// Runs a seed again with its event log, and writes that.
fn log(arguments: &Arguments, seed: u64) -> std::io::Result<(PathBuf, Outcome)> {
    let options = Options {
        logs: true,
        keeps_history: arguments.history.is_some(),
        until_step: arguments.until,
        ..arguments.options(seed)
    };
    let outcome = run(&options);
    std::fs::create_dir_all(&arguments.logs)?;
    let path = arguments.logs.join(format!("seed-{seed}.log"));
    std::fs::write(&path, outcome.log.join("\n") + "\n")?;
    Ok((path, outcome))
}

/// Shows how a run ended.
fn show(arguments: &Arguments, seed: u64, path: &Path, outcome: &Outcome) {
    for line in outcome.log.iter().skip(outcome.log.len().saturating_sub(LINES_SHOWN)) {
        println!("{line}");
    }
    match &outcome.result {
        Ok(()) => println!("seed {seed}: all invariants hold"),
        Err(failure) => println!(
            "seed {seed} breaks the invariant {} in step {} after {} ms: {}",
            failure.violation.invariant,
            failure.step,
            failure.at_ns / 1_000_000,
            failure.violation.what
        ),
    }
    println!("event log: {}\nrun it again: {}", path.display(), arguments.replay(seed));
    println!("see how everything stands after a step: the same with --until STEP");
}

fn write_history(path: &Path, history: &[Operation]) -> std::io::Result<()> {
    let mut file = std::io::BufWriter::new(std::fs::File::create(path)?);
    for operation in history {
        let (outcome, backend, token) = match &operation.answer {
            Connected::Acquired { backend, token } => ("acquired", Some(backend), Some(token)),
            Connected::Found { backend, token, .. } => ("found", Some(backend), Some(token)),
            Connected::Refused(_) => ("refused", None, None),
            Connected::Unknown => ("unknown", None, None),
        };
        let line = serde_json::json!({
            "client": operation.client, "operation": "connect", "key": operation.key,
            "began_us": operation.began_ns / 1_000, "ended_us": operation.ended_ns / 1_000,
            "outcome": outcome, "backend": backend, "token": token,
        });
        writeln!(file, "{line}")?;
    }
    file.flush()
}

fn run_one(arguments: &Arguments, seed: u64) -> std::io::Result<bool> {
    let (path, outcome) = log(arguments, seed)?;
    show(arguments, seed, &path, &outcome);
    if let Some(path) = &arguments.history {
        write_history(path, &outcome.history)?;
    }
    Ok(outcome.result.is_ok())
}

fn run_all(arguments: &Arguments) -> std::io::Result<bool> {
    let campaign = arguments.journal.as_deref().map(Campaign::resume).transpose()?.unwrap_or_default();
    let shared = Mutex::new((arguments.seeds.clone(), campaign));
    let lock = || shared.lock();
    let began = Instant::now();
    let next_seed = || {
        let (seeds, campaign) = &mut *lock();
        let has_time = arguments.stop_after.is_none_or(|minutes| began.elapsed().as_secs() / 60 < minutes);
        let continues = has_time && (arguments.keep_going || campaign.failed.is_empty());
        seeds.find(|seed| !campaign.done.contains(seed)).filter(|_| continues)
    };
    let work = || {
        std::iter::from_fn(next_seed).try_for_each(|seed| {
            let outcome = run(&arguments.options(seed));
            if let Err(failure) = &outcome.result {
                eprintln!("seed {seed}: {} ({})", failure.violation.invariant, failure.violation.what);
            }
            lock().1.record(seed, outcome)
        })
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..arguments.jobs.max(1)).map(|_| scope.spawn(work)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    let Campaign { sum, failed, .. } = &lock().1;
    println!("{sum}{:>12} s", began.elapsed().as_secs());
    println!("{} seeds failed: {failed:?}", failed.len());
    if let Some(seed) = failed.first() {
        run_one(arguments, *seed)?;
    }
    Ok(failed.is_empty())
}

fn main() -> std::io::Result<ExitCode> {
    let arguments = Arguments::parse();
    let holds = match arguments.seed {
        Some(seed) => run_one(&arguments, seed)?,
        None => run_all(&arguments)?,
    };
    Ok(if holds { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
