//! The format levels at which each feature began, up to [`FORMAT_LEVEL_MIN`](crate::codec::FORMAT_LEVEL_MIN).
//!
//! A cluster that serves has all of these features. The state machine compares the level in force with these constants only to
//! apply the entries of an old log as they were first applied. The comparisons never change, and recorded logs pin their results.

/// From this level on, a lock stores the id of the request that acquired it, and no request is refused
/// because the table of idempotency records is full.
pub const FORMAT_LEVEL_CLAIMS: u32 = 2;
/// From this level on, a key may have its own ttl, up to the cluster's ceiling.
pub const FORMAT_LEVEL_OWN_LEASES: u32 = 2;
/// From this level on, backends are indexed by namespace, subdomains and `Idempotency-Key`s belong to namespaces, and the
/// revocation of connection tokens never expires.
pub const FORMAT_LEVEL_TENANTS: u32 = 2;
/// From this level on there are templates, access tokens limited to them, always-running keys and key URLs.
pub const FORMAT_LEVEL_TEMPLATES: u32 = 2;
/// From this level on, proposals have the layout in which commands can gain fields.
pub const FORMAT_LEVEL_EXTENSIBLE: u32 = 3;
/// From this level on, placement considers failed starts, memory and the drones' self-checks.
pub const FORMAT_LEVEL_PLACEMENT: u32 = 3;
/// From this level on, templates keep their last versions, and a new one can be tried on one key.
pub const FORMAT_LEVEL_VERSIONS: u32 = 3;
/// From this level on, the leader records how far cluster time is behind its wall clock.
pub const FORMAT_LEVEL_WALL_CLOCK: u32 = 3;
/// From this level on, keys can have files.
pub const FORMAT_LEVEL_FILES: u32 = 3;
/// From this level on, keys can have alarms.
pub const FORMAT_LEVEL_ALARMS: u32 = 3;
/// From this level on, templates can list origins and namespaces, and revoking tokens can be limited to one
/// issuer or close open connections.
pub const FORMAT_LEVEL_SITES: u32 = 3;
/// From this level on, there are join tokens and machines.
pub const FORMAT_LEVEL_MACHINES: u32 = 3;
/// From this level on, one write can renew all of a drone's keys that have the same ttl.
pub const FORMAT_LEVEL_ROUNDS: u32 = 3;
/// From this level on, when a cluster restored from backup becomes a file store's owner, a key waits for the
/// drone that last wrote its files to upload them. Starting without them records a possible loss.
pub const FORMAT_LEVEL_LATE_HOMES: u32 = 4;
/// From this level on, access tokens are indexed by name.
pub const FORMAT_LEVEL_TOKEN_NAMES: u32 = 3;
/// From this level on, a key's alarm (a scheduled start) outlives the backend that set it. If a backend
/// clears the alarm and its unsaved files are then lost, the alarm is set again.
pub const FORMAT_LEVEL_LASTING_ALARMS: u32 = 4;
/// From this level on, trying a new template version on a key first waits for the final save of its files,
/// and restores that save if the version never gets ready.
pub const FORMAT_LEVEL_UNDO: u32 = 4;
/// From this level on, a start's options are stored as separate fields, not in its executable's JSON.
pub const FORMAT_LEVEL_TYPED_OPTIONS: u32 = 4;
/// From this level on, saves have format 2, and a key's files can have `exclude` and `"save": "always"`.
pub const FORMAT_LEVEL_PAGED_SAVES: u32 = 4;
/// From this level on, the state records the voters and their directories, to replicate saved files to them.
pub const FORMAT_LEVEL_COPIES: u32 = 4;
/// From this level on, saves can have names, starts can wait for a restore, and a key's files can be forked.
pub const FORMAT_LEVEL_CHECKPOINTS: u32 = 4;
/// From this level on, keys can have variables and host names of their own, and can be deleted.
pub const FORMAT_LEVEL_KEY_SETTINGS: u32 = 4;
/// From this level on, key URLs stay valid after the machine whose access token issued them is removed.
pub const FORMAT_LEVEL_RETIRED_ISSUERS: u32 = 4;
/// From this level on, the longest ttl of a running cluster can be raised.
pub const FORMAT_LEVEL_RAISED_CEILING: u32 = 4;
/// From this level on, one write can renew all of a client's locks that have the same ttl.
pub const FORMAT_LEVEL_LOCK_ROUNDS: u32 = 5;
/// From this level on, the state has the age and the result of backups.
pub const FORMAT_LEVEL_BACKUP_STATUS: u32 = 5;
/// From this level on, a key's files can move to another store while a drone has unsaved changes to them.
pub const FORMAT_LEVEL_UNSAVED_MOVES: u32 = 5;
/// From this level on, templates can have `egress`, and the state has the addresses of machines and proxies.
pub const FORMAT_LEVEL_ISOLATION: u32 = 5;
/// From this level on, a start can have `drain_seconds`.
pub const FORMAT_LEVEL_DRAIN_TIMEOUT: u32 = 5;
/// From this level on, HTTP health checks can imitate a visitor's request (`probe_as_visitor`).
pub const FORMAT_LEVEL_VISITOR_PROBES: u32 = 5;
/// From this level on, a key's deletion is recorded, so that drones can archive backends' output by key.
pub const FORMAT_LEVEL_KEY_OUTPUT: u32 = 5;
/// From this level on, the state has the certificates that proxies serve.
pub const FORMAT_LEVEL_TLS: u32 = 5;
/// From this level on, a template can have code.
pub const FORMAT_LEVEL_CODE: u32 = 5;
/// From this level on, every change of a key's template version waits for its files to be saved. Below it,
/// only a start that tests an unreleased version waits.
pub const FORMAT_LEVEL_SAVED_DEPLOYS: u32 = 5;
/// From this level on, a lock's holder can be told to stop, and can declare that it releases the lock itself.
pub const FORMAT_LEVEL_STOPPED_LOCKS: u32 = 6;
/// From this level on, a key that the leader keeps running can be locked to restore its files, if a restore
/// already blocks its starts or if it has no files in the store.
pub const FORMAT_LEVEL_UPLOADED_RESTORES: u32 = 6;
/// From this level on, a cluster records its outages, and stops if one restored from its backup replaces it.
pub const FORMAT_LEVEL_SUCCESSORS: u32 = 6;
/// From this level on, each key with files tracks its template version, and version changes can be undone.
pub const FORMAT_LEVEL_KEY_VERSIONS: u32 = 6;
/// From this level on, host names' DNS is monitored, and failed certificate orders are retried within limits.
pub const FORMAT_LEVEL_HOST_CHECKS: u32 = 6;

/// Returns the format level for restoring a backup of `level` with a maximum ttl (ceiling) above the default
/// ttl. That needs at least the first level that supports per-key ttls.
pub fn with_ceiling(level: u32) -> u32 {
    level.max(FORMAT_LEVEL_OWN_LEASES)
}
