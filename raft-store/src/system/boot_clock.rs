pub use holdfast_types::boot_clock::boot_ms;
use holdfast_types::time::WallTime;

/// Returns the wall clock in milliseconds since the epoch, and at least 1.
pub fn wall_ms() -> u64 {
    WallTime::now().wall_ms().max(1)
}

pub fn since_ms(then: u64) -> u64 {
    boot_ms().saturating_sub(then)
}
