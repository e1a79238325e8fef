//! Bounds of the replicated state. They are constants, not configuration of a node, because `apply` depends on them
//! (invariant 6). Times are cluster time.

pub const HOUR_MS: u64 = 60 * 60 * 1000;
pub const WEEK_MS: u64 = 7 * 24 * HOUR_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// How long the answer to a request with an `Idempotency-Key` is kept.
pub const IDEMPOTENCY_KEEP_MS: u64 = 10 * 60 * 1000;
/// Past this many idempotency records, only requests that cannot be repeated without one get one: connects with a generated key,
/// whose records are no more than the backends that started. Format level 1 refuses those, and locks, instead.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
/// No program acquires a key while so many are held: twice as many as a cluster was measured with. Backends still do. They are
/// bounded by what drones can run, and no program may keep them from starting.
pub const KEYS_HELD_FOR_LOCK_MAX: u64 = 2_000_000;
/// How long a terminated backend is kept, unless configured otherwise.
pub const TERMINATED_KEEP_MS_DEFAULT: u64 = HOUR_MS;
/// A backend that ends with an error this soon after being scheduled has failed to start, even if ready.
pub const START_FAILS_MS: u64 = 10_000;
/// A backend that ends unasked within this time after it was scheduled counts towards a crash loop.
pub const CRASH_MS: u64 = 10 * 60 * 1000;
/// Most drones that a key remembers as those on which its last backends failed.
pub const FAILED_ON_MAX: usize = 8;
/// Most workloads that one drone is demoted for. Past it, the namespace that has most loses its oldest.
pub const DEMOTIONS_MAX: usize = 32;
/// How long a demoted drone waits for its next start of that workload. Doubles after each failure.
pub const PROBE_MS_MIN: u64 = 30_000;
/// Longest such wait.
pub const PROBE_MS_MAX: u64 = 300_000;
/// Longest name of a program in a workload, in bytes.
pub const PROGRAM_BYTES_MAX: usize = 128;
/// How long a key backs off after its second failed start in a row; twice as long after each further one. After the first one a
/// backend can be started at once.
pub const BACK_OFF_MS_MIN: u64 = 1_000;
/// Longest time for which a key backs off.
pub const BACK_OFF_MS_MAX: u64 = 60_000;
/// Most backend ids and subdomains supplied by callers that are remembered as used. Past it, each new one displaces the one
/// that has been out of use the longest: tokens carry safety, not ids.
pub const SUPPLIED_IDS_MAX: u64 = 10_000_000;
/// How long a supplied backend id is refused after its backend ended, and a subdomain is kept from other namespaces after
/// the record of its last backend was deleted.
pub const SUPPLIED_ID_KEEP_MS: u64 = 30 * DAY_MS;
/// How long the record of a silent drone without backends is kept.
pub const DRONE_KEEP_MS: u64 = DAY_MS;
/// The same for a drone that an operator has drained, so that the drain outlasts a repair of the machine.
pub const DRAINED_DRONE_KEEP_MS: u64 = 30 * DAY_MS;
/// How far the time under which `drones_heard` has a drone may lag behind its last heartbeat. Most heartbeats then write one
/// record only.
pub const HEARD_REFILE_MS: u64 = 10_000;
/// How long a drone's name stays with a session that was heard of, against another incarnation that does not take it over;
/// with short leases half of `renew` if that is less.
pub const NAME_HELD_MS: u64 = 5_000;
/// How long a connection token is valid by default, and at most at format level 1.
pub const CONNECTION_TOKEN_VALID_MS: u64 = HOUR_MS;
/// How long the revocation of a user's tokens is remembered at format level 1. Later levels may merge it with others after this
/// time. Longer than tokens are valid by default: their expiry is counted on a leader's live clock, which may be ahead of the
/// log, and thus of the next leader's.
pub const REVOCATION_KEEP_MS: u64 = 2 * CONNECTION_TOKEN_VALID_MS;
/// Most users whose tokens are revoked for one backend.
pub const REVOKED_USERS_MAX: usize = 1000;
/// A proxy says every 7 s that a backend is in use. A shorter idle limit of a backend on one of Plane's drones, which see no
/// connections, counts only after two of these notices are missing.
pub const KEEP_ALIVE_COVERS_MS: u64 = 15_000;
/// Most proxies that a controller serves, and names in one entry.
pub const PROXIES_PER_CONTROLLER_MAX: usize = 1000;
/// How long a controller's list of proxies counts. It is renewed several times within that time.
pub const PROXIES_KEEP_MS: u64 = 30_000;
/// Most proxies whose addresses are recorded. Beyond it, those that were reported longest ago are forgotten.
pub const PROXY_ADDRESSES_MAX: usize = 2000;
/// A proxy without a controller uses its routes for up to the longest ttl. Its addresses count for this much
/// longer, and a connected proxy is reported several times within this time.
pub const PROXY_ADDRESSES_MARGIN_MS: u64 = 120_000;
/// How long no other proxy gets the lease of a certificate.
pub const CERTIFICATE_LEASE_MS: u64 = 60_000;
/// Most clusters whose certificates are leased. Past it a new one displaces those whose lease is a day old.
pub const CERTIFICATES_MAX: usize = 1000;
/// How long the record of a certificate is kept at least.
pub const CERTIFICATE_KEEP_MS: u64 = DAY_MS;
/// Most access tokens. A cluster of thousands of drones needs one for each.
pub const ACCESS_TOKENS_MAX: usize = 10_000;
/// Most machines that have joined. Each has up to four access tokens.
pub const MACHINES_MAX: usize = 2_000;
/// So many of them can only be controllers, so that drones cannot keep a dead one from being replaced.
pub const MACHINES_RESERVED: usize = 20;
/// Most join tokens that have not expired.
pub const JOIN_TOKENS_MAX: usize = 1_000;
/// Most templates.
pub const TEMPLATES_MAX: u64 = 1_000;
/// Most versions kept of one template. They always include the current one and the released one before it.
pub const TEMPLATE_VERSIONS_MAX: usize = 10;
/// Longest wait for a backend's final save, before another version starts and before the undo of a trial.
pub const TRIAL_SAVE_WAIT_MS: u64 = 60_000;
/// A key starts again so long after the end of a trial's backend, even if its files could not be restored.
pub const UNDO_WAIT_MS: u64 = 2 * TRIAL_SAVE_WAIT_MS;
/// Most keys whose trials can be undone at one time.
pub const UNDOS_MAX: usize = 1_000;
/// How long starts wait for a restore after its controller has last renewed the pause.
pub const RESTORE_PAUSE_MS: u64 = 15_000;
/// How long an upload of code may take, and how long its save then waits for a version to name it.
pub const CODE_UPLOAD_MS: u64 = 6 * 60 * 60 * 1000;
/// How many of a template's last uploads wait in that way.
pub const CODE_UPLOADS_KEPT: usize = 4;
/// How long a drone may take to delete a template's code, before the leader tries again.
pub const CODE_DELETION_MS: u64 = 60_000;
/// Most pinned saves of one template's code. Beyond its ten versions, only running backends keep any.
pub const CODE_SAVES_MAX: usize = 1_024;
/// Most keys that operators keep or suspend.
pub const KEY_RULES_MAX: u64 = 100_000;
/// A save that someone has asked for without a name is kept until it is so old, whatever the history drops.
pub const ASKED_SAVE_KEPT_MS: u64 = 3_600_000;
/// Most such saves of one key.
pub const ASKED_SAVES_MAX: usize = 8;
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
/// Most alarms.
pub const ALARMS_MAX: u64 = 10_000_000;
/// Most alarms in one namespace.
pub const ALARMS_PER_NAMESPACE_MAX: u64 = 2_000_000;
/// Most alarms that one entry rings or deletes, unless more templates than that have one due.
pub const ALARMS_PER_ENTRY_MAX: usize = 256;
/// Most alarms that wait behind a key's first one; the latest are dropped. Its backend and an operator cause
/// one each, and only repeated losses of its files cause more.
pub const LATER_ALARMS_MAX: usize = 4;
/// Most revocations of keys' tokens by administrators that are remembered.
pub const KEY_REVOCATIONS_MAX: u64 = 100_000;
/// Most revocations that are remembered for one access token, which revokes only what it has issued.
pub const REVOCATIONS_PER_ISSUER_MAX: u64 = 10_000;
/// Most such revocations of all access tokens together.
pub const ISSUER_REVOCATIONS_MAX: u64 = 10_000_000;
/// How long a revocation is remembered: a day longer than a key URL can be valid.
pub const KEY_REVOCATION_KEEP_MS: u64 = 31 * DAY_MS;
/// Delay of the soft end of a backend behind key URLs, so that proxies stop sending it requests first.
pub const DRAIN_REQUESTS_MS: u64 = 200;
/// Most drone candidates that an acquisition names.
pub const CANDIDATES_MAX: usize = 2;
/// Most incarnations of one drone name that are remembered as lost. Past it the oldest is forgotten.
pub const LOST_INCARNATIONS_MAX: usize = 100;
/// Most drone names that are remembered as lost. Past it the one that was declared lost first is forgotten.
pub const LOST_DRONES_MAX: usize = 10_000;
/// Most drones ever registered: ids are never reused.
pub const DRONE_ID_MAX: i32 = i32::MAX;
/// How many changes of holders are kept for those who watch keys, unless configured otherwise: half a minute of 1,000 keys that
/// are acquired and released every second.
pub const KEY_EVENTS_KEPT_DEFAULT: u32 = 65_536;
/// Tokens stay below 2^53, so that JSON readers that use doubles keep them exact.
pub const TOKEN_MAX: u64 = (1 << 53) - 1;

