//! Notifies one listener of the effects of applied entries.
//!
//! The state thread calls the listener directly. A channel would cost two context switches per entry on every
//! replica, although followers hardly ever have a waiter.

use holdfast_state::entry::Wakeup;
use std::sync::{Arc, OnceLock};

type Listener = Box<dyn Fn(&[Wakeup]) + Send + Sync>;

#[derive(Default)]
pub struct Wakeups {
    listener: OnceLock<Listener>,
    /// Each [`RenewalsWanted`] guard holds a clone. While any exists, the listener is told of key renewals.
    renewals_wanted: Arc<()>,
}

/// A guard that makes the listener receive key renewals too, until it is dropped.
#[derive(Debug)]
pub struct RenewalsWanted {
    _count: Arc<()>,
}

impl Wakeups {
    /// Sets the listener. It must not block, because applying later log entries waits until it returns.
    ///
    /// # Panics
    ///
    /// If there is a listener already.
    pub fn listen(&self, listener: impl Fn(&[Wakeup]) + Send + Sync + 'static) {
        assert!(self.listener.set(Box::new(listener)).is_ok(), "a replica's effects have one listener");
    }

    pub fn want_renewals(&self) -> RenewalsWanted {
        RenewalsWanted { _count: Arc::clone(&self.renewals_wanted) }
    }

    pub fn tells_renewals(&self) -> bool {
        Arc::strong_count(&self.renewals_wanted) > 1
    }

    pub fn tell(&self, effects: &[Wakeup]) {
        if let Some(listener) = self.listener.get()
            && !effects.is_empty()
        {
            listener(effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::DroneId;
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[test]
    fn the_listener_hears_everything_after_it_came_and_nothing_empty() {
        let wakeups = Wakeups::default();
        wakeups.tell(&[Wakeup::Formed]);
        let heard = Arc::new(Mutex::new(Vec::new()));
        let hears = Arc::clone(&heard);
        wakeups.listen(move |effects| hears.lock().push(effects.to_vec()));
        wakeups.tell(&[]);
        wakeups.tell(&[Wakeup::Actions { drone_id: DroneId(1) }, Wakeup::Everything]);
        assert_eq!(*heard.lock(), [[Wakeup::Actions { drone_id: DroneId(1) }, Wakeup::Everything]]);
    }

    #[test]
    fn renewals_are_told_while_someone_wants_them() {
        let wakeups = Wakeups::default();
        assert!(!wakeups.tells_renewals());
        let wanted = (wakeups.want_renewals(), wakeups.want_renewals());
        drop(wanted.0);
        assert!(wakeups.tells_renewals());
        drop(wanted.1);
        assert!(!wakeups.tells_renewals());
    }

    #[test]
    #[should_panic(expected = "one listener")]
    fn a_second_listener_is_refused() {
        let wakeups = Wakeups::default();
        wakeups.listen(|_| {});
        wakeups.listen(|_| {});
    }
}
