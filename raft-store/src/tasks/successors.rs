//! Gathers the facts by which the state machine decides whether a restore has superseded this cluster
//! ([`holdfast_core::records::SuccessorsRecord`]), and keeps this cluster's own origin current for others.

use crate::replica::Replica;
use crate::system::boot_clock::wall_ms;
use holdfast_core::codec::FORMAT_LEVEL_SUCCESSORS;
use holdfast_core::command::{Command, Proposal, SuccessorCommand};
use holdfast_core::kv::{ReadState, StateError};
use holdfast_core::records::{Outage, TermStart};
use holdfast_core::view::View;
use holdfast_types::time::ClusterTime;
use std::sync::Arc;
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Deadline of each proposal; what is still due is proposed again.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);

/// Runs until the replica stops.
pub async fn run(replica: Arc<Replica>) {
    let watch = async {
        let mut examined_term = None;
        loop {
            if let Err(error) = poll(&replica, &mut examined_term).await {
                replica.life.fail(error.to_string());
                return;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    };
    replica.life.cancel.run_until_cancelled(watch).await;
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
    endpoint.other_clusters.set_own(own);
    let may_propose = replica.leads(&metrics) && replica.disk.may_lead();
    if !may_propose || endpoint.membership.format_level() < FORMAT_LEVEL_SUCCESSORS {
        return Ok(());
    }
    // A verdict is final, so the outage must be recorded first.
    if *examined_term != Some(term) {
        let Some((at_ms, leaderless_ms)) = replica.stamper.term_start(term) else { return Ok(()) };
        if let Some(outage) = outage_before(replica, &view, term, at_ms, leaderless_ms)?
            && !propose(replica, SuccessorCommand::NoteOutage(outage)).await
        {
            return Ok(());
        }
        *examined_term = Some(term);
    }
    // Without TLS, whoever gets a voter's address could stop the cluster.
    if endpoint.tls.is_none() {
        return Ok(());
    }
    for (member, successor) in endpoint.other_clusters.successors() {
        let is_voter = metrics.membership_config.membership().voter_ids().any(|id| id == member);
        if is_voter && !view.successors()?.judged.contains(&successor.cluster_id) {
            // One at a time, since the ages of the others would be stale after the wait.
            propose(replica, SuccessorCommand::Judge { successor, wall_ms: wall_ms() }).await;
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
async fn propose(replica: &Replica, command: SuccessorCommand) -> bool {
    let bytes = replica.encode(&Proposal { command: Command::Successor(command), idempotency: None });
    replica.write_entry(bytes, None, PROPOSE_DEADLINE).await.is_ok()
}