/// Pages over which the leases of a drone or a client are spread. With more, a round of renewals touches more
/// rows. With fewer, each release and each single renewal writes more bytes.
pub const PAGES_PER_DRONE: u8 = 16;
/// Most leases in a page: about 8 KiB with generated backend ids. Further keys are renewed in their own rows.
pub const LEASES_PER_PAGE_MAX: usize = 256;
/// Most bytes of ids in a page, which is rewritten whenever a key in it is freed. Only lock names reach this.
pub const PAGE_ID_BYTES_MAX: usize = 16 * 1024;
const _: () = assert!(LEASES_PER_PAGE_MAX * holdfast_types::limits::NAME_BYTES_MAX <= PAGE_ID_BYTES_MAX);
/// Most rounds of one drone or client. Keys of further ttls are renewed by name.
pub const ROUNDS_PER_DRONE_MAX: usize = 16;
/// Most drones and clients whose rounds one sweep entry looks at.
pub const SWEEP_ROUNDS_MAX: usize = 256;
/// A sweep entry stops after dissolving this many rounds that rewrite all pages of their renewer.
pub const SWEEP_EXPIRED_ROUNDS_MAX: usize = 8;
/// Most pages that one sweep entry reads.
pub const SWEEP_PAGES_MAX: usize = 256;
const _: () = assert!(LEASES_PER_PAGE_MAX <= SWEEP_KEYS_MAX, "a sweep frees whole pages");

