//! Keys that programs hold themselves, without a drone: bodies of POST `/ctrl/key/acquire`, `/ctrl/key/renew`,
//! `/ctrl/key/renew-round`, `/ctrl/key/release`, `/ctrl/key/withdraw` and `/ctrl/key/stop`.
//!
//! A program measures its deadlines on its own `CLOCK_BOOTTIME`, from when it sent the successful attempt. A
//! slow network can therefore only make the deadlines earlier, which is safe.

use crate::limits::{HOLDER_BYTES_MAX, WAIT_MS_MAX};
use crate::schemas;
use holdfast_types::{FieldError, KeyConfig, names::check_text};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// POST `/ctrl/key/acquire`. A held key cannot be acquired, not even by the program that holds it. Only a
/// retry with the same `x-holdfast-claim` or `Idempotency-Key` gets the same token again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcquireLock {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The key's tag.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Tag)]
    pub tag: String,
    /// The program's self-reported name, for display only.
    #[schema(value_type = schemas::Holder)]
    pub holder: String,
    /// How long the key is held after each renewal, in milliseconds of cluster time. If absent, the cluster's
    /// default ttl. It may not exceed the cluster's maximum ttl.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// How long to wait for a held key, in milliseconds; by default no wait. The client libraries honour any duration by sending
    /// several requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::WaitMs>)]
    pub wait_ms: Option<u64>,
}

impl AcquireLock {
    /// Checks every field, and returns the key.
    pub fn key(&self) -> Result<KeyConfig, FieldError> {
        if self.holder.is_empty() {
            return Err(FieldError::new("holder", "must not be empty"));
        }
        check_text("holder", &self.holder, HOLDER_BYTES_MAX)?;
        let Self { name, namespace, tag, .. } = self.clone();
        let key = KeyConfig { name, namespace, tag };
        key.check()?;
        Ok(key)
    }

    /// Returns the longest time that one request waits, in milliseconds.
    pub fn capped_wait_ms(&self) -> u64 {
        self.wait_ms.unwrap_or(0).min(WAIT_MS_MAX)
    }
}

/// A key and the fencing token that holds it: the body of POST `/ctrl/key/renew`. Each renewal checks the
/// token anew, and never replays an earlier response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HeldLock {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The fencing token under which the key is held.
    pub token: u64,
}

/// The HTTP status of a renewal that is refused because the lock's holder was told to stop. The error's kind
/// is `RenewalPrevented`, which old clients understand.
pub const STOPPED_STATUS: u16 = 410;

/// The response to POST `/ctrl/key/release` and `/ctrl/key/withdraw`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseResult {
    /// Whether the key was held by this token, or by the withdrawn acquisition, until now.
    pub updated: bool,
}

/// POST `/ctrl/key/release`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReleaseLock {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The fencing token under which the key is held.
    pub token: u64,
    /// Whether the work was aborted because the key could not be renewed in time. This is counted, and shown
    /// in the lock's history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
}

/// GET `/ctrl/key/holders`: the programs that have held a key, and how many wait for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LockHolders {
    /// The last ten former holders, newest first. Only the last 65,536 events of all keys are searched.
    pub ended: Vec<EndedHolder>,
    /// Number of acquisitions that wait for the key, at all controllers that responded within a second.
    pub waiters: u64,
}

/// A program that has held a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct EndedHolder {
    /// The holder's self-reported name.
    pub holder: String,
    /// The fencing token of its acquisition.
    pub token: u64,
    /// Cluster time of the acquisition, in milliseconds.
    pub acquired_at: u64,
    /// Cluster time at which the key became free, in milliseconds.
    pub ended_at: u64,
    /// How the hold ended: `released`, `stopped`, `expired`, or `given_back` after a missed deadline.
    pub end: String,
    /// How long the cluster was unavailable during the last ttl before the key became free, in milliseconds.
    /// Absent if the responding controller does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_ms: Option<u64>,
    /// A human-readable description of how the hold ended, and the likely cause.
    pub description: String,
}

/// POST `/ctrl/key/stop`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopKey {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The fencing token of the holder to stop.
    pub token: u64,
    /// How long to wait for the holder to release the key, in milliseconds; by default no wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::WaitMs>)]
    pub wait_ms: Option<u64>,
}

/// POST `/ctrl/key/withdraw`: abandons an acquisition whose token the caller never received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WithdrawClaim {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// The `x-holdfast-claim` of the acquisition.
    pub claim: String,
}

/// The lease of a program that holds a key. All times count from when the program sent the attempt that got this response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LockLease {
    /// Fencing token: larger than that of every earlier holder.
    pub token: u64,
    /// When to renew, in milliseconds.
    pub renew_in_ms: u64,
    /// When to stop the work gracefully unless the key was renewed, in milliseconds.
    pub soft_in_ms: u64,
    /// When the work must have stopped, in milliseconds.
    pub hard_in_ms: u64,
}

/// POST `/ctrl/key/renew-round`: renews many keys of one namespace at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewLocks {
    /// A random id, which one client instance uses for all renewals of these keys.
    #[schema(min_length = 1, max_length = 128, pattern = "^[!-~]+$")]
    pub round: String,
    /// The keys' namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
    /// All keys to renew under this `round` id, at most 3,000. An omitted key is not renewed.
    #[schema(max_items = 3000)]
    pub keys: Vec<NamedLock>,
}

/// One key of a request that renews many.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NamedLock {
    /// Name of the key.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The fencing token under which the key is held.
    pub token: u64,
}

/// The outcome for each key of a multi-key renewal, by its token. No two keys have the same token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewedLocks {
    /// The renewed keys, grouped by ttl. No other key was renewed.
    pub renewed: Vec<SharedLease>,
    /// The tokens whose renewal is prevented. Their old deadlines still apply.
    pub prevented: Vec<u64>,
    /// The tokens in `prevented` whose holder must stop: end the work gracefully, then release the keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<u64>,
    /// The tokens that do not hold their keys: stop the work immediately.
    pub lost: Vec<u64>,
}

/// The new deadlines of several keys, measured from when the request was sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SharedLease {
    /// When to renew, in milliseconds.
    pub renew_in_ms: u64,
    /// When to stop the work gracefully unless the keys were renewed, in milliseconds.
    pub soft_in_ms: u64,
    /// When the work must have stopped, in milliseconds.
    pub hard_in_ms: u64,
    /// The tokens of the keys.
    pub tokens: Vec<u64>,
}
