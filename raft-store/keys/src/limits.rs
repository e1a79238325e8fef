//! Bounds of keys. They are constants, not settings, because replicas must agree on them. Times are cluster time.

/// How long the answer to a request with an `Idempotency-Key` is kept.
pub const IDEMPOTENCY_KEEP_MS: u64 = 10 * 60 * 1000;
/// No program acquires a key while so many are held: twice as many as a cluster was measured with. Backends still do. They are
/// bounded by what drones can run, and no program may keep them from starting.
pub const KEYS_HELD_FOR_LOCK_MAX: u64 = 2_000_000;
/// How many changes of holders are kept for those who watch keys, unless configured otherwise: half a minute of 1,000 keys that
/// are acquired and released every second.
pub const KEY_EVENTS_KEPT_DEFAULT: u32 = 65_536;
/// Tokens stay below 2^53, so that JSON readers that use doubles keep them exact.
pub const TOKEN_MAX: u64 = (1 << 53) - 1;
/// Most leases in a page: about 8 KiB with generated backend ids. Further keys are renewed in their own rows.
pub const LEASES_PER_PAGE_MAX: usize = 256;
/// Most bytes of ids in a page, which is rewritten whenever a key in it is freed. Only lock names reach this.
pub const PAGE_ID_BYTES_MAX: usize = 16 * 1024;
/// Most rounds of one drone or client. Keys of further ttls are renewed by name.
pub const ROUNDS_PER_DRONE_MAX: usize = 16;
/// Most drones and clients whose rounds one sweep entry looks at.
pub const SWEEP_ROUNDS_MAX: usize = 256;
/// A sweep entry stops after dissolving this many rounds that rewrite all pages of their renewer.
pub const SWEEP_EXPIRED_ROUNDS_MAX: usize = 8;
/// Most pages that one sweep entry reads.
pub const SWEEP_PAGES_MAX: usize = 256;
/// Most keys that one sweep entry names, and most that it frees of pages.
pub const SWEEP_KEYS_MAX: usize = 512;
/// Pages over which the leases of a drone or a client are spread. With more, a round of renewals touches more
/// rows. With fewer, each release and each single renewal writes more bytes.
pub const PAGES_PER_DRONE: u8 = 16;
const _: () = assert!(LEASES_PER_PAGE_MAX * holdfast_types::limits::NAME_BYTES_MAX <= PAGE_ID_BYTES_MAX);
const _: () = assert!(LEASES_PER_PAGE_MAX <= SWEEP_KEYS_MAX, "a sweep frees whole pages");
