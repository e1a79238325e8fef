//! Decides whether a failure is the fault of a key or of a version, without IO.

use holdfast_api::TerminationReason::{External, KeyExpired, Lost, Swept};
use holdfast_api::files::PinnedKey;
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::{TemplateHistory, TemplateVersionState};
use holdfast_api::time::ClusterTime;
use holdfast_api::{BackendStatus, KeyConfig};
use std::collections::BTreeMap;

/// A key whose last backend failed counts as failing until its next one has been ready for this long.
const HEALTHY_MS: u64 = 60_000;
/// A version counts as broken if more keys than this newly fail with it, however many others work.
const FAILED_KEYS_MAX: usize = 2;
/// A single failure rolls a version back only if at most this many keys work with it.
const WORKING_KEYS_MAX: usize = 2;

/// A key that a template's backend holds, or has held.
#[derive(Debug, Clone, Default)]
pub(crate) struct TemplateKey {
    pub(crate) key: KeyConfig,
    pub(crate) is_kept: bool,
    /// The key's backend, unless it is terminating or has terminated.
    pub(crate) running: Option<BackendInfo>,
    /// The fencing token of the key's newest backend.
    pub(crate) token: u64,
    /// Whether the key was already failing, so that its failures say nothing about a new version.
    pub(crate) was_failing: bool,
    /// Set if the key is pinned to a template version other than the current one.
    pub(crate) pin: Option<PinnedKey>,
}

impl TemplateKey {
    pub(crate) fn is_ready(&self) -> bool {
        self.running.as_ref().is_some_and(|backend| backend.status == BackendStatus::Ready)
    }

    /// Returns true if the key is meant to run, and has not recovered from a failure.
    pub(crate) fn is_down(&self) -> bool {
        self.is_kept && self.was_failing && !self.is_ready()
    }

    /// Returns true if the key's pin would keep a restart from giving it the current `version`.
    pub(crate) fn refuses(&self, version: u64) -> bool {
        self.pin.as_ref().is_some_and(|pin| match pin.failed_version {
            Some(failed) => failed == version && pin.backend.is_some(),
            None => pin.ahead,
        })
    }

    pub(crate) fn version(&self) -> Option<u64> {
        self.running.as_ref()?.template_version
    }

    /// Returns true if `backend` has failed. Exit code 0 is a failure only for a key that is kept running.
    pub(crate) fn has_failed(&self, backend: &BackendInfo) -> bool {
        ended_itself(backend)
            && (self.is_kept || backend.termination_reason.is_some() || backend.exit_code != Some(0))
    }
}

/// Returns a key's identity: its namespace and name, without its tag.
pub(crate) fn key_id(key: &KeyConfig) -> (String, String) {
    (key.namespace.clone(), key.name.clone())
}

/// Returns true if `backend` ended by itself, and not by an operator, a lost machine or a time limit.
fn ended_itself(backend: &BackendInfo) -> bool {
    backend.status == BackendStatus::Terminated
        && !matches!(backend.termination_reason, Some(External | KeyExpired | Lost | Swept))
}

pub(crate) fn is_broken(failed: usize, working: usize) -> bool {
    failed > working.min(FAILED_KEYS_MAX)
}

/// Returns true if a failure on a healthy key should roll the version back. Once many keys are `working`, a
/// rollback risks more than it protects, since the earlier version may be unable to read their files.
pub(crate) fn should_roll_back(working: usize) -> bool {
    working <= WORKING_KEYS_MAX
}

/// Returns `also` and each version not in state `Released`. Their failures do not mark a key as failing.
pub(crate) fn suspect_versions(history: &TemplateHistory, also: Option<u64>) -> Vec<u64> {
    let unreleased = history.versions.iter().filter(|stored| stored.state != TemplateVersionState::Released);
    unreleased.map(|stored| stored.version).chain(also).collect()
}

/// Groups `backends` by [`key_id`]. A failure under a `suspect` version does not mark its key as failing.
pub(crate) fn keys_of(
    mut backends: Vec<BackendInfo>,
    is_kept: impl Fn(&KeyConfig) -> bool,
    suspect: &[u64],
    now: ClusterTime,
) -> BTreeMap<(String, String), TemplateKey> {
    backends.sort_by_key(|backend| backend.fencing_token);
    let mut keys = BTreeMap::<_, TemplateKey>::new();
    for backend in backends {
        let key = keys.entry(key_id(&backend.key)).or_default();
        key.key = backend.key.clone();
        key.is_kept = is_kept(&backend.key);
        key.token = backend.fencing_token;
        let is_suspect = backend.template_version.is_some_and(|version| suspect.contains(&version));
        match backend.status {
            BackendStatus::Terminated if !is_suspect => key.was_failing = key.has_failed(&backend),
            BackendStatus::Ready => {
                key.was_failing &= now.ms_since(ClusterTime::from_ms(backend.status_at)) < HEALTHY_MS
            }
            _ => {}
        }
        key.running = (backend.status <= BackendStatus::Ready).then_some(backend);
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    /// Each backend is a version, and its status or how it ended; the oldest first. Version 2 is suspect.
    fn was_failing(is_kept: bool, now_ms: u64, backends: &[(u64, &str)]) -> bool {
        let backends = backends.iter().enumerate().rev().map(|(token, (version, end))| {
            let mut record = json!({"id": "ba", "key": {"name": "k"}, "cluster": "c", "drone": "d", "status": "terminated",
                "fencing_token": token, "created_at": 0, "status_at": 0, "template_version": version});
            match *end {
                "ready" | "waiting" => record["status"] = json!(end),
                "0" | "1" => record["exit_code"] = json!(end.parse::<i32>().unwrap()),
                reason => record["termination_reason"] = json!(reason),
            }
            from_value(record).unwrap()
        });
        keys_of(backends.collect(), |_| is_kept, &[2], ClusterTime::from_ms(now_ms))
            .pop_first()
            .unwrap()
            .1
            .was_failing
    }

    #[test]
    fn a_key_is_failing_from_its_own_failure_until_it_has_been_ready_for_a_while() {
        assert!(was_failing(true, HEALTHY_MS, &[(1, "startuptimeout"), (1, "waiting")]));
        assert!(was_failing(true, HEALTHY_MS - 1, &[(1, "1"), (1, "ready")]));
        assert!(!was_failing(true, HEALTHY_MS, &[(1, "1"), (1, "ready")]));
        assert!(was_failing(true, 0, &[(1, "1"), (2, "1")]));
        assert!(!was_failing(true, 0, &[(1, "1"), (1, "external"), (2, "1")]));
        assert!(was_failing(true, 0, &[(1, "0")]) && !was_failing(false, 0, &[(1, "0")]));
    }

    #[test]
    fn a_version_is_broken_if_more_keys_fail_than_work_or_three_do() {
        assert!(is_broken(1, 0) && is_broken(2, 1) && is_broken(3, 1000));
        assert!(!is_broken(0, 0) && !is_broken(1, 1) && !is_broken(2, 1000));
    }
}