/// Most keys that one sweep entry names, and most that it frees of pages.
pub const SWEEP_KEYS_MAX: usize = 512;
/// Most records of each kind that one sweep entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// Most backends that one entry ends at their lifetime limits.
pub const ENDS_PER_ENTRY_MAX: usize = 512;
/// Most backends on drained drones that one entry ends.
pub const DRAIN_ENDS_PER_ENTRY_MAX: usize = 512;
/// Most drones past their drain deadline that one entry looks at.
pub const DRAINS_PER_ENTRY_MAX: usize = 512;
/// Most backends of a lost drone whose keys one entry frees.
pub const LOST_BACKENDS_PER_ENTRY_MAX: usize = 512;
/// Most heartbeats in one entry.
pub const HEARTBEATS_PER_ENTRY_MAX: usize = 1024;
/// Most backends that one entry of keep-alives names.
pub const KEEP_ALIVES_PER_ENTRY_MAX: usize = 1024;
/// Most actions that one read for a drone session returns.
pub const ACTIONS_PER_READ_MAX: usize = 256;

/// Most items ([`crate::command::FromDrone::items`]) in one batch. Apply checks this bound; the five below tell proposers how
/// much to put into one command, so that each fits.
pub const BATCH_ITEMS_MAX: usize = 8192;
/// Most renewals in one command.
pub const RENEWALS_PER_ENTRY_MAX: usize = 4096;
/// Most state reports in one command.
pub const REPORTS_PER_ENTRY_MAX: usize = 1024;
/// Most acknowledged actions in one command.
pub const ACKS_PER_ENTRY_MAX: usize = 4096;
/// Most activity reports in one command.
pub const ACTIVITIES_PER_ENTRY_MAX: usize = 1024;
/// Most backends that one part of a drone's list names.
pub const LISTED_PER_ENTRY_MAX: usize = 1024;
/// Most backends that one list reads to compute its drone's digest. No list can name more.
pub const DIGESTED_BACKENDS_MAX: u64 = 65_536;
/// With more pending actions, a registration does not search them for spawns that its drone has missed.
pub const RESUME_ACTIONS_MAX: usize = 16;
const _: () = assert!(RENEWALS_PER_ENTRY_MAX < BATCH_ITEMS_MAX && ACKS_PER_ENTRY_MAX < BATCH_ITEMS_MAX);

