//! Batches values from many sessions into few log entries.
//!
//! An entry's cost (a sync and a round of messages) hardly depends on its size, so each value says how long
//! it can wait for others. While [`BUSY_ENTRIES`] are in flight, values wait at least [`COLLECT_MAX`].

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// This many log entries in flight fill the pipeline: one is syncing while the other is being sent.
const BUSY_ENTRIES: usize = 2;
/// How long a batch waits while the pipeline is full. It is then proposed anyway, so that it does not have to
/// wait until a slow commit has finished.
const COLLECT_MAX: Duration = Duration::from_millis(50);
/// Maximum items per log entry, unless one queued value alone has more. Larger entries would delay later
/// ones, and smaller ones would need several Raft rounds to renew a thousand backends listed one by one.
pub const ITEMS_PER_ENTRY: usize = 1024;
const QUEUE_MAX: usize = 16 * 1024;

/// A collector's queue. It takes a value, its number of items, and how long it can wait.
pub type Collector<T> = mpsc::Sender<(T, usize, Duration)>;

pub type Tasks<'a> = (&'a TaskTracker, &'a CancellationToken);

/// Spawns a task that calls `propose` for each batch. It stops receiving while `entries_max` are in flight.
pub fn start<T: Send + 'static, F: Future<Output = ()> + Send>(
    (tasks, stopping): Tasks<'_>,
    entries_max: usize,
    propose: impl Fn(Vec<T>) -> F + Send + 'static,
) -> Collector<T> {
    let (collector, mut values) = mpsc::channel(QUEUE_MAX);
    tasks.spawn(stopping.clone().run_until_cancelled_owned(async move {
        let (mut entry, mut in_flight, mut received) = (Entry::EMPTY, FuturesUnordered::new(), Vec::new());
        loop {
            let (due, has_room) = (entry.due(in_flight.len()), in_flight.len() < entries_max);
            tokio::select! {
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
                count = values.recv_many(&mut received, ITEMS_PER_ENTRY), if has_room => if count == 0 { return },
            }
            let now = Instant::now();
            in_flight.extend(received.drain(..).filter_map(|value| entry.push(value, now)).map(&propose));
            if entry.due(in_flight.len()).is_some_and(|due| due <= now) {
                in_flight.push(propose(entry.take()));
            }
        }
    }));
    collector
}

struct Entry<T> {
    values: Vec<T>,
    items: usize,
    /// When the first value arrived, and when the most urgent value is due.
    times: Option<(Instant, Instant)>,
}

impl<T> Entry<T> {
    const EMPTY: Self = Self { values: Vec::new(), items: 0, times: None };

    fn take(&mut self) -> Vec<T> {
        std::mem::replace(self, Self::EMPTY).values
    }

    /// Adds a value. If it does not fit, returns the full batch and starts a new one.
    fn push(&mut self, (value, items, wait): (T, usize, Duration), now: Instant) -> Option<Vec<T>> {
        let full = (self.items > 0 && self.items + items > ITEMS_PER_ENTRY).then(|| self.take());
        let (_, due) = self.times.get_or_insert((now, now + wait));
        *due = (now + wait).min(*due);
        self.items += items;
        self.values.push(value);
        full
    }

    /// Returns when to propose this entry, given the number `in_flight`, or `None` if it is empty.
    fn due(&self, in_flight: usize) -> Option<Instant> {
        self.times.map(|(began, due)| match in_flight {
            _ if self.items >= ITEMS_PER_ENTRY => began,
            BUSY_ENTRIES.. => due.max(began + COLLECT_MAX),
            _ => due,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state::drones::{BATCH_ITEMS_MAX, HEARTBEATS_PER_ENTRY_MAX};
    use holdfast_state::proxies::KEEP_ALIVES_PER_ENTRY_MAX;

    const LINGER: Duration = Duration::from_millis(2);

    #[test]
    fn the_state_machine_takes_a_full_entry_of_each_kind() {
        for max in [BATCH_ITEMS_MAX, HEARTBEATS_PER_ENTRY_MAX, KEEP_ALIVES_PER_ENTRY_MAX] {
            assert!(ITEMS_PER_ENTRY <= max);
        }
    }

    #[test]
    fn an_entry_takes_commands_in_order_up_to_its_bound() {
        // A larger command gets its own entry, so that the refusal of an oversized one affects no other.
        let sizes = [2, ITEMS_PER_ENTRY / 2 + 1, ITEMS_PER_ENTRY / 2, 2, 2 * BATCH_ITEMS_MAX, 2];
        let (mut entry, now) = (Entry::EMPTY, Instant::now());
        let full: Vec<_> =
            (1..).zip(sizes).filter_map(|(value, items)| entry.push((value, items, LINGER), now)).collect();
        assert_eq!(full, [vec![1, 2], vec![3, 4], vec![5]]);
        assert_eq!(entry.values, [6]);
    }

    #[test]
    fn a_command_lingers_until_an_urgent_one_or_enough_others_come() {
        let (mut entry, now) = (Entry::EMPTY, Instant::now());
        assert_eq!(entry.due(0), None);
        entry.push((1, 2, LINGER), now);
        entry.push((2, 2, LINGER), now + LINGER / 2);
        assert_eq!(entry.due(0), Some(now + LINGER));
        entry.push((3, 2, Duration::ZERO), now + LINGER / 2);
        assert_eq!(entry.due(0), Some(now + LINGER / 2));
        // It begins the next entry, which has no urgent command.
        entry.push((4, ITEMS_PER_ENTRY - 2, LINGER), now);
        assert_eq!(entry.due(0), Some(now + LINGER));
        entry.push((5, 2, LINGER), now);
        assert_eq!((entry.due(0), entry.values), (Some(now), vec![4, 5]));
    }

    #[test]
    fn commands_do_not_pile_up_when_rounds_are_long() {
        let (mut entry, now) = (Entry::EMPTY, Instant::now());
        entry.push((1, 2, Duration::ZERO), now);
        assert_eq!([BUSY_ENTRIES, 1_000].map(|entries| entry.due(entries)), [Some(now + COLLECT_MAX); 2]);
        assert!(entry.push((2, ITEMS_PER_ENTRY, LINGER), now).is_some());
        assert_eq!(entry.due(1_000), Some(now));
    }

    #[tokio::test]
    async fn values_wait_in_the_queue_while_the_entries_in_flight_never_end() {
        let (proposed, mut entries) = mpsc::unbounded_channel();
        let collector = start((&TaskTracker::new(), &CancellationToken::new()), 1, move |values| {
            proposed.send(values).unwrap();
            std::future::pending()
        });
        collector.try_send((0, 1, Duration::ZERO)).unwrap();
        assert_eq!(entries.recv().await, Some(vec![0]));
        collector.try_send((1, ITEMS_PER_ENTRY, Duration::ZERO)).unwrap();
        tokio::time::sleep(2 * COLLECT_MAX).await;
        assert_eq!((entries.len(), collector.capacity()), (0, QUEUE_MAX - 1));
    }
}
