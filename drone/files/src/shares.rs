//! A semaphore that namespaces share fairly.
//!
//! Waiting namespaces take turns, and the waiters of one namespace are served in order. A namespace that holds some gets more only
//! while that leaves a third as much free as it then holds. So one alone can use three quarters, and a newcomer does not wait for
//! transfers that may take minutes.

use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;

/// See the module.
#[derive(Clone)]
pub struct Shares(Arc<Mutex<Ledger>>);

struct Ledger {
    /// The most that one request gets.
    amount_max: usize,
    free: usize,
    held: HashMap<Arc<str>, usize>,
    /// The namespace whose turn is next comes first.
    queues: VecDeque<(Arc<str>, VecDeque<Waiter>)>,
}

struct Waiter {
    amount: usize,
    grant: oneshot::Sender<Share>,
}

/// It is given back when it is dropped.
pub struct Share {
    shares: Shares,
    namespace: Arc<str>,
    amount: usize,
}

impl Ledger {
    /// Returns whether the namespace has got the amount.
    fn take(&mut self, namespace: &Arc<str>, amount: usize) -> bool {
        let held = self.held.get(namespace).copied().unwrap_or(0);
        let Some(left) = self.free.checked_sub(amount).filter(|left| held == 0 || held + amount <= 3 * left)
        else {
            return false;
        };
        self.free = left;
        self.held.insert(Arc::clone(namespace), held + amount);
        true
    }

    fn give_back(&mut self, namespace: &Arc<str>, amount: usize) {
        self.free += amount;
        if let Some(held) = self.held.remove(namespace).filter(|held| *held > amount) {
            self.held.insert(Arc::clone(namespace), held - amount);
        }
    }

    /// Takes the next waiter that can be served out of its queue.
    fn next(&mut self) -> Option<(Arc<str>, Waiter)> {
        self.queues.retain_mut(|(_, waiters)| {
            while waiters.pop_front_if(|waiter| waiter.grant.is_closed()).is_some() {}
            !waiters.is_empty()
        });
        let at = (0..self.queues.len()).find(|&at| {
            let (namespace, waiters) = &self.queues[at];
            self.take(&Arc::clone(namespace), waiters[0].amount)
        })?;
        let (namespace, mut waiters) = self.queues.remove(at)?;
        let waiter = waiters.pop_front()?;
        self.queues.push_back((Arc::clone(&namespace), waiters));
        Some((namespace, waiter))
    }
}

impl Shares {
    pub fn new(capacity: usize) -> Self {
        let amount_max = (capacity * 3 / 4).max(1);
        let ledger = Ledger { amount_max, free: capacity, held: HashMap::new(), queues: VecDeque::new() };
        Self(Arc::new(Mutex::new(ledger)))
    }

    /// A larger amount than three quarters of the capacity counts as that.
    pub async fn acquire(&self, namespace: &str, amount: usize) -> Share {
        loop {
            let (grant, granted) = oneshot::channel();
            {
                let ledger = &mut *self.0.lock();
                let waiter = Waiter { amount: amount.min(ledger.amount_max), grant };
                match ledger.queues.iter_mut().find(|(of, _)| **of == *namespace) {
                    Some((_, waiters)) => waiters.push_back(waiter),
                    None => ledger.queues.push_back((namespace.into(), [waiter].into())),
                }
            }
            self.serve();
            // A waiter that is alive is never dropped, so this does not repeat.
            if let Ok(share) = granted.await {
                return share;
            }
        }
    }

    /// Returns `None` if [`Self::acquire`] would wait.
    pub fn try_acquire(&self, namespace: &str, amount: usize) -> Option<Share> {
        let ledger = &mut *self.0.lock();
        let amount = amount.min(ledger.amount_max);
        let namespace = Arc::from(namespace);
        let is_first = ledger.queues.iter().all(|(of, waiters)| *of != namespace || waiters.is_empty());
        (is_first && ledger.take(&namespace, amount)).then(|| Share {
            shares: self.clone(),
            namespace,
            amount,
        })
    }

    fn serve(&self) {
        loop {
            // The lock is not held while a share is sent, since one that arrives too late is dropped.
            let next = self.0.lock().next();
            let Some((namespace, Waiter { amount, grant })) = next else { return };
            drop(grant.send(Share { shares: self.clone(), namespace, amount }));
        }
    }
}

impl Share {
    /// Gives back what exceeds this amount.
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount.saturating_sub(amount);
        self.amount -= excess;
        self.shares.0.lock().give_back(&self.namespace, excess);
        self.shares.serve();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, poll};

    fn take_all(shares: &Shares, namespace: &str) -> Vec<Share> {
        std::iter::from_fn(|| shares.try_acquire(namespace, 1)).collect()
    }

    #[test]
    fn a_namespace_leaves_room_for_newcomers() {
        let shares = Shares::new(12);
        let held = ["a", "b", "c", "d"].map(|namespace| take_all(&shares, namespace));
        assert_eq!(held.each_ref().map(Vec::len), [9, 2, 1, 0]);
        drop(held);
        assert_eq!(take_all(&shares, "d").len(), 9);
        assert!(shares.0.lock().held.is_empty());
    }

    #[tokio::test]
    async fn waiting_namespaces_take_turns() {
        let shares = Shares::new(1);
        let mut held = shares.acquire("a", 1).await;
        let mut waiting: Vec<_> = ["a", "a", "a", "b", "b"].map(|it| shares.acquire(it, 1).boxed()).into();
        for waiter in &mut waiting {
            assert!(poll!(waiter).is_pending());
        }
        let mut order = String::new();
        while !waiting.is_empty() {
            drop(held);
            (held, _, waiting) = futures::future::select_all(waiting).await;
            order += &held.namespace;
        }
        assert_eq!(order, "ababa");
    }

    #[tokio::test]
    async fn a_waiter_that_gives_up_keeps_nothing() {
        let shares = Shares::new(1);
        for is_granted_first in [false, true] {
            let mut held = Some(shares.acquire("a", 1).await);
            let mut waiter = shares.acquire("b", 1).boxed();
            assert!(poll!(&mut waiter).is_pending());
            held.take_if(|_| is_granted_first);
            drop(waiter);
        }
        assert!(shares.try_acquire("b", 1).is_some());
    }
}
