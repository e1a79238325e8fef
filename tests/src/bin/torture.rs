//! `make torture`: breaks a cluster on this machine at random and judges what its clients saw. See
//! `holdfast_tests::torture`.
//!
//! ```text
//! torture [--minutes 60] [--seed N] [--schedule FILE] [--without FAULT]… [--dir DIR]    exit code 1 if anything is wrong
//! torture --focus files [--minutes 60] [--seed N] [--dir DIR]    only keys with files, and faults around them
//! torture --focus health [--minutes 60] [--seed N] [--dir DIR]    one fault at a time, to judge the cluster's verdict
//! torture --focus locks [--minutes 60] [--seed N] [--dir DIR]    the same on a key store without drones
//! torture --lasting all|FAULT,… [--voters 3,4,5] [--seconds 20] [--dir DIR]    only lasting faults
//! torture --judge HISTORY    judge the history of an earlier run again
//! ```
//!
//! `--programs DIR` runs the programs of another build. `--lasting none` runs only random faults. With
//! `--built-in-store` the controllers keep the files, and faults of their copies replace those of the S3
//! server. `--isolate-backends` gives that flag to the drones of the random faults; `--dir` must then be
//! outside `/tmp`.
//!
//! Everything happens in network namespaces and a mount namespace of this command. They end with it; what a killed one leaves
//! is removed by the process that watches it, or by the next run.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command for people")]

use holdfast_tests::checker::history::History;
use holdfast_tests::harness::{Machine, target_tmp};
use holdfast_tests::hosts::{LastingFault, remove_networks_of};
use holdfast_tests::torture::{Fault, Focus, LastingPlan, Options, Planned, judge, run};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigHandler, Signal, signal};
use std::error::Error;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

/// Set for the process that does the work.
const WORKER: &str = "TORTURE_WORKER";
/// Exit code where hosts cannot be made.
const EXIT_SKIPPED: u8 = 77;

enum Task {
    /// With the directory of the programs, unless they are those of this build.
    Run(Options, Option<PathBuf>),
    Judge(PathBuf),
}

fn task() -> Result<Task, Box<dyn Error>> {
    let mut options = Options {
        minutes: 60.0,
        lasting: LastingPlan::default(),
        seed: rand::random::<u32>().into(),
        focus: Focus::All,
        has_built_in_store: false,
        isolates_backends: false,
        schedule: None,
        without: Vec::new(),
        dir: PathBuf::new(),
    };
    let (mut lasting, mut voters, mut seconds, mut programs) = (None, vec![3, 4, 5], 20, None);
    let mut arguments = std::env::args().skip(1);
    while let Some(flag) = arguments.next() {
        if flag == "--built-in-store" {
            options.has_built_in_store = true;
            continue;
        }
        if flag == "--isolate-backends" {
            options.isolates_backends = true;
            continue;
        }
        let value = arguments.next().ok_or_else(|| format!("{flag} needs a value"))?;
        match flag.as_str() {
            "--minutes" => options.minutes = value.parse()?,
            "--seed" => options.seed = value.parse()?,
            "--schedule" => {
                options.schedule = Some(serde_json::from_slice::<Vec<Planned>>(&std::fs::read(value)?)?)
            }
            "--without" => options.without.push(serde_json::from_value(value.into())?),
            "--focus" => options.focus = serde_json::from_value(value.into())?,
            "--lasting" => lasting = Some(value),
            "--voters" => voters = value.split(',').map(str::parse::<usize>).collect::<Result<_, _>>()?,
            "--seconds" => seconds = value.parse()?,
            "--programs" => {
                programs =
                    Some(Path::new(&value).canonicalize().map_err(|error| format!("{value}: {error}"))?)
            }
            "--dir" => options.dir = value.into(),
            "--judge" => return Ok(Task::Judge(value.into())),
            _ => {
                return Err(format!(
                    "unknown flag {flag}; known: --minutes --seed --schedule --without --lasting --voters --seconds \
                     --focus --built-in-store --isolate-backends --programs --dir --judge"
                )
                .into());
            }
        }
    }
    options.without.extend_from_slice(Fault::impossible(options.has_built_in_store));
    match lasting.as_deref() {
        None if options.schedule.is_none() && options.focus == Focus::All => {
            options.lasting = LastingPlan::within(options.minutes, options.seed)
        }
        None | Some("none") => {}
        Some(names) => {
            let faults = match names {
                "all" => LastingFault::ALL.to_vec(),
                _ => names.split(',').map(str::parse::<LastingFault>).collect::<Result<_, _>>()?,
            };
            options.lasting = LastingPlan::chosen(&faults, &voters, Duration::from_secs(seconds))?;
            options.minutes = 0.0;
        }
    }
    if options.dir.as_os_str().is_empty() {
        let name = format!("torture-{}-{}", options.seed, std::process::id());
        options.dir = target_tmp().with_file_name("torture").join(name);
    }
    Ok(Task::Run(options, programs))
}

fn judge_again(history: &Path) -> Result<bool, Box<dyn Error>> {
    let judged = judge(&History::read(history)?);
    println!("{} keys, {} expiries, {} take-overs", judged.keys, judged.expiries, judged.takeovers);
    judged.problems.iter().for_each(|problem| println!("- {problem}"));
    Ok(judged.problems.is_empty())
}

/// Runs the worker, and removes what it leaves if it is killed.
fn watch_worker(programs: Option<PathBuf>) -> Result<ExitCode, Box<dyn Error>> {
    // Ctrl-C reaches the worker too, which then ends in order.
    // SAFETY: ignoring a signal runs no code in its handler.
    unsafe { signal(Signal::SIGINT, SigHandler::SigIgn) }?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).env(WORKER, "1");
    command.envs(programs.map(|dir| ("HOLDFAST_TEST_PROGRAMS", dir)));
    // SAFETY: prctl is async-signal-safe, and nothing is allocated.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGTERM)?)) };
    let mut worker = command.spawn()?;
    let status = worker.wait()?;
    remove_networks_of(worker.id());
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}

fn start() -> Result<ExitCode, Box<dyn Error>> {
    let (options, programs) = match task()? {
        Task::Judge(history) => return Ok(ExitCode::from(u8::from(!judge_again(&history)?))),
        Task::Run(options, programs) => (options, programs),
    };
    if std::env::var_os(WORKER).is_none() {
        // File systems that are mounted from now on are seen by this command alone, and end with it.
        let made = unshare(CloneFlags::CLONE_NEWNS).and_then(|()| {
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        });
        if let Err(error) = made {
            println!("SKIPPED: hosts of their own need root and the right to make namespaces: {error}");
            return Ok(ExitCode::from(EXIT_SKIPPED));
        }
        if let Err(error) = Machine::check_support() {
            println!("SKIPPED: machines need loop devices, ext4 and XFS: {error}");
            return Ok(ExitCode::from(EXIT_SKIPPED));
        }
        return watch_worker(programs);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let is_well = runtime.block_on(run(&options))?;
    Ok(ExitCode::from(u8::from(!is_well)))
}

fn main() -> ExitCode {
    start().unwrap_or_else(|error| {
        eprintln!("torture: {error}");
        ExitCode::from(2)
    })
}
