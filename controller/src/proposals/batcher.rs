//! One entry for the commands of many drone sessions: renewals, reports, acknowledgements.
//!
//! An entry costs much the same whatever it holds: a place in the logs of three machines, a sync, a round of messages.
//! So while [`ENTRIES_MAX`] are in flight, the commands that arrive share the next one, for [`COLLECT_MAX`] at most. Each
//! [`Lane`] has its own entries. The queues need no bound: a session has only a few commands in flight.
//!
//! A command that is not urgent (an acknowledgement, most reports) also lingers for a moment, to share an entry with
//! the commands that follow. Otherwise a lone connect would cause three more entries, and the next connect would wait
//! for their syncs.

use super::{Proposer, RETRY_PAUSE};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_core::command::{Command, FromDrone};
use holdfast_core::limits::BATCH_ITEMS_MAX;
use holdfast_core::outcome::Outcome;
use holdfast_raft_store::{Lane, ProposeError};
use prometheus_client::metrics::gauge::Gauge;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Entries in flight: one is being made durable while the other is written, sent or answered.
const ENTRIES_MAX: usize = 2;
/// Longest wait for one of those entries. So more are in flight where commits are slow.
const COLLECT_MAX: Duration = Duration::from_millis(50);
/// How long an entry may take. It is long, because repeating an entry that is only slow adds to the load.
const DEADLINE: Duration = Duration::from_secs(10);
/// Items of one entry, unless a single command has more. A larger entry would delay everything behind it on every
/// replica. A smaller one would take two rounds of Raft for the renewals of a drone with a thousand backends.
pub const ITEMS_PER_ENTRY: usize = 1024;
const _: () = assert!(ITEMS_PER_ENTRY <= BATCH_ITEMS_MAX);
/// How long a command lingers that is not urgent. A drone does not notice it; a reader at another controller may.
const LINGER: Duration = Duration::from_millis(2);

type Answer = Result<Outcome, ProposeError>;

/// Proposes the commands of drone sessions.
pub struct Batcher {
    renewals: mpsc::UnboundedSender<Item>,
    lists: mpsc::UnboundedSender<Item>,
    reports: mpsc::UnboundedSender<Item>,
    queued: Gauge,
}

/// Counts a command as queued until it is dropped.
struct Counted(Gauge);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Batcher {
    /// Starts the tasks that make the entries. They end when `stopping` is cancelled.
    pub fn start(proposer: Proposer, tasks: &TaskTracker, stopping: CancellationToken) -> Self {
        let [renewals, lists, reports] = [(); 3].map(|()| {
            let (items, received) = mpsc::unbounded_channel();
            tasks.spawn(stopping.clone().run_until_cancelled_owned(run(proposer.clone(), received)));
            items
        });
        Self { renewals, lists, reports, queued: proposer.metrics.queued_commands }
    }

    /// Proposes a command once. After `until` its outcome is not waited for and counts as unknown. `urgent`: someone
    /// waits for its effect, so it must not linger.
    pub async fn propose_once(&self, command: FromDrone, urgent: bool, until: Option<Instant>) -> Answer {
        let stopping = || ProposeError::Stopped("this controller is stopping".to_owned());
        let (answer, answered) = oneshot::channel();
        let queue = match Lane::of_drone(&command) {
            Lane::Renewals => &self.renewals,
            Lane::Lists => &self.lists,
            _ => &self.reports,
        };
        let outcome = async {
            self.queued.inc();
            let _counted = Counted(self.queued.clone());
            queue.send(Item { command, urgent, answer }).map_err(|_| stopping())?;
            answered.await.map_err(|_| stopping())?
        };
        match until {
            None => outcome.await,
            Some(until) => tokio::time::timeout_at(until, outcome).await.unwrap_or_else(|_| {
                Err(ProposeError::OutcomeUnknown("there was no answer in time".to_owned()))
            }),
        }
    }

