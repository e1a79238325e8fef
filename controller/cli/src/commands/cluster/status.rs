//! `holdfast cluster status`: one screen that says whether the cluster is healthy and, if not, what to do.
//!
//! The controllers compute the verdict. This module adds only problems that are visible from the client.

use crate::common::format::{clean, count, duration, or_dash, yes_no};
use crate::common::{Cell, CliError, Out, adjusted, failed, fields, leader_of, sharing, table, usage};
use futures::future::join_all;
use holdfast_api::ControllerUrl;
use holdfast_api::health::Finding;
use holdfast_api::health::FindingKind::{
    MemberLags, MemberProblem, MemberUnreachable, NoLeader, OtherCluster, RestoreWait, StatesDiffer,
    Superseded, WritesFailing,
};
use holdfast_api::http::{ChecksumAgreement, ClusterInfo, DroneInfo, MemberInfo};
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_client::{Client, DroneFilter};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

/// Timeout for finding a leader. It is longer than an election takes.
const LEADER_MS_MAX: u64 = 3_000;
/// Timeout for one controller to report its own view of the cluster.
const MEMBER_MS_MAX: u64 = 1_000;
const WATCH_EVERY: Duration = Duration::from_secs(2);
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

/// Each responding member's own view of the cluster, by member id.
type Views = BTreeMap<u64, ClusterInfo>;

struct Responses {
    views: Views,
    /// The URL at which the controller that described the cluster was reached.
    answering: Option<String>,
    /// Whether every member's advertised URL failed, as when this program goes through a port-forward.
    is_indirect: bool,
}

/// The output of `cluster status`: the controllers' description of the cluster, plus its health.
#[derive(Debug, Serialize)]
pub(super) struct Status {
    #[serde(flatten)]
    view: ClusterInfo,
    /// Whether a controller leads and writes succeed, so that keys can be acquired and renewed.
    pub(super) serving: bool,
    healthy: bool,
    /// The problems, each with its remedy, worst first.
    pub(super) problems: Vec<String>,
    /// Reasons why leadership cannot safely be moved away and back. Drone and key problems do not count.
    #[serde(skip)]
    pub(super) handover_obstacles: Vec<String>,
    /// Informational findings, which do not make the cluster unhealthy.
    notes: Vec<String>,
    #[serde(skip)]
    views: Views,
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
        let status = poll(client, urls).await?;
        out.result(&status, &shown(&status))?;
        return match status.problems.len() as u64 {
            0 => Ok(()),
            found => Err(failed!("the cluster has {}", count(found, "problem"))),
        };
    }
    if out.json {
        return Err(usage!("--watch cannot be used with --json: repeat the command instead"));
    }
    let clear = if std::io::stdout().is_terminal() { CLEAR } else { "" };
    loop {
        let text = match poll(client, urls).await {
            Ok(status) => shown(&status),
            // Keep watching, since the cluster may recover.
            Err(CliError::Client(error)) => format!("NOT SERVING\n- {error}"),
            Err(error) => return Err(error),
        };
        out.text(&format!("{clear}{text}"))?;
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

pub(crate) async fn members(client: &Client, urls: &[ControllerUrl], out: &Out) -> Result<(), CliError> {
    let (mut view, source) = view(client, urls).await?;
    if let Some(url) = source {
        out.note(&format!("there is no leader; this is the last state that {url} knew"));
    }
    let Responses { views, .. } = ask_members(client, urls, &mut view).await;
    out.result(&view.members, &member_table(&view, &views))
}

pub(super) async fn poll(client: &Client, urls: &[ControllerUrl]) -> Result<Status, CliError> {
    let (mut view, source) = view(client, urls).await?;
    let Responses { views, answering, is_indirect } = ask_members(client, urls, &mut view).await;
    let url = source.clone().or(answering).or_else(|| urls.first().map(ToString::to_string));
    let verdict = client.verdict_at(&url.unwrap_or_default()).await;
    let mut findings =
        verdict.as_ref().map_or_else(|_| without_verdict(&view), |health| health.problems.clone());
    if source.is_some() && !explains_failed_read(&findings) {
        findings.insert(0, Finding::of(NoLeader, "there is no leader, so no key can be acquired or renewed"));
    }
    let serving = !findings.iter().any(|it| matches!(it.known_kind(), Some(NoLeader | WritesFailing)));
    let mut problems: Vec<String> = findings.iter().map(Finding::to_string).collect();
    let mut handover_obstacles =
        Vec::from_iter(findings.iter().filter(|it| degrades(it)).map(Finding::to_string));
    // A member that this program cannot reach also blocks handovers, which are sent to the leader's own URL.
    handover_obstacles
        .extend(view.members.iter().filter_map(|it| unreported_problem(it, &findings, &views, &[])));
    let mut notes = Vec::new();
    match verdict {
        Ok(health) => notes.extend(health.notes.iter().map(Finding::to_string)),
        Err(error) => {
            let unchecked = format!("the controller has not checked the cluster: {error}");
            handover_obstacles.push(unchecked.clone());
            problems.push(unchecked);
        }
    }
    notes.extend(source.map(|url| format!("below is the last state that {url} knew")));
    let hidden = if is_indirect { reached_only_by_peers(&view, &views) } else { Vec::new() };
    if !hidden.is_empty() {
        let note = "the members' advertised URLs are unreachable from here, as expected through a port-forward or a load \
                    balancer; otherwise check their --advertise-url";
        notes.push(note.to_owned());
    }
    let unreported = |member| unreported_problem(member, &findings, &views, &hidden);
    problems.extend(view.members.iter().filter_map(unreported));
    let drones = if serving && !view.key_store_only { first_drones(client).await } else { None };
    Ok(Status {
        serving,
        healthy: problems.is_empty(),
        view,
        problems,
        handover_obstacles,
        notes,
        views,
        drones,
    })
}

/// Returns true if `findings` explain why the request to the leader failed: there is no leader, a cluster
/// restored from a backup has replaced this one, or a controller belongs to another cluster.
fn explains_failed_read(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| matches!(finding.known_kind(), Some(NoLeader | Superseded | OtherCluster)))
}

