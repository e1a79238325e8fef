//! `holdfast doctor`: checks whether controllers, drones and clients can work on this machine.

mod backend;
mod visit;

pub(crate) use backend::{BACKEND_ARGUMENT, serve};

use crate::common::format::count;
use crate::common::{
    Cell, CliError, MACHINE_CONFIG, Out, adjusted, advice_if_unreachable, failed, sharing, table,
};
use crate::machine::checks::{FREE_BYTES_MIN, Guarantee, drone_guarantees, free_bytes};
use clap::Args;
use futures::future::join_all;
use holdfast_api::boot_clock::since_boot;
use holdfast_api::delivery::OPEN_BACKEND_PORTS;
use holdfast_api::health::FindingKind;
use holdfast_api::http::ClusterInfo;
use holdfast_api::lease::CLOCK_RATE_TOLERANCE_PERCENT;
use holdfast_api::{Build, ControllerUrl};
use holdfast_client::{Client, ClientError};
use holdfast_files::{DirectoryUse, check_directory};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::ErrorKind;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::time::timeout;

const ANSWER_MS_MAX: u64 = 2_000;
/// How long clock rates are compared. Over this time, 10 ms of network jitter causes an error of 0.3 %.
const CLOCK_WINDOW: Duration = Duration::from_secs(3);
const SYNCS: usize = 50;
/// Warning threshold for the median time of a disk sync. Every acquisition of a key waits for one.
const SYNC_US_MAX: u128 = 10_000;
/// Warning threshold for the slowest sync: the default election timeout, after which a leader seems dead.
const SYNC_WORST_US_MAX: u128 = 200_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Run it on each machine, as the user that will run the program there. FAIL means that something will not work, WARN that it
will work, but not as well as it could, or could not be checked.

Unless the cluster is the key store alone, with an admin token it has each proxy connect to each drone. It also starts a
backend for the key doctor-HOST in the namespace holdfast, writes to it, and deletes the key.")]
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
struct Diagnosis {
    what: String,
    grade: Grade,
    says: String,
}

impl Grade {
    fn of(self, what: &str, says: impl Into<String>) -> Diagnosis {
        Diagnosis { what: what.to_owned(), grade: self, says: says.into() }
    }
}

fn not_checked(what: &str, why: impl Display) -> Diagnosis {
    Grade::Warn.of(what, format!("not checked: {why}"))
}

pub(crate) async fn run(
    client: &Client,
    urls: &[ControllerUrl],
    ca: Option<&Path>,
    args: DoctorArgs,
    out: &Out,
) -> Result<(), CliError> {
    let (mut findings, is_key_store) = cluster(client, urls).await;
    let has_leader = findings.iter().all(|finding| finding.what != "leader");
    if !is_key_store && has_leader && findings.iter().any(|finding| finding.grade == Grade::Ok) {
        findings.extend(paths(client).await);
        findings.extend(visit::run(client, ca).await);
        let shared = sharing::warning(&sharing::drones(client).await);
        findings.extend(shared.map(|warning| Grade::Warn.of("isolation", warning)));
    }
    findings.extend(disk(&args.data_dir));
    if !is_key_store {
        findings.extend(drone().await);
    }
    let rows = findings.iter().map(|finding| {
        let grade = match finding.grade {
            Grade::Ok => "ok",
            Grade::Warn => "WARN",
            Grade::Fail => "FAIL",
        };
        vec![
            Cell::Left("", grade.to_owned()),
            Cell::Left("WHAT", finding.what.clone()),
            Cell::Left("FINDING", finding.says.clone()),
        ]
    });
    out.result(&findings, &table(rows))?;
    match findings.iter().filter(|finding| finding.grade == Grade::Fail).count() {
        0 => Ok(()),
        failed => Err(failed!("{} failed", count(failed as u64, "check"))),
    }
}

