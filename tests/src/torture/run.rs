//! One run from its beginning to its verdict.

use super::clients::Client;
use super::faults::Made;
use super::file_keys::FileKeys;
use super::fresh_reads::FreshReads;
use super::greedy::GreedyTenant;
use super::holders::HolderDrone;
use super::lockers::Lockers;
use super::progress::{self, LastingPlan};
use super::report::{RunRecord, alarming_lines, judge, list_problems};
use super::schedule::{Bars, Fault, Focus, Planned, schedule};
use super::site::{TortureHosts, poll_until};
use super::templates::TemplateKeys;
use super::timeline;
use super::verdicts::VerdictPeriod;
use crate::checker::history::boot_us;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use holdfast_api::health::FindingKind;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep, sleep_until};

/// Clients that ask all the time.
const CLIENTS: usize = 24;
/// Simulated drones.
const HOLDERS: usize = 3;
/// Interval of lines that say how far the run is.
const SAY_EVERY: Duration = Duration::from_secs(30);
/// Interval of looks whether a process has ended by itself.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long [`Focus::Health`] goes on after its last fault, so that the verdict after that one is judged too.
const LAST_RECOVERY: Duration = Duration::from_secs(18);
/// The problems that the keys of [`Focus::All`] cause without a fault: its kept keys exit on purpose.
const CAUSED_BY_KEYS: [FindingKind; 1] = [FindingKind::CrashLoop];

/// What to do.
#[derive(Debug, Clone)]
pub struct Options {
    /// The length of the run, of which the lasting faults take their share.
    pub minutes: f64,
    /// The lasting faults.
    pub lasting: LastingPlan,
    /// Decides the schedule.
    pub seed: u64,
    /// Which faults the schedule has, and which clients run.
    pub focus: Focus,
    /// Whether the controllers keep the files, in place of an S3 server.
    pub has_built_in_store: bool,
    /// Whether the drones run with `--isolate-backends`.
    pub isolates_backends: bool,
    /// Another schedule than that of the seed.
    pub schedule: Option<Vec<Planned>>,
    /// Kinds of faults that are left out, which must include [`Fault::impossible`]. A run without restarts of
    /// the engine has no containers.
    pub without: Vec<Fault>,
    /// Where everything is kept that the run leaves: an empty directory.
    pub dir: PathBuf,
}

/// Makes the faults at their times. Ends early if something is wrong or a signal asks for it.
async fn make_faults(
    site: &TortureHosts,
    planned: &[Planned],
    problems: &mut Vec<String>,
) -> io::Result<Vec<Made>> {
    let begin = Instant::now();
    let mut made = Vec::new();
    let mut running = FuturesUnordered::new();
    let mut say = interval(SAY_EVERY);
    let mut look = interval(LOOK_EVERY);
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let mut todo = planned.iter().peekable();
    while todo.peek().is_some() || !running.is_empty() {
        let next = todo.peek().map(|planned| begin + Duration::from_millis(planned.at_ms));
        let until = next.unwrap_or(begin);
        tokio::select! {
            () = sleep_until(until), if next.is_some() => {
                running.extend(todo.next().map(|planned| site.make_fault(*planned)));
            }
            Some(done) = running.next(), if !running.is_empty() => {
                let done: Made = done;
                if let Some(problem) = &done.problem {
                    let problem = format!("after {} of {}: {problem}", done.fault.label(), done.target);
                    println!("{problem}");
                    problems.push(problem);
                }
                made.push(done);
            }
            _ = say.tick() => {
                let minutes = begin.elapsed().as_secs_f64() / 60.0;
                println!("{minutes:6.1} min: {} answers, {} writes to files, {} faults healed, {} there now, {} problems",
                    site.history.answered(), site.durability.acknowledged(), made.len(), running.len(), problems.len() + site.checker.problems().len());
            }
            _ = look.tick() => problems.extend(site.ended_by_themselves()),
            _ = interrupted.recv() => break,
            _ = terminated.recv() => break,
        }
        if !site.checker.problems().is_empty() || !site.durability.problems().is_empty() {
            problems.push("stopped early: see below".to_owned());
            break;
        }
    }
    Ok(made)
}

