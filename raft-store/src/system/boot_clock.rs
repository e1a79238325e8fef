pub use holdfast_types::boot_clock::boot_ms;

/// Returns the wall clock in milliseconds since the epoch, and at least 1.
pub fn wall_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(1, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
        .max(1)
}

/// Returns the milliseconds since `then`, which is a reading of [`boot_ms`].
pub fn since_ms(then: u64) -> u64 {
    boot_ms().saturating_sub(then)
}
