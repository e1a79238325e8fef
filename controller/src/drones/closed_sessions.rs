//! The drones that have just closed their sockets, at whichever controller. The log tells every replica, and the state has no
//! record of it: this only decides which drones a connect prefers, until their missing heartbeats say the same.

use holdfast_core::outcome::Wakeup;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a drone is remembered at least.
const KEPT: Duration = Duration::from_secs(15);

/// Since when each is known to be away. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ClosedSessions(Arc<Mutex<HashMap<i32, Instant>>>);

impl ClosedSessions {
    fn lock(&self) -> MutexGuard<'_, HashMap<i32, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes notice of applied entries.
    pub fn follow(&self, effects: &[Wakeup]) {
        for effect in effects {
            match effect {
                Wakeup::SessionClosed { drone_id } => {
                    let mut closed = self.lock();
                    // Only before the table would grow, so that a fleet that leaves at once is not walked for each drone.
                    if closed.len() == closed.capacity() {
                        closed.retain(|_, since| since.elapsed() < KEPT);
                    }
                    closed.insert(*drone_id, Instant::now());
                }
                Wakeup::Session { drone_id, .. } => drop(self.lock().remove(drone_id)),
                Wakeup::Everything => self.lock().clear(),
                _ => {}
            }
        }
    }

    pub fn contains(&self, drone_id: i32) -> bool {
        self.lock().get(&drone_id).is_some_and(|since| since.elapsed() < KEPT)
    }
}
