//! `holdfast doctor`: what would go wrong with controllers, drones or clients on this machine, before it does.

use crate::common::error::CliError;
use crate::common::format::count;
use crate::common::output::{Column, Out, table};
use crate::common::programs::beside_this;
use clap::Args;
use futures::future::join_all;
use holdfast_api::Build;
use holdfast_api::ControllerUrl;
use holdfast_api::boot_clock::since_boot;
use holdfast_api::health::FindingKind;
use holdfast_api::http::ClusterInfo;
use holdfast_api::lease::CLOCK_RATE_TOLERANCE_PERCENT;
use holdfast_client::{Client, ClientError, RequestOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long one controller may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long clocks are compared. An answer that takes 10 ms longer than another is an error of 0.3 %.
const CLOCK_WINDOW: Duration = Duration::from_secs(3);
/// Writes that are synced.
const SYNCS: usize = 50;
/// A disk whose median sync takes longer makes each acquisition slow, in microseconds.
const SYNC_US_MAX: u128 = 10_000;
/// A disk that takes longer once looks like a dead leader: the default election time-out, in microseconds.
const SYNC_WORST_US_MAX: u128 = 200_000;
/// Free space below which a look at the disk is due, in bytes.
pub(crate) const FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug, Args)]
#[command(after_help = "\
Run it on each machine, as the user that will run the program there. FAIL means that something will not work, WARN that it
will work, but not as well as it could.")]
pub(crate) struct DoctorArgs {
    /// Directory on the disk that a controller or drone will use
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Grade {
    Ok,
    Warn,
    Fail,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Finding {
    what: String,
    grade: Grade,
    says: String,
}

fn finding(what: &str, grade: Grade, says: impl Into<String>) -> Finding {
    Finding { what: what.to_owned(), grade, says: says.into() }
}

pub(crate) async fn run(
    client: &Client,
    urls: &[ControllerUrl],
    args: DoctorArgs,
    out: &Out,
) -> Result<(), CliError> {
    let mut findings = cluster(client, urls).await;
    findings.extend(disk(&args.data_dir));
    findings.extend(drone().await);
    let rows = findings.iter().map(|finding| {
        let grade = match finding.grade {
            Grade::Ok => "ok",
            Grade::Warn => "WARN",
            Grade::Fail => "FAIL",
        };
        vec![grade.to_owned(), finding.what.clone(), finding.says.clone()]
    });
    let columns = [Column::Left(""), Column::Left("WHAT"), Column::Left("FINDING")];
    out.result(&findings, &table(&columns, &rows.collect::<Vec<_>>()))?;
    match findings.iter().filter(|finding| finding.grade == Grade::Fail).count() {
        0 => Ok(()),
        failed => Err(CliError::Failed(format!("{} failed", count(failed as u64, "check")))),
    }
}

/// What can be seen of the controllers from here.
async fn cluster(client: &Client, urls: &[ControllerUrl]) -> Vec<Finding> {
    let brief = client.with_options(RequestOptions {
        attempt_ms: u64::try_from(ANSWER_MAX.as_millis()).unwrap_or(u64::MAX),
        ..client.options().clone()
    });
    let asked = join_all(urls.iter().map(async |url| {
        let begun = Instant::now();
        (url, brief.get_cluster_at(url.as_str()).await, begun.elapsed())
    }))
    .await;
    let mut findings: Vec<Finding> =
        asked.iter().map(|(url, answer, took)| controller(url.as_str(), answer, *took)).collect();
    let Some((url, info)) = asked.iter().find_map(|(url, answer, _)| Some((url, answer.as_ref().ok()?)))
    else {
        for finding in &mut findings {
            finding.grade = Grade::Fail;
        }
        return findings;
    };
    findings.push(versions(info, Build::current().version));
    findings.extend(peers(info).await);
    findings.extend(clock(client).await);
    let problems = client.verdict_at(url.as_str()).await.map(|health| health.problems).unwrap_or_default();
    let unshared =
        problems.iter().filter(|problem| problem.known_kind() == Some(FindingKind::SeparateMountBases));
    findings.extend(unshared.map(|problem| finding("mount base", Grade::Warn, problem.to_string())));
    findings
}

fn controller(url: &str, answer: &Result<ClusterInfo, ClientError>, took: Duration) -> Finding {
    match answer {
        Ok(_) => finding("controller", Grade::Ok, format!("{url} answers in {}", millis(took.as_micros()))),
        Err(ClientError::Refused(error, _)) => finding(
            "controller",
            Grade::Warn,
            format!("{url} is reachable, but refused the request: {error}"),
        ),
        Err(error) => finding(
            "controller",
            Grade::Warn,
            format!("{url} does not respond ({error}): start it, or correct --controller"),
        ),
    }
}

fn versions(info: &ClusterInfo, own: &str) -> Finding {
    let known = info.members.iter().filter_map(|member| member.version.as_deref());
    let all: BTreeSet<&str> = known.chain([own]).collect();
    let list = all.iter().copied().collect::<Vec<_>>().join(", ");
    match all.len() {
        1 => finding("versions", Grade::Ok, format!("all run {list}")),
        _ => finding(
            "versions",
            Grade::Warn,
            format!("controllers and this program run {list}: finish the upgrade"),
        ),
    }
}

/// Whether a controller on this machine could talk to the others.
async fn peers(info: &ClusterInfo) -> Vec<Finding> {
    let tried = join_all(info.members.iter().map(async |member| {
        let connected = timeout(ANSWER_MAX, holdfast_resolver::connect(&member.peer_addr)).await;
        let problem = match connected {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        let says = format!(
            "{} can't be reached ({problem}): a controller on this machine must be able to reach it",
            member.peer_addr
        );
        Some(finding("peer address", Grade::Warn, says))
    }));
    tried.await.into_iter().flatten().collect()
}

/// How fast this machine's clock runs, compared with that of the leader.
async fn clock(client: &Client) -> Option<Finding> {
    let look = async || {
        let before = since_boot();
        let cluster_ms = client.get_cluster().await.ok()?.cluster_time;
        let after = since_boot();
        Some((cluster_ms, (before + after) / 2, after - before))
    };
    let (from_ms, from, took) = look().await?;
    tokio::time::sleep(CLOCK_WINDOW).await;
    let (to_ms, to, took_again) = look().await?;
    let passed_ms = u64::try_from((to - from).as_millis()).ok()?;
    let unsure_ms = u64::try_from((took + took_again).as_millis() / 2).ok()? + 2;
    Some(clock_finding(passed_ms, to_ms.saturating_sub(from_ms), unsure_ms))
}

/// `own_ms` passed here while `leader_ms` passed at the leader, give or take `unsure_ms`.
fn clock_finding(own_ms: u64, leader_ms: u64, unsure_ms: u64) -> Finding {
    let off_ms = own_ms.abs_diff(leader_ms).saturating_sub(unsure_ms);
    let tenths = off_ms * 1_000 / leader_ms.max(1);
    let percent = format!("{}.{} %", tenths / 10, tenths % 10);
    let tolerance = CLOCK_RATE_TOLERANCE_PERCENT;
    match tenths / 10 {
        0 => finding("clock rate", Grade::Ok, "within 1 % of the leader's"),
        percents if percents < tolerance => finding(
            "clock rate",
            Grade::Warn,
            format!("{percent} off the leader's; leases allow for {tolerance} %"),
        ),
        _ => finding(
            "clock rate",
            Grade::Fail,
            format!(
                "{percent} off the leader's, and leases allow for {tolerance} %: find out whose clock is wrong"
            ),
        ),
    }
}

fn disk(dir: &Path) -> Vec<Finding> {
    let syncs = match sync_times_us(dir) {
        Ok(times) => sync_finding(times),
        Err(error) => finding("disk sync", Grade::Fail, format!("{}: {error}", dir.display())),
    };
    let free = match nix::sys::statvfs::statvfs(dir) {
        Ok(disk) => {
            let free = disk.blocks_available().saturating_mul(disk.fragment_size());
            let grade = if free < FREE_BYTES_MIN { Grade::Warn } else { Grade::Ok };
            finding("disk space", grade, format!("{} MiB are free in {}", free >> 20, dir.display()))
        }
        Err(error) => finding("disk space", Grade::Fail, format!("{}: {error}", dir.display())),
    };
    vec![syncs, free]
}

/// How long it takes to write a page durably, for some pages in a row.
fn sync_times_us(dir: &Path) -> std::io::Result<Vec<u128>> {
    let mut file = tempfile::tempfile_in(dir)?;
    let mut times = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let begun = Instant::now();
        file.write_all(&[0; 4_096])?;
        file.sync_data()?;
        times.push(begun.elapsed().as_micros());
    }
    Ok(times)
}

fn sync_finding(mut times_us: Vec<u128>) -> Finding {
    times_us.sort_unstable();
    let median = times_us.get(times_us.len() / 2).copied().unwrap_or_default();
    let worst = times_us.last().copied().unwrap_or_default();
    let measured = format!("median {}, longest {}", millis(median), millis(worst));
    if worst > SYNC_WORST_US_MAX {
        let says = format!(
            "{measured}: a leader here would sometimes appear to be dead; use a faster disk or a longer --election-timeout"
        );
        finding("disk sync", Grade::Warn, says)
    } else if median > SYNC_US_MAX {
        finding(
            "disk sync",
            Grade::Warn,
            format!("{measured}: each acquisition waits for it; use a faster disk"),
        )
    } else {
        finding("disk sync", Grade::Ok, measured)
    }
}

fn millis(us: u128) -> String {
    format!("{}.{} ms", us / 1_000, us / 100 % 10)
}

/// What `holdfast-drone check` prints.
#[derive(Debug, Deserialize)]
struct Guarantee {
    what: String,
    is_good: bool,
    says: String,
}

/// What a drone can and can't guarantee here.
async fn drone() -> Vec<Finding> {
    let program = match beside_this("holdfast-drone") {
        Ok(program) => program,
        Err(error) => return vec![finding("drone", Grade::Warn, format!("not checked: {error}"))],
    };
    let answer = tokio::process::Command::new(program).arg("check").output().await;
    let read = answer.ok().and_then(|answer| serde_json::from_slice::<Vec<Guarantee>>(&answer.stdout).ok());
    let Some(guarantees) = read else {
        return vec![finding("drone", Grade::Warn, "not checked: holdfast-drone is a different version")];
    };
    let graded = |of: Guarantee| {
        let grade = if of.is_good { Grade::Ok } else { Grade::Warn };
        finding(&format!("drone: {}", of.what), grade, of.says)
    };
    guarantees.into_iter().map(graded).collect()
}

/// Why a drone that this user starts could not keep backends from its own files.
pub(crate) async fn isolation_problem() -> Option<String> {
    let found = drone().await.into_iter().find(|finding| finding.what == "drone: processes");
    found.filter(|finding| finding.grade != Grade::Ok).map(|finding| finding.says)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_judged_by_what_leases_allow() {
        for (own_ms, leader_ms, grade) in [
            (3_000, 3_000, Grade::Ok),
            (3_030, 3_000, Grade::Ok),
            (3_100, 3_000, Grade::Warn),
            (2_900, 3_000, Grade::Warn),
            (3_200, 3_000, Grade::Fail),
            (3_000, 0, Grade::Fail),
        ] {
            let found = clock_finding(own_ms, leader_ms, 5);
            assert_eq!(found.grade, grade, "{own_ms} {leader_ms}: {}", found.says);
        }
    }

    #[test]
    fn a_slow_disk_gets_advice() {
        assert_eq!(sync_finding(vec![900; 9]).says, "median 0.9 ms, longest 0.9 ms");
        assert!(sync_finding(vec![20_000; 9]).says.contains("use a faster disk"));
        assert!(sync_finding([vec![900; 9], vec![300_000]].concat()).says.contains("--election-timeout"));
    }
}
