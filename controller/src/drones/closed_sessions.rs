//! Tracks, in memory, the drones that just closed their socket at any controller. Until their heartbeats time
//! out, this makes placement avoid them, and lets a restarted drone take its name back.

use holdfast_state::entry::Wakeup;
use holdfast_types::DroneId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const KEPT: Duration = Duration::from_secs(15);

/// The time at which each drone's session closed, by drone id.
#[derive(Debug, Clone, Default)]
pub struct ClosedSessions(Arc<Mutex<HashMap<DroneId, Instant>>>);

impl ClosedSessions {
    pub fn follow(&self, effects: &[Wakeup]) {
        for effect in effects {
            match effect {
                Wakeup::SessionClosed { drone_id } => {
                    let mut closed = self.0.lock();
                    // Prune only when the map is full, to avoid a scan per drone when a whole fleet leaves.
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

    pub fn contains(&self, drone_id: DroneId) -> bool {
        self.0.lock().get(&drone_id).is_some_and(|since| since.elapsed() < KEPT)
    }
}
