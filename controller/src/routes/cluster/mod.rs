//! This controller and its cluster: members, leadership.

pub mod clock;
mod cut_offs;
pub mod health;
pub mod members;
pub mod metrics;
pub mod reach;
pub mod ready;
pub mod snapshot;

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::key_store::has_platform;
use crate::http::args::{QueryArgs, Write};
use crate::http::endpoints::Users;
use crate::http::forwarding::{forward, was_forwarded};
use crate::http::operation::{Operation, Route, UPDATED};
use crate::http::responses::{Updated, scan, update};
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use holdfast_api::ApiErrorKind;
use holdfast_api::http::MaxTtl;
use holdfast_api::http::{
    Checksum, ChecksumAgreement, ClusterInfo, DrainResult, FormatLevel, LeaderChanges, MemberChecksum,
    MemberInfo, NoLeaderReason, OtherClusterInfo, RoundTrip, TransferLeader, WritePause,
};
use holdfast_api::schemas::{of_type, words};
use holdfast_raft_store::{ChecksumStatus, LeaderInfo, MemberStatus, OtherCluster, ReplicaStatus};
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::cluster::checksums::show_value;
use holdfast_state::log::Command;
use members::{ORDER_DEADLINE, explained};
use std::time::{Duration, Instant};
use utoipa::openapi::Type;

const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for a majority to confirm the leader. The hand-over gets the rest of [`ORDER_DEADLINE`].
const CONFIRM_DEADLINE: Duration = Duration::from_secs(2);

fn member(member: MemberStatus, status: &ReplicaStatus) -> MemberInfo {
    let itself = member.id == status.id;
    let leader = status.leader.as_ref().map(|leader| leader.id);
    let role = if leader == Some(member.id) {
        "leader"
    } else if !member.voter {
        "learner"
    } else if leader.is_some() {
        "follower"
    } else {
        "unknown"
    };
    let last_log = if itself { Some(status.last_log) } else { member.last_log };
    MemberInfo {
        id: member.id,
        url: member.url,
        peer_addr: member.peer_addr,
        identity: member.identity.to_string(),
        problem: member.problem,
        version: member.version,
        format_level_max: member.format_level_max,
        role: role.to_owned(),
        answers: member.answers,
        last_log,
        applied: itself.then_some(status.applied),
        // Only the leader knows the end of the log, and so the lag.
        lag: if status.is_leader { last_log.map(|last| status.last_log.saturating_sub(last)) } else { None },
    }
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/cluster", "getCluster", "Get the members, the leader and the lease")
            .query("from", words(&["leader"]), "Ask the leader, which alone knows the lag of each member.")
            .reads()
            .answers::<ClusterInfo>("The cluster as the responding controller sees it.")
            .serve(Users::All, cluster),
        Operation::get("/ctrl/cluster/leaders", "listLeaderChanges", "List leader changes and pauses of writes")
            .answers::<LeaderChanges>("The changes that the responding controller observed.")
            .serve(Users::All, leaders),
        Operation::post("/ctrl/cluster/transfer-leader", "transferLeader", "Transfer leadership")
            .about("Send it to the leader: a follower rejects it with 400.")
            .optional_body::<TransferLeader>()
            .answers::<DrainResult>(UPDATED)
            .serve(Users::Admins, transfer_leader),
        Operation::post(
            "/ctrl/cluster/format-level",
            "raiseFormatLevel",
            "Raise the format level after an upgrade",
        )
        .query("force", of_type(Type::Boolean), "Raise it although that may stop applications.")
        .body::<FormatLevel>()
        .answers::<DrainResult>(UPDATED)
        .refuses(
            409,
            "`ChangeInProgress`. `ChangeUnsafe`: the message names the members that lack the level, or the templates and keys that it may stop.",
        )
        .serve(Users::Admins, raise_format_level),
        Operation::post("/ctrl/cluster/max-ttl", "raiseMaxTtl", "Raise the longest ttl of a key")
            .about(
                "A lower value than the present one is rejected with 400. A restore may ask for the value.",
            )
            .body::<MaxTtl>()
            .answers::<DrainResult>(UPDATED)
            .serve(Users::Admins, raise_max_ttl),
        Operation::post(
            "/ctrl/cluster/checksum",
            "acceptChecksum",
            "Choose the correct state when no majority agrees",
        )
        .about("Replicas with a different checksum stop permanently.")
        .body::<Checksum>()
        .answers::<DrainResult>(UPDATED)
        .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: there is no such choice to make.")
        .serve(Users::Admins, accept_checksum),
        Operation::post("/ctrl/cluster/resume", "resumeCluster", "Resume a superseded cluster")
            .about("First stop the cluster that goes on in its place, or a key can run in both.")
            .answers::<DrainResult>(UPDATED)
            .refuses(
                409,
                "`ChangeUnsafe`: this controller has heard from that cluster in the last ten seconds.",
            )
            .serve(Users::Admins, resume),
    ]
}