/// Waits until every member has compared its state with the others' and agrees.
async fn all_agree(site: &TortureHosts) -> Result<(), String> {
    for node in site.members() {
        poll_until(&format!("{} agrees with the others", node.name), async || {
            let agreement = node.client.local_view(&node.url).await?.checksum_agreement;
            let agrees = agreement.state == "agrees" && agreement.differing.is_empty();
            if agrees { Ok(()) } else { Err(format!("{agreement:?}")) }
        })
        .await?;
    }
    Ok(())
}

/// Runs, writes report, timeline, history, schedule and logs into the directory, and returns whether all is well.
pub async fn run(options: &Options) -> io::Result<bool> {
    fs::create_dir_all(&options.dir)?;
    let dir = &options.dir.canonicalize()?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut terminated = signal(SignalKind::terminate())?;
    let (mut report, mut is_well) = tokio::select! {
        judged = progress::run(&options.lasting, dir) => judged?,
        _ = interrupted.recv() => return Ok(false),
        _ = terminated.recv() => return Ok(false),
    };
    let minutes = options.minutes - options.lasting.minutes();
    if minutes > 0.0 {
        let (random_report, is_safe) = match options.focus {
            Focus::All => random_faults(options, minutes, dir).await?,
            Focus::Files => faults_around_files(options, minutes, dir).await?,
            Focus::Health | Focus::Locks => faults_around_verdicts(options, minutes, dir).await?,
        };
        report += &random_report;
        is_well &= is_safe;
    }
    fs::write(dir.join("report.txt"), &report)?;
    println!("\n{report}");
    if !is_well {
        println!(
            "FAILED. The same flags with --seed {} make the same faults. History, schedule and logs: {}",
            options.seed,
            dir.display()
        );
    }
    Ok(is_well)
}

/// Chooses the faults, and keeps their schedule in the directory.
fn plan(options: &Options, minutes: f64, dir: &Path) -> io::Result<Vec<Planned>> {
    let mut planned =
        options.schedule.clone().unwrap_or_else(|| schedule(options.seed, minutes, options.focus));
    planned.retain(|planned| !options.without.contains(&planned.fault));
    fs::write(dir.join("schedule.json"), serde_json::to_string_pretty(&planned)?)?;
    println!(
        "seed {}, {} faults in {} minutes, kept in {}",
        options.seed,
        planned.len(),
        minutes,
        dir.display()
    );
    Ok(planned)
}

/// As [`random_faults`], with no keys but those with files. It takes a fraction of the CPU time.
async fn faults_around_files(options: &Options, minutes: f64, dir: &Path) -> io::Result<(String, bool)> {
    let planned = plan(options, minutes, dir)?;
    let has_engine = false;
    let site = TortureHosts::make(dir, has_engine, options).await?;
    let mut file_keys = FileKeys::new(&site);
    let greedy = GreedyTenant::new(&site, minutes);
    let mut problems: Vec<String> = site.form().await.err().into_iter().collect();
    if problems.is_empty() {
        problems.extend(file_keys.start().await.err());
    }
    let began = Instant::now();
    let stop = AtomicBool::new(false);
    let mut made = Vec::new();
    if problems.is_empty() {
        let faults = async {
            let made = make_faults(&site, &planned, &mut problems).await;
            stop.store(true, Ordering::Relaxed);
            made
        };
        made = tokio::join!(faults, file_keys.write(&stop), greedy.run(&stop)).0?;
    }
    if problems.is_empty() {
        problems.extend(file_keys.destroy_all_copies().await.err());
    }
    let of_files = file_keys.judge(&made, Bars::of_minutes(minutes).file_writes, &mut problems)
        + &greedy.judge(&mut problems);
    problems.extend(site.checker.problems().into_iter().chain(site.ended_proxies()));
    let of_power = site.power_cuts.line();
    if !problems.is_empty() {
        site.keep_disks();
    }
    drop(site);
    problems.extend(alarming_lines(dir)?);
    fs::write(dir.join("faults.json"), serde_json::to_string_pretty(&made)?)?;
    let faults = made.len();
    let seconds = began.elapsed().as_secs();
    let report = format!(
        "{faults} faults healed in {seconds} s\n{of_files}\n{of_power}\n{}",
        list_problems(&problems)
    );
    Ok((report, problems.is_empty()))
}

