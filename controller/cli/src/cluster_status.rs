//! `holdfast cluster status`: one screen that says first whether the cluster is healthy and, if it is not, what to do.

use crate::error::CliError;
use crate::format::{clean, count, duration, time, yes_no};
use crate::mount_bases;
use crate::output::{Column, Out, fields, table};
use futures::future::join_all;
use holdfast_client::api::ControllerUrl;
use holdfast_client::api::http::{ChecksumAgreement, ClusterInfo, ClusterView, DroneInfo, MemberInfo};
use holdfast_client::api::limits::LIST_LIMIT_MAX;
use holdfast_client::{Client, DroneFilter, RequestOptions};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

/// How long it looks for a leader, in milliseconds: longer than an election takes.
const LEADER_MS_MAX: u64 = 3_000;
/// How long one controller may take to answer how far it is, in milliseconds.
const MEMBER_MS_MAX: u64 = 1_000;
/// How long members may take to reach one that has just started. A missing link is a problem only if it lasts longer.
const FIRST_CONTACT: Duration = Duration::from_secs(1);
/// Time between two looks of `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(2);
/// A follower that lacks more log entries than this is worth a remark.
const LAG_MAX: u64 = 10_000;
/// Silent drones that are named.
const DRONES_NAMED_MAX: usize = 5;
/// Clears a terminal.
const CLEAR: &str = "\u{1b}[2J\u{1b}[H";

/// Said of a cluster of two voters.
pub(crate) const TWO_VOTERS: &str = "a cluster of two voters tolerates no failure: it stops if either of them does. Add a third \
                                     with `holdfast cluster add HOST:PORT`";

/// What each member that has answered sees itself, by member id.
type Views = BTreeMap<u64, ClusterView>;

const COLUMNS: [Column; 8] = [
    Column::Right("ID"),
    Column::Left("ROLE"),
    Column::Left("URL"),
    Column::Left("PEERS"),
    Column::Right("APPLIED"),
    Column::Right("LAG"),
    Column::Left("RESPONDS"),
    Column::Maybe("ROUND TRIP"),
];

/// What is shown. In JSON it is the cluster as the controllers describe it, and whether it is healthy.
#[derive(Debug, Serialize)]
struct Status {
    #[serde(flatten)]
    view: ClusterView,
    /// Whether a controller leads, so that keys can be acquired and renewed.
    serving: bool,
    /// Whether there is nothing to do.
    healthy: bool,
    /// What is wrong, and what to do about it; the worst first.
    problems: Vec<String>,
    /// What is worth knowing, although nothing has failed.
    notes: Vec<String>,
    #[serde(skip)]
    views: Views,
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
            "--watch cannot be used with --json: repeat the command instead".to_owned(),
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
    let (mut view, source) = view(client, urls).await?;
    if let Some(url) = source {
        out.note(&format!("there is no leader; this is the last state that {url} knew"));
    }
    let views = ask_members(client, urls, &mut view).await;
    out.result(&view.info.members, &member_table(&view, &views))
}

async fn look(client: &Client, urls: &[ControllerUrl]) -> Result<Status, CliError> {
    let (mut view, source) = view(client, urls).await?;
    let mut views = ask_members(client, urls, &mut view).await;
    if source.is_none() && views.keys().any(|id| !not_reached_from(&views, *id).is_empty()) {
        tokio::time::sleep(FIRST_CONTACT).await;
        views = ask_members(client, urls, &mut view).await;
    }
    let drones = match source {
        Some(_) => None,
        None => first_drones(client).await,
    };
    let problems = problems(&view, &views, source.as_deref(), drones.as_deref().unwrap_or_default());
    let notes = (voters(&view.info).count() == 2).then(|| TWO_VOTERS.to_owned()).into_iter().collect();
    Ok(Status {
        serving: source.is_none(),
        healthy: problems.is_empty(),
        view,
        problems,
        notes,
        views,
        drones,
    })
}

