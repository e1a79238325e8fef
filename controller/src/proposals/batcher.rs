//! Batches many drone sessions' renewals, reports and acknowledgements into one entry per [`Lane`].

use super::collector::{self, Collector, Tasks};
use super::{Proposer, retry_until_known};
use holdfast_raft_store::{Lane, ProposeError};
use holdfast_state::drones::FromDrone;
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use prometheus_client::metrics::gauge::Gauge;
use std::time::Duration;
use tokio::sync::oneshot;

/// Timeout of a batch's entry. It is long, because retrying a merely slow entry adds load.
const DEADLINE: Duration = Duration::from_secs(10);
/// How long a non-urgent command waits to be batched. Without this delay, a drone's messages about one
/// connect would take three more log entries, whose disk syncs would delay the next connect.
const LINGER: Duration = Duration::from_millis(2);

type ProposeResult = Result<Outcome, ProposeError>;
type PendingCommand = (FromDrone, oneshot::Sender<ProposeResult>);

#[derive(Clone, Copy, PartialEq)]
pub enum Urgency {
    /// A caller is waiting for the command's effect, so do not delay it.
    Now,
    MayLinger,
}

pub struct Batcher {
    /// One collector each for renewals, backend lists and reports.
    lanes: [Collector<PendingCommand>; 3],
    /// Number of commands whose outcome is pending.
    queued: Gauge,
}

impl Batcher {
    /// Starts the batching tasks. Entries in flight are not limited, since each session proposes few at once.
    pub fn start(proposer: &Proposer, tasks: Tasks<'_>) -> Self {
        let lanes = [(); 3].map(|()| proposer.clone()).map(|proposer| {
            collector::start(tasks, usize::MAX, move |pending| propose_entry(proposer.clone(), pending))
        });
        Self { lanes, queued: proposer.metrics.queued_commands.clone() }
    }

    pub async fn propose_once(&self, command: FromDrone, urgency: Urgency) -> ProposeResult {
        let stopping = || ProposeError::Stopped("this controller is stopping".to_owned());
        let (lane, items) = (&self.lanes[Lane::of_drone(&command) as usize], command.items());
        let (answer, answered) = oneshot::channel();
        let wait = if urgency == Urgency::Now { Duration::ZERO } else { LINGER };
        lane.send(((command, answer), items, wait)).await.map_err(|_| stopping())?;
        self.queued.inc();
        answered.await.map_err(|_| stopping())?
    }

    /// Proposes an idempotent command, retrying until its outcome is known.
    pub async fn propose(&self, command: impl Fn() -> FromDrone, urgency: Urgency) -> ProposeResult {
        retry_until_known(|| self.propose_once(command(), urgency)).await
    }
}

/// Awaits `answer` for at most `time`, and then fails with `OutcomeUnknown`.
pub async fn within(time: Duration, answer: impl Future<Output = ProposeResult>) -> ProposeResult {
    let late = |_| Err(ProposeError::OutcomeUnknown("there was no response in time".to_owned()));
    tokio::time::timeout(time, answer).await.unwrap_or_else(late)
}

async fn propose_entry(proposer: Proposer, pending: Vec<PendingCommand>) {
    let (commands, awaited): (_, Vec<_>) = pending.into_iter().unzip();
    let proposed = proposer.propose(Command::Batch(commands), None, DEADLINE).await;
    proposer.metrics.queued_commands.dec_by(awaited.len() as i64);
    answer(awaited, proposed.map(|answer| answer.outcome));
}

fn answer(awaited: Vec<oneshot::Sender<ProposeResult>>, outcome: ProposeResult) {
    let answers = match outcome {
        Ok(Outcome::Batch(all)) if all.len() == awaited.len() => all.into_iter().map(Ok).collect(),
        other => vec![other; awaited.len()],
    };
    for (to, answer) in awaited.into_iter().zip(answers) {
        let _ = to.send(answer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use holdfast_state::drones::Renew;
    use holdfast_types::DroneId;

    #[test]
    fn each_command_gets_its_own_outcome_and_all_get_a_failure() {
        let answers = |outcome| {
            let [(one, first), (two, second)] = [(); 2].map(|()| oneshot::channel());
            answer(vec![one, two], outcome);
            [first, second].map(|mut answered| answered.try_recv().unwrap())
        };
        let outcomes = [Outcome::Renewed(Vec::new()), Outcome::Done];
        assert_eq!(answers(Ok(Outcome::Batch(outcomes.to_vec()))), outcomes.map(Ok));
        assert_eq!(
            answers(Err(ProposeError::NoLeader)),
            [ProposeError::NoLeader, ProposeError::NoLeader].map(Err)
        );
    }

    /// The test takes the place of the tasks that make the entries.
    #[tokio::test]
    async fn reports_share_no_entry_with_renewals() {
        let [(renewals, renewed), (lists, listed), (reports, reported)] =
            [(); 3].map(|()| tokio::sync::mpsc::channel(8));
        let batcher = Batcher { lanes: [renewals, lists, reports], queued: Gauge::default() };
        let ack = |drone_id| FromDrone::AckActions { drone_id, session: "s".into(), action_ids: Vec::new() };
        let renew = FromDrone::Renew(Renew { drone_id: DroneId(3), keys: Vec::new() });
        let mut all = [ack(DroneId(1)), ack(DroneId(2)), renew]
            .map(|command| Box::pin(batcher.propose_once(command, Urgency::Now)));
        assert!(all.iter_mut().all(|proposal| proposal.now_or_never().is_none()));
        assert_eq!((renewed.len(), listed.len(), reported.len(), batcher.queued.get()), (1, 0, 2, 3));
    }
}
