//! Limits on keys. They are constants because replicas must agree on them. Times are cluster time.

/// How long the answer to a request with an `Idempotency-Key` is kept.
pub const IDEMPOTENCY_KEEP_MS: u64 = 10 * 60 * 1000;
/// New locks are refused while this many keys are held (twice the largest measured cluster). Backends are
/// exempt: the drones' capacity bounds them, and locks must not keep them from starting.
pub const KEYS_HELD_FOR_LOCK_MAX: u64 = 2_000_000;
/// The default capacity of the event buffer: half a minute at 1,000 acquisitions and releases per second.
pub const KEY_EVENTS_KEPT_DEFAULT: u32 = 65_536;
/// Tokens stay below 2^53, so that JSON readers that use doubles keep them exact.
pub const TOKEN_MAX: u64 = (1 << 53) - 1;
/// Most keys in a lease page (about 8 KiB with generated ids). Further keys are renewed in their own rows.
pub const LEASES_PER_PAGE_MAX: usize = 256;
/// Most bytes of ids in a lease page, since freeing a key rewrites its page. Only long lock names reach this.
pub const PAGE_ID_BYTES_MAX: usize = 16 * 1024;
/// Most renewal rounds (one per ttl) of a drone or client. Keys with further ttls are renewed individually.
pub const ROUNDS_PER_DRONE_MAX: usize = 16;
/// Most drones and clients whose renewal rounds one expiry sweep examines.
pub const SWEEP_ROUNDS_MAX: usize = 256;
/// A sweep stops dissolving expired renewal rounds once it has rewritten about this many times
/// [`PAGES_PER_DRONE`] lease pages. That is the cost of this many drones' rounds.
pub const SWEEP_EXPIRED_ROUNDS_MAX: usize = 8;
/// Most lease pages that one expiry sweep reads.
pub const SWEEP_PAGES_MAX: usize = 256;
/// Most keys that one expiry sweep's log entry names, and most keys that it frees from lease pages.
pub const SWEEP_KEYS_MAX: usize = 512;
/// How many rows (lease pages) hold the key expiries of one drone or client. With more, renewing all keys
/// touches more rows. With fewer, each release and each single renewal writes more bytes.
pub const PAGES_PER_DRONE: u8 = 16;
const _: () = assert!(LEASES_PER_PAGE_MAX * holdfast_types::limits::NAME_BYTES_MAX <= PAGE_ID_BYTES_MAX);
const _: () = assert!(LEASES_PER_PAGE_MAX <= SWEEP_KEYS_MAX, "a sweep frees whole pages");
