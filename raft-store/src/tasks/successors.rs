//! Records outages and restores, from which the state machine decides whether this cluster or its restored
//! copy keeps serving ([`holdfast_tables::SuccessorsRecord`]). Also relays the verdict between the two.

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

/// A longer gap between log entries may mean a lost quorum, since even an idle leader writes every second.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// A member tells a restored copy of its cluster to stop only if its own cluster has served for this long.
const ORDER_YIELD_AFTER: Duration = Duration::from_secs(4);
/// How long a follower waits before it reports a restored copy, so that the leader records any outage first.
const FOLLOWER_JUDGES_AFTER: Duration = Duration::from_secs(10);

/// Measures how long entries have been committed under one leader, as proof that the cluster is serving.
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

/// Proposes whether this cluster or a copy restored from its backup keeps serving. In a copy, proposes to
/// stop if the original says so. Every member does this, since the leader may not reach the other cluster.
async fn meet(replica: &Replica, in_flight: &InFlight, serving: &mut Serving) -> Result<(), StateError> {
    let (view, others) = (View(replica.storage.state.clone()), &replica.endpoint.other_clusters);
    let record = view.successors()?;
    let leader = replica.leader.borrow().as_ref().map(|leader| leader.id);
    let leadership = leader.map(|id| (replica.metrics().current_term, id));
    let served = serving.observe(leadership, replica.applied.borrow().index, Instant::now());
    // Tell restored copies to stop only while this cluster is serving. Otherwise a leftover member of a dead
    // cluster could stop the copy that replaced it.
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
        // Ignore a failure: the command is proposed again when the other cluster next connects.
        let _ = propose_at(replica, leader, &proposal.command, &bytes, &admitted, PROPOSE_DEADLINE).await;
    }
    Ok(())
}

/// Returns the command that decides whether a newly found restored copy replaces this cluster. Handles one
/// copy per call: the command includes the copy's age, which would go stale while another command commits.
fn due_judgement(replica: &Replica, record: &SuccessorsRecord) -> Option<SuccessorCommand> {
    let mut successors = replica.endpoint.other_clusters.successors().into_iter();
    let successor = successors.find(|it| !record.judged.contains(&it.cluster_id))?;
    Some(SuccessorCommand::Judge { successor, wall_ms: wall_ms() })
}

/// On the leader, records outages, and decides whether a restored copy replaces this cluster. `examined_term`
/// is the last term that was checked for a preceding outage.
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
        // Skip the outage check: older releases wrote nothing when idle, so a gap in their log is normal.
        *examined_term = Some(term);
        return Ok(());
    }
    // Record any outage first, since the decision whether a restored copy replaces this cluster is final.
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
    // Decide nothing without a recent quorum: an ongoing outage is not recorded until it ends.
    if quorum_age_ms > replica.config.election_timeout_ms.saturating_mul(2) {
        return Ok(());
    }
    if let Some(outage) = outage
        && view.successors()?.lacks(&outage)
    {
        // Commit an entry before recording the outage, to prove that no other leader has served meanwhile.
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
