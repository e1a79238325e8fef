//! One entry for the commands of many drone sessions: renewals, reports, acknowledgements.
//!
//! An entry costs much the same whatever it holds: a place in the logs of three machines, a sync, a round of messages.
//! So while [`ENTRIES_MAX`] are in flight, the commands that arrive share the next one, for [`COLLECT_MAX`] at most. Each
//! [`Lane`] has its own entries, and sends about as many items at a time as its window at the leader holds.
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
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Entries in flight: one is being made durable while the other is written, sent or answered.
const ENTRIES_MAX: usize = 2;
/// Longest wait for one of those entries. So more are in flight where commits are slow.
const COLLECT_MAX: Duration = Duration::from_millis(50);
/// How long an entry may take under one leader. It is long, because repeating an entry that is only slow adds to the load.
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
    renewals: Queue,
    lists: Queue,
    reports: Queue,
    queued: Gauge,
}

/// The commands of one lane.
struct Queue {
    /// A permit for each item that may be in `items` or in flight. Other commands wait for theirs in the order of arrival.
    room: Arc<Semaphore>,
    items_max: usize,
    items: mpsc::UnboundedSender<Item>,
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
        let [renewals, lists, reports] = [32, 2, 4].map(|entries| {
            let (items, received) = mpsc::unbounded_channel();
            tasks.spawn(stopping.clone().run_until_cancelled_owned(run(proposer.clone(), received)));
            let items_max = entries * ITEMS_PER_ENTRY;
            Queue { room: Arc::new(Semaphore::new(items_max)), items_max, items }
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
            let items = u32::try_from(command.items().min(queue.items_max)).unwrap_or(u32::MAX);
            let room = queue.room.clone().acquire_many_owned(items).await.map_err(|_| stopping())?;
            queue.items.send(Item { command, urgent, answer: (answer, room) }).map_err(|_| stopping())?;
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
            let again_at = Instant::now() + RETRY_PAUSE;
            let answer = self.propose_once(command(), urgent, until).await;
            match &answer {
                Err(ProposeError::NoLeader | ProposeError::OutcomeUnknown(_) | ProposeError::Overloaded)
                    if until.is_none_or(|until| Instant::now() + RETRY_PAUSE < until) =>
                {
                    tokio::time::sleep_until(again_at).await;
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
    answer: Awaited,
}

/// Where the outcome of a command goes, and its room in the [`Queue`].
type Awaited = (oneshot::Sender<Answer>, OwnedSemaphorePermit);

/// Commands that wait for an entry, with the times at which they came.
#[derive(Default)]
struct Waiting {
    queue: VecDeque<(Instant, Item)>,
    urgent: usize,
    /// Of all commands.
    items: usize,
}

impl Waiting {
    fn push(&mut self, item: Item, now: Instant) {
        self.urgent += usize::from(item.urgent);
        self.items += item.command.items();
        self.queue.push_back((now, item));
    }

    /// When to propose the next entry beside those in flight; `None` if nothing waits.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        let (came, _) = self.queue.front()?;
        Some(match in_flight {
            _ if self.items >= ITEMS_PER_ENTRY => *came,
            ENTRIES_MAX.. => *came + COLLECT_MAX,
            _ if self.urgent == 0 => *came + LINGER,
            _ => *came,
        })
    }

    /// Takes the commands of one entry, in order.
    fn take(&mut self) -> (Vec<FromDrone>, Vec<Awaited>) {
        let (mut taken, mut items) = ((Vec::new(), Vec::new()), 0);
        while let Some((_, Item { command, urgent, answer })) =
            self.queue.pop_front_if(|(_, next)| items == 0 || items + next.command.items() <= ITEMS_PER_ENTRY)
        {
            self.urgent -= usize::from(urgent);
            self.items -= command.items();
            items += command.items();
            taken.extend([(command, answer)]);
        }
        taken
    }
}

/// Gives each command its outcome. A session that has ended does not need it.
fn answer(answers: Vec<Awaited>, outcome: Answer) {
    match outcome {
        Ok(Outcome::Batch(outcomes)) if outcomes.len() == answers.len() => {
            for ((answer, _), outcome) in answers.into_iter().zip(outcomes) {
                let _ = answer.send(Ok(outcome));
            }
        }
        other => {
            for (answer, _) in answers {
                let _ = answer.send(other.clone());
            }
        }
    }
}

/// Proposes one entry. A leader that fell silent would answer only at the deadline, so its successor ends the wait.
async fn propose(proposer: &Proposer, (commands, answers): (Vec<FromDrone>, Vec<Awaited>)) {
    let outcome = tokio::select! {
        biased;
        proposed = proposer.propose(Command::Batch(commands), None, DEADLINE) => proposed.map(|answer| answer.outcome),
        () = proposer.leader_replaced() => Err(ProposeError::OutcomeUnknown("the leader has changed".to_owned())),
    };
    answer(answers, outcome);
}

async fn run(proposer: Proposer, mut items: mpsc::UnboundedReceiver<Item>) {
    let (mut waiting, mut in_flight, mut received) =
        (Waiting::default(), FuturesUnordered::new(), Vec::new());
    loop {
        let due = waiting.due(in_flight.len());
        tokio::select! {
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            count = items.recv_many(&mut received, ITEMS_PER_ENTRY) => {
                if count == 0 {
                    return;
                }
                let now = Instant::now();
                received.drain(..).for_each(|item| waiting.push(item, now));
            }
        }
        while waiting.due(in_flight.len()).is_some_and(|due| due <= Instant::now()) {
            in_flight.push(propose(&proposer, waiting.take()));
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
        let room = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        (Item { command, urgent: true, answer: (answer, room) }, answered)
    }

    fn awaited(drone_id: i32, keys: usize) -> Item {
        item(drone_id, keys).0
    }

    fn waiting(items: impl IntoIterator<Item = Item>) -> Waiting {
        let mut waiting = Waiting::default();
        let now = Instant::now();
        items.into_iter().for_each(|item| waiting.push(item, now));
        waiting
    }

    fn drones(commands: &[FromDrone]) -> Vec<i32> {
        commands.iter().map(|c| if let FromDrone::Renew(renew) = c { renew.drone_id } else { 0 }).collect()
    }

    #[test]
    fn an_entry_takes_commands_in_order_up_to_its_bound() {
        let sizes = [1, ITEMS_PER_ENTRY / 2, ITEMS_PER_ENTRY / 2, 1];
        let mut queue = waiting((1..).zip(sizes).map(|(drone, keys)| awaited(drone, keys)));
        assert_eq!(drones(&queue.take().0), [1, 2]);
        assert_eq!(drones(&queue.take().0), [3, 4]);
        assert_eq!((queue.due(0), queue.items, queue.urgent), (None, 0, 0));
        // A larger command gets an entry for itself; if it is too large for any, the state machine refuses it alone.
        let mut queue = waiting([awaited(5, 2 * BATCH_ITEMS_MAX), awaited(6, 1)]);
        assert_eq!(drones(&queue.take().0), [5]);
        assert_eq!(drones(&queue.take().0), [6]);
    }

    #[test]
    fn a_command_lingers_until_an_urgent_one_or_enough_others_come() {
        let now = Instant::now();
        let lazy = |drone, keys| Item { urgent: false, ..awaited(drone, keys) };
        let mut queue = Waiting::default();
        queue.push(lazy(1, 1), now);
        queue.push(lazy(2, 1), now + LINGER / 2);
        assert_eq!(queue.due(0), Some(now + LINGER));
        queue.push(awaited(3, 1), now + LINGER / 2);
        assert_eq!(queue.due(0), Some(now));
        assert_eq!(drones(&queue.take().0), [1, 2, 3]);
        // The urgent one is gone, so the next one lingers again.
        queue.push(lazy(4, ITEMS_PER_ENTRY - 3), now);
        assert_eq!(queue.due(0), Some(now + LINGER));
        // A command counts for one itself.
        queue.push(lazy(5, 1), now);
        assert_eq!(queue.due(0), Some(now));
        assert_eq!(drones(&queue.take().0), [4, 5]);
        assert_eq!(queue.due(0), None);
    }

    #[test]
    fn each_command_gets_its_own_outcome_and_all_get_a_failure() {
        let ((one, mut first), (two, mut second)) = (item(1, 1), item(2, 1));
        let outcomes = vec![Outcome::Renewed(Vec::new()), Outcome::Done];
        answer(vec![one.answer, two.answer], Ok(Outcome::Batch(outcomes)));
        assert_eq!(first.try_recv().unwrap(), Ok(Outcome::Renewed(Vec::new())));
        assert_eq!(second.try_recv().unwrap(), Ok(Outcome::Done));
        let ((one, mut first), (two, mut second)) = (item(1, 1), item(2, 1));
        answer(vec![one.answer, two.answer], Err(ProposeError::NoLeader));
        assert_eq!(first.try_recv().unwrap(), Err(ProposeError::NoLeader));
        assert_eq!(second.try_recv().unwrap(), Err(ProposeError::NoLeader));
    }

    #[test]
    fn commands_do_not_pile_up_when_rounds_are_long() {
        let (mut queue, now) = (Waiting::default(), Instant::now());
        queue.push(awaited(1, 1), now);
        assert_eq!([ENTRIES_MAX, 1_000].map(|entries| queue.due(entries)), [Some(now + COLLECT_MAX); 2]);
        queue.push(awaited(2, ITEMS_PER_ENTRY), now);
        assert_eq!(queue.due(1_000), Some(now));
    }

    /// A mass end while no entry is answered. The test takes the place of the tasks that make the entries.
    #[tokio::test]
    async fn reports_without_room_hold_up_no_renewal_and_leave_when_given_up() {
        let [(renewals, mut renewed), (lists, _listed), (reports, mut reported)] = [(); 3].map(|()| {
            let (items, received) = mpsc::unbounded_channel();
            (Queue { room: Arc::new(Semaphore::new(2)), items_max: 2, items }, received)
        });
        let batcher = Batcher { renewals, lists, reports, queued: Gauge::default() };
        let ack = |drone_id| FromDrone::AckActions {
            drone_id,
            session: "s".into(),
            action_ids: vec!["a".into(); 5],
        };
        let propose = |command| Box::pin(batcher.propose_once(command, true, None));
        let mut all = vec![propose(ack(1)), propose(ack(2)), propose(ack(3)), propose(awaited(4, 1).command)];
        assert!(all.iter_mut().all(|proposal| proposal.now_or_never().is_none()));
        let in_flight = reported.try_recv().unwrap();
        assert!(reported.is_empty() && renewed.try_recv().is_ok());
        assert_eq!(batcher.queued.get(), 4);
        drop((all.remove(1), in_flight));
        assert!((&mut all[1]).now_or_never().is_none());
        assert_eq!(reported.try_recv().unwrap().command, ack(3));
        drop(all);
        assert_eq!(batcher.queued.get(), 0);
    }
}
