//! Room on a drone that is set aside for kept keys, and the room that a backend takes.

use holdfast_core::records::DroneRecord;
use serde_json::Value;

/// The memory limit in an executable, in bytes; 0 without one.
pub fn declared_memory(executable_json: &str) -> u64 {
    serde_json::from_str(executable_json).map_or(0, |executable| memory_limit(&executable))
}

/// The same for an executable that is parsed already. Processes and containers have it in the same place.
pub fn memory_limit(executable: &Value) -> u64 {
    executable["resource_limits"]["memory_limit_bytes"].as_u64().unwrap_or(0)
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Reserved {
    backends: u64,
    bytes: u64,
}

impl Reserved {
    /// Whether a drone can be full.
    pub fn is_limited(drone: &DroneRecord) -> bool {
        drone.offer.max_backends.is_some() || drone.standing().condition.limits_memory
    }

    /// Whether the drone can take one more backend with this memory limit, beside the reserved ones.
    pub fn leaves_room(&self, drone: &DroneRecord, bytes: u64) -> bool {
        let standing = drone.standing();
        drone.offer.has_room(drone.backend_count + self.backends)
            && (!standing.condition.limits_memory || standing.has_memory_for(bytes, self.bytes))
    }

    /// Reserves room for up to `wanted` backends with this memory limit, and returns for how many.
    pub fn add(&mut self, drone: &DroneRecord, bytes: u64, wanted: usize) -> usize {
        let mut added = 0;
        while added < wanted && self.leaves_room(drone, bytes) {
            (self.backends, self.bytes) = (self.backends + 1, self.bytes.saturating_add(bytes));
            added += 1;
        }
        added
    }
}
