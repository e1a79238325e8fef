//! Gathers the facts by which the state machine decides whether this cluster or its restore goes on
//! ([`holdfast_tables::SuccessorsRecord`]), and passes the decision between the two.

use crate::forwarding::{LeaderSearch, propose_at};
use crate::in_flight::InFlight;
use crate::raft::lanes::Lane;
use crate::replica::Replica;
use crate::system::boot_clock::wall_ms;
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::FORMAT_LEVEL_YIELDS;
use holdfast_tables::{Outage, ReadState, StateError, TermStart, View};
use holdfast_types::time::ClusterTime;
use std::sync::Arc;
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Deadline of each proposal; what is still due is proposed again.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);

/// Runs until the replica stops.
pub async fn run(replica: Arc<Replica>, in_flight: Arc<InFlight>) {
    let watch = async {
        let mut examined_term = None;
        loop {
            let yielded = yield_if_told(&replica, &in_flight).await;
            if let Err(error) = yielded.and(poll(&replica, &mut examined_term).await) {
                replica.life.fail(error.to_string());
                return;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    };
    replica.life.cancel.run_until_cancelled(watch).await;
}

/// Stops this restored cluster if the old one has said so. The member that is told need not be the leader.
async fn yield_if_told(replica: &Replica, in_flight: &InFlight) -> Result<(), StateError> {
    let Some(cluster_id) = replica.endpoint.other_clusters.take_order_to_yield() else { return Ok(()) };
    let view = View(replica.storage.state.clone());
    if view.successors()?.superseded_by.is_some() || view.format_level()? < FORMAT_LEVEL_YIELDS {
        return Ok(());
    }
    let command = Command::Successor(SuccessorCommand::YieldTo { cluster_id });
    let lane = Lane::of(&command);
    let bytes = replica.encode(&Proposal { command, idempotency: None });
    let leader = LeaderSearch::new(replica, PROPOSE_DEADLINE).known();
    if let Some((leader, admitted)) = leader.zip(in_flight.enter(lane, bytes.len())) {
        // After a failure, the old cluster's next dial repeats the order.
        let _ = propose_at(replica, leader, &bytes, &admitted, PROPOSE_DEADLINE).await;
    }
    Ok(())
}

/// `examined_term` is the last term that this replica has led, once any outage before it is recorded.
async fn poll(replica: &Replica, examined_term: &mut Option<u64>) -> Result<(), StateError> {
    let view = View(replica.storage.state.clone());
    let endpoint = &replica.endpoint;
    let metrics = replica.metrics();
    let term = metrics.current_term;
    let live_ms = replica.stamper.now_ms(term);
    let now_ms = live_ms.unwrap_or(0).max(replica.applied.borrow().cluster_time_ms);
    let own = view.restored()?.and_then(|it| it.origin(&replica.naming.cluster_id, now_ms));
    endpoint.other_clusters.set_own(own.map(|origin| origin.aged_by(wall_ms())));
    endpoint.other_clusters.set_outlasted(view.successors()?.outlasted());
    if !replica.leads(&metrics) || !replica.disk.may_lead() {
        return Ok(());
    }
    if replica.awaits_raise().is_some() {
        // An older release wrote no ticks while idle, so its last entry dates no outage.
        *examined_term = Some(term);
        return Ok(());
    }
    // A verdict is final, so the outage must be recorded first.
    if *examined_term != Some(term) {
        let Some((at_ms, leaderless_ms)) = replica.stamper.term_start(term) else { return Ok(()) };
        if let Some(outage) = outage_before(replica, &view, term, at_ms, leaderless_ms)?
            && !propose(replica, Command::Successor(SuccessorCommand::NoteOutage(outage))).await
        {
            return Ok(());
        }
        *examined_term = Some(term);
    }
    let Some((quorum_age_ms, outage)) = replica.stamper.last_quorum(term) else { return Ok(()) };
    // An outage may be under way, which is recorded only at its end.
    if quorum_age_ms > replica.config.election_timeout_ms.saturating_mul(2) {
        return Ok(());
    }
    if let Some(outage) = outage
        && view.successors()?.lacks(&outage)
    {
        // Only a commit in this term proves that no other leader has served meanwhile.
        if propose(replica, Command::Tick).await && replica.metrics().current_term == term {
            propose(replica, Command::Successor(SuccessorCommand::NoteOutage(outage))).await;
        }
        return Ok(());
    }
    for successor in endpoint.other_clusters.successors() {
        if !view.successors()?.judged.contains(&successor.cluster_id) {
            // One at a time, since the ages of the others would be stale after the wait.
            let judge = SuccessorCommand::Judge { successor, wall_ms: wall_ms() };
            propose(replica, Command::Successor(judge)).await;
            break;
        }
    }
    Ok(())
}

fn outage_before<R: ReadState>(
    replica: &Replica,
    view: &View<R>,
    term: u64,
    at_ms: u64,
    leaderless_ms: Option<u64>,
) -> Result<Option<Outage>, StateError> {
    let previous = view.wall_clock()?.time_at(ClusterTime::from_ms(at_ms));
    Ok(previous.zip(replica.stamper.now_ms(term)).and_then(|(previous, now_ms)| {
        let wall_ms = wall_ms().saturating_sub(now_ms.saturating_sub(at_ms));
        let start = TermStart { at_ms, wall_ms, previous_wall_ms: previous.wall_ms(), leaderless_ms };
        start.outage(replica.config.election_timeout_ms)
    }))
}

/// Returns whether the command is known to be applied.
async fn propose(replica: &Replica, command: Command) -> bool {
    let bytes = replica.encode(&Proposal { command, idempotency: None });
    replica.write_entry(bytes, None, PROPOSE_DEADLINE).await.is_ok()
}
