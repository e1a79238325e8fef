pub const KEY_VARIABLES_MAX: usize = 64;
/// Maximum total size of the names and values of a key's environment variables.
pub const KEY_ENV_BYTES_MAX: usize = 16 * 1024;
pub const KEY_HOSTS_MAX: usize = 16;
/// Maximum total size of the variables and host names of all keys.
pub const SETTINGS_BYTES_MAX: u64 = 1 << 30;
/// Maximum total size of the variables and host names in one namespace.
pub const NAMESPACE_SETTINGS_BYTES_MAX: u64 = 256 << 20;
