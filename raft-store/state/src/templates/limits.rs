pub const TEMPLATES_MAX: u64 = 1_000;
/// How many recent versions a template keeps, always including the current and the previous released one.
pub const TEMPLATE_VERSIONS_MAX: usize = 10;
/// Maximum number of older versions that are kept in addition, because keys with files last served with them.
pub const KEYS_VERSIONS_MAX: usize = 40;
/// The number of version periods that a key's history keeps regardless of their age.
pub const VERSION_PERIODS_MIN: usize = 16;
/// Maximum number of recent version periods per key. Each failed start adds two.
pub const VERSION_PERIODS_MAX: usize = 128;
/// How long a version period counts as recent. This is also the default retention of saves.
pub const VERSION_PERIOD_RECENT_MS: u64 = 7 * 24 * holdfast_tables::HOUR_MS;
/// The strikes for a failure on a drone that is not suspect.
pub const STRIKES_PER_FAILURE: u32 = 2;
/// The strikes at which a version has failed. It takes two failures, since one may be the drone's fault.
pub const STRIKES_MAX: u32 = 2 * STRIKES_PER_FAILURE;
