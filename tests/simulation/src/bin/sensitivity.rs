//! `make test-planted-simulation`: plants one bug after the other in the code that the simulation runs, and
//! says which seed finds it. A bug that no seed finds shows a hole in the simulation: close that with a
//! fault, an invariant or something that clients do.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this program talks to a person")]

use clap::Parser;
use holdfast_simulation::{Failure, Options, run};
use holdfast_types::planted::{Bug, plant};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bugs that the simulation does not reach. `tests/planted/bugs.txt` names what finds each.
const FOUND_ELSEWHERE: [Bug; 16] = [
    Bug::UnknownOutageIsShort,
    Bug::PlaneSpawnResentUnrecorded,
    Bug::StartIgnoresNamespaces,
    Bug::RevocationIgnoresIssuer,
    Bug::CaptureWithoutStop,
    Bug::TunnelDoesNotWait,
    Bug::OpenIsNoEvent,
    Bug::WatchWithoutLease,
    Bug::TrustWithoutWriteback,
    Bug::TrustFreshStamp,
    Bug::TrustDuringDirectIo,
    Bug::StampWithoutCtime,
    Bug::OverflowIsIgnored,
    Bug::FailedWatchCounts,
    Bug::NoDrainInStop,
    Bug::RenameKeepsExclusions,
];

/// Says which planted bugs the simulation finds.
#[derive(Parser)]
struct Arguments {
    /// How many seeds look for a bug: 0, 1, …
    #[arg(long, default_value_t = 40)]
    seeds: u64,
    /// Bugs that are looked for at the same time.
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    jobs: usize,
    /// Only these bugs.
    #[arg(long = "bug")]
    bugs: Vec<String>,
}

/// What finds a bug, and how many seeds that took.
type Found = Option<(Failure, u64)>;

/// Runs seeds until one of them fails with the bug, and passes without it.
fn look_for(bug: Bug, seeds: u64) -> Found {
    let has_alarms = matches!(
        bug,
        Bug::AlarmIgnoresHolder | Bug::AnyExitEndsAnAlarm | Bug::RunEndsANewerAlarm | Bug::AlarmEndsUnsaved
    );
    let has_joins =
        matches!(bug, Bug::JoinIgnoresRoles | Bug::JoinTokenIsNotUsedUp | Bug::RemovalKeepsTokens);
    let has_built_in_store = matches!(
        bug,
        Bug::CommitOnOneCopy | Bug::ManifestBeforePacks | Bug::EmptyDiskIsComplete | Bug::RemovalDoesNotWait
    );
    let has_lock_rounds = matches!(bug, Bug::LockIgnoresHolder | Bug::StopFreesTheKey);
    let needs_files = has_built_in_store || bug == Bug::AlarmEndsUnsaved;
    let run_with = |bug, seed| {
        plant(bug);
        let usual = Options::new(seed);
        let has_files = usual.has_files || needs_files;
        run(&Options { has_alarms, has_files, has_built_in_store, has_joins, has_lock_rounds, ..usual })
            .result
    };
    (0..seeds).find_map(|seed| {
        let failure = run_with(Some(bug), seed).err()?;
        run_with(None, seed).is_ok().then_some((failure, seed + 1))
    })
}

/// Does something for each item, on some threads, and gives the answers in order.
fn on_threads<T: Sync, A: Send>(jobs: usize, items: &[T], work: impl Fn(&T) -> A + Sync) -> Vec<A> {
    let (next, answers) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some((at, item)) =
                    Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|at| Some((at, items.get(at)?)))
                {
                    let answer = work(item);
                    if let Ok(mut answers) = answers.lock() {
                        answers.push((at, answer));
                    }
                }
            });
        }
    });
    let mut answers = answers.into_inner().unwrap_or_default();
    answers.sort_by_key(|(at, _)| *at);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A panic finds a bug too.
    std::panic::set_hook(Box::new(|_| {}));
    let is_wanted = |bug: &Bug| arguments.bugs.is_empty() || arguments.bugs.contains(&format!("{bug:?}"));
    let bugs: Vec<(Bug, &str)> = Bug::ALL.iter().copied().filter(|(bug, _)| is_wanted(bug)).collect();
    let found = on_threads(arguments.jobs, &bugs, |(bug, _)| {
        let found = look_for(*bug, arguments.seeds);
        eprintln!("{bug:?}: {found:?}");
        found
    });
    println!("| bug | what is wrong | found by | seeds |\n| --- | --- | --- | --- |");
    let mut missed = 0;
    for ((bug, what), found) in bugs.iter().zip(&found) {
        let (by, count) = match found {
            Some((failure, count)) => {
                (format!("simulation: `{}`", failure.violation.invariant), count.to_string())
            }
            None if FOUND_ELSEWHERE.contains(bug) => ("not simulated".to_owned(), "–".to_owned()),
            None => {
                missed += 1;
                ("**nothing**".to_owned(), "–".to_owned())
            }
        };
        println!("| `{bug:?}` | {} | {by} | {count} |", what.trim());
    }
    let simulated = found.iter().filter(|found| found.is_some()).count();
    println!(
        "\n{simulated} of {} bugs are found by the simulation within {} seeds; {missed} are found by nothing.",
        bugs.len(),
        arguments.seeds
    );
    ExitCode::from(u8::from(missed > 0))
}
