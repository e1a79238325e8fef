//! The bound that the sweeps of all features share.

/// Most records of each kind that one sweep entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