/// Returns true if `problem` concerns the Raft cluster itself, and so rules out a leader handover.
fn degrades(problem: &Finding) -> bool {
    matches!(
        problem.known_kind(),
        Some(
            NoLeader
                | WritesFailing
                | StatesDiffer
                | MemberProblem
                | MemberUnreachable
                | MemberLags
                | RestoreWait
                | Superseded
        )
    )
}

/// Derives problems from `view` alone. Used when the request for a controller's health report fails.
fn without_verdict(view: &ClusterInfo) -> Vec<Finding> {
    let compared = &view.checksum_agreement;
    let no_leader = view
        .no_leader
        .as_ref()
        .map(|why| Finding::of(NoLeader, format!("there is no leader: {}", why.detail)));
    let differ = (is_disputed(compared) || !compared.differing.is_empty())
        .then(|| Finding::of(StatesDiffer, format!("the replicas DIFFER at index {}", compared.index)));
    no_leader.into_iter().chain(differ).collect()
}

/// Returns the members that respond to the controller that supplied `view`, but not to this program.
fn reached_only_by_peers(view: &ClusterInfo, views: &Views) -> Vec<u64> {
    let is_reached =
        |member: &&MemberInfo| member.answers == Some(true) || round_trip_ms(view, member.id).is_some();
    let reached = view.members.iter().filter(is_reached).map(|member| member.id);
    reached.filter(|id| !views.contains_key(id)).collect()
}

/// Returns a problem of `member` that is not yet in `findings`: either the member reports one itself, or this
/// program cannot reach it. Members in `hidden` are never reported as unreachable.
fn unreported_problem(
    member: &MemberInfo,
    findings: &[Finding],
    views: &Views,
    hidden: &[u64],
) -> Option<String> {
    let id = member.id;
    if let Some(problem) = itself(views, id).and_then(|own| own.problem.as_ref()).or(member.problem.as_ref())
    {
        let message = format!("member {id}: {problem}");
        return findings.iter().all(|finding| finding.message != message).then_some(message);
    }
    let is_reported = findings.iter().any(|finding| {
        finding.member == Some(id) && matches!(finding.known_kind(), Some(MemberProblem | MemberUnreachable))
    });
    let at = member.url.as_ref().unwrap_or(&member.peer_addr);
    (!is_reported && !views.contains_key(&id) && !hidden.contains(&id)).then(|| {
        format!("member {id} does not respond at {at}: check that it is running, its --advertise-url, and the network from here")
    })
}

