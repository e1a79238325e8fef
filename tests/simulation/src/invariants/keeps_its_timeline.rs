//! A key keeps, for life, the timeline that it was acquired with. Every deadline that a drone is sent follows that timeline, and no
//! guard shortens it.

use holdfast_api::http::RunOptions;
use holdfast_api::{Deadlines, LeaseConfig};
use holdfast_guard::Update;
use serde_json::Value;

/// What every timeline of a backend's own ttl leaves for a kill.
const OWN_KILL_MS_MIN: u64 = 1_000;

/// The timeline that a key must have, by what was asked for.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyTimeline {
    pub lease: LeaseConfig,
    /// It is not the one that the cluster was formed with.
    pub is_own: bool,
}

impl KeyTimeline {
    /// How long a kill may take.
    pub fn kill_ms(&self) -> u64 {
        self.lease.kill_ms().max(if self.is_own { OWN_KILL_MS_MIN } else { 0 })
    }

    /// A drone is sent these deadlines.
    pub fn granted(&self, backend: &str, deadlines: Deadlines) -> Result<(), String> {
        if deadlines == self.lease.deadlines(deadlines.renew_at - self.lease.renew_ms as i64) {
            return Ok(());
        }
        Err(format!("{backend} has the timeline {} and is granted {deadlines:?}", self.lease))
    }

    /// A drone is sent a spawn.
    pub fn spawned(&self, backend: &str, executable: &Value) -> Result<(), String> {
        match RunOptions::lease_of(executable) {
            named if named == self.is_own.then_some(self.lease) => Ok(()),
            named => Err(format!("the spawn of {backend} names {named:?}, and its key has {self:?}")),
        }
    }

    /// A guard is given deadlines, which it limits to the expiry that comes with them.
    pub fn guarded(&self, backend: &str, update: Update) -> Result<(), String> {
        match update.expiry_ms {
            Some(expiry_ms) if expiry_ms >= self.lease.expiry_ms => Ok(()),
            limit => {
                Err(format!("the guard of {backend} limits the timeline {} to {limit:?} ms", self.lease))
            }
        }
    }
}
