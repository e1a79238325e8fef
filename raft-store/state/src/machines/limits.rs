/// Maximum number of joined machines. Each has up to four access tokens.
pub const MACHINES_MAX: usize = 2_000;
/// Machine slots reserved for controllers, so that drones cannot block a dead controller's replacement.
pub const MACHINES_RESERVED: usize = 20;
pub const JOIN_TOKENS_MAX: usize = 1_000;
