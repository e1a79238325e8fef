//! A watch channel that wakes its receivers in a fixed order. tokio's own wakes them in a random order, from
//! eight lists that it locks for every value.

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{RwLock, RwLockReadGuard};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use tokio::sync::Notify;

pub struct SimWatch;

/// Only one thread uses a channel.
struct Channel<T> {
    value: RwLock<T>,
    version: AtomicU64,
    /// All other references to the channel are receivers.
    senders: AtomicUsize,
    waiters: Notify,
}

pub struct SimWatchSender<T>(Arc<Channel<T>>);

pub struct SimWatchReceiver<T> {
    channel: Arc<Channel<T>>,
    seen_version: u64,
}

impl<T> Drop for SimWatchSender<T> {
    fn drop(&mut self) {
        self.0.senders.fetch_sub(1, Relaxed);
        self.0.waiters.notify_waiters();
    }
}

impl<T> Clone for SimWatchSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Relaxed);
        Self(self.0.clone())
    }
}

impl<T> Clone for SimWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone(), seen_version: self.seen_version }
    }
}

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = SimWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = SimWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(first: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let channel = Channel {
            value: RwLock::new(first),
            version: 0.into(),
            senders: 1.into(),
            waiters: Notify::new(),
        };
        let sender = SimWatchSender(Arc::new(channel));
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<SimWatch, T> for SimWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if Arc::strong_count(&self.0) == self.0.senders.load(Relaxed) {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = modify(&mut self.0.value.write());
        if is_modified {
            self.0.version.fetch_add(1, Relaxed);
            self.0.waiters.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> SimWatchReceiver<T> {
        SimWatchReceiver { channel: self.0.clone(), seen_version: self.0.version.load(Relaxed) }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<SimWatch, T> for SimWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        while self.seen_version == self.channel.version.load(Relaxed) {
            if self.channel.senders.load(Relaxed) == 0 {
                return Err(RecvError(()));
            }
            self.channel.waiters.notified().await;
        }
        self.seen_version = self.channel.version.load(Relaxed);
        Ok(())
    }

    fn borrow_watched(&self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.seen_version = self.channel.version.load(Relaxed);
        self.channel.value.read()
    }
}
