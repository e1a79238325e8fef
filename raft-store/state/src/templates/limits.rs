//! Bounds of templates.

/// Most templates.
pub const TEMPLATES_MAX: u64 = 1_000;
/// How many of a template's last versions are kept. They always include the current one and the released one before it.
pub const TEMPLATE_VERSIONS_MAX: usize = 10;
/// Most older versions that are kept besides, because keys with files have served last with them.
pub const KEYS_VERSIONS_MAX: usize = 40;
/// The periods of versions that are remembered of one key's files: always so many.
pub const VERSION_PERIODS_MIN: usize = 16;
/// Up to so many while they are recent, since each failed start takes two.
pub const VERSION_PERIODS_MAX: usize = 128;
/// How long a period is recent, in milliseconds. Saves are kept as long by default.
pub const VERSION_PERIOD_RECENT_MS: u64 = 7 * 24 * holdfast_tables::HOUR_MS;
/// The weight of a failure on a drone that is not suspect.
pub const STRIKES_PER_FAILURE: u32 = 2;
/// A version has failed at this weight. One failure may be its drone's, and the next start goes to another.
pub const STRIKES_MAX: u32 = 2 * STRIKES_PER_FAILURE;
