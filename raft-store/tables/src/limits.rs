//! Bounds of the cluster's own records. They are constants, not settings, because replicas must agree on them.

pub const HOUR_MS: u64 = 60 * 60 * 1000;
pub const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// Checksums are published at the multiples of this log index. It is small, so that a cluster with few entries compares
/// soon: an idle leader proposes at most fifteen ticks up to the next multiple. It depends on the index alone: a replica
/// with a wrong state must not publish at indexes of its own, or it would never be found out.
pub const CHECKSUM_EVERY: u64 = 16;
/// Published checksums are kept in levels. Each level keeps the newest [`CHECKSUMS_PER_LEVEL`] multiples of its spacing,
/// which is [`CHECKSUM_EVERY`] on the first level and grows by this factor from level to level.
pub const CHECKSUM_LEVEL_FACTOR: u64 = 16;
/// Four levels cover the newest 256 entries in steps of 16, and the newest million in steps of 65,536. So two replicas
/// have common indexes even if one of them is two snapshot intervals behind.
pub const CHECKSUM_LEVELS: u32 = 4;
/// Published checksums that one level keeps.
pub const CHECKSUMS_PER_LEVEL: u64 = 16;
/// Most published checksums that are kept: those of all levels, at the index of a recorded split, and at the index of the
/// operator's last decision.
pub const CHECKSUMS_KEPT: usize = CHECKSUM_LEVELS as usize * CHECKSUMS_PER_LEVEL as usize + 2;
/// Most values that the record of a split names, one for each member.
pub const CHECKSUM_SPLIT_VALUES_MAX: usize = 32;
/// Outages in which a restore can supersede the cluster. The oldest is forgotten.
pub const OUTAGES_KEPT: usize = 16;
/// Restores whose verdicts are remembered: more than a cluster has members.
pub const SUCCESSORS_KEPT: usize = 32;
/// Most ranges of used member ids. Beyond this, a leader accepts only an id next to a used one.
pub const MEMBER_ID_RANGES_MAX: usize = 1000;