/// The first page of the drones; `None` if they cannot be listed.
pub(crate) async fn first_drones(client: &Client) -> Option<Vec<DroneInfo>> {
    let filter = DroneFilter { cluster: None, page_rows: Some(LIST_LIMIT_MAX) };
    brief(client).drones_page(&filter, None).await.ok().map(|page| page.drones)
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
async fn view(client: &Client, urls: &[ControllerUrl]) -> Result<(ClusterView, Option<String>), CliError> {
    let error = match brief(client).cluster_view().await {
        Ok(view) => return Ok((view, None)),
        Err(error) => error,
    };
    let one = client.with_options(RequestOptions { attempt_ms: MEMBER_MS_MAX, ..client.options().clone() });
    for url in urls {
        if let Ok(view) = one.cluster_view_at(url.as_str()).await {
            return Ok((view, Some(url.to_string())));
        }
    }
    Err(error.into())
}

/// Asks each member for its own view, and fills in what only the member itself knows. Round trips become those of the leader.
async fn ask_members(client: &Client, urls: &[ControllerUrl], view: &mut ClusterView) -> Views {
    let client =
        client.with_options(RequestOptions { attempt_ms: MEMBER_MS_MAX, ..client.options().clone() });
    let info = &mut view.info;
    let mut asked: BTreeSet<(String, Option<u64>)> =
        info.members.iter().filter_map(|member| Some((member.url.clone()?, Some(member.id)))).collect();
    // A controller knows the URLs only of the members that it has reached since it started, and a URL may have changed.
    let is_listed =
        |url: &&ControllerUrl| info.members.iter().any(|member| member.url.as_deref() == Some(url.as_str()));
    asked.extend(urls.iter().filter(|url| !is_listed(url)).map(|url| (url.as_str().to_owned(), None)));
    let answers = join_all(asked.iter().map(async |(url, id)| {
        let own = client.cluster_view_at(url).await.ok()?;
        Some((own.answered_by.or(*id)?, own))
    }));
    // A removed controller, or one of another cluster, may still answer.
    let is_member = |(id, own): &(u64, ClusterView)| {
        may_be_one_cluster(&own.info, info) && info.members.iter().any(|member| member.id == *id)
    };
    let views: Views = answers.await.into_iter().flatten().filter(is_member).collect();
    for member in &mut info.members {
        if let Some(own) = itself(&views, member.id) {
            member.applied = member.applied.or(own.applied);
            member.url = member.url.take().or_else(|| own.url.clone());
        }
    }
    // Only now: a follower does not know how far the leader is.
    let leader_applied = leader_of(info).and_then(|leader| leader.applied);
    for member in &mut info.members {
        if member.lag.is_none() {
            member.lag = leader_applied.zip(member.applied).map(|(leader, own)| leader.saturating_sub(own));
        }
    }
    if let Some(leader) = info.leader.and_then(|id| views.get(&id)).filter(|_| view.no_leader.is_none()) {
        (view.answered_by, view.round_trips) = (leader.answered_by, leader.round_trips.clone());
    }
    views
}

/// A replica that has just joined knows no cluster id yet, nor does one that was killed just after the init.
fn may_be_one_cluster(one: &ClusterInfo, other: &ClusterInfo) -> bool {
    one.cluster_id.as_ref().zip(other.cluster_id.as_ref()).is_none_or(|(one, other)| one == other)
}

pub(crate) fn leader_of(info: &ClusterInfo) -> Option<&MemberInfo> {
    info.members.iter().find(|member| Some(member.id) == info.leader)
}

fn voters(info: &ClusterInfo) -> impl Iterator<Item = u64> {
    info.members.iter().filter(|member| member.role != "learner").map(|member| member.id)
}

/// What a member says of itself.
fn itself(views: &Views, id: u64) -> Option<&MemberInfo> {
    views.get(&id)?.info.members.iter().find(|member| member.id == id)
}

/// The one problem that a member reports of itself: its recorded peer address does not lead to it.
fn address_problem(views: &Views, id: u64) -> Option<&String> {
    itself(views, id)?.problem.as_ref()
}

fn round_trip_ms(from: &ClusterView, to: u64) -> Option<f64> {
    from.round_trips.iter().find(|trip| trip.member == to).map(|trip| trip.ms)
}

/// Whether a member answers this program or another member.
fn is_running(views: &Views, id: u64) -> bool {
    views.contains_key(&id) || views.values().any(|from| round_trip_ms(from, id).is_some())
}

/// The members that measure round trips and have none to member `id`. Each of them has at least the one to itself.
fn not_reached_from(views: &Views, id: u64) -> Vec<u64> {
    let misses = |from: &ClusterView| !from.round_trips.is_empty() && round_trip_ms(from, id).is_none();
    views.iter().filter(|(_, from)| misses(from)).map(|(from, _)| *from).collect()
}

/// `member 2`, or `members 2, 3`.
fn named(ids: &[u64]) -> String {
    let list = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    format!("member{} {list}", if ids.len() == 1 { "" } else { "s" })
}

/// Why no controller leads, and what to do. `view` is that of the controller at `url`.
fn without_leader(view: &ClusterView, views: &Views, url: &str) -> Vec<String> {
    let running: Vec<u64> = voters(&view.info).filter(|id| is_running(views, *id)).collect();
    let moved: Vec<u64> =
        running.iter().copied().filter(|id| address_problem(views, *id).is_some()).collect();
    let voters = voters(&view.info).count();
    let (answering, needed) = (running.len(), voters / 2 + 1);
    let next = match view.no_leader.as_ref().map(|why| why.cause.as_str()) {
        _ if !moved.is_empty() && answering - moved.len() < needed => format!(
            "the peer address of {} has changed. Make the recorded addresses work again, then use `holdfast cluster move`: see \
             \"All addresses have changed\" in the manual",
            named(&moved)
        ),
        _ if answering < needed => {
            "start the others; if their disks are lost, restore a backup (`holdfast snapshot restore`)"
                .to_owned()
        }
        Some("no_majority") => {
            "they are running, but cannot reach each other. Check the network between their peer addresses"
                .to_owned()
        }
        Some("slow_majority") => {
            "they respond to each other too slowly. Check their network and their load".to_owned()
        }
        _ => "an election may be in progress: check again in a few seconds, then read the controllers' logs"
            .to_owned(),
    };
    let summary = format!(
        "there is no leader, so no key can be acquired or renewed, and no member can be added, moved or removed. {answering} \
         of {voters} voters respond, {needed} are needed: {next}. Below is the last state that {url} knew"
    );
    let reasons = views.values().filter_map(|own| Some(own.no_leader.as_ref()?.detail.clone()));
    [summary].into_iter().chain(reasons).collect()
}

/// What is wrong with a member, if anything. Only a cluster that `is_serving` can replace one.
fn member_problem(member: &MemberInfo, views: &Views, is_serving: bool) -> Option<String> {
    let (id, peer_addr) = (member.id, &member.peer_addr);
    let at = member.url.as_ref().unwrap_or(peer_addr);
    if let Some(problem) = address_problem(views, id) {
        let next =
            if is_serving { format!(": use `holdfast cluster move {id} HOST:PORT`") } else { String::new() };
        return Some(format!("member {id}: {problem}{next}"));
    }
    if let Some(problem) = &member.problem {
        return Some(format!("member {id}: {problem}"));
    }
    if !views.contains_key(&id) {
        let next = match (is_running(views, id), is_serving) {
            (true, _) => {
                "it responds to other members, so check its --advertise-url and the network from here"
                    .to_owned()
            }
            (false, false) => "start it".to_owned(),
            (false, true) => format!(
                "start it, or replace it with `holdfast cluster remove {id}` and `holdfast cluster add HOST:PORT`"
            ),
        };
        return Some(format!("member {id} does not respond at {at}: {next}"));
    }
    let cut_off = not_reached_from(views, id);
    if !cut_off.is_empty() {
        return Some(format!(
            "member {id} is running, but is unreachable at {peer_addr} from {}: check that address and the network",
            named(&cut_off)
        ));
    }
    let lag = member.lag.filter(|lag| *lag >= LAG_MAX)?;
    Some(format!("member {id} is {lag} log entries behind: if this number does not fall, check its disk"))
}

/// What is wrong, and what to do about it; the worst first. `stale_from` is the controller whose old view `view` is, if no one
/// leads.
fn problems(
    view: &ClusterView,
    views: &Views,
    stale_from: Option<&str>,
    drones: &[DroneInfo],
) -> Vec<String> {
    let mut problems = stale_from.map(|url| without_leader(view, views, url)).unwrap_or_default();
    problems.extend(disagreement(&view.info.checksum_agreement));
    problems.extend(
        view.info.members.iter().filter_map(|member| member_problem(member, views, stale_from.is_none())),
    );
    let silent =
        |drone: &&DroneInfo| !drone.ready && !drone.draining && !drone.lost && drone.backend_count > 0;
    for drone in drones.iter().filter(silent).take(DRONES_NAMED_MAX) {
        let heard = drone
            .last_heartbeat_age_ms
            .map_or("never heard from".to_owned(), |ms| format!("last heard from {} ago", duration(ms)));
        problems.push(format!(
            "drone {} has {} and was {heard}: its keys are free when they expire. If its machine is dead, \
             `holdfast drones lost {}` frees them now",
            drone.name,
            count(drone.backend_count, "backend"),
            drone.name,
        ));
    }
    problems.extend(mount_bases::problems(drones));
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
            "the replicas DIFFER at index {index}, no key can be acquired: {}; decide with `holdfast cluster accept-checksum {index} CHECKSUM`",
            values()
        )),
        "undecided" => {
            Some(format!("the replicas DIFFER at index {index}, waiting for a majority: {}", values()))
        }
        "minority" => Some(format!("WRONG STATE here at index {index}: this controller is stopping")),
        _ if of.differing.is_empty() => None,
        _ => {
            let ids = of.differing.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            Some(format!(
                "WRONG STATE on member {ids}: remove it, empty its data directory, and add it again"
            ))
        }
    }
}