async fn first_drones(client: &Client) -> Option<Vec<DroneInfo>> {
    let filter = DroneFilter { cluster: None, page_rows: Some(LIST_LIMIT_MAX) };
    brief(client).list_drones_page(&filter, None).await.ok().map(|page| page.drones)
}

fn brief(client: &Client) -> Client {
    adjusted(client, |it| {
        it.deadline_ms = it.deadline_ms.min(LEADER_MS_MAX);
        it.attempt_ms = it.attempt_ms.min(LEADER_MS_MAX);
    })
}

/// Returns the leader's view or, without a leader, the possibly stale view and URL of the first responder.
async fn view(client: &Client, urls: &[ControllerUrl]) -> Result<(ClusterInfo, Option<String>), CliError> {
    let error = match brief(client).get_cluster().await {
        Ok(view) => return Ok((view, None)),
        Err(error) => error,
    };
    let one = adjusted(client, |it| it.attempt_ms = MEMBER_MS_MAX);
    for url in urls {
        if let Ok(view) = one.get_cluster_at(url.as_str()).await {
            return Ok((view, Some(url.to_string())));
        }
    }
    Err(error.into())
}

/// Asks each member for its own state, and completes `view` with their progress, URLs and round-trip times.
async fn ask_members(client: &Client, urls: &[ControllerUrl], view: &mut ClusterInfo) -> Responses {
    let client = adjusted(client, |it| it.attempt_ms = MEMBER_MS_MAX);
    let mut asked: BTreeSet<(String, Option<u64>)> =
        view.members.iter().filter_map(|member| Some((member.url.clone()?, Some(member.id)))).collect();
    // Also query the given URLs: a controller's list of member URLs can be incomplete or stale.
    let is_listed =
        |url: &&ControllerUrl| view.members.iter().any(|member| member.url.as_deref() == Some(url.as_str()));
    asked.extend(urls.iter().filter(|url| !is_listed(url)).map(|url| (url.as_str().to_owned(), None)));
    let answers = join_all(asked.iter().map(async |(url, id)| {
        let own = client.get_cluster_at(url).await.ok()?;
        Some((own.answered_by.or(*id)?, own, url.clone()))
    }));
    // Ignore responses from removed controllers and from those of another cluster.
    let is_member = |(id, own, _): &(u64, ClusterInfo, String)| {
        may_be_one_cluster(own, view) && view.members.iter().any(|member| member.id == *id)
    };
    let answers: Vec<_> = answers.await.into_iter().flatten().filter(is_member).collect();
    let answering =
        answers.iter().find(|(id, ..)| Some(*id) == view.answered_by).map(|(.., url)| url.clone());
    let is_indirect =
        !answers.iter().any(|(.., url)| view.members.iter().any(|member| member.url.as_ref() == Some(url)));
    let views: Views = answers.into_iter().map(|(id, own, _)| (id, own)).collect();
    for member in &mut view.members {
        if let Some(own) = itself(&views, member.id) {
            member.applied = member.applied.or(own.applied);
            member.url = member.url.take().or_else(|| own.url.clone());
        }
    }
    // Compute the lags last, because a follower's view lacks the leader's applied index.
    let leader_applied = leader_of(view).and_then(|leader| leader.applied);
    for member in &mut view.members {
        if member.lag.is_none() {
            member.lag = leader_applied.zip(member.applied).map(|(leader, own)| leader.saturating_sub(own));
        }
    }
    if let Some(leader) = view.leader.and_then(|id| views.get(&id))
        && view.no_leader.is_none()
    {
        view.answered_by = leader.answered_by;
        view.round_trips.clone_from(&leader.round_trips);
    }
    Responses { views, answering, is_indirect }
}

/// Returns false only if both views have a cluster id and the ids differ. A controller lacks the id just
/// after joining, or if it was killed just after `cluster init`.
fn may_be_one_cluster(one: &ClusterInfo, other: &ClusterInfo) -> bool {
    one.cluster_id.as_ref().zip(other.cluster_id.as_ref()).is_none_or(|(one, other)| one == other)
}

fn itself(views: &Views, id: u64) -> Option<&MemberInfo> {
    views.get(&id)?.members.iter().find(|member| member.id == id)
}

fn round_trip_ms(from: &ClusterInfo, to: u64) -> Option<f64> {
    from.round_trips.iter().find(|trip| trip.member == to).map(|trip| trip.ms)
}

