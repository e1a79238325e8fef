//! Gathers the facts by which the state machine decides whether a restore has superseded this cluster
//! ([`holdfast_tables::SuccessorsRecord`]), and keeps this cluster's own origin current for others.

use crate::replica::Replica;
use crate::system::boot_clock::wall_ms;
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tables::{Outage, ReadState, StateError, TermStart, View};
use holdfast_types::time::ClusterTime;
use std::sync::Arc;
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Deadline of each proposal; what is still due is proposed again.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);

/// Whether a restore can stop this cluster. Without TLS, whoever gets a voter's address could do that.
pub fn can_be_superseded(replica: &Replica) -> bool {
    let endpoint = &replica.endpoint;
    endpoint.tls.is_some() && endpoint.membership.format_level() >= FORMAT_LEVEL_MIN
}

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
    if !replica.leads(&metrics) || !replica.disk.may_lead() {
        return Ok(());
    }
    if !can_be_superseded(replica) {
        // The leader before this term wrote no ticks while idle, so its last entry dates no outage.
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
    for (member, successor) in endpoint.other_clusters.successors() {
        let is_voter = metrics.membership_config.membership().voter_ids().any(|id| id == member);
        if is_voter && !view.successors()?.judged.contains(&successor.cluster_id) {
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
