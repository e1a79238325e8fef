//! Limits on the cluster-wide records. They are constants because replicas must agree on them.

pub const HOUR_MS: u64 = 60 * 60 * 1000;
pub const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// Replicas publish their state's checksum at every multiple of this log index. The value is small, so an
/// idle cluster needs at most fifteen empty entries to compare. The schedule must depend on the index alone:
/// a diverged replica that published at other indexes would never be detected.
pub const CHECKSUM_EVERY: u64 = 16;
/// Published checksums are kept in levels. Each level keeps the newest [`CHECKSUMS_PER_LEVEL`] multiples of its spacing,
/// which is [`CHECKSUM_EVERY`] on the first level and grows by this factor from level to level.
pub const CHECKSUM_LEVEL_FACTOR: u64 = 16;
/// The number of tiers of kept checksums. The first covers the last 256 log entries in steps of 16, and the
/// last covers a million in steps of 65,536. So two replicas have a checksum for a common index, even if one
/// is two snapshot intervals behind.
pub const CHECKSUM_LEVELS: u32 = 4;
pub const CHECKSUMS_PER_LEVEL: u64 = 16;
/// Most checksums that are kept: all levels, one on which replicas differ, and one that an operator accepted.
pub const CHECKSUMS_KEPT: usize = CHECKSUM_LEVELS as usize * CHECKSUMS_PER_LEVEL as usize + 2;
/// Most checksums in the record of a disagreement between replicas, which has one per member.
pub const CHECKSUM_SPLIT_VALUES_MAX: usize = 32;
/// How many outages are remembered. A cluster restored from this one's backup replaces this one only if the
/// restore happened during a remembered outage.
pub const OUTAGES_KEPT: usize = 16;
/// For how many clusters restored from its backups a cluster remembers that it has decided which of the two
/// keeps serving. This is more than the number of members that a cluster can have.
pub const SUCCESSORS_KEPT: usize = 32;
/// Most ranges of used member ids. At the limit, a leader accepts only an id adjacent to a used one.
pub const MEMBER_ID_RANGES_MAX: usize = 1000;
