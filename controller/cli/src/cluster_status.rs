//! `holdfast cluster status`: one screen that says first whether the cluster is healthy and, if it is not, what to do.

use crate::error::CliError;
use crate::format::{clean, count, duration, time, yes_no};
use crate::output::{Column, Out, fields, table};
use futures::future::join_all;
use holdfast_client::api::ControllerUrl;
use holdfast_client::api::http::{ChecksumAgreement, ClusterInfo, DroneInfo, MemberInfo};
use holdfast_client::api::limits::LIST_LIMIT_MAX;
use holdfast_client::{Client, DroneFilter, RequestOptions};
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;

/// How long it looks for a leader, in milliseconds: longer than an election takes.
const LEADER_MS_MAX: u64 = 3_000;
/// How long one controller may take to answer how far it is, in milliseconds.
const MEMBER_MS_MAX: u64 = 1_000;
/// Time between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// A follower that lacks more log entries than this is worth a remark.
const LAG_MAX: u64 = 10_000;
/// Silent drones that are named.
const DRONES_NAMED_MAX: usize = 5;
/// Clears a terminal.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

const COLUMNS: [Column; 7] = [
    Column::Right("ID"),
    Column::Left("ROLE"),
    Column::Left("URL"),
    Column::Left("PEERS"),
    Column::Right("APPLIED"),
    Column::Right("LAG"),
    Column::Left("ANSWERS"),
];

/// What is shown. In JSON it is the cluster as the controllers describe it, and whether it is healthy.
#[derive(Debug, Serialize)]
struct Status {
    #[serde(flatten)]
    info: ClusterInfo,
    /// Whether a controller leads, so that keys can be acquired and renewed.
    serving: bool,
    /// Whether there is nothing to do.
    healthy: bool,
    /// What is wrong, and what to do about it; the worst first.
    problems: Vec<String>,
    /// Which members have answered, in their order.
    #[serde(skip)]
    answers: Vec<bool>,
    /// The first page of the drones; `None` if no one could list them.
    #[serde(skip)]
    drones: Option<Vec<DroneInfo>>,
}

