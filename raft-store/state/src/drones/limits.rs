//! Bounds of drones' commands and records. Times are cluster time.

use holdfast_tables::DAY_MS;

/// How long the record of a silent drone without backends is kept.
pub const DRONE_KEEP_MS: u64 = DAY_MS;
/// The same for a drone that an operator has drained, so that the drain outlasts a repair of the machine.
pub const DRAINED_DRONE_KEEP_MS: u64 = 30 * DAY_MS;
/// How long a drone's name stays with a session that was heard of, against another incarnation that does not take it over;
/// with short leases half of `renew` if that is less.
pub const NAME_HELD_MS: u64 = 5_000;
/// Most incarnations of one drone name that are remembered as lost. Past it the oldest is forgotten.
pub const LOST_INCARNATIONS_MAX: usize = 100;
/// Most drone names that are remembered as lost. Past it the one that was declared lost first is forgotten.
pub const LOST_DRONES_MAX: usize = 10_000;
/// Most drones ever registered: ids are never reused.
pub const DRONE_ID_MAX: i32 = i32::MAX;
/// Most backends that one entry ends at their lifetime limits.
pub const ENDS_PER_ENTRY_MAX: usize = 512;
/// Most backends on drained drones that one entry ends.
pub const DRAIN_ENDS_PER_ENTRY_MAX: usize = 512;
/// Most drones past their drain deadline that one entry looks at.
pub const DRAINS_PER_ENTRY_MAX: usize = 512;
/// Most backends of a lost drone whose keys one entry frees.
pub const LOST_BACKENDS_PER_ENTRY_MAX: usize = 512;
/// Most heartbeats in one entry.
pub const HEARTBEATS_PER_ENTRY_MAX: usize = 1024;
/// Most renewals in one command.
pub const RENEWALS_PER_ENTRY_MAX: usize = 4096;
/// Most state reports in one command.
pub const REPORTS_PER_ENTRY_MAX: usize = 1024;
/// Most acknowledged actions in one command.
pub const ACKS_PER_ENTRY_MAX: usize = 4096;
/// Most activity reports in one command.
pub const ACTIVITIES_PER_ENTRY_MAX: usize = 1024;
/// Most backends that one part of a drone's list names.
pub const LISTED_PER_ENTRY_MAX: usize = 1024;
/// Most backends that one list reads to compute its drone's digest. No list can name more.
pub const DIGESTED_BACKENDS_MAX: u64 = 65_536;
/// With more pending actions, a registration does not search them for spawns that its drone has missed.
pub const RESUME_ACTIONS_MAX: usize = 16;
/// Most items (`FromDrone::items`) in one batch. Apply checks this bound; the bounds of each kind tell proposers how
/// much to put into one command, so that each fits.
pub const BATCH_ITEMS_MAX: usize = 8192;
const _: () = assert!(RENEWALS_PER_ENTRY_MAX < BATCH_ITEMS_MAX && ACKS_PER_ENTRY_MAX < BATCH_ITEMS_MAX);
