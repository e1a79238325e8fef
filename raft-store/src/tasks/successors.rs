//! Records outages, and sightings of a cluster restored from this one's backup. Only one of the two may keep
//! serving: the restored one wins if this one was in an outage at the time of the restore. The state machine
//! decides ([`holdfast_tables::SuccessorsRecord`]), and this task relays the result between the two.

use crate::forwarding::propose_at;
use crate::in_flight::InFlight;
use crate::raft::lanes::Lane;
use crate::replica::Replica;
use crate::system::boot_clock::wall_ms;
use holdfast_state::cluster::SuccessorCommand;
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::FORMAT_LEVEL_YIELDS;
use holdfast_tables::{Outage, ReadState, StateError, SuccessorsRecord, TermStart, View};
use holdfast_types::time::ClusterTime;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(200);
/// The timeout of each proposal. A command that is still due is proposed again at the next poll.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);

/// A longer pause between applied entries may mean a lost quorum: even an idle leader writes every second.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// How long this cluster must have been serving before it tells a cluster restored from its backup to stop.
const ORDER_YIELD_AFTER: Duration = Duration::from_secs(4);
/// How long this cluster must have been serving before a follower reports a cluster restored from its backup.
/// The leader must first record any outage, because outages decide which of the two keeps serving.
const FOLLOWER_JUDGES_AFTER: Duration = Duration::from_secs(10);

/// Measures how long the cluster has been serving, that is, committing entries steadily under one leader.
struct Serving {
    leadership: Option<(u64, u64)>,
    applied: u64,
    applied_at: Instant,
    since: Instant,
}

impl Serving {
    fn new(now: Instant) -> Self {
        Self { leadership: None, applied: 0, applied_at: now, since: now }
    }

    /// Records the current (term, leader) and applied index. Returns how long the cluster has been serving.
    fn observe(&mut self, leadership: Option<(u64, u64)>, applied: u64, now: Instant) -> Duration {
        if leadership.is_none() || leadership != self.leadership || now - self.applied_at > PAUSE_MAX {
            (self.leadership, self.since) = (leadership, now);
        }
        if applied != self.applied {
            (self.applied, self.applied_at) = (applied, now);
        }
        now - self.since
    }
}