/// Starts the simulated drones, which run until `stop` is set.
fn start_holders(site: &TortureHosts, seed: u64, stop: &Arc<AtomicBool>) -> Vec<JoinHandle<()>> {
    let urls: Vec<String> = site.controllers.iter().map(|node| node.url.clone()).collect();
    let start = |number: usize| {
        let history = Arc::clone(&site.history);
        let seed = seed ^ (1_000 + number as u64);
        let drone = HolderDrone::new(&format!("dr-sim-{number}"), seed, history, Arc::clone(stop));
        site.clients[number % site.clients.len()].handle().spawn(drone.run(urls.clone()))
    };
    (0..HOLDERS).map(start).collect()
}

/// Keeps the sampled verdicts in `dir`, adds the wrong ones to `problems`, and returns the lines for the report.
fn judge_verdicts(
    verdicts: &VerdictPeriod,
    planned: &[Planned],
    dir: &Path,
    problems: &mut Vec<String>,
) -> io::Result<String> {
    fs::write(dir.join("verdicts.json"), serde_json::to_string(verdicts)?)?;
    // A run that stopped early has no record of the faults that were still in force.
    if verdicts.faults_us.len() < planned.len() {
        return Ok("verdicts were not judged".to_owned());
    }
    Ok(verdicts.report(&verdicts.judge(), problems))
}

/// As [`random_faults`], without templates and files, so that the verdict has no problem between the faults.
async fn faults_around_verdicts(options: &Options, minutes: f64, dir: &Path) -> io::Result<(String, bool)> {
    let planned = plan(options, minutes, dir)?;
    let has_engine = false;
    let site = TortureHosts::make(dir, has_engine, options).await?;
    if let Err(problem) = site.form().await {
        return Ok((list_problems(&[problem]), false));
    }
    let mut problems = Vec::new();
    let began_us = boot_us();
    let stop = Arc::new(AtomicBool::new(false));
    // Without drones, the watch's own locks are the only load.
    let has_drones = !site.drones.is_empty();
    let holders = if has_drones { start_holders(&site, options.seed, &stop) } else { Vec::new() };
    let client = |number| Client { site: &site, number, began_us, stop: &stop }.run(options.seed);
    let clients = join_all((0..CLIENTS).filter(|_| has_drones).map(client));
    let faults = async {
        let made = make_faults(&site, &planned, &mut problems).await?;
        if made.len() == planned.len() {
            sleep(LAST_RECOVERY).await;
        }
        Ok(made)
    };
    let watch = async {
        let watched = site.watch_verdicts(&[], faults).await;
        stop.store(true, Ordering::Relaxed);
        watched
    };
    let (made, verdicts) = tokio::join!(watch, clients).0?;
    for holder in holders {
        holder.await.map_err(io::Error::other)?;
    }
    problems.extend(site.checker.problems().into_iter().chain(site.ended_proxies()));
    let operations = site.history.operations();
    drop(site);
    problems.extend(alarming_lines(dir)?);
    problems.extend(judge(&operations).problems);
    let of_verdicts = judge_verdicts(&verdicts, &planned, dir, &mut problems)?;
    let outages = planned.iter().filter(|planned| planned.fault == Fault::AllDisksFull).count();
    problems.extend(verdicts.judge().missing(outages));
    fs::write(dir.join("faults.json"), serde_json::to_string_pretty(&made)?)?;
    let second = |at_us: u64| (at_us - began_us) / 1_000_000;
    let line = |made: &Made| {
        let Made { fault, target, began_us, recovered_us, .. } = made;
        format!(
            "from {} s to {} s: {} of {target}\n",
            second(*began_us),
            second(*recovered_us),
            fault.label()
        )
    };
    let of_faults: String = made.iter().map(line).collect();
    Ok((format!("{of_faults}{of_verdicts}\n{}", list_problems(&problems)), problems.is_empty()))
}

