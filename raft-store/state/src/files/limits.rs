//! Limits on files and code. Durations are in cluster time.

/// Longest wait for a backend's final save, before another template version starts or its writes are undone.
pub const TRIAL_SAVE_WAIT_MS: u64 = 60_000;
/// Maximum number of undo records (pending rollbacks of failed starts) that the leader reads at a time. Below
/// format level 6, it also limits their total.
pub const UNDOS_MAX: usize = 1_000;
/// How many undo records are checked for removal when one is added, from format level 6 on.
pub const UNDOS_CHECKED: usize = 4;
/// How long a key's starts stay paused for a restore of its files, unless a controller renews the pause.
pub const RESTORE_PAUSE_MS: u64 = 15_000;
/// How long an upload of code may take, and how long the code is then kept for a template version to use.
pub const CODE_UPLOAD_MS: u64 = 6 * 60 * 60 * 1000;
/// How many of a template's latest uploads stay pinned while they wait for a version to use them.
pub const CODE_UPLOADS_KEPT: usize = 4;
/// How long a drone may take to delete a template's code, before the leader tries again.
pub const CODE_DELETION_MS: u64 = 60_000;
/// Maximum number of pinned saves of one template's code, for its stored versions and running backends.
pub const CODE_SAVES_MAX: usize = 1_024;
/// How long an unnamed save that a user requested is retained, even if normal retention would drop it.
pub const ASKED_SAVE_KEPT_MS: u64 = 3_600_000;
/// Maximum number of unnamed saves that users have requested, per key.
pub const ASKED_SAVES_MAX: usize = 8;
/// How long a key's last save under one template version is kept after it has started with another.
pub const LAST_SAVE_KEPT_MS: u64 = holdfast_tables::DAY_MS;
/// Maximum number of saves per key that are kept as the last ones of earlier template versions.
pub const LAST_SAVES_MAX: usize = 4;
pub const BACKUP_TARGETS_MAX: usize = 16;
/// Maximum number of file stores that a cluster can own over its lifetime.
pub const FILES_STORES_MAX: usize = 64;
/// Maximum number of keys with files in one store, including keys whose files were deleted.
pub const FILES_KEYS_MAX: u64 = 10_000_000;
/// Maximum number of drones whose unsaved files a restored cluster waits for after it takes over a store.
pub const FILES_AWAITED_MAX: usize = 10_000;
/// The minimum wait, whatever a key's ttl, before it resumes elsewhere without writes that a live drone
/// cannot save. When a hung store recovers, that drone's pending requests must time out before it can save.
pub const FILES_CLAIM_MS_MIN: u64 = 60_000;
/// How long `--accept-loss` permits a change of Raft voters. Long, since a learner may first need a snapshot.
pub const ACCEPTED_LOSS_MS: u64 = 10 * 60_000;
