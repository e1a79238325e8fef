//! Bounds of keys' settings.

/// Most variables of one key.
pub const KEY_VARIABLES_MAX: usize = 64;
/// Most bytes of their names and values together.
pub const KEY_ENV_BYTES_MAX: usize = 16 * 1024;
/// Most host names of one key.
pub const KEY_HOSTS_MAX: usize = 16;
/// Most bytes of the variables and host names of all keys.
pub const SETTINGS_BYTES_MAX: u64 = 1 << 30;
/// The same for one namespace.
pub const NAMESPACE_SETTINGS_BYTES_MAX: u64 = 256 << 20;
