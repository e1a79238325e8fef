//! Wakes tasks that wait for a change of the applied state.
//!
//! Each task subscribes to one topic, so that an applied entry does not wake thousands of sessions and
//! waiting connects. The store's thread calls [`Wakeups::wake`], which only takes one short-lived lock.
//!
//! Invariant: a task that takes its [`Subscription`] before it reads the state misses no change after that read. If the
//! whole state was replaced, every task is woken.

use holdfast_keys::Renewal;
use holdfast_state::entry::Wakeup;
use holdfast_types::{DroneId, KeyName};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{broadcast, watch};

const CHANGED_BACKENDS_MAX: usize = 16_384;
/// Capacity of the channel that sends key renewals to the key feed. Exceeds one batch of proposals.
const RENEWALS_MAX: usize = 65_536;

/// A part of the state that a task can subscribe to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Topic {
    /// This drone's pending actions or its session have changed.
    Drone(DroneId),
    /// The state of this backend has changed.
    Backend(String),
    /// This key may have become free.
    Key {
        namespace: String,
        name: String,
    },
    /// An access token has become invalid.
    AccessTokens,
    /// A key's holder has changed.
    KeyEvents,
    Addresses,
    /// A certificate or an order for one has changed.
    Tls,
}

impl Topic {
    pub fn key(key: KeyName) -> Self {
        Self::Key { namespace: key.namespace.to_owned(), name: key.name.to_owned() }
    }

    fn of(effect: &Wakeup) -> Option<Self> {
        match effect {
            Wakeup::Actions { drone_id } | Wakeup::Session { drone_id, .. } => Some(Self::Drone(*drone_id)),
            Wakeup::Backend { backend_id } => Some(Self::Backend(backend_id.clone())),
            Wakeup::KeyFreed { namespace, name } => Some(Self::key(KeyName { namespace, name })),
            Wakeup::AccessTokens => Some(Self::AccessTokens),
            Wakeup::Addresses => Some(Self::Addresses),
            Wakeup::Tls => Some(Self::Tls),
            Wakeup::KeyEvents => Some(Self::KeyEvents),
            Wakeup::SessionClosed { .. } | Wakeup::Renewed(_) | Wakeup::Formed | Wakeup::Everything => None,
        }
    }
}

type Topics = HashMap<Topic, watch::Sender<()>>;

/// The registry of this controller's subscriptions. Clones share it.
#[derive(Debug, Clone)]
pub struct Wakeups {
    topics: Arc<Mutex<Topics>>,
    backends: broadcast::Sender<Option<Arc<str>>>,
    renewals: broadcast::Sender<Arc<Renewal>>,
}

impl Default for Wakeups {
    fn default() -> Self {
        Self {
            topics: Arc::default(),
            backends: broadcast::Sender::new(CHANGED_BACKENDS_MAX),
            renewals: broadcast::Sender::new(RENEWALS_MAX),
        }
    }
}

impl Wakeups {
    /// Subscribes to the ids of changed backends. `None` means that the whole state was replaced.
    pub fn changed_backends(&self) -> broadcast::Receiver<Option<Arc<str>>> {
        self.backends.subscribe()
    }

    /// Subscribes to key renewals. They arrive only while someone has asked the store to report them.
    pub fn renewals(&self) -> broadcast::Receiver<Arc<Renewal>> {
        self.renewals.subscribe()
    }

    /// Sends the changed backends and the renewals among `effects` to their channels.
    fn broadcast(&self, effects: &[Wakeup]) {
        let follows_backends = self.backends.receiver_count() > 0;
        for effect in effects {
            match effect {
                Wakeup::Backend { backend_id } if follows_backends => {
                    _ = self.backends.send(Some(Arc::from(backend_id.as_str())));
                }
                Wakeup::Everything => _ = self.backends.send(None),
                Wakeup::Renewed(renewal) => _ = self.renewals.send(Arc::new(renewal.clone())),
                _ => {}
            }
        }
    }

    /// Subscribes to `topic`. Subscribe before reading the state, or a change may be missed.
    pub fn subscribe(&self, topic: Topic) -> Subscription {
        let receiver =
            self.topics.lock().entry(topic.clone()).or_insert_with(|| watch::Sender::new(())).subscribe();
        Subscription { wakeups: self.clone(), topic, receiver }
    }

    pub fn is_awaited(&self, topic: &Topic) -> bool {
        self.topics.lock().contains_key(topic)
    }

    /// Wakes the subscribers of every topic that `effects` touch.
    pub fn wake(&self, effects: &[Wakeup]) {
        self.broadcast(effects);
        let topics = self.topics.lock();
        if topics.is_empty() {
            return;
        }
        if effects.contains(&Wakeup::Everything) {
            for sender in topics.values() {
                sender.send_replace(());
            }
            return;
        }
        for topic in effects.iter().filter_map(Topic::of) {
            if let Some(sender) = topics.get(&topic) {
                sender.send_replace(());
            }
        }
    }
}

#[derive(Debug)]
pub struct Subscription {
    wakeups: Wakeups,
    topic: Topic,
    receiver: watch::Receiver<()>,
}

impl Subscription {
    /// Waits for a change since the previous call, or since subscribing.
    pub async fn changed(&mut self) {
        if self.receiver.changed().await.is_err() {
            // Unreachable, since the sender outlives its receivers. Block rather than spin.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut topics = self.wakeups.topics.lock();
        // Remove the topic if this is its last receiver. The lock keeps out new subscribers meanwhile.
        if topics.get(&self.topic).is_some_and(|sender| sender.receiver_count() <= 1) {
            topics.remove(&self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn only_the_topics_own_tasks_are_woken_and_no_topic_is_left_behind() {
        let wakeups = Wakeups::default();
        let mut one = wakeups.subscribe(Topic::Drone(DroneId(1)));
        let mut two = wakeups.subscribe(Topic::Drone(DroneId(2)));
        wakeups.wake(&[Wakeup::Actions { drone_id: DroneId(1) }]);
        assert!(one.changed().now_or_never().is_some());
        assert!(one.changed().now_or_never().is_none());
        assert!(two.changed().now_or_never().is_none());
        assert!(
            wakeups.is_awaited(&Topic::Drone(DroneId(1))) && !wakeups.is_awaited(&Topic::Drone(DroneId(3)))
        );
        drop((one, two));
        assert!(!wakeups.is_awaited(&Topic::Drone(DroneId(1))));
        assert!(wakeups.topics.lock().is_empty());
    }

    #[tokio::test]
    async fn a_second_subscription_outlives_the_first() {
        let wakeups = Wakeups::default();
        let first = wakeups.subscribe(Topic::Backend("b".into()));
        let mut second = wakeups.subscribe(Topic::Backend("b".into()));
        drop(first);
        wakeups.wake(&[Wakeup::Backend { backend_id: "b".into() }]);
        assert!(second.changed().now_or_never().is_some());
    }

    #[tokio::test]
    async fn every_task_is_woken_after_a_snapshot_replaced_the_state() {
        let wakeups = Wakeups::default();
        let mut key = wakeups.subscribe(Topic::Key { namespace: String::new(), name: "k".into() });
        let mut backend = wakeups.subscribe(Topic::Backend("b".into()));
        wakeups.wake(&[Wakeup::Everything]);
        assert!(key.changed().now_or_never().is_some() && backend.changed().now_or_never().is_some());
    }
}
