//! A fair semaphore that limits each client to a share, so that no client can starve the others.
//!
//! A client can be a namespace, an address, an access token or a host. Waiting clients are served
//! round-robin, and each client's waiters in order.

use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A pool of permits for clients of type `C`. Clones share the pool.
#[derive(Debug, Clone)]
pub struct Shares<C: Clone + Eq + Hash = String>(Arc<Mutex<Ledger<C>>>);

#[derive(Debug)]
struct Ledger<C: Clone + Eq + Hash> {
    /// The most permits that one client may hold. Larger requests are clamped to this.
    share_max: usize,
    /// Whether shares shrink as the permits run out: see [`Shares::new`].
    keeps_reserve: bool,
    free: usize,
    held: HashMap<C, usize>,
    /// Each client's waiters, in round-robin order.
    queues: VecDeque<(C, VecDeque<Waiter<C>>)>,
}

#[derive(Debug)]
struct Waiter<C: Clone + Eq + Hash> {
    amount: usize,
    grant: oneshot::Sender<Share<C>>,
}

#[derive(Debug)]
pub struct Share<C: Clone + Eq + Hash = String> {
    shares: Shares<C>,
    client: C,
    amount: usize,
}

impl<C: Clone + Eq + Hash> Ledger<C> {
    fn admits(&self, client: &C, amount: usize) -> bool {
        let held = self.held.get(client).copied().unwrap_or(0);
        let Some(left) = self.free.checked_sub(amount) else { return false };
        held + amount <= if self.keeps_reserve && held > 0 { 3 * left } else { self.share_max }
    }

    fn give_back(&mut self, client: &C, amount: usize) {
        self.free += amount;
        match self.held.get_mut(client) {
            Some(held) if *held > amount => *held -= amount,
            _ => _ = self.held.remove(client),
        }
    }

    fn next(&mut self) -> Option<(C, Waiter<C>)> {
        self.queues.retain_mut(|(_, waiters)| {
            while waiters.pop_front_if(|waiter| waiter.grant.is_closed()).is_some() {}
            !waiters.is_empty()
        });
        let at = self.queues.iter().position(|(client, waiters)| self.admits(client, waiters[0].amount))?;
        let (client, mut waiters) = self.queues.remove(at)?;
        let waiter = waiters.pop_front()?;
        self.queues.push_back((client.clone(), waiters));
        Some((client, waiter))
    }
}

impl Shares {
    /// Creates a pool that keeps some permits free, so that a new client need not wait for long transfers. A
    /// client that holds permits gets more only if at least a third as many as it would then hold stay free.
    /// One client thus holds at most three quarters of the pool.
    pub fn new(capacity: usize) -> Self {
        let shares = Self::fixed(capacity, (capacity * 3 / 4).max(1));
        shares.0.lock().keeps_reserve = true;
        shares
    }
}

impl<C: Clone + Eq + Hash> Shares<C> {
    /// Creates a pool in which each client gets up to `share_max` permits. `share_max` must not be 0.
    pub fn fixed(capacity: usize, share_max: usize) -> Self {
        let (held, queues) = Default::default();
        Self(Arc::new(Mutex::new(Ledger { share_max, keeps_reserve: false, free: capacity, held, queues })))
    }

    /// Waits for `amount` permits, clamped to the largest share. Cancel-safe.
    pub async fn acquire(&self, client: impl Into<C>, amount: usize) -> Share<C> {
        let client = client.into();
        loop {
            let (grant, granted) = oneshot::channel();
            {
                let ledger = &mut *self.0.lock();
                let waiter = Waiter { amount: amount.min(ledger.share_max), grant };
                match ledger.queues.iter_mut().find(|(of, _)| *of == client) {
                    Some((_, waiters)) => {
                        // Prune cancelled waiters, which would otherwise pile up behind a live one.
                        if waiters.len() == waiters.capacity() {
                            waiters.retain(|waiter| !waiter.grant.is_closed());
                        }
                        waiters.push_back(waiter);
                    }
                    None => ledger.queues.push_back((client.clone(), [waiter].into())),
                }
            }
            self.serve();
            // This await cannot fail, since the queue keeps our sender until the grant. The loop runs once.
            if let Ok(share) = granted.await {
                return share;
            }
        }
    }

    pub fn try_acquire(&self, client: impl Into<C>, amount: usize) -> Option<Share<C>> {
        let client = client.into();
        let ledger = &mut *self.0.lock();
        let amount = amount.min(ledger.share_max);
        let is_first = ledger.queues.iter().all(|(of, waiters)| *of != client || waiters.is_empty());
        (is_first && ledger.admits(&client, amount)).then(|| self.take(ledger, client, amount))
    }

    fn take(&self, ledger: &mut Ledger<C>, client: C, amount: usize) -> Share<C> {
        ledger.free -= amount;
        *ledger.held.entry(client.clone()).or_default() += amount;
        Share { shares: self.clone(), client, amount }
    }

    fn serve(&self) {
        loop {
            let mut ledger = self.0.lock();
            let Some((client, Waiter { amount, grant })) = ledger.next() else { return };
            let share = self.take(&mut ledger, client, amount);
            // Unlock first: if the waiter is gone, dropping its share takes the lock again.
            drop(ledger);
            drop(grant.send(share));
        }
    }
}

impl<C: Clone + Eq + Hash> Share<C> {
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        let excess = self.amount.saturating_sub(amount);
        self.amount -= excess;
        self.shares.0.lock().give_back(&self.client, excess);
        self.shares.serve();
    }
}

impl<C: Clone + Eq + Hash> Drop for Share<C> {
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

    #[test]
    fn a_client_that_has_used_its_share_holds_up_no_other() {
        let shares = Shares::<u8>::fixed(3, 2);
        let begin = |client: u8| shares.acquire(client, 1).now_or_never();
        let held = [1, 1, 1, 2, 3].map(begin);
        assert_eq!(held.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(held);
        assert!(begin(1).is_some());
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
            order += &held.client;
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
