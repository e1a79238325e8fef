//! Invariant 3. No early expiry: a key that its drone has not released ends at its expiry in cluster time and not before, and
//! cluster time runs at most 5 % faster than real time.

use super::keys::Held;
use super::{Committed, ROUNDING_NS};

pub fn freed(key: &str, held: &Held, is_reported: bool, committed: &Committed<'_>) -> Result<(), String> {
    if is_reported {
        return Ok(());
    }
    if committed.cluster_time_ms < held.expires_at_ms {
        return Err(format!("key {key} ended at {} in cluster time: {held:?}", committed.cluster_time_ms));
    }
    let lasted_ns = committed.appended_ns.saturating_sub(held.extended_ns);
    if (lasted_ns + ROUNDING_NS) * 105 / 100 < held.ttl_ms * 1_000_000 {
        return Err(format!(
            "key {key} ended {} ms of real time after it was extended: {held:?}",
            lasted_ns / 1_000_000
        ));
    }
    Ok(())
}