    /// Proposes the command that `command` makes, again and again, until its outcome is known or until `until`. Only
    /// for commands that may be applied twice.
    pub async fn propose(
        &self,
        command: impl Fn() -> FromDrone,
        urgent: bool,
        until: Option<Instant>,
    ) -> Answer {
        loop {
            let answer = self.propose_once(command(), urgent, until).await;
            match &answer {
                Err(ProposeError::NoLeader | ProposeError::OutcomeUnknown(_) | ProposeError::Overloaded)
                    if until.is_none_or(|until| Instant::now() + RETRY_PAUSE < until) =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                _ => return answer,
            }
        }
    }
}

/// A command and the session that waits for its outcome.
struct Item {
    command: FromDrone,
    urgent: bool,
    answer: oneshot::Sender<Answer>,
}

/// The commands of one entry, in order.
#[derive(Default)]
struct Entry {
    commands: Vec<FromDrone>,
    awaited: Vec<oneshot::Sender<Answer>>,
    items: usize,
    is_urgent: bool,
    /// When its first command came.
    began: Option<Instant>,
}

impl Entry {
    /// Adds a command. If it does not fit, it begins the next entry, and the full one is returned.
    fn push(&mut self, item: Item, now: Instant) -> Option<Self> {
        let fits = self.items == 0 || self.items + item.command.items() <= ITEMS_PER_ENTRY;
        let full = (!fits).then(|| std::mem::take(self));
        self.items += item.command.items();
        self.is_urgent |= item.urgent;
        self.began.get_or_insert(now);
        self.commands.push(item.command);
        self.awaited.push(item.answer);
        full
    }

    /// When to propose it beside the entries in flight; `None` if it is empty.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        let wait = match in_flight {
            _ if self.items >= ITEMS_PER_ENTRY => Duration::ZERO,
            ENTRIES_MAX.. => COLLECT_MAX,
            _ if self.is_urgent => Duration::ZERO,
            _ => LINGER,
        };
        Some(self.began? + wait)
    }

    /// Gives each command its outcome. A session that has ended does not need it.
    fn answer(self, outcome: Answer) {
        let answers = match outcome {
            Ok(Outcome::Batch(all)) if all.len() == self.awaited.len() => all.into_iter().map(Ok).collect(),
            other => vec![other; self.awaited.len()],
        };
        for (to, answer) in self.awaited.into_iter().zip(answers) {
            let _ = to.send(answer);
        }
    }

    async fn propose(mut self, proposer: &Proposer) {
        let proposed =
            proposer.propose(Command::Batch(std::mem::take(&mut self.commands)), None, DEADLINE).await;
        self.answer(proposed.map(|answer| answer.outcome));
    }
}

