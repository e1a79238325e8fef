//! Size and range limits on input from clients and drones.

pub use holdfast_types::limits::*;
use std::ops::RangeInclusive;

/// Longest HTTP body and longest drone socket message, in bytes.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of objects and arrays in an HTTP body. Each takes hundreds of bytes once parsed.
pub const BODY_CONTAINERS_MAX: usize = 16 * 1024;
/// Longest message that a drone accepts, in bytes. A spawn wraps an executable of up to [`BODY_BYTES_MAX`].
pub const DRONE_MESSAGE_BYTES_MAX: usize = 2 * BODY_BYTES_MAX;
/// Longest argument or environment variable (`NAME=value`), in bytes: Linux's `MAX_ARG_STRLEN` less the NUL.
pub const EXEC_STRING_BYTES_MAX: usize = 128 * 1024 - 1;
/// Maximum bytes of a command's input in one request, or of its output in one response.
pub const EXEC_CHUNK_BYTES_MAX: usize = 32 * 1024;
/// Longest `Idempotency-Key` header, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Longest user name of a connection token, in bytes.
pub const USER_BYTES_MAX: usize = 256;
/// Longest self-reported name of a lock holder, in bytes.
pub const HOLDER_BYTES_MAX: usize = 256;
/// Longest wait of a connect request, in milliseconds; a longer `wait_ms` is capped to it.
pub const WAIT_MS_MAX: u64 = 120_000;
/// Longest wait for a key within one HTTP request, in milliseconds, if the client splits its wait over
/// several requests. It is well below the default timeouts of nginx and HAProxy.
pub const WAIT_SLICE_MS: u64 = 20_000;
/// The default `wait_ms` of a connect request. It outlasts the default grace period of a backend.
pub const WAIT_MS_DEFAULT: u64 = 40_000;
/// Maximum number of keys in one `RenewKeys` message.
pub const RENEW_KEYS_MAX: usize = 4096;
/// Maximum number of locks in one renewal request. The controller stores a request's locks in a hash table of
/// 16 pages with 256 slots each, and this limit is low enough that no page fills up.
pub const ROUND_LOCKS_MAX: usize = 3000;
/// Longest id of a set of locks that are renewed together, in bytes.
pub const ROUND_ID_BYTES_MAX: usize = 128;
/// Maximum number of backends in one `BackendActivity` message.
pub const ACTIVITIES_MAX: usize = 1024;
/// Maximum number of backends in one `Backends` message.
pub const BACKENDS_PER_PAGE_MAX: usize = 1024;
/// Maximum number of backends that a drone lists: 20,000 running, plus unacknowledged terminations.
pub const BACKENDS_LISTED_MAX: usize = 65_536;
/// Maximum bytes of output in one `Logs` message. Each line ending counts as one byte.
pub const LOGS_BYTES_MAX: usize = 64 * 1024;
/// Longest time until the deadline of a drain, in milliseconds: thirty days.
pub const DRAIN_DEADLINE_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
/// Default page size of a listing.
pub const LIST_LIMIT_DEFAULT: usize = 100;
/// Maximum page size of a listing.
pub const LIST_LIMIT_MAX: usize = 1000;
/// The valid range of `memory_limit_bytes`. Hardly any program starts with less than 1 MiB.
pub(crate) const MEMORY_LIMIT_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 50;
/// The valid range of `cpu_percent`: up to a thousand CPUs.
pub(crate) const CPU_PERCENT: RangeInclusive<u64> = 1..=100_000;
/// The valid range of `processes_max`, up to Linux's limit on process ids.
pub(crate) const PROCESSES_MAX: RangeInclusive<u64> = 1..=1 << 22;