/// Describes the cluster. `from=leader` forwards the request, since only the leader knows members' lag.
async fn cluster(
    State(app): State<App>,
    query: QueryArgs,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    match query.text("from")? {
        None => {}
        Some("leader") => {
            let no_answer = || Failure::new(ApiErrorKind::NoLeader, "no leader is responding");
            let leader = app.leader_id().ok_or_else(no_answer)?;
            if leader != app.store.id() && !was_forwarded(&headers) {
                let response = forward(&app, leader, &uri, &headers, LEADER_TIMEOUT).await;
                return response.ok().flatten().ok_or_else(no_answer);
            }
        }
        Some(_) => return Err(Failure::invalid("from", "must be leader, or omitted")),
    }
    Ok(Json(own_view(&app, query.consistency()?).await?).into_response())
}

pub async fn own_view(app: &App, consistency: Consistency) -> Result<ClusterInfo, Failure> {
    let point = app.read(consistency).await?;
    let status = app.store.status();
    let cluster = point.view.cluster()?;
    let progress = point.view.progress()?;
    let (index, value) = progress.published.last().copied().unwrap_or_default();
    let term = if consistency == Consistency::Linearizable { point.term } else { status.term };
    let round_trip = |member: &MemberStatus| {
        Some(RoundTrip { member: member.id, ms: member.round_trip?.as_micros() as f64 / 1_000.0 })
    };
    let has_domain = app.names.borrow().has_domain();
    Ok(ClusterInfo {
        cluster_id: cluster.as_ref().map(|cluster| cluster.cluster_id.clone()),
        leader: status.leader.as_ref().map(|leader| leader.id),
        term,
        cluster_time: point.now_ms,
        members: status.members.iter().map(|m| member(m.clone(), &status)).collect(),
        checksum: Checksum::new(index, value),
        checksum_agreement: agreement(status.checksums),
        lease: cluster.as_ref().map(|cluster| cluster.lease),
        format_level: point.view.format_level()?,
        max_ttl_ms: cluster.map(|cluster| cluster.ceiling_ms()),
        restored_from: point.view.restored()?.map(|restored| restored.fork()),
        answered_by: Some(status.id),
        round_trips: status.members.iter().filter_map(round_trip).collect(),
        no_leader: status
            .no_leader
            .map(|why| NoLeaderReason { cause: why.cause.to_owned(), detail: why.detail }),
        superseded_by: point.view.successors()?.superseded_by,
        other_clusters: app.store.other_clusters().into_iter().map(other_cluster).collect(),
        // Ignore read errors, so that the members are still listed. The health check reports damaged records.
        key_store_only: !has_domain && has_platform(&point.view, point.now_ms).is_ok_and(|has| !has),
        disk_warning: app.store.disk_warning(),
    })
}

fn other_cluster(OtherCluster { cluster_id, address, is_successor }: OtherCluster) -> OtherClusterInfo {
    OtherClusterInfo { cluster_id, address, is_successor }
}

async fn leaders(State(app): State<App>) -> Result<Json<LeaderChanges>, Failure> {
    Ok(Json(LeaderChanges { pauses: write_pauses(&app)?, ..app.leaders.shown() }))
}

pub fn write_pauses(app: &App) -> Result<Vec<WritePause>, Failure> {
    Ok(app.writes.pauses(&app.store.local().view.successors()?.outages))
}

fn agreement(of: ChecksumStatus) -> ChecksumAgreement {
    let values = of.values.into_iter();
    ChecksumAgreement {
        state: of.state.name().to_owned(),
        index: of.index,
        values: values.map(|(member, value)| MemberChecksum { member, value: show_value(value) }).collect(),
        differing: of.differing,
    }
}

/// Accepts the checksum that the operator chose when no majority of replicas agrees.
async fn accept_checksum(State(app): State<App>, write: Write) -> Result<Json<DrainResult>, Failure> {
    let checksum: Checksum = write.json()?;
    let value = checksum.number()?;
    let updated = app.store.accept_checksum(checksum.index, value, ORDER_DEADLINE).await;
    let updated = updated.map_err(|error| explained(&app, error))?;
    Ok(Json(DrainResult { updated, remaining: None }))
}

async fn raise_format_level(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    let FormatLevel { level } = write.json()?;
    if !query.flag("force")? {
        let view = app.store.local().view;
        scan(move || cut_offs::check(&view, level)).await?;
    }
    let updated = app.store.raise_format_level(level, ORDER_DEADLINE).await;
    let updated = updated.map_err(|error| explained(&app, error))?;
    Ok(Json(DrainResult { updated, remaining: None }))
}