/// Checks the controllers from this machine. Also returns whether the cluster is only a key store.
async fn cluster(client: &Client, urls: &[ControllerUrl]) -> (Vec<Diagnosis>, bool) {
    let brief = adjusted(client, |it| it.attempt_ms = ANSWER_MS_MAX);
    let asked = join_all(urls.iter().map(async |url| {
        let begun = Instant::now();
        (url, brief.get_cluster_at(url.as_str()).await, begun.elapsed())
    }))
    .await;
    let mut findings: Vec<Diagnosis> =
        asked.iter().map(|(url, answer, took)| controller(url.as_str(), answer, *took)).collect();
    let responses = asked.iter().filter_map(|(url, answer, _)| Some((url, answer.as_ref().ok()?)));
    let Some((url, info)) = responses.min_by_key(|(_, info)| info.no_leader.is_some()) else {
        for finding in &mut findings {
            finding.grade = Grade::Fail;
        }
        return (findings, false);
    };
    findings.push(versions(info, Build::current().version));
    findings.extend(peers(info).await);
    // The other checks would each wait for a leader until their timeout.
    if let Some(why) = &info.no_leader {
        findings.push(Grade::Fail.of("leader", format!("there is none: {}", why.detail)));
        return (findings, info.key_store_only);
    }
    findings.extend(clock(client).await);
    let health = client.verdict_at(url.as_str()).await;
    for problem in health.map_or_default(|health| [health.problems, health.notes].concat()) {
        let (grade, what) = match problem.known_kind() {
            Some(FindingKind::MachineProblem) => (Grade::Fail, "machine"),
            Some(FindingKind::VisitsFailing | FindingKind::DroneUnreachable) => (Grade::Fail, "visitors"),
            Some(
                FindingKind::CertificateFailing | FindingKind::ProxiesDiffer | FindingKind::ProxyProblem,
            ) => (Grade::Fail, "certificates"),
            Some(FindingKind::CertificateWarning) => (Grade::Warn, "certificates"),
            Some(FindingKind::Certificates) => (Grade::Ok, "certificates"),
            Some(FindingKind::SeparateMountBases) => (Grade::Warn, "mount base"),
            _ => continue,
        };
        findings.push(grade.of(what, problem.to_string()));
    }
    (findings, info.key_store_only)
}

/// Checks that each proxy can reach the backend ports of each drone.
async fn paths(client: &Client) -> Vec<Diagnosis> {
    const WHAT: &str = "proxy to drone";
    let paths = match client.proxy_paths().await {
        Ok(paths) => paths,
        Err(error) => return vec![not_checked(WHAT, error)],
    };
    let working = (paths.working > 0)
        .then(|| Grade::Ok.of(WHAT, format!("{} connected", count(paths.working, "pair"))));
    let blocked =
        paths.blocked.iter().map(|path| Grade::Fail.of(WHAT, format!("{path}: {OPEN_BACKEND_PORTS}")));
    let unchecked = paths.unchecked.iter().map(|why| not_checked(WHAT, why));
    working.into_iter().chain(blocked).chain(unchecked).collect()
}

fn controller(url: &str, answer: &Result<ClusterInfo, ClientError>, took: Duration) -> Diagnosis {
    match answer {
        Ok(_) => Grade::Ok.of("controller", format!("{url} answers in {}", millis(took.as_micros()))),
        Err(ClientError::Refused(error, _)) => {
            Grade::Warn.of("controller", format!("{url} is reachable, but refused the request: {error}"))
        }
        Err(error) => Grade::Warn
            .of("controller", format!("{url} does not respond ({error}): {}", advice_if_unreachable())),
    }
}

fn versions(info: &ClusterInfo, own: &str) -> Diagnosis {
    let known = info.members.iter().filter_map(|member| member.version.as_deref());
    let all: BTreeSet<&str> = known.chain([own]).collect();
    let list = all.iter().copied().collect::<Vec<_>>().join(", ");
    match all.len() {
        1 => Grade::Ok.of("versions", format!("all run {list}")),
        _ => {
            Grade::Warn.of("versions", format!("controllers and this program run {list}: finish the upgrade"))
        }
    }
}

