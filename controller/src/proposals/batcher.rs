//! One entry for the commands of many drone sessions: renewals, reports, acknowledgements.
//!
//! An entry costs much the same whatever it holds: a place in the logs of three machines, a sync, a round of messages.
//! So usually [`ENTRIES_MAX`] are in flight at most, and the commands that arrive meanwhile share the next one.
//!
//! That bounds the commands for each round of Raft, and other proposals can make a round long. Renewals would then fall ever
//! further behind, until keys expire. So a command that is [`LATE`] goes into a further entry. If that is not enough,
//! acquisitions [wait](Batcher::keeps_up).
//!
//! A command that is not urgent (an acknowledgement, most reports) also lingers for a moment, to share an entry with
//! the commands that follow. Otherwise a lone connect would cause three more entries, and the next connect would wait
//! for their syncs.

use super::{DEADLINE, Proposer, RETRY_PAUSE};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use holdfast_core::command::{Command, FromDrone};
use holdfast_core::limits::BATCH_ITEMS_MAX;
use holdfast_core::outcome::Outcome;
use holdfast_raft_store::ProposeError;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Commands that wait for an entry. A session that finds the queue full waits for room.
const QUEUE_MAX: usize = 8192;
/// Entries in flight: one is being made durable while the other is written, sent or answered.
const ENTRIES_MAX: usize = 2;
/// A command that has waited so long does not wait for those entries.
const LATE: Duration = Duration::from_millis(50);
/// Entries in flight, with those of late commands. They hold six times the reports that follow from the acquisitions which
/// three controllers can have in flight.
const ENTRIES_WITH_LATE_MAX: usize = 32;
/// While a command has waited so long, the sessions ask for more than gets through.
const BEHIND: Duration = Duration::from_millis(250);
/// Items of one entry, unless a single command has more. A larger entry would delay everything behind it on every
/// replica. A smaller one would take two rounds of Raft for the renewals of a drone with a thousand backends.
pub const ITEMS_PER_ENTRY: usize = 1024;
const _: () = assert!(ITEMS_PER_ENTRY <= BATCH_ITEMS_MAX);
/// How long a command lingers that is not urgent. A drone does not notice it; a reader at another controller may.
const LINGER: Duration = Duration::from_millis(2);

type Answer = Result<Outcome, ProposeError>;

/// Proposes the commands of drone sessions.
pub struct Batcher {
    items: mpsc::Sender<Item>,
    is_behind: watch::Receiver<bool>,
}

impl Batcher {
    /// Starts the task that makes the entries. It ends when `stopping` is cancelled.
    pub fn start(proposer: Proposer, tasks: &TaskTracker, stopping: CancellationToken) -> Self {
        let (sender, items) = mpsc::channel(QUEUE_MAX);
        let (behind, is_behind) = watch::channel(false);
        tasks.spawn(run(proposer, items, behind, stopping));
        Self { items: sender, is_behind }
    }

    /// Waits until no command is [`BEHIND`], or this controller stops.
    pub async fn keeps_up(&self) {
        if *self.is_behind.borrow() {
            let _ = self.is_behind.clone().wait_for(|is_behind| !is_behind).await;
        }
    }

