//! The queues of programs that wait for keys. They do no IO and read no clock.
//!
//! Only the first waiter of a queue asks for the key, so a release does not wake thousands of requests that all propose
//! an entry. A wait counts from the program's first attempt, so a retry keeps its place, also at another leader.

use holdfast_api::KeyConfig;
use holdfast_raft_store::NextClaim;
use holdfast_state::log::Command;
use holdfast_types::KeyName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::Notify;

type Key = (String, String);
/// A waiter's position in its queue: when its wait began, and a tie-breaker.
type Rank = (i128, u64);

struct Waiter<C> {
    moved_up: Arc<Notify>,
    claim: Option<C>,
}

struct Queues<C> {
    by_key: HashMap<Key, BTreeMap<Rank, Waiter<C>>>,
    joined: u64,
}

/// The FIFO queues of programs that wait for locks. `C` is a waiter's request to acquire its lock.
pub struct Turns<C = NextClaim>(Arc<Mutex<Queues<C>>>);

impl<C> Default for Turns<C> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Queues { by_key: HashMap::new(), joined: 0 })))
    }
}

impl<C> Clone for Turns<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// A place in a queue. Dropping it leaves the queue.
pub struct Ticket<C = NextClaim> {
    turns: Turns<C>,
    key: Key,
    rank: Rank,
    moved_up: Arc<Notify>,
}

/// Asks another controller how many programs wait there for a lock: its [`Turns::count`].
#[derive(Debug, Serialize, Deserialize)]
pub struct CountWaiters {
    pub waiters_of: Key,
}

impl<C> Turns<C> {
    pub fn count(&self, key: KeyName) -> u64 {
        self.with_queue(key, |queue| Some(queue.len() as u64)).unwrap_or(0)
    }

    /// Queues a program whose wait began at `began`, on any clock that all waiters share.
    pub fn join(&self, key: &KeyConfig, began: i128) -> Ticket<C> {
        let key = (key.namespace.clone(), key.name.clone());
        let moved_up = Arc::new(Notify::new());
        let mut queues = self.0.lock();
        queues.joined += 1;
        let rank = (began, queues.joined);
        let waiter = Waiter { moved_up: moved_up.clone(), claim: None };
        queues.by_key.entry(key.clone()).or_default().insert(rank, waiter);
        Ticket { turns: self.clone(), key, rank, moved_up }
    }

    /// If `command` releases a lock, removes and returns the request stored by that lock's first waiter. The
    /// waiter keeps its place in the queue, since the release may turn out to free nothing.
    pub fn next_claim(&self, command: &Command) -> Option<C> {
        let (Command::Unlock(held) | Command::GiveBackLock(held)) = command else { return None };
        self.with_queue(held.as_name(), |queue| queue.values_mut().next()?.claim.take())
    }

    fn with_queue<T>(
        &self,
        key: KeyName,
        then: impl FnOnce(&mut BTreeMap<Rank, Waiter<C>>) -> Option<T>,
    ) -> Option<T> {
        let mut queues = self.0.lock();
        if queues.by_key.is_empty() {
            return None;
        }
        then(queues.by_key.get_mut(&(key.namespace.to_owned(), key.name.to_owned()))?)
    }
}

impl<C> Ticket<C> {
    /// Stores this waiter's lock request, for [`Turns::next_claim`] to take when the lock is released.
    pub fn offer(&self, claim: C) {
        let mut queues = self.turns.0.lock();
        if let Some(waiter) = queues.by_key.get_mut(&self.key).and_then(|queue| queue.get_mut(&self.rank)) {
            waiter.claim = Some(claim);
        }
    }

    /// Waits until this ticket is first in its queue. A retried older request can overtake it again.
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

impl<C> Drop for Ticket<C> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        let Some(queue) = queues.by_key.get_mut(&self.key) else { return };
        queue.remove(&self.rank);
        match queue.values().next() {
            Some(first) => first.moved_up.notify_one(),
            None => drop(queues.by_key.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use holdfast_keys::LockToken;
    use holdfast_types::FencingToken;

    fn key(namespace: &str) -> KeyConfig {
        KeyConfig { namespace: namespace.to_owned(), name: "k".to_owned(), tag: String::new() }
    }

    #[test]
    fn turns_come_in_the_order_in_which_waits_began_and_leave_nothing_behind() {
        let turns = Turns::<()>::default();
        let [early, late, other] = ["", "", "n"].map(|namespace| turns.join(&key(namespace), 0));
        assert!(early.is_first() && !late.is_first() && other.is_first());
        let retried = turns.join(&key(""), -1);
        assert!(retried.is_first() && !early.is_first());
        let mut waiting = Box::pin(late.first());
        drop(retried);
        assert!(early.is_first() && waiting.as_mut().now_or_never().is_none());
        drop(early);
        assert!(waiting.now_or_never().is_some());
        drop((late, other));
        assert!(turns.0.lock().by_key.is_empty());
    }

    #[test]
    fn a_release_takes_only_the_claim_of_the_first_waiter() {
        let turns = Turns::default();
        let [first, second] = [0, 1].map(|began| turns.join(&key(""), began));
        first.offer("first");
        second.offer("second");
        let held = |namespace: &str| LockToken {
            namespace: namespace.into(),
            name: "k".into(),
            token: FencingToken(1),
        };
        assert_eq!(turns.next_claim(&Command::RenewLock(held(""))), None);
        assert_eq!(turns.next_claim(&Command::Unlock(held("n"))), None);
        assert_eq!(turns.next_claim(&Command::Unlock(held(""))), Some("first"));
        assert_eq!(turns.next_claim(&Command::Unlock(held(""))), None, "a repeated release skips no one");
        drop(first);
        assert_eq!(turns.next_claim(&Command::GiveBackLock(held(""))), Some("second"));
    }
}
