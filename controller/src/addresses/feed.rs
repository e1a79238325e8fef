//! Polls the cluster's addresses once for all of this controller's drones, while any is subscribed.

use super::directory::AddressDirectory;
use crate::blocking::read_state;
use crate::wakeups::{Topic, Wakeups};
use holdfast_api::drone::{ClusterAddresses, MessageToDrone};
use holdfast_raft_store::{ReadPoint, Store};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How often to poll for new drones and joined machines. A new proxy wakes the feed at once.
const INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of all machines and proxies, or `None` while no drone is subscribed.
type Latest = Option<AddressDirectory>;

#[derive(Clone, Default)]
pub struct AddressFeed {
    latest: watch::Sender<Latest>,
    subscribed: Arc<Notify>,
}

pub struct AddressSubscription {
    latest: watch::Receiver<Latest>,
    cluster: String,
    sent: Option<ClusterAddresses>,
}

impl AddressFeed {
    pub fn subscribe(&self, cluster: String) -> AddressSubscription {
        let mut latest = self.latest.subscribe();
        latest.mark_changed();
        self.subscribed.notify_one();
        AddressSubscription { latest, cluster, sent: None }
    }

    pub async fn run(self, store: Store, wakeups: Wakeups) {
        let mut recorded = wakeups.subscribe(Topic::Addresses);
        loop {
            while self.latest.is_closed() {
                self.latest.send_replace(None);
                self.subscribed.notified().await;
            }
            let ReadPoint { view, now_ms, .. } = store.local();
            match read_state(move || AddressDirectory::read(&view, now_ms)).await.map(Some) {
                Ok(read) if *self.latest.borrow() == read => {}
                Ok(read) => drop(self.latest.send_replace(read)),
                Err(error) => tracing::warn!(%error, "the addresses of the cluster cannot be read"),
            }
            let _ = tokio::time::timeout(INTERVAL, recorded.changed()).await;
        }
    }
}

impl AddressSubscription {
    /// Waits for the first address list, or for a changed list. Cancel-safe.
    pub async fn next(&mut self) -> MessageToDrone {
        loop {
            if self.latest.changed().await.is_err() {
                return std::future::pending().await;
            }
            let list = self.latest.borrow_and_update().as_ref().map(|all| all.for_cluster(&self.cluster));
            if let Some(list) = list.filter(|list| self.sent.as_ref() != Some(list)) {
                self.sent = Some(list.clone());
                return MessageToDrone::ClusterAddresses(list);
            }
        }
    }
}