pub(crate) async fn run(
    client: &Client,
    urls: &[ControllerUrl],
    watch: bool,
    out: &Out,
) -> Result<(), CliError> {
    if !watch {
        let status = look(client, urls).await?;
        return out.result(&status, &shown(&status));
    }
    if out.json {
        return Err(CliError::Usage(
            "--watch is for people: repeat the command to get JSON again".to_owned(),
        ));
    }
    let clear = if std::io::stdout().is_terminal() { CLEAR } else { "" };
    loop {
        let text = match look(client, urls).await {
            Ok(status) => shown(&status),
            // It may come back.
            Err(CliError::Client(error)) => format!("NOT SERVING\n- {error}"),
            Err(error) => return Err(error),
        };
        out.text(&format!("{clear}{text}"))?;
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

pub(crate) async fn members(client: &Client, urls: &[ControllerUrl], out: &Out) -> Result<(), CliError> {
    let (mut info, source) = view(client, urls).await?;
    if let Some(url) = source {
        out.note(&format!("no controller leads; this is what {url} last knew"));
    }
    let answers = ask_members(client, &mut info).await;
    out.result(&info.members, &member_table(&info, &answers))
}

async fn look(client: &Client, urls: &[ControllerUrl]) -> Result<Status, CliError> {
    let (mut info, source) = view(client, urls).await?;
    let answers = ask_members(client, &mut info).await;
    let drones = match source {
        Some(_) => None,
        None => {
            let filter = DroneFilter { cluster: None, page_rows: Some(LIST_LIMIT_MAX) };
            brief(client).drones_page(&filter, None).await.ok().map(|page| page.drones)
        }
    };
    let problems = problems(&info, &answers, source.as_deref(), drones.as_deref().unwrap_or_default());
    Ok(Status { serving: source.is_none(), healthy: problems.is_empty(), info, problems, answers, drones })
}

fn brief(client: &Client) -> Client {
    let all = client.options();
    client.with_options(RequestOptions {
        deadline_ms: all.deadline_ms.min(LEADER_MS_MAX),
        attempt_ms: all.attempt_ms.min(LEADER_MS_MAX),
        ..all.clone()
    })
}

/// The leader's view. Without a leader, the view of the first controller that answers, which may be old, and its URL.
async fn view(client: &Client, urls: &[ControllerUrl]) -> Result<(ClusterInfo, Option<String>), CliError> {
    let error = match brief(client).cluster_info().await {
        Ok(info) => return Ok((info, None)),
        Err(error) => error,
    };
    let one = client.with_options(RequestOptions { attempt_ms: MEMBER_MS_MAX, ..client.options().clone() });
    for url in urls {
        if let Ok(info) = one.cluster_info_at(url.as_str()).await {
            return Ok((info, Some(url.to_string())));
        }
    }
    Err(error.into())
}

/// Fills in each member's applied index, which only the member itself knows. Returns which members have answered.
async fn ask_members(client: &Client, info: &mut ClusterInfo) -> Vec<bool> {
    let client =
        client.with_options(RequestOptions { attempt_ms: MEMBER_MS_MAX, ..client.options().clone() });
    let views = join_all(info.members.iter().map(|member| {
        let (client, url) = (client.clone(), member.url.clone());
        async move { client.cluster_info_at(&url?).await.ok() }
    }))
    .await;
    let mut answers = Vec::with_capacity(views.len());
    for (member, view) in info.members.iter_mut().zip(views) {
        answers.push(view.is_some());
        let own = view.and_then(|view| view.members.into_iter().find(|m| m.id == member.id));
        if member.applied.is_none() {
            member.applied = own.and_then(|own| own.applied);
        }
    }
    // Only now: a follower does not know how far the leader is.
    let leader_applied = leader_of(info).and_then(|leader| leader.applied);
    for member in &mut info.members {
        if member.lag.is_none() {
            member.lag = leader_applied.zip(member.applied).map(|(leader, own)| leader.saturating_sub(own));
        }
    }
    answers
}

pub(crate) fn leader_of(info: &ClusterInfo) -> Option<&MemberInfo> {
    info.members.iter().find(|member| Some(member.id) == info.leader)
}

/// What is wrong, and what to do about it; the worst first. `stale_from` is the controller whose old view `info` is, if no one
/// leads.
fn problems(
    info: &ClusterInfo,
    answers: &[bool],
    stale_from: Option<&str>,
    drones: &[DroneInfo],
) -> Vec<String> {
    let mut problems = Vec::new();
    let members = || info.members.iter().zip(answers);
    if let Some(url) = stale_from {
        let voters: Vec<bool> =
            members().filter(|(member, _)| member.role != "learner").map(|(_, answers)| *answers).collect();
        let answering = voters.iter().filter(|answers| **answers).count();
        let (voters, needed) = (voters.len(), voters.len() / 2 + 1);
        let next = if answering >= needed {
            "an election may be in progress: look again in a few seconds, then read the controllers' logs"
        } else {
            "start the others; if their disks are lost, restore a backup (`holdfast snapshot restore`)"
        };
        problems.push(format!(
            "no controller leads, so no key can be acquired or renewed. {answering} of {voters} voters answer, {needed} are \
             needed: {next}. What follows is what {url} last knew"
        ));
    }
    problems.extend(disagreement(&info.checksum_agreement));
    for (member, answers) in members() {
        let id = member.id;
        match (&member.problem, answers, member.lag) {
            (Some(problem), ..) => problems.push(format!("member {id}: {problem}")),
            (None, false, _) => problems.push(format!(
                "member {id} does not answer at {}: start it, or replace it with `holdfast cluster remove {id}` and \
                 `holdfast cluster add HOST:PORT`",
                member.url.as_deref().unwrap_or(&member.peer_addr)
            )),
            (None, true, Some(lag @ LAG_MAX..)) => {
                problems.push(format!("member {id} lacks {lag} log entries: if this number does not fall, look at its disk"));
            }
            _ => {}
        }
    }
    let silent =
        |drone: &&DroneInfo| !drone.ready && !drone.draining && !drone.lost && drone.backend_count > 0;
    for drone in drones.iter().filter(silent).take(DRONES_NAMED_MAX) {
        let heard =
            drone.last_heartbeat_age_ms.map_or("never".to_owned(), |ms| format!("{} ago", duration(ms)));
        problems.push(format!(
            "drone {} has {} and was last heard of {heard}: its keys are free when they expire. If its machine is dead, \
             `holdfast drones lost {}` frees them now",
            drone.name,
            count(drone.backend_count, "backend"),
            drone.name,
        ));
    }
    problems
}

/// What to do if the controllers' states differ.
fn disagreement(of: &ChecksumAgreement) -> Option<String> {
    let index = of.index;
    let values = || {
        let each = of.values.iter().map(|of| format!("member {} has {}", of.member, of.value));
        each.collect::<Vec<_>>().join(", ")
    };
    match of.state.as_str() {
        "split" => Some(format!(
            "the replicas DIFFER at index {index}, no key is acquired: {}; decide with `holdfast cluster accept-checksum {index} CHECKSUM`",
            values()
        )),
        "undecided" => {
            Some(format!("the replicas DIFFER at index {index}, waiting for a majority: {}", values()))
        }
        "minority" => Some(format!("WRONG STATE here at index {index}: this controller stops")),
        _ if of.differing.is_empty() => None,
        _ => {
            let ids = of.differing.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            Some(format!("WRONG STATE on member {ids}: remove it, empty its data directory, add it"))
        }
    }
}

fn shown(status: &Status) -> String {
    let Status { info, problems, answers, drones, .. } = status;
    let verdict = match (status.serving, status.healthy) {
        (false, _) => "NOT SERVING",
        (true, false) => "NOT HEALTHY",
        (true, true) => "healthy",
    };
    let problems: String = problems.iter().map(|problem| format!("\n- {}", clean(problem))).collect();
    let head = fields(&[
        ("cluster", info.cluster_id.clone().unwrap_or_else(|| "not formed yet".to_owned())),
        (
            "leader",
            match (info.leader, leader_of(info).and_then(|leader| leader.url.as_deref())) {
                (Some(id), Some(url)) => format!("{id} at {url}"),
                (Some(id), None) => id.to_string(),
                (None, _) => "none".to_owned(),
            },
        ),
        ("term", info.term.to_string()),
        ("cluster time", time(info.cluster_time)),
        ("lease", info.lease.map(|lease| lease.to_string()).unwrap_or_default()),
        ("checksum", format!("{} at index {}", info.checksum.value, info.checksum.index)),
        ("replicas", agreement(&info.checksum_agreement)),
        ("drones", drones.as_deref().map(drone_counts).unwrap_or_default()),
    ]);
    format!("{verdict}{problems}\n\n{head}\n\n{}", member_table(info, answers))
}

/// Whether the controllers' states agree.
fn agreement(of: &ChecksumAgreement) -> String {
    match of.state.as_str() {
        "agrees" => format!("agree at index {}", of.index),
        "split" | "undecided" | "minority" => format!("DIFFER at index {}", of.index),
        _ => "not compared yet".to_owned(),
    }
}

fn drone_counts(drones: &[DroneInfo]) -> String {
    let ready = drones.iter().filter(|drone| drone.ready).count();
    let backends: u64 = drones.iter().map(|drone| drone.backend_count).sum();
    // A longer listing is cut off.
    let more = if drones.len() >= LIST_LIMIT_MAX { "+" } else { "" };
    format!("{ready} of {}{more} ready, {backends}{more} backends", drones.len())
}

fn member_table(info: &ClusterInfo, answers: &[bool]) -> String {
    let number = |n: Option<u64>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
    let rows: Vec<Vec<String>> = info
        .members
        .iter()
        .zip(answers)
        .map(|(member, answers)| {
            vec![
                member.id.to_string(),
                member.role.clone(),
                member.url.clone().unwrap_or_else(|| "-".to_owned()),
                member.peer_addr.clone(),
                number(member.applied),
                number(member.lag),
                yes_no(*answers),
            ]
        })
        .collect();
    table(&COLUMNS, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cluster(roles: &[&str]) -> ClusterInfo {
        let member = |(at, role): (usize, &&str)| json!({"id": at + 1, "url": format!("http://c{}", at + 1), "peer_addr": "p:1", "role": role});
        let members: Vec<_> = roles.iter().enumerate().map(member).collect();
        let leader = roles.iter().position(|role| *role == "leader").map(|at| at + 1);
        let info = json!({"cluster_id": "c", "leader": leader, "term": 1, "cluster_time": 1, "members": members,
            "checksum": {"index": 16, "value": "0"}, "checksum_agreement": {"state": "agrees", "index": 16}, "lease": null});
        serde_json::from_value(info).unwrap()
    }

    fn said(info: &ClusterInfo, answers: &[bool], stale_from: Option<&str>) -> String {
        problems(info, answers, stale_from, &[]).join("\n")
    }

    #[test]
    fn a_cluster_is_healthy_if_there_is_nothing_to_do() {
        let info = cluster(&["leader", "follower", "learner"]);
        assert_eq!(said(&info, &[true; 3], None), "");
        let status = Status {
            info,
            serving: true,
            healthy: true,
            problems: Vec::new(),
            answers: vec![true; 3],
            drones: Some(Vec::new()),
        };
        assert!(shown(&status).starts_with("healthy\n\n"));
        assert_eq!(json!(status)["leader"], 1);
    }

    #[test]
    fn each_problem_names_the_next_step() {
        let mut info = cluster(&["leader", "follower", "follower"]);
        let silent = said(&info, &[true, true, false], None);
        assert!(silent.contains("member 3 does not answer at http://c3: start it, or"), "{silent}");
        info.members[1].lag = Some(LAG_MAX);
        assert!(said(&info, &[true; 3], None).contains("member 2 lacks 10000 log entries"));
        info.checksum_agreement.differing = vec![2];
        assert!(said(&info, &[true; 3], None).starts_with("WRONG STATE on member 2: remove it"));
    }

    #[test]
    fn without_a_leader_it_says_whether_enough_voters_answer() {
        let info = cluster(&["unknown", "unknown", "unknown", "learner"]);
        let few = said(&info, &[true, false, false, true], Some("http://c1"));
        assert!(few.contains("1 of 3 voters answer, 2 are needed: start the others"), "{few}");
        let enough = said(&info, &[true, true, false, true], Some("http://c1"));
        assert!(
            enough.contains("2 of 3 voters answer, 2 are needed: an election may be in progress"),
            "{enough}"
        );
    }

    #[test]
    fn a_silent_drone_with_backends_is_a_problem() {
        let drone = |backends: u64, ready: bool| -> DroneInfo {
            serde_json::from_value(json!({"id": 1, "name": "dr-a", "cluster": "c", "pool": "", "ready": ready,
                "draining": false, "backend_count": backends, "last_heartbeat_age_ms": 40_000, "version": "1"}))
            .unwrap()
        };
        let info = cluster(&["leader"]);
        let found = |drone| problems(&info, &[true], None, &[drone]);
        assert!(found(drone(0, false)).is_empty() && found(drone(3, true)).is_empty());
        let silent = found(drone(3, false)).concat();
        assert!(silent.starts_with("drone dr-a has 3 backends and was last heard of 40s ago"), "{silent}");
    }
}
