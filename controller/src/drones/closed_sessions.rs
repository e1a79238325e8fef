//! The drones that have just closed their sockets, at whichever controller. The log tells every replica, and the state has no
//! record of it: this only decides which drones a connect prefers, and lets a drone's successor have its name, until missing
//! heartbeats say the same.

use holdfast_state::entry::Wakeup;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a drone is remembered at least.
const KEPT: Duration = Duration::from_secs(15);

/// Since when each is known to be away. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ClosedSessions(Arc<Mutex<HashMap<i32, Instant>>>);

impl ClosedSessions {
    /// Takes notice of applied entries.
    pub fn follow(&self, effects: &[Wakeup]) {
        for effect in effects {
            match effect {
                Wakeup::SessionClosed { drone_id } => {
                    let mut closed = self.0.lock();
                    // Prune only before the table grows, to avoid a scan per drone when a whole fleet leaves.
                    if closed.len() == closed.capacity() {
                        closed.retain(|_, since| since.elapsed() < KEPT);
                    }
                    closed.insert(*drone_id, Instant::now());
                }
                Wakeup::Session { drone_id, .. } => drop(self.0.lock().remove(drone_id)),
                Wakeup::Everything => self.0.lock().clear(),
                _ => {}
            }
        }
    }

    pub fn contains(&self, drone_id: i32) -> bool {
        self.0.lock().get(&drone_id).is_some_and(|since| since.elapsed() < KEPT)
    }
}