fn shown(status: &Status) -> String {
    let Status { view, problems, notes, views, drones, .. } = status;
    let info = &view.info;
    let verdict = match (status.serving, status.healthy) {
        (false, _) => "NOT SERVING",
        (true, false) => "NOT HEALTHY",
        (true, true) => "healthy",
    };
    let problems: String = problems.iter().map(|problem| format!("\n- {}", clean(problem))).collect();
    let notes: String = notes.iter().map(|note| format!("\nnote: {note}")).collect();
    let measured_by = view.answered_by.filter(|_| info.members.len() > 1);
    let head = fields(&[
        ("cluster", info.cluster_id.clone().unwrap_or_else(|| "not formed yet".to_owned())),
        (
            "leader",
            match (
                info.leader.filter(|_| view.no_leader.is_none()),
                leader_of(info).and_then(|leader| leader.url.as_deref()),
            ) {
                (Some(id), Some(url)) => format!("{id} at {url}"),
                (Some(id), None) => id.to_string(),
                (None, _) => "none".to_owned(),
            },
        ),
        ("term", info.term.to_string()),
        ("cluster time", time(info.cluster_time)),
        ("lease", info.lease.map(|lease| lease.to_string()).unwrap_or_default()),
        ("max ttl", view.max_ttl_ms.map(crate::format::duration).unwrap_or_default()),
        ("checksum", format!("{} at index {}", info.checksum.value, info.checksum.index)),
        ("replicas", agreement(&info.checksum_agreement)),
        ("drones", drones.as_deref().map(drone_counts).unwrap_or_default()),
        ("round trips", measured_by.map(|id| format!("from member {id}")).unwrap_or_default()),
    ]);
    format!("{verdict}{problems}{notes}\n\n{head}\n\n{}", member_table(view, views))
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

fn member_table(view: &ClusterView, views: &Views) -> String {
    let number = |n: Option<u64>| n.map_or_else(|| "-".to_owned(), |n| n.to_string());
    let rows: Vec<Vec<String>> = view
        .info
        .members
        .iter()
        .map(|member| {
            vec![
                member.id.to_string(),
                member.role.clone(),
                member.url.clone().unwrap_or_else(|| "-".to_owned()),
                member.peer_addr.clone(),
                number(member.applied),
                number(member.lag),
                yes_no(views.contains_key(&member.id)),
                match round_trip_ms(view, member.id) {
                    _ if view.answered_by.is_none_or(|from| from == member.id) => String::new(),
                    Some(ms) => format!("{ms:.1}ms"),
                    None => "-".to_owned(),
                },
            ]
        })
        .collect();
    table(&COLUMNS, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_client::api::http::{NoLeaderReason, RoundTrip};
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
        (1..).zip(answers).filter(|(_, answers)| **answers).map(|(id, _)| (id, info.clone().into())).collect()
    }

    fn said(info: &ClusterInfo, answers: &[bool], stale_from: Option<&str>) -> String {
        problems(&info.clone().into(), &views(info, answers), stale_from, &[]).join("\n")
    }

    /// The views of members 1, 2, … that each reach these members, 70 ms away.
    fn measured(info: &ClusterInfo, reached: &[&[u64]]) -> Views {
        let view = |(id, reached): (u64, &&[u64])| {
            let mut view = ClusterView::from(info.clone());
            view.answered_by = Some(id);
            view.round_trips = reached.iter().map(|member| RoundTrip { member: *member, ms: 70.0 }).collect();
            (id, view)
        };
        (1..).zip(reached).map(view).collect()
    }

    #[test]
    fn a_cluster_is_healthy_if_there_is_nothing_to_do() {
        let info = cluster(&["leader", "follower", "learner"]);
        assert_eq!(said(&info, &[true; 3], None), "");
        let status = Status {
            views: views(&info, &[true; 3]),
            view: info.into(),
            serving: true,
            healthy: true,
            problems: Vec::new(),
            notes: Vec::new(),
            drones: Some(Vec::new()),
        };
        assert!(shown(&status).starts_with("healthy\n\n"));
        assert_eq!(json!(status)["leader"], 1);
    }

    #[test]
    fn a_broken_link_is_named_and_a_running_member_is_not_replaced() {
        let info = cluster(&["leader", "follower", "follower"]);
        let views = measured(&info, &[&[1, 2, 3], &[2, 3]]);
        let found = problems(&views[&1], &views, None, &[]);
        assert!(
            found[0].starts_with("member 1 is running, but is unreachable at p:1 from member 2:"),
            "{found:?}"
        );
        assert!(
            found[1].starts_with("member 3 does not respond at http://c3: it responds to other"),
            "{found:?}"
        );
        assert_eq!(found.len(), 2);
        assert!(member_table(&views[&2], &views).ends_with("no        70.0ms"));
    }

    #[test]
    fn each_cause_of_a_missing_leader_has_its_own_advice() {
        let info = cluster(&["unknown"; 3]);
        for (cause, advice) in [
            ("no_majority", "cannot reach each other"),
            ("slow_majority", "too slowly"),
            ("electing", "an election"),
        ] {
            let mut views = measured(&info, &[&[1], &[2]]);
            let why = NoLeaderReason { cause: cause.to_owned(), detail: "the detail".to_owned() };
            views.get_mut(&1).unwrap().no_leader = Some(why);
            let found = problems(&views[&1], &views, Some("http://c1"), &[]);
            assert!(found[0].contains(advice), "{found:?}");
            assert_eq!(found[1], "the detail");
            assert!(!found.concat().contains("cluster remove"), "{found:?}");
        }
    }

    #[test]
    fn each_problem_names_the_next_step() {
        let mut info = cluster(&["leader", "follower", "follower"]);
        let silent = said(&info, &[true, true, false], None);
        assert!(silent.contains("member 3 does not respond at http://c3: start it, or"), "{silent}");
        info.members[1].lag = Some(LAG_MAX);
        assert!(said(&info, &[true; 3], None).contains("member 2 is 10000 log entries behind"));
        info.checksum_agreement.differing = vec![2];
        assert!(said(&info, &[true; 3], None).starts_with("WRONG STATE on member 2: remove it"));
    }

    #[test]
    fn without_a_leader_it_says_whether_enough_voters_answer() {
        let info = cluster(&["unknown", "unknown", "unknown", "learner"]);
        let few = said(&info, &[true, false, false, true], Some("http://c1"));
        assert!(few.contains("1 of 3 voters respond, 2 are needed: start the others"), "{few}");
        let enough = said(&info, &[true, true, false, true], Some("http://c1"));
        assert!(
            enough.contains("2 of 3 voters respond, 2 are needed: an election may be in progress"),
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
        let found = |drone| problems(&info.clone().into(), &views(&info, &[true]), None, &[drone]);
        assert!(found(drone(0, false)).is_empty() && found(drone(3, true)).is_empty());
        let silent = found(drone(3, false)).concat();
        assert!(silent.starts_with("drone dr-a has 3 backends and was last heard from 40s ago"), "{silent}");
    }
}