fn shown(status: &Status) -> String {
    let Status { view, problems, notes, views, drones, .. } = status;
    let is_serving = status.serving && view.superseded_by.is_none();
    let verdict = match (is_serving, status.healthy) {
        (false, _) => "NOT SERVING",
        (true, false) => "NOT HEALTHY",
        (true, true) => "healthy",
    };
    let problems: String = problems.iter().map(|problem| format!("\n- {}", clean(problem))).collect();
    let still_serving =
        (is_serving && !status.healthy).then_some("the cluster has a leader, and still serves requests");
    let notes = still_serving.into_iter().chain(notes.iter().map(String::as_str));
    let notes: String = notes.map(|note| format!("\nnote: {}", clean(note))).collect();
    let measured_by = if view.members.len() > 1 { view.answered_by } else { None };
    let leader_id = if view.no_leader.is_none() { view.leader } else { None };
    let leader = match (leader_id, leader_of(view).and_then(|leader| leader.url.as_deref())) {
        (Some(id), Some(url)) => format!("{id} at {url}"),
        (Some(id), None) => id.to_string(),
        (None, _) => "none".to_owned(),
    };
    let head = fields(&[
        ("cluster", view.cluster_id.clone().unwrap_or_else(|| "not formed yet".to_owned())),
        ("leader", leader),
        ("term", view.term.to_string()),
        ("lease", view.lease.map_or_default(|lease| lease.to_string())),
        ("max ttl", view.max_ttl_ms.map_or_default(duration)),
        ("checksum", format!("{} at index {}", view.checksum.value, view.checksum.index)),
        ("replicas", agreement(&view.checksum_agreement)),
        ("drones", drones.as_deref().map_or_default(drone_counts)),
        ("isolation", drones.as_deref().map_or_default(isolation)),
        ("round trips", measured_by.map_or_default(|id| format!("from member {id}"))),
    ]);
    format!("{verdict}{problems}{notes}\n\n{head}\n\n{}", member_table(view, views))
}

fn is_disputed(of: &ChecksumAgreement) -> bool {
    matches!(of.state.as_str(), "split" | "undecided" | "minority")
}

fn agreement(of: &ChecksumAgreement) -> String {
    match of.state.as_str() {
        "agrees" => format!("agree at index {}", of.index),
        _ if is_disputed(of) => format!("DIFFER at index {}", of.index),
        _ => "not compared yet".to_owned(),
    }
}

fn drone_counts(drones: &[DroneInfo]) -> String {
    let ready = drones.iter().filter(|drone| drone.ready).count();
    let backends: u64 = drones.iter().map(|drone| drone.backend_count).sum();
    // A full page may be truncated, so mark the counts as lower bounds.
    let more = if drones.len() >= LIST_LIMIT_MAX { "+" } else { "" };
    let expected = drones.iter().filter(|drone| drone.ready || !drone.lost).count();
    format!("{ready} of {expected}{more} ready, {backends}{more} backends")
}

/// Formats the `isolation` field: "on" if all running drones isolate their backends, "off on NAMES" if the
/// named drones do not, and an empty string if no drone is running.
fn isolation(drones: &[DroneInfo]) -> String {
    let running = drones.iter().filter(|drone| sharing::is_running(drone)).cloned();
    let (isolating, others): (Vec<_>, Vec<_>) = running.partition(|drone| drone.isolates_backends);
    match (isolating.len(), others.len()) {
        (0, 0) => String::new(),
        (_, 0) => "on".to_owned(),
        _ => format!("off on {}", sharing::names(&others)),
    }
}

