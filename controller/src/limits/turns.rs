//! Programs that wait for the same key take turns.
//!
//! At each controller only the one that has waited longest asks for the key, so a release does not wake thousands of requests
//! that all propose an entry. The wait counts from a program's first attempt, so a retry keeps its place. Waiting programs mostly
//! ask the leader, since clients prefer it, and are served in order there.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Namespace and name.
type Key = (String, String);
/// When a wait began, in milliseconds since [`Queues::epoch`], and a number that breaks ties.
type Rank = (i128, u64);

#[derive(Debug)]
struct Queues {
    by_key: HashMap<Key, BTreeMap<Rank, Arc<Notify>>>,
    epoch: Instant,
    joined: u64,
}

/// The keys for which programs wait.
#[derive(Debug, Clone)]
pub struct Turns(Arc<Mutex<Queues>>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Queues { by_key: HashMap::new(), epoch: Instant::now(), joined: 0 })))
    }
}

/// A position in a queue, until it is dropped.
#[derive(Debug)]
pub struct Ticket {
    turns: Turns,
    key: Key,
    rank: Rank,
    moved_up: Arc<Notify>,
}

/// The relayed message to which a member responds with its [`Turns::count`].
#[derive(Debug, Serialize, Deserialize)]
pub struct CountWaiters {
    pub waiters_of: Key,
}

impl Turns {
    /// How many requests wait for the key at this controller.
    pub fn count(&self, CountWaiters { waiters_of }: &CountWaiters) -> u64 {
        self.0.lock().by_key.get(waiters_of).map_or(0, |queue| queue.len() as u64)
    }

    /// Queues a program that began to wait so many milliseconds ago.
    pub fn join(&self, namespace: &str, name: &str, waited_ms: u64) -> Ticket {
        let (key, moved_up) = ((namespace.to_owned(), name.to_owned()), Arc::new(Notify::new()));
        let mut queues = self.0.lock();
        queues.joined += 1;
        let rank = (queues.epoch.elapsed().as_millis().cast_signed() - i128::from(waited_ms), queues.joined);
        queues.by_key.entry(key.clone()).or_default().insert(rank, moved_up.clone());
        Ticket { turns: self.clone(), key, rank, moved_up }
    }
}

impl Ticket {
    /// Waits until no one here has waited longer. That can change again, when an older request is retried.
    pub async fn first(&self) {
        while !self.is_first() {
            self.moved_up.notified().await;
        }
    }

    fn is_first(&self) -> bool {
        let queues = self.turns.0.lock();
        queues.by_key.get(&self.key).and_then(|queue| queue.keys().next()) == Some(&self.rank)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.by_key.get_mut(&self.key) else { return };
        queue.remove(&self.rank);
        match queue.values().next() {
            Some(first) => first.notify_one(),
            None => drop(queues.by_key.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn turns_come_in_the_order_in_which_waits_began_and_leave_nothing_behind() {
        let turns = Turns::default();
        let (early, late, other) = (turns.join("", "k", 0), turns.join("", "k", 0), turns.join("n", "k", 0));
        assert!(early.is_first() && !late.is_first() && other.is_first());
        let retried = turns.join("", "k", u64::MAX);
        assert!(retried.is_first() && !early.is_first());
        let mut waiting = Box::pin(late.first());
        drop(retried);
        assert!(early.is_first() && waiting.as_mut().now_or_never().is_none());
        drop(early);
        assert!(waiting.now_or_never().is_some());
        drop((late, other));
        assert!(turns.0.lock().by_key.is_empty());
    }
}