async fn resume(State(app): State<App>, write: Write) -> Updated {
    write.no_body()?;
    let by = app.store.local().view.successors()?.superseded_by;
    if let Some(other) = app.store.other_clusters().iter().find(|it| Some(&it.cluster_id) == by.as_ref()) {
        let OtherCluster { cluster_id, address, .. } = other;
        let message = format!(
            "cluster {cluster_id} still runs at {address}. Stop its controllers and backends, and try again after ten seconds"
        );
        return Err(Failure::new(ApiErrorKind::ChangeUnsafe, message));
    }
    update(&app, Command::Successor(SuccessorCommand::Resume), write).await
}

async fn raise_max_ttl(State(app): State<App>, write: Write) -> Updated {
    let MaxTtl { max_ttl_ms } = write.json()?;
    update(&app, Command::RaiseMaxTtl { max_ttl_ms }, write).await
}

/// Transfers leadership from this member, which must be the leader.
async fn transfer_leader(State(app): State<App>, write: Write) -> Result<Json<DrainResult>, Failure> {
    let TransferLeader { to } = write.optional_json()?;
    let began = Instant::now();
    // Confirm the leadership first, since without a majority no successor can be elected.
    app.store.linearizable(CONFIRM_DEADLINE).await.map_err(|error| explained(&app, error))?;
    let left = ORDER_DEADLINE.saturating_sub(began.elapsed());
    let status = app.store.status();
    if !status.is_leader {
        return Err(not_the_leader(&status));
    }
    let updated = match to {
        Some(to) if to == status.id => false,
        Some(to) if !status.members.iter().any(|member| member.id == to && member.voter) => {
            return Err(Failure::invalid(
                "to",
                format!("is {to}, which is not a voter; see the members in GET /ctrl/cluster"),
            ));
        }
        _ => app.store.transfer_leadership(to, left).await,
    };
    Ok(Json(DrainResult { updated, remaining: None }))
}

/// Returns the error for a leadership transfer sent to a follower. The request is not forwarded, because it
/// must not depose a member other than the one that was asked.
fn not_the_leader(status: &ReplicaStatus) -> Failure {
    let this = format!("member {} is not the leader, so it has nothing to hand over", status.id);
    match &status.leader {
        Some(LeaderInfo { url: Some(url), .. }) => {
            Failure::bad_request(format!("{this}; ask the leader, {url}"))
        }
        Some(LeaderInfo { id, url: None }) => {
            Failure::bad_request(format!("{this}; ask the leader, member {id}"))
        }
        // The request is valid, and may succeed once there is a leader.
        None => Failure::new(ApiErrorKind::NoLeader, format!("{this}; no leader is known now")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_raft_store::DiskIdentity;

    fn replica(leader: Option<u64>) -> ReplicaStatus {
        ReplicaStatus {
            id: 1,
            term: 3,
            leader: leader.map(|id| LeaderInfo { id, url: None }),
            is_leader: leader == Some(1),
            last_log: 100,
            applied: 99,
            snapshot: 0,
            members: Vec::new(),
            checksums: ChecksumStatus::default(),
            format_level: holdfast_tables::codec::FORMAT_LEVEL_MAX,
            no_leader: None,
        }
    }

    fn other(voter: bool, last_log: Option<u64>) -> MemberStatus {
        MemberStatus {
            id: 2,
            peer_addr: "a:1".into(),
            identity: DiskIdentity::default(),
            problem: None,
            url: None,
            version: None,
            format_level_max: None,
            voter,
            answers: None,
            round_trip: None,
            last_log,
        }
    }

    #[test]
    fn a_follower_names_the_leader() {
        let mut status = replica(Some(2));
        let failure = not_the_leader(&status);
        assert_eq!(failure.kind, ApiErrorKind::InvalidRequest);
        assert!(
            failure.message.contains("member 1 is not the leader") && failure.message.ends_with("member 2")
        );
        status.leader = Some(LeaderInfo { id: 2, url: Some("http://two:1".into()) });
        assert!(not_the_leader(&status).message.ends_with("http://two:1"));
        assert_eq!(not_the_leader(&replica(None)).kind, ApiErrorKind::NoLeader);
    }

    #[test]
    fn a_role_or_lag_that_this_replica_cannot_know_is_left_out() {
        let seen = member(other(true, Some(90)), &replica(Some(1)));
        assert_eq!((seen.role.as_str(), seen.lag, seen.applied), ("follower", Some(10), None));
        assert_eq!(member(other(true, None), &replica(Some(2))).role, "leader");
        assert_eq!(member(other(true, None), &replica(None)).role, "unknown");
        assert_eq!(member(other(false, None), &replica(Some(1))).role, "learner");
        let itself = MemberStatus { id: 1, ..other(true, None) };
        let itself = member(itself, &replica(Some(2)));
        assert_eq!((itself.applied, itself.last_log, itself.lag), (Some(99), Some(100), None));
    }
}