fn member_table(view: &ClusterInfo, views: &Views) -> String {
    table(view.members.iter().map(|member| {
        let round_trip = match round_trip_ms(view, member.id) {
            _ if view.answered_by.is_none_or(|from| from == member.id) => String::new(),
            Some(ms) => format!("{ms:.1}ms"),
            None => "-".to_owned(),
        };
        vec![
            Cell::Right("ID", member.id.to_string()),
            Cell::Left("ROLE", member.role.clone()),
            Cell::Left("URL", or_dash(member.url.as_ref())),
            Cell::Left("PEERS", member.peer_addr.clone()),
            Cell::Right("APPLIED", or_dash(member.applied)),
            Cell::Right("LAG", or_dash(member.lag)),
            Cell::Left("RESPONDS", yes_no(views.contains_key(&member.id))),
            Cell::Maybe("ROUND TRIP", round_trip),
        ]
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::http::RoundTrip;
    use serde_json::json;

    fn cluster(roles: &[&str]) -> ClusterInfo {
        let member = |(at, role): (usize, &&str)| json!({"id": at + 1, "url": format!("http://c{}", at + 1), "peer_addr": "p:1", "role": role});
        let members: Vec<_> = roles.iter().enumerate().map(member).collect();
        let leader = roles.iter().position(|role| *role == "leader").map(|at| at + 1);
        let info = json!({"cluster_id": "c", "leader": leader, "term": 1, "cluster_time": 1, "members": members,
            "checksum": {"index": 16, "value": "0"}, "checksum_agreement": {"state": "agrees", "index": 16}, "lease": null});
        serde_json::from_value(info).unwrap()
    }

    #[test]
    fn a_replica_without_a_cluster_id_is_not_taken_for_a_stranger() {
        let named = |id: Option<&str>| ClusterInfo { cluster_id: id.map(str::to_owned), ..cluster(&[]) };
        let pairs = [(None, Some("c")), (Some("c"), None), (Some("c"), Some("c")), (Some("c"), Some("d"))];
        let found = pairs.map(|(one, other)| may_be_one_cluster(&named(one), &named(other)));
        assert_eq!(found, [true, true, true, false]);
    }

    /// The views of the members that answer. None of them measures round trips.
    fn views(info: &ClusterInfo, answers: &[bool]) -> Views {
        (1..).zip(answers).filter(|(_, answers)| **answers).map(|(id, _)| (id, info.clone())).collect()
    }

    #[test]
    fn a_cluster_is_healthy_if_there_is_nothing_to_do() {
        let info = cluster(&["leader", "follower", "learner"]);
        let status = Status {
            views: views(&info, &[true; 3]),
            view: info,
            serving: true,
            healthy: true,
            problems: Vec::new(),
            handover_obstacles: Vec::new(),
            notes: Vec::new(),
            drones: Some(Vec::new()),
        };
        assert!(shown(&status).starts_with("healthy\n\n"));
        assert_eq!(json!(status)["leader"], 1);

        let status = Status { healthy: false, problems: vec!["a problem".to_owned()], ..status };
        assert!(
            shown(&status).starts_with("NOT HEALTHY\n- a problem\nnote: the cluster has a leader, and still")
        );
        let mut status = Status { serving: false, ..status };
        assert!(shown(&status).starts_with("NOT SERVING\n- a problem\n\n"));
        status.serving = true;
        status.view.superseded_by = Some("new".to_owned());
        assert!(shown(&status).starts_with("NOT SERVING\n- a problem\n\n"));
    }

    #[test]
    fn a_refusal_beside_a_restored_cluster_is_not_taken_for_a_missing_leader() {
        let explains = |kind| explains_failed_read(&[Finding::of(kind, "a problem")]);
        assert_eq!([Superseded, OtherCluster, MemberLags].map(explains), [true, true, false]);
    }

    #[test]
    fn a_member_that_does_not_respond_here_is_named_once() {
        let info = cluster(&["leader", "follower", "follower"]);
        let mut reported = [Finding::of(MemberUnreachable, "it does not respond to the leader")];
        reported[0].member = Some(2);
        let views = views(&info, &[true, false, false]);
        let added = Vec::from_iter(
            info.members.iter().filter_map(|it| unreported_problem(it, &reported, &views, &[])),
        );
        assert_eq!(added.len(), 1, "{added:?}");
        assert!(added[0].starts_with("member 3 does not respond at http://c3: check"), "{added:?}");
    }

    #[test]
    fn the_table_shows_the_round_trip_to_a_member_that_does_not_respond_here() {
        let mut info = cluster(&["leader", "follower"]);
        info.answered_by = Some(1);
        info.round_trips = vec![RoundTrip { member: 2, ms: 70.0 }];
        assert!(member_table(&info, &views(&info, &[true, false])).ends_with("no        70.0ms"));
    }

    #[test]
    fn a_lost_drone_is_not_counted() {
        let drones = [(true, false), (false, false), (false, true)].map(|(ready, lost)| {
            let drone = serde_json::json!({"id": 1, "name": "dr-a", "cluster": "c", "pool": "", "ready": ready, "lost": lost,
                "draining": false, "backend_count": 0, "version": "0.8.0"});
            serde_json::from_value(drone).unwrap()
        });
        assert_eq!(drone_counts(&drones), "1 of 2 ready, 0 backends");
    }
}
