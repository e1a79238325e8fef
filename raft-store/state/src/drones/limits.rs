//! Limits on drones' commands and records. Durations are in cluster time.

use holdfast_tables::DAY_MS;

/// How long the record of a silent drone without backends is kept.
pub const DRONE_KEEP_MS: u64 = DAY_MS;
/// How long a drained drone's record is kept, so that the drain outlasts a repair of the machine.
pub const DRAINED_DRONE_KEEP_MS: u64 = 30 * DAY_MS;
/// How long after its last contact a drone's name stays reserved. Capped at half the renewal interval.
pub const NAME_HELD_MS: u64 = 5_000;
/// Maximum number of lost incarnations that are stored per drone name. Beyond it, the oldest is evicted.
pub const LOST_INCARNATIONS_MAX: usize = 100;
/// Maximum number of drone names that are stored as lost. Beyond it, the oldest is evicted.
pub const LOST_DRONES_MAX: usize = 10_000;
/// Maximum number of drones ever registered, since ids are never reused.
pub const DRONE_ID_MAX: i32 = i32::MAX;
pub const ENDS_PER_ENTRY_MAX: usize = 512;
pub const DRAIN_ENDS_PER_ENTRY_MAX: usize = 512;
pub const DRAINS_PER_ENTRY_MAX: usize = 512;
pub const LOST_BACKENDS_PER_ENTRY_MAX: usize = 512;
pub const HEARTBEATS_PER_ENTRY_MAX: usize = 1024;
pub const RENEWALS_PER_ENTRY_MAX: usize = 4096;
pub const REPORTS_PER_ENTRY_MAX: usize = 1024;
pub const ACKS_PER_ENTRY_MAX: usize = 4096;
pub const ACTIVITIES_PER_ENTRY_MAX: usize = 1024;
/// Maximum number of backends in one `Listed` command.
pub const LISTED_PER_ENTRY_MAX: usize = 1024;
/// Maximum number of backends that are read to compute a drone's digest. No drone can list more.
pub const DIGESTED_BACKENDS_MAX: u64 = 65_536;
/// Maximum number of pending actions that a registration searches for spawns that the drone has missed.
pub const RESUME_ACTIONS_MAX: usize = 16;
/// Maximum number of items (`FromDrone::items`) in one batch of drones' commands. The state machine enforces
/// it. Proposers keep each single command within its own, smaller limit, so that it fits in a batch.
pub const BATCH_ITEMS_MAX: usize = 8192;
const _: () = assert!(RENEWALS_PER_ENTRY_MAX < BATCH_ITEMS_MAX && ACKS_PER_ENTRY_MAX < BATCH_ITEMS_MAX);
