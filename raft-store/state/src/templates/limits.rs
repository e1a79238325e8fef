pub const TEMPLATES_MAX: u64 = 1_000;
/// How many recent versions a template keeps, always including the current and the previous released one.
pub const TEMPLATE_VERSIONS_MAX: usize = 10;
/// How many older template versions are kept besides the recent ones, because keys with files last ran them.
pub const KEYS_VERSIONS_MAX: usize = 40;
/// The number of entries in a key's history of template versions that are kept regardless of their age.
pub const VERSION_PERIODS_MIN: usize = 16;
/// Maximum number of recent entries in a key's history of template versions. Each failed start adds two.
pub const VERSION_PERIODS_MAX: usize = 128;
/// How long an entry in a key's version history counts as recent. Also the default retention of saves.
pub const VERSION_PERIOD_RECENT_MS: u64 = 7 * 24 * holdfast_tables::HOUR_MS;
/// The weight of a backend's failure against its template version, on a drone with no known problem.
pub const STRIKES_PER_FAILURE: u32 = 2;
/// The total weight at which a template version has failed: two failures, as one may be the drone's fault.
pub const STRIKES_MAX: u32 = 2 * STRIKES_PER_FAILURE;