pub async fn run(replica: Arc<Replica>, in_flight: Arc<InFlight>) {
    let watch = async {
        let mut examined_term = None;
        let mut serving = Serving::new(Instant::now());
        loop {
            let met = meet(&replica, &in_flight, &mut serving).await;
            if let Err(error) = met.and(poll(&replica, &mut examined_term).await) {
                replica.life.fail(error.to_string());
                return;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    };
    replica.life.cancel.run_until_cancelled(watch).await;
}

/// On a follower, proposes the command that decides whether a cluster restored from this one's backup
/// replaces this one. On any member of a restored cluster, proposes to stop serving if the original cluster
/// demands it. Followers take part because the leader may not reach the other cluster.
async fn meet(replica: &Replica, in_flight: &InFlight, serving: &mut Serving) -> Result<(), StateError> {
    let (view, others) = (View(replica.storage.state.clone()), &replica.endpoint.other_clusters);
    let record = view.successors()?;
    let leader = replica.leader.borrow().as_ref().map(|leader| leader.id);
    let leadership = leader.map(|id| (replica.metrics().current_term, id));
    let served = serving.observe(leadership, replica.applied.borrow().index, Instant::now());
    // Tell clusters restored from this one's backup to stop only while this cluster is serving. Otherwise a
    // leftover member of a dead cluster could stop the cluster that replaced it.
    others.set_outlasted(if served >= ORDER_YIELD_AFTER { record.outlasted() } else { &[] });

    let may_yield = record.superseded_by.is_none() && view.format_level()? >= FORMAT_LEVEL_YIELDS;
    let order = others.take_order_to_yield().filter(|_| may_yield);
    let may_judge = served >= FOLLOWER_JUDGES_AFTER && leader != Some(replica.id());
    let command = order
        .map(|cluster_id| SuccessorCommand::YieldTo { cluster_id })
        .or_else(|| due_judgement(replica, &record).filter(|_| may_judge));
    let Some((leader, command)) = leader.zip(command.map(Command::Successor)) else { return Ok(()) };
    let proposal = Proposal { command, idempotency: None };
    let bytes = replica.encode(&proposal);
    if let Some(admitted) = in_flight.enter(Lane::of(&proposal.command), bytes.len()) {
        // Ignore a failure: the next connection between the original and the restored cluster causes a retry.
        let _ = propose_at(replica, leader, &proposal.command, &bytes, &admitted, PROPOSE_DEADLINE).await;
    }
    Ok(())
}

/// Returns the command that decides whether a newly seen cluster, restored from this one's backup, replaces
/// this one. Handles one cluster per call: the command includes the time since the restore, which would go
/// stale while another command commits.
fn due_judgement(replica: &Replica, record: &SuccessorsRecord) -> Option<SuccessorCommand> {
    let mut successors = replica.endpoint.other_clusters.successors().into_iter();
    let successor = successors.find(|it| !record.judged.contains(&it.cluster_id))?;
    Some(SuccessorCommand::Judge { successor, wall_ms: wall_ms() })
}

/// On the leader, records outages, and proposes to decide whether a cluster restored from this one's backup
/// replaces this one. `examined_term` is the last term that was checked for a preceding outage.
async fn poll(replica: &Replica, examined_term: &mut Option<u64>) -> Result<(), StateError> {
    let view = View(replica.storage.state.clone());
    let endpoint = &replica.endpoint;
    let metrics = replica.metrics();
    let term = metrics.current_term;
    let now_ms = replica.now_ms(term);
    let own = view.restored()?.and_then(|it| it.origin(&replica.naming.cluster_id, now_ms));
    endpoint.other_clusters.set_own(own.map(|origin| origin.aged_by(wall_ms())));
    if !replica.leads(&metrics) || !replica.disk.may_lead() {
        return Ok(());
    }
    if replica.old_level_error().is_some() {
        // The log is from an old release whose idle leader wrote nothing, so do not take a gap for an outage.
        *examined_term = Some(term);
        return Ok(());
    }
    // Record any outage before this term first. Recorded outages decide, once and for all, whether a cluster
    // restored from a backup replaces this one.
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
    // Stop here without a recent quorum. An outage is recorded only when it ends, so a restored cluster would
    // be judged without the current one.
    if quorum_age_ms > replica.config.election_timeout_ms.saturating_mul(2) {
        return Ok(());
    }
    if let Some(outage) = outage
        && view.successors()?.lacks(&outage)
    {
        // This leader has regained its quorum after an outage. Commit an empty entry in the same term before
        // recording the outage, to prove that no other leader served during it.
        if propose(replica, Command::Tick).await && replica.metrics().current_term == term {
            propose(replica, Command::Successor(SuccessorCommand::NoteOutage(outage))).await;
        }
        return Ok(());
    }
    if let Some(judge) = due_judgement(replica, &view.successors()?) {
        propose(replica, Command::Successor(judge)).await;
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

async fn propose(replica: &Replica, command: Command) -> bool {
    replica.write_entry(command, None, PROPOSE_DEADLINE).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_serves_only_while_entries_are_committed_under_one_leader() {
        let start = Instant::now();
        let mut serving = Serving::new(start);
        let mut at = |s, leadership, applied| {
            serving.observe(leadership, applied, start + Duration::from_secs(s)).as_secs()
        };
        let (first, second) = (Some((1, 1)), Some((2, 3)));
        assert_eq!([at(1, None, 5), at(2, first, 6), at(4, first, 7), at(6, first, 8)], [0, 0, 2, 4]);
        assert_eq!([at(9, first, 8), at(10, first, 8), at(11, first, 9), at(12, first, 10)], [7, 0, 0, 1]);
        assert_eq!([at(13, second, 11), at(14, second, 12), at(15, None, 12)], [0, 1, 0]);
    }
}
