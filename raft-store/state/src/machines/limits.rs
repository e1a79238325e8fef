//! Bounds of machines.

/// Most machines that have joined. Each has up to four access tokens.
pub const MACHINES_MAX: usize = 2_000;
/// So many of them can only be controllers, so that drones cannot keep a dead one from being replaced.
pub const MACHINES_RESERVED: usize = 20;
/// Most join tokens that have not expired.
pub const JOIN_TOKENS_MAX: usize = 1_000;