/// Makes random faults for so many minutes. Returns the report and whether all is well.
async fn random_faults(options: &Options, minutes: f64, dir: &Path) -> io::Result<(String, bool)> {
    let planned = plan(options, minutes, dir)?;
    let has_engine = planned.iter().any(|planned| planned.fault == Fault::EngineRestart);
    let site = TortureHosts::make(dir, has_engine, options).await?;
    let mut problems: Vec<String> = site.form().await.err().into_iter().collect();
    let mut template_keys = TemplateKeys::new(&site);
    let mut file_keys = FileKeys::new(&site);
    let greedy = GreedyTenant::new(&site, minutes);
    if problems.is_empty() {
        problems.extend(file_keys.start().await.err());
        problems.extend(template_keys.start().await.err());
    }
    let began_us = boot_us();
    let stop = Arc::new(AtomicBool::new(false));
    let holders = start_holders(&site, options.seed, &stop);
    let client = |number| Client { site: &site, number, began_us, stop: &stop }.run(options.seed);
    let clients = join_all((0..CLIENTS).map(client));
    let faults = async {
        let made = if problems.is_empty() {
            site.watch_verdicts(&CAUSED_BY_KEYS, make_faults(&site, &planned, &mut problems)).await
        } else {
            Ok(Default::default())
        };
        site.mend_all().await;
        if problems.is_empty() {
            // Nothing is broken any more, so everything works within a short time, and all replicas agree.
            problems.extend(site.undrain_all().await.err());
            problems.extend(site.wait_all().await.err());
            // Not sooner: while faults hit all other drones, kept keys would fail on it and back off beyond their time limit.
            site.broken_drone.host.lock().await.process.start();
            problems.extend(all_agree(&site).await.err());
            problems.extend(site.wait_drone(&site.broken_drone).await.err());
            problems.extend(template_keys.lose_a_drone().await.err());
        }
        stop.store(true, Ordering::Relaxed);
        made
    };
    let (made, _, fresh_reads, lockers, visits, (), ()) = tokio::join!(
        faults,
        clients,
        FreshReads::run(&site, &stop),
        Lockers::run(&site, &stop),
        template_keys.visit(&stop),
        file_keys.write(&stop),
        greedy.run(&stop)
    );
    let (made, verdicts) = made?;
    for holder in holders {
        holder.await.map_err(io::Error::other)?;
    }
    let ended_us = boot_us();
    if problems.is_empty() {
        problems.extend(file_keys.destroy_all_copies().await.err());
    }
    problems.extend(site.checker.problems().into_iter().chain(site.ended_proxies()));
    let looks = site.checker.processes.looks();
    let operations = site.history.operations();
    let seen = RunRecord { operations: &operations, made: &made, began_us, ended_us, looks };
    let of_reads = fresh_reads.judge(&mut problems);
    let of_lockers = lockers.judge(&mut problems);
    let of_templates = template_keys.judge(&seen, &visits, &mut problems);
    let of_files = file_keys.judge(&made, Bars::of_minutes(minutes).file_writes, &mut problems)
        + &greedy.judge(&mut problems);
    let of_power = site.power_cuts.line();
    if !problems.is_empty() {
        site.keep_disks();
    }
    drop(site);
    problems.extend(alarming_lines(dir)?);

    println!("judging {} operations", operations.len());
    let judged = judge(&operations);
    problems.extend(judged.problems.iter().cloned());
    problems.extend(seen.missing(&judged, Bars::of_minutes(minutes), &options.without));
    let of_verdicts = judge_verdicts(&verdicts, &planned, dir, &mut problems)?;
    let of_keys = [of_reads, of_lockers, of_templates, of_files, of_power, of_verdicts].join("\n");
    let report = seen.report(&judged, &of_keys, &problems);
    fs::write(dir.join("faults.json"), serde_json::to_string_pretty(&made)?)?;
    fs::write(dir.join("timeline.svg"), timeline::draw(&seen))?;
    Ok((report, problems.is_empty()))
}
