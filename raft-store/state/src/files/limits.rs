//! Bounds of files and code. Times are cluster time.

/// Longest wait for a backend's final save, before another version starts and before the undo of a trial.
pub const TRIAL_SAVE_WAIT_MS: u64 = 60_000;
/// Most undos that the leader works on in one pass. Below format level 6 there are no more.
pub const UNDOS_MAX: usize = 1_000;
/// How many other undos are checked for being void when one is added, from format level 6 on.
pub const UNDOS_CHECKED: usize = 4;
/// How long starts wait for a restore after its controller has last renewed the pause.
pub const RESTORE_PAUSE_MS: u64 = 15_000;
/// How long an upload of code may take, and how long its save then waits for a version to name it.
pub const CODE_UPLOAD_MS: u64 = 6 * 60 * 60 * 1000;
/// How many of a template's last uploads wait in that way.
pub const CODE_UPLOADS_KEPT: usize = 4;
/// How long a drone may take to delete a template's code, before the leader tries again.
pub const CODE_DELETION_MS: u64 = 60_000;
/// Most pinned saves of one template's code. Beyond its stored versions, only running backends keep any.
pub const CODE_SAVES_MAX: usize = 1_024;
/// A save that someone has asked for without a name is kept until it is so old, whatever the history drops.
pub const ASKED_SAVE_KEPT_MS: u64 = 3_600_000;
/// Most such saves of one key.
pub const ASKED_SAVES_MAX: usize = 8;
/// How long a version's last save is kept after the key has started with another version.
pub const LAST_SAVE_KEPT_MS: u64 = holdfast_tables::DAY_MS;
/// Most such saves of one key.
pub const LAST_SAVES_MAX: usize = 4;
/// Most targets of backups that are on record.
pub const BACKUP_TARGETS_MAX: usize = 16;
/// Most stores for files that a cluster has ever owned.
pub const FILES_STORES_MAX: usize = 64;
/// Most keys with files in one store, deleted ones included.
pub const FILES_KEYS_MAX: u64 = 10_000_000;
/// Most drones that are waited for after a store was taken over.
pub const FILES_AWAITED_MAX: usize = 10_000;
/// Least time that a start elsewhere waits for a home that lives and cannot save, whatever the key's ttl. When a silent store returns,
/// the home's requests must first time out.
pub const FILES_CLAIM_MS_MIN: u64 = 60_000;
/// How long `--accept-loss` lets a promotion or removal go ahead. A learner may first need a snapshot.
pub const ACCEPTED_LOSS_MS: u64 = 10 * 60_000;
