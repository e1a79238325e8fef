//! No early kill: a guard kills only on a hard end, at the end of a grace period, or when the lease has run out. The other
//! invariants would all hold for a guard that kills too soon.

use holdfast_guard::{EndNow, Report, Update};

/// `told` is what its drone has said last, and `reports` are the guard's so far.
pub fn kills(backend: &str, told: Update, reports: &[Report], boot_ms: i64) -> Result<(), String> {
    let due_ms = match told.end {
        // A renewal that arrives after the soft deadline does not count.
        _ if reports.contains(&Report::SoftDeadline) => return Ok(()),
        Some(EndNow::Hard) => return Ok(()),
        Some(EndNow::Soft { kill_boot_ms }) => kill_boot_ms.min(told.hard_boot_ms),
        None => told.hard_boot_ms,
    };
    if boot_ms >= due_ms {
        Ok(())
    } else {
        Err(format!("{backend} is killed {} ms early: {told:?}", due_ms - boot_ms))
    }
}
