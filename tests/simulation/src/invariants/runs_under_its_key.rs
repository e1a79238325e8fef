//! A backend runs only while it holds its key, and its guard has no deadline that the key could expire before. Exclusion
//! follows from this. It is broken sooner than exclusion, which also needs a client that asks for the key at that moment.

use super::ROUNDING_NS;
use super::keys::Held;

#[derive(Default)]
pub struct RunsUnderItsKey {
    /// The newest cluster time, with the real time at which a leader gave it to an entry.
    stamped: (u64, u64),
}

impl RunsUnderItsKey {
    /// An entry was committed.
    pub fn stamped(&mut self, cluster_time_ms: u64, appended_ns: u64) {
        // Changes of membership have no time. A new leader begins with the last stamp again.
        if cluster_time_ms >= self.stamped.0 {
            self.stamped = (cluster_time_ms, appended_ns);
        }
    }

    /// Until when a key is certainly held, in real time. Cluster time is at most 5 % faster than real time.
    pub fn held_until_ns(&self, held: &Held) -> u64 {
        let (stamp_ms, stamped_ns) = self.stamped;
        stamped_ns + held.expires_at_ms.saturating_sub(stamp_ms) * 1_000_000 * 100 / 105
    }
}

/// Something of a backend may run until `until_ns`. `held_until_ns` is `None` if it does not hold its key.
pub fn may_run(backend: &str, held_until_ns: Option<u64>, until_ns: u64) -> Result<(), String> {
    let held_until_ns = held_until_ns.ok_or_else(|| format!("{backend} runs, and does not hold its key"))?;
    match until_ns.saturating_sub(held_until_ns + ROUNDING_NS).div_ceil(1_000_000) {
        0 => Ok(()),
        late_ms => Err(format!("{backend} may run {late_ms} ms longer than its key is certainly held")),
    }
}

/// From the soft deadline on, the rest of a lease is for ending its backend. Both times are of the machine's clock.
pub fn starts(backend: &str, boot_ms: i64, soft_boot_ms: i64) -> Result<(), String> {
    if boot_ms < soft_boot_ms {
        return Ok(());
    }
    Err(format!("{backend} is started {} ms after its soft deadline", boot_ms - soft_boot_ms))
}

pub fn freed(key: &str, running: Option<&str>) -> Result<(), String> {
    running.map_or(Ok(()), |backend| Err(format!("key {key} was freed while {backend} runs")))
}
