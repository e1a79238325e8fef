//! A watch channel that wakes its receivers in a fixed order. tokio's own wakes them in a random order, so here it only holds
//! the value, and no one waits on it.

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use std::sync::Arc;
use tokio::sync::{Notify, watch};

pub struct SimWatch;

pub struct SimWatchSender<T> {
    /// Dropped first, so that the receivers that are woken next find the channel closed.
    value: watch::Sender<T>,
    waiters: WakeOnDrop,
}

pub struct SimWatchReceiver<T> {
    value: watch::Receiver<T>,
    waiters: Arc<Notify>,
}

#[derive(Clone)]
struct WakeOnDrop(Arc<Notify>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Clone for SimWatchSender<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), waiters: self.waiters.clone() }
    }
}

impl<T> Clone for SimWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), waiters: self.waiters.clone() }
    }
}

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = SimWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = SimWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(first: T) -> (Self::Sender<T>, Self::Receiver<T>) {
        let ((sender, receiver), waiters) = (watch::channel(first), Arc::new(Notify::new()));
        let sender = SimWatchSender { value: sender, waiters: WakeOnDrop(waiters.clone()) };
        (sender, SimWatchReceiver { value: receiver, waiters })
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<SimWatch, T> for SimWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.value.send(value).map_err(|refused| SendError(refused.0))?;
        self.waiters.0.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.value.send_if_modified(modify);
        if is_modified {
            self.waiters.0.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.value.borrow()
    }

    fn subscribe(&self) -> SimWatchReceiver<T> {
        SimWatchReceiver { value: self.value.subscribe(), waiters: self.waiters.0.clone() }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<SimWatch, T> for SimWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let woken = self.waiters.notified();
            let has_changed = self.value.borrow_and_update().has_changed();
            if has_changed {
                return Ok(());
            }
            // It fails once every sender is dropped.
            self.value.has_changed().map_err(|_| RecvError(()))?;
            woken.await;
        }
    }

    fn borrow_watched(&self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.value.borrow()
    }

    fn borrow_and_update(&mut self) -> <SimWatch as Watch>::Ref<'_, T> {
        self.value.borrow_and_update()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_receiver_sees_the_last_value_and_then_that_all_senders_are_gone() {
        let (sender, mut receiver) = SimWatch::channel(1_u64);
        drop(sender.clone());
        assert_eq!(receiver.changed().now_or_never(), None);
        sender.send(2).unwrap();
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(*receiver.borrow_watched(), 2);
        assert_eq!(receiver.changed().now_or_never(), Some(Err(RecvError(()))));
    }
}