async fn run(proposer: Proposer, mut items: mpsc::UnboundedReceiver<Item>) {
    let (mut entry, mut in_flight, mut received) = (Entry::default(), FuturesUnordered::new(), Vec::new());
    loop {
        let due = entry.due(in_flight.len());
        tokio::select! {
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            count = items.recv_many(&mut received, ITEMS_PER_ENTRY) => if count == 0 { return },
        }
        let now = Instant::now();
        for full in received.drain(..).filter_map(|item| entry.push(item, now)) {
            in_flight.push(full.propose(&proposer));
        }
        if entry.due(in_flight.len()).is_some_and(|due| due <= now) {
            in_flight.push(std::mem::take(&mut entry).propose(&proposer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use holdfast_core::command::{Renew, RenewKey};

    fn item(drone_id: i32, keys: usize) -> (Item, oneshot::Receiver<Answer>) {
        let (answer, answered) = oneshot::channel();
        let key = RenewKey { backend_id: "b".into(), token: None };
        let command = FromDrone::Renew(Renew { drone_id, keys: vec![key; keys] });
        (Item { command, urgent: true, answer }, answered)
    }

    fn awaited(drone_id: i32, keys: usize) -> Item {
        item(drone_id, keys).0
    }

    fn drones(commands: &[FromDrone]) -> Vec<i32> {
        commands.iter().map(|c| if let FromDrone::Renew(renew) = c { renew.drone_id } else { 0 }).collect()
    }

    #[test]
    fn an_entry_takes_commands_in_order_up_to_its_bound() {
        // A larger command gets an entry for itself; if it is too large for any, the state machine refuses it alone.
        let sizes = [1, ITEMS_PER_ENTRY / 2, ITEMS_PER_ENTRY / 2, 1, 2 * BATCH_ITEMS_MAX, 1];
        let (mut entry, now) = (Entry::default(), Instant::now());
        let full = (1..).zip(sizes).filter_map(|(drone, keys)| entry.push(awaited(drone, keys), now));
        let full: Vec<_> = full.map(|full| drones(&full.commands)).collect();
        assert_eq!(full, [vec![1, 2], vec![3, 4], vec![5]]);
        assert_eq!(drones(&entry.commands), [6]);
    }

    #[test]
    fn a_command_lingers_until_an_urgent_one_or_enough_others_come() {
        let now = Instant::now();
        let lazy = |drone, keys| Item { urgent: false, ..awaited(drone, keys) };
        let mut entry = Entry::default();
        assert_eq!(entry.due(0), None);
        entry.push(lazy(1, 1), now);
        entry.push(lazy(2, 1), now + LINGER / 2);
        assert_eq!(entry.due(0), Some(now + LINGER));
        entry.push(awaited(3, 1), now + LINGER / 2);
        assert_eq!(entry.due(0), Some(now));
        // It begins the next entry, which has no urgent command.
        entry.push(lazy(4, ITEMS_PER_ENTRY - 3), now);
        assert_eq!(entry.due(0), Some(now + LINGER));
        // A command counts for one itself.
        entry.push(lazy(5, 1), now);
        assert_eq!((entry.due(0), drones(&entry.commands)), (Some(now), vec![4, 5]));
    }

    #[test]
    fn each_command_gets_its_own_outcome_and_all_get_a_failure() {
        let answers = |outcome| {
            let (mut entry, (one, first), (two, second)) = (Entry::default(), item(1, 1), item(2, 1));
            entry.push(one, Instant::now());
            entry.push(two, Instant::now());
            entry.answer(outcome);
            [first, second].map(|mut answered| answered.try_recv().unwrap())
        };
        let outcomes = [Outcome::Renewed(Vec::new()), Outcome::Done];
        assert_eq!(answers(Ok(Outcome::Batch(outcomes.to_vec()))), outcomes.map(Ok));
        assert_eq!(
            answers(Err(ProposeError::NoLeader)),
            [ProposeError::NoLeader, ProposeError::NoLeader].map(Err)
        );
    }

    #[test]
    fn commands_do_not_pile_up_when_rounds_are_long() {
        let (mut entry, now) = (Entry::default(), Instant::now());
        entry.push(awaited(1, 1), now);
        assert_eq!([ENTRIES_MAX, 1_000].map(|entries| entry.due(entries)), [Some(now + COLLECT_MAX); 2]);
        assert!(entry.push(awaited(2, ITEMS_PER_ENTRY), now).is_some());
        assert_eq!(entry.due(1_000), Some(now));
    }

    /// The test takes the place of the tasks that make the entries.
    #[tokio::test]
    async fn reports_share_no_entry_with_renewals_and_count_until_given_up() {
        let [(renewals, renewed), (lists, listed), (reports, reported)] =
            [(); 3].map(|()| mpsc::unbounded_channel());
        let batcher = Batcher { renewals, lists, reports, queued: Gauge::default() };
        let ack = |drone_id| FromDrone::AckActions { drone_id, session: "s".into(), action_ids: Vec::new() };
        let propose = |command| Box::pin(batcher.propose_once(command, true, None));
        let mut all = vec![propose(ack(1)), propose(ack(2)), propose(awaited(3, 1).command)];
        assert!(all.iter_mut().all(|proposal| proposal.now_or_never().is_none()));
        assert_eq!((renewed.len(), listed.len(), reported.len(), batcher.queued.get()), (1, 0, 2, 3));
        drop(all);
        assert_eq!(batcher.queued.get(), 0);
    }
}
