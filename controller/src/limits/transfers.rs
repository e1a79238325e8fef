//! Bounds the objects of the built-in store that are in memory while they cross the network.
//!
//! A client gets only a share, so that one behind a slow link, or one that has stopped, holds up no other.

use holdfast_api::code::CODE_OBJECT_PATH;
use holdfast_files::cluster::OBJECT_PATH;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Whether the bodies at this path are objects of a store.
pub fn is_object_path(path: &str) -> bool {
    let is_around = |(before, after): (&str, &str)| path.starts_with(before) && path.ends_with(after);
    path == OBJECT_PATH || CODE_OBJECT_PATH.split_once("{name}").is_some_and(is_around)
}

pub struct Transfers {
    all: Arc<Semaphore>,
    per_client: usize,
    clients: Mutex<HashMap<IpAddr, Weak<Semaphore>>>,
}

/// The transfer may go on while it exists.
pub type TransferPermit = [Option<OwnedSemaphorePermit>; 2];

impl Transfers {
    pub fn new(all: usize, per_client: usize) -> Self {
        Self { all: Arc::new(Semaphore::new(all)), per_client, clients: Mutex::default() }
    }

    pub async fn begin(&self, client: IpAddr) -> TransferPermit {
        let share = {
            let mut clients = self.clients.lock();
            clients.retain(|_, share| share.strong_count() > 0);
            let share = clients.get(&client).and_then(Weak::upgrade);
            let share = share.unwrap_or_else(|| Arc::new(Semaphore::new(self.per_client)));
            clients.insert(client, Arc::downgrade(&share));
            share
        };
        [share.acquire_owned().await.ok(), self.all.clone().acquire_owned().await.ok()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_client_that_has_used_its_share_holds_up_no_other() {
        let transfers = Transfers::new(3, 2);
        let begin = |last| transfers.begin(IpAddr::from([10, 0, 0, last])).now_or_never();
        let held = [begin(1), begin(1), begin(1), begin(2), begin(3)];
        assert_eq!(held.each_ref().map(Option::is_some), [true, true, false, true, false]);
        drop(held);
        assert!(begin(1).is_some());
    }
}