/// Checks that this machine can reach every member's peer address, as a controller here would have to.
async fn peers(info: &ClusterInfo) -> Vec<Diagnosis> {
    let tried = join_all(info.members.iter().map(async |member| {
        let connect = holdfast_resolver::connect(&member.peer_addr);
        let problem = match timeout(Duration::from_millis(ANSWER_MS_MAX), connect).await {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        let says = format!(
            "{} can't be reached ({problem}): a controller on this machine must be able to reach it",
            member.peer_addr
        );
        Some(Grade::Warn.of("peer address", says))
    }));
    tried.await.into_iter().flatten().collect()
}

async fn clock(client: &Client) -> Option<Diagnosis> {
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

/// Grades the clock rate: `own_ms` passed here during `leader_ms` at the leader, give or take `unsure_ms`.
fn clock_finding(own_ms: u64, leader_ms: u64, unsure_ms: u64) -> Diagnosis {
    let off_ms = own_ms.abs_diff(leader_ms).saturating_sub(unsure_ms);
    let tenths = off_ms * 1_000 / leader_ms.max(1);
    let off = format!("{}.{} % off the leader's", tenths / 10, tenths % 10);
    let allowed = format!("leases allow for {CLOCK_RATE_TOLERANCE_PERCENT} %");
    match tenths / 10 {
        0 => Grade::Ok.of("clock rate", "within 1 % of the leader's"),
        1..CLOCK_RATE_TOLERANCE_PERCENT => Grade::Warn.of("clock rate", format!("{off}; {allowed}")),
        _ => Grade::Fail.of("clock rate", format!("{off}, and {allowed}: find out whose clock is wrong")),
    }
}

fn disk(dir: &Path) -> Vec<Diagnosis> {
    let syncs = match sync_times_us(dir) {
        Ok(times) => sync_finding(times),
        Err(error) => Grade::Fail.of("disk sync", format!("{}: {error}", dir.display())),
    };
    let free = match free_bytes(dir) {
        Ok(free) => {
            let grade = if free < FREE_BYTES_MIN { Grade::Warn } else { Grade::Ok };
            grade.of("disk space", format!("{} MiB are free in {}", free >> 20, dir.display()))
        }
        Err(error) => Grade::Fail.of("disk space", format!("{}: {error}", dir.display())),
    };
    let uses = [DirectoryUse::Controller, DirectoryUse::BuiltInStore, DirectoryUse::Drone];
    let operations = match check_directory(dir, &uses) {
        Ok(()) => Grade::Ok.of("file system", "it has renames, syncs, locks, hard links and sockets"),
        Err(error) => Grade::Fail.of("file system", error.to_string()),
    };
    vec![operations, syncs, free]
}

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

fn sync_finding(mut times_us: Vec<u128>) -> Diagnosis {
    times_us.sort_unstable();
    let median = times_us.get(times_us.len() / 2).copied().unwrap_or_default();
    let worst = times_us.last().copied().unwrap_or_default();
    let measured = format!("median {}, longest {}", millis(median), millis(worst));
    if worst > SYNC_WORST_US_MAX {
        let says = format!(
            "{measured}: a leader here would sometimes appear to be dead; use a faster disk or a longer --election-timeout"
        );
        Grade::Warn.of("disk sync", says)
    } else if median > SYNC_US_MAX {
        Grade::Warn.of("disk sync", format!("{measured}: each acquisition waits for it; use a faster disk"))
    } else {
        Grade::Ok.of("disk sync", measured)
    }
}

fn millis(us: u128) -> String {
    format!("{}.{} ms", us / 1_000, us / 100 % 10)
}

/// Reports which guarantees a drone can give on this machine.
async fn drone() -> Vec<Diagnosis> {
    // An installed drone runs as root, so a check with this user's rights would say nothing about it.
    if std::fs::File::open(MACHINE_CONFIG).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied) {
        return vec![not_checked("drone", "only root can check an installed machine")];
    }
    let guarantees = match drone_guarantees().await {
        Ok(guarantees) => guarantees,
        Err(why) => return vec![not_checked("drone", why)],
    };
    let graded = |of: Guarantee| {
        let grade = if of.is_good { Grade::Ok } else { Grade::Warn };
        grade.of(&format!("drone: {}", of.what), of.says)
    };
    guarantees.into_iter().map(graded).collect()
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