/// Checksums are published at the multiples of this log index. It is small, so that a cluster with few entries compares
/// soon: an idle leader proposes at most fifteen ticks up to the next multiple. It depends on the index alone: a replica
/// with a wrong state must not publish at indexes of its own, or it would never be found out.
pub const CHECKSUM_EVERY: u64 = 16;
/// Published checksums are kept in levels. Each level keeps the newest [`CHECKSUMS_PER_LEVEL`] multiples of its spacing,
/// which is [`CHECKSUM_EVERY`] on the first level and grows by this factor from level to level.
pub const CHECKSUM_LEVEL_FACTOR: u64 = 16;
/// Four levels cover the newest 256 entries in steps of 16, and the newest million in steps of 65,536. So two replicas
/// have common indexes even if one of them is two snapshot intervals behind.
pub const CHECKSUM_LEVELS: u32 = 4;
/// Published checksums that one level keeps.
pub const CHECKSUMS_PER_LEVEL: u64 = 16;
/// Most published checksums that are kept: those of all levels, at the index of a recorded split, and at the index of the
/// operator's last decision.
pub const CHECKSUMS_KEPT: usize = CHECKSUM_LEVELS as usize * CHECKSUMS_PER_LEVEL as usize + 2;
/// Most values that the record of a split names, one for each member.
pub const CHECKSUM_SPLIT_VALUES_MAX: usize = 32;
/// Outages in which a restore can supersede the cluster. The oldest is forgotten.
pub const OUTAGES_KEPT: usize = 16;
/// Restores whose verdicts are remembered: more than a cluster has members.
pub const SUCCESSORS_KEPT: usize = 32;
/// Most ranges of used member ids. Beyond this, a leader accepts only an id next to a used one.
pub const MEMBER_ID_RANGES_MAX: usize = 1000;

/// How long the lease of a certificate's order lasts after its holder's last step.
pub const ORDER_LEASE_MS: u64 = 15_000;
/// The head start that other controllers get over the one whose attempt has failed.
pub const ORDER_STAND_BACK_MS: u64 = 3_000;
/// Let's Encrypt's limit for one name.
pub const FAILED_ORDERS_PER_HOUR_MAX: usize = 5;
/// Let's Encrypt's limit for one name.
pub const CERTIFICATES_PER_WEEK_MAX: usize = 5;
/// Most orders of one namespace in an hour of the clock, so that it cannot use up the account's limit.
pub const NAMESPACE_ORDERS_PER_HOUR_MAX: u64 = 50;
/// Longest time until the record of a certificate is looked at again.
pub const TLS_WAIT_MS_MAX: u64 = WEEK_MS;
/// Most host names that one entry reschedules after the settings for certificates have changed.
pub const TLS_REVIEW_HOSTS_MAX: usize = 256;
/// Most names of an operator's certificate, and of the cluster itself.
pub const CERTIFICATE_NAMES_MAX: usize = 100;
/// Most names that have an operator's certificate.
pub const OWN_CERTIFICATE_NAMES_MAX: u64 = 20_000;
/// Largest chain, pending order or ACME account, in bytes.
pub const PEM_BYTES_MAX: usize = 32 * 1024;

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
