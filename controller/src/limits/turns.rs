//! Programs that wait for the same key take turns.
//!
//! At each controller only the one that has waited longest asks for the key, so a release does not wake thousands of requests
//! that all propose an entry. Waiting programs mostly ask the leader, since clients prefer it, and are served in order there.

use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// Namespace and name.
type Key = (String, String);
/// It serves waiting tasks in the order of their arrival.
type Queue = Arc<tokio::sync::Mutex<()>>;

/// The keys for which programs wait.
#[derive(Debug, Clone, Default)]
pub struct Turns(Arc<Mutex<HashMap<Key, Queue>>>);

/// The right to ask for a key, until it is dropped.
#[derive(Debug)]
pub struct Turn {
    turns: Turns,
    key: Key,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    fn queues(&self) -> MutexGuard<'_, HashMap<Key, Queue>> {
        self.0.lock()
    }

    /// Waits for a turn until the deadline. `None`: others are still waiting or asking.
    pub async fn wait(&self, namespace: &str, name: &str, deadline: Instant) -> Option<Turn> {
        let key = (namespace.to_owned(), name.to_owned());
        // Even if the wait is cancelled, this drops the queue that no one needs.
        let mut turn = Turn { turns: self.clone(), key: key.clone(), guard: None };
        let queue = self.queues().entry(key).or_default().clone();
        turn.guard = match queue.clone().try_lock_owned() {
            Ok(guard) => Some(guard),
            Err(_) => tokio::time::timeout_at(deadline, queue.lock_owned()).await.ok(),
        };
        turn.guard.is_some().then_some(turn)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.guard = None;
        let mut queues = self.turns.queues();
        // Clones are made only under this lock.
        if queues.get(&self.key).is_some_and(|queue| Arc::strong_count(queue) == 1) {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn turns_come_in_the_order_of_arrival_and_leave_nothing_behind() {
        let turns = Turns::default();
        let soon = || Instant::now() + Duration::from_secs(1);
        let first = turns.wait("", "k", soon()).await.unwrap();
        let other = turns.wait("n", "k", soon()).await.unwrap();
        assert!(turns.wait("", "k", Instant::now()).await.is_none(), "the first has its turn");
        let (sender, mut served) = tokio::sync::mpsc::unbounded_channel();
        for number in 0..3 {
            let (turns, sender) = (turns.clone(), sender.clone());
            tokio::spawn(async move {
                let turn = turns.wait("", "k", Instant::now() + Duration::from_secs(60)).await;
                sender.send((number, turn.is_some())).unwrap();
            });
            tokio::task::yield_now().await;
        }
        assert!(served.try_recv().is_err());
        drop((first, other, sender));
        let mut order = Vec::new();
        while let Some(next) = served.recv().await {
            order.push(next);
        }
        assert_eq!(order, [(0, true), (1, true), (2, true)]);
        assert!(turns.queues().is_empty());
    }
}