    /// Proposes a command once. After `until` its outcome is not waited for and counts as unknown. `urgent`: someone
    /// waits for its effect, so it must not linger.
    pub async fn propose_once(&self, command: FromDrone, urgent: bool, until: Option<Instant>) -> Answer {
        let stopping = || ProposeError::Stopped("this controller is stopping".to_owned());
        let (answer, answered) = oneshot::channel();
        let outcome = async {
            self.items.send(Item { command, urgent, answer }).await.map_err(|_| stopping())?;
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

type Answers = Vec<oneshot::Sender<Answer>>;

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

    /// When to propose the next entry beside those in flight; `None` if nothing waits, or only after the end of one.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        let (came, _) = self.queue.front()?;
        let lingers = self.urgent == 0 && self.items < ITEMS_PER_ENTRY;
        match in_flight {
            ..ENTRIES_MAX => Some(if lingers { *came + LINGER } else { *came }),
            ENTRIES_MAX..ENTRIES_WITH_LATE_MAX => Some(*came + LATE),
            _ => None,
        }
    }

    fn is_behind(&self, now: Instant) -> bool {
        self.queue.front().is_some_and(|(came, _)| *came + BEHIND <= now)
    }

    /// Takes the commands of one entry, in order. Renewals that no one waits for any more are dropped: under overload they
    /// would take the place of their own repetitions.
    fn take(&mut self) -> (Vec<FromDrone>, Answers) {
        let (mut commands, mut answers) = (Vec::new(), Vec::new());
        let mut items = 0;
        while let Some((_, next)) = self.queue.front() {
            if items + next.command.items() > ITEMS_PER_ENTRY && !commands.is_empty() {
                break;
            }
            if let Some((_, Item { command, urgent, answer })) = self.queue.pop_front() {
                self.urgent -= usize::from(urgent);
                self.items -= command.items();
                if !(matches!(command, FromDrone::Renew(_)) && answer.is_closed()) {
                    items += command.items();
                    commands.push(command);
                    answers.push(answer);
                }
            }
        }
        (commands, answers)
    }
}

/// Gives each command its outcome. A session that has ended does not need it.
fn answer(answers: Answers, outcome: Answer) {
    match outcome {
        Ok(Outcome::Batch(outcomes)) if outcomes.len() == answers.len() => {
            for (answer, outcome) in answers.into_iter().zip(outcomes) {
                let _ = answer.send(Ok(outcome));
            }
        }
        other => {
            for answer in answers {
                let _ = answer.send(other.clone());
            }
        }
    }
}

async fn run(
    proposer: Proposer,
    mut items: mpsc::Receiver<Item>,
    behind: watch::Sender<bool>,
    stopping: CancellationToken,
) {
    let mut waiting = Waiting::default();
    let mut in_flight = FuturesUnordered::new();
    let mut received = Vec::new();
    loop {
        let due = waiting.due(in_flight.len());
        tokio::select! {
            () = stopping.cancelled() => return,
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
            count = items.recv_many(&mut received, QUEUE_MAX), if waiting.queue.len() < QUEUE_MAX => {
                if count == 0 {
                    return;
                }
                let now = Instant::now();
                received.drain(..).for_each(|item| waiting.push(item, now));
            }
        }
        while waiting.due(in_flight.len()).is_some_and(|due| due <= Instant::now()) {
            let (commands, answers) = waiting.take();
            if commands.is_empty() {
                break;
            }
            let proposer = &proposer;
            in_flight.push(async move {
                let proposed = proposer.propose(Command::Batch(commands), None, DEADLINE).await;
                answer(answers, proposed.map(|answer| answer.outcome));
            });
        }
        let is_behind = waiting.is_behind(Instant::now());
        behind.send_if_modified(|was| std::mem::replace(was, is_behind) != is_behind);
        proposer.metrics.queued_commands.set(i64::try_from(waiting.queue.len()).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::command::{Renew, RenewKey};

    fn item(drone_id: i32, keys: usize) -> (Item, oneshot::Receiver<Answer>) {
        let (answer, answered) = oneshot::channel();
        let key = RenewKey { backend_id: "b".into(), token: None };
        let command = FromDrone::Renew(Renew { drone_id, keys: vec![key; keys] });
        (Item { command, urgent: true, answer }, answered)
    }

    /// A command that is waited for until the test ends.
    fn awaited(drone_id: i32, keys: usize) -> Item {
        let (item, answered) = item(drone_id, keys);
        std::mem::forget(answered);
        item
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

    /// A flood of connects makes each round of Raft take 200 ms, and causes reports of its own.
    #[test]
    fn commands_do_not_pile_up_when_rounds_are_long() {
        const ROUND: Duration = Duration::from_millis(200);
        let (mut queue, mut now) = (Waiting::default(), Instant::now());
        for _ in 0..20 {
            (0..256).for_each(|drone| queue.push(awaited(drone, 6), now));
            (0..14).for_each(|drone| queue.push(awaited(drone, 500), now));
            now += ROUND;
            let mut in_flight = 0;
            while queue.due(in_flight).is_some_and(|due| due < now) {
                queue.take();
                in_flight += 1;
            }
            assert_eq!(queue.items, 0);
        }
        queue.push(awaited(1, 1), now);
        assert_eq!(queue.due(ENTRIES_MAX), Some(now + LATE));
        assert_eq!(queue.due(ENTRIES_WITH_LATE_MAX), None);
        assert!(!queue.is_behind(now + LATE) && queue.is_behind(now + BEHIND));
        queue.take();
        assert!(!queue.is_behind(now + BEHIND));
    }

    #[test]
    fn a_renewal_that_was_given_up_takes_no_room() {
        let given_up = item(2, ITEMS_PER_ENTRY / 2).0;
        let mut queue = waiting([awaited(1, 1), given_up, awaited(3, ITEMS_PER_ENTRY / 2)]);
        assert_eq!(drones(&queue.take().0), [1, 3]);
        assert_eq!((queue.items, queue.urgent), (0, 0));
    }
}
