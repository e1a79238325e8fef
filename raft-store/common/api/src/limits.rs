//! All bounds on what clients and drones may send.

pub use holdfast_types::limits::*;
use std::ops::RangeInclusive;

/// Longest HTTP body and longest drone socket message, in bytes.
pub const BODY_BYTES_MAX: usize = 1024 * 1024;
/// Most objects and arrays in an HTTP body. Each takes hundreds of bytes once it is parsed.
pub const BODY_CONTAINERS_MAX: usize = 16 * 1024;
/// Longest message that a drone takes, in bytes: a spawn holds an executable from a body of [`BODY_BYTES_MAX`], and
/// more around it.
pub const DRONE_MESSAGE_BYTES_MAX: usize = 2 * BODY_BYTES_MAX;
/// Longest argument or environment variable (`NAME=value`) of a program, in bytes: Linux's `MAX_ARG_STRLEN` without the byte that
/// ends a string.
pub const EXEC_STRING_BYTES_MAX: usize = 128 * 1024 - 1;
/// The most of a command's input in one request, and of its output in one response, in bytes.
pub const EXEC_CHUNK_BYTES_MAX: usize = 32 * 1024;
/// Longest `Idempotency-Key` header, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;
/// Longest user name of a connection token, in bytes.
pub const USER_BYTES_MAX: usize = 256;
/// What a program that holds a key calls itself, in bytes.
pub const HOLDER_BYTES_MAX: usize = 256;
/// Longest wait of a connect request, in milliseconds; a longer `wait_ms` is capped to it.
pub const WAIT_MS_MAX: u64 = 120_000;
/// Longest wait of one attempt that says how long its client has waited, in milliseconds. It is well below the default timeouts
/// of nginx and HAProxy.
pub const WAIT_SLICE_MS: u64 = 20_000;
/// The default `wait_ms` of a connect request. It outlasts the default grace period of a backend.
pub const WAIT_MS_DEFAULT: u64 = 40_000;
/// Most keys in one `RenewKeys` message.
pub const RENEW_KEYS_MAX: usize = 4096;
/// Most locks in one round. Their names are hashed over pages for 4,096, of which none may fill up.
pub const ROUND_LOCKS_MAX: usize = 3000;
/// Longest id of a round of locks, in bytes.
pub const ROUND_ID_BYTES_MAX: usize = 128;
/// Most backends in one `BackendActivity` message.
pub const ACTIVITIES_MAX: usize = 1024;
/// Most backends in one `Backends` message.
pub const BACKENDS_PER_PAGE_MAX: usize = 1024;
/// Most backends that a drone lists in one session. Drones may run 20,000; the rest is room for backends whose end is
/// not acknowledged yet.
pub const BACKENDS_LISTED_MAX: usize = 65_536;
/// Most output in one `Logs` message, in bytes, with one for the end of each line.
pub const LOGS_BYTES_MAX: usize = 64 * 1024;
/// Longest time until the deadline of a drain, in milliseconds: thirty days.
pub const DRAIN_DEADLINE_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;
/// Rows on one page of a listing if the request names no limit.
pub const LIST_LIMIT_DEFAULT: usize = 100;
/// Most rows of one page of a listing.
pub const LIST_LIMIT_MAX: usize = 1000;
/// Values of `memory_limit_bytes`. With less, hardly any program starts.
pub(crate) const MEMORY_LIMIT_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 50;
/// Values of `cpu_percent`: up to a thousand CPUs.
pub(crate) const CPU_PERCENT: RangeInclusive<u64> = 1..=100_000;
/// Values of `processes_max`. Linux has no more process ids.
pub(crate) const PROCESSES_MAX: RangeInclusive<u64> = 1..=1 << 22;
