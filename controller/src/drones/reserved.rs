//! Capacity on a drone that is set aside for keys that must be kept running.

use holdfast_state::backends::DroneRecord;

#[derive(Debug, Clone, Copy, Default)]
pub struct Reserved {
    backends: u64,
    bytes: u64,
}

impl Reserved {
    /// Returns true if the drone limits its number of backends or its memory.
    pub fn is_limited(drone: &DroneRecord) -> bool {
        drone.offer.max_backends.is_some() || drone.scheduling().condition.limits_memory
    }

    /// Returns true if the drone fits one more backend of `bytes` of memory, besides the reserved ones.
    pub fn leaves_room(&self, drone: &DroneRecord, bytes: u64) -> bool {
        let scheduling = drone.scheduling();
        drone.offer.has_room(drone.backend_count + self.backends)
            && (!scheduling.condition.limits_memory || scheduling.has_memory_for(bytes, self.bytes))
    }

    /// Reserves room for up to `wanted` backends of `bytes` each, and returns how many fit.
    pub fn add(&mut self, drone: &DroneRecord, bytes: u64, wanted: usize) -> usize {
        let mut added = 0;
        while added < wanted && self.leaves_room(drone, bytes) {
            self.backends += 1;
            self.bytes = self.bytes.saturating_add(bytes);
            added += 1;
        }
        added
    }
}
