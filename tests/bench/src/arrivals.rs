//! The arrival curve of `bench million`: when the drones have sessions again after the leader was killed.

use serde::Serialize;
use std::time::Instant;

/// The sessions of all drones, some time after a kill.
#[derive(Debug, Clone, Serialize)]
pub struct Arrivals {
    /// Drones whose session at a follower continued.
    kept: usize,
    /// Drones without a session.
    pub missing: usize,
    /// For each other drone, the seconds from the kill until its present session was established, in ascending order.
    after_s: Vec<f64>,
}

impl Arrivals {
    /// Takes the time at which the session of each drone was established.
    pub fn new(killed: Instant, sessions: &[Option<Instant>]) -> Self {
        let waits = sessions.iter().flatten().filter_map(|at| at.checked_duration_since(killed));
        let mut after_s: Vec<f64> = waits.map(|wait| wait.as_secs_f64()).collect();
        after_s.sort_by(f64::total_cmp);
        let missing = sessions.iter().filter(|at| at.is_none()).count();
        Self { kept: sessions.len() - missing - after_s.len(), missing, after_s }
    }

    /// Prints some points of the curve.
    pub fn print(&self) {
        let count = self.after_s.len();
        println!("{} drones kept their session, {} have none, {count} came back", self.kept, self.missing);
        for percent in [1usize, 10, 25, 50, 75, 90, 99, 100] {
            if let Some(seconds) = self.after_s.get((count * percent).div_ceil(100).saturating_sub(1)) {
                println!("{percent:>5} % of those after {seconds:.2} s");
            }
        }
    }
}
