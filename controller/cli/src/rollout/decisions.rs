//! Whether a failure is the fault of a key or of a version. No IO in here.

use holdfast_api::TerminationReason::{External, KeyExpired, Lost, Swept};
use holdfast_api::files::PinnedKey;
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::{TemplateHistory, TemplateVersionState};
use holdfast_api::time::ClusterTime;
use holdfast_api::{BackendStatus, KeyConfig};
use std::collections::BTreeMap;

/// A key whose last backend failed counts as failing until its next one has been ready for this long.
const HEALTHY_MS: u64 = 60_000;
/// Most keys that may newly fail with a version before it counts as broken, however many others work.
const FAILED_KEYS_MAX: usize = 2;
/// Most keys that may work with a version that is rolled back because of a single failure.
const WORKING_KEYS_MAX: usize = 2;

/// A key that a template's backend holds, or has held.
#[derive(Debug, Clone, Default)]
pub(crate) struct TemplateKey {
    pub(crate) key: KeyConfig,
    pub(crate) is_kept: bool,
    /// Its backend, unless that is terminating or has terminated.
    pub(crate) running: Option<BackendInfo>,
    /// The fencing token of its newest backend.
    pub(crate) token: u64,
    /// Its failures say nothing about a new version.
    pub(crate) was_failing: bool,
    /// Set if it keeps another version than the current one.
    pub(crate) pin: Option<PinnedKey>,
}

impl TemplateKey {
    pub(crate) fn is_ready(&self) -> bool {
        self.running.as_ref().is_some_and(|backend| backend.status == BackendStatus::Ready)
    }

    /// Whether the key is meant to run, and has not recovered from a failure.
    pub(crate) fn is_down(&self) -> bool {
        self.is_kept && self.was_failing && !self.is_ready()
    }

    /// Whether a restart would not give it this version, which is the current one.
    pub(crate) fn refuses(&self, version: u64) -> bool {
        self.pin.as_ref().is_some_and(|pin| match pin.failed_version {
            Some(failed) => failed == version && pin.backend.is_some(),
            None => pin.ahead,
        })
    }

    pub(crate) fn version(&self) -> Option<u64> {
        self.running.as_ref()?.template_version
    }

    /// A kept key is meant to run, while any other may be a job that exits with 0.
    pub(crate) fn has_failed(&self, backend: &BackendInfo) -> bool {
        ended_itself(backend)
            && (self.is_kept || backend.termination_reason.is_some() || backend.exit_code != Some(0))
    }
}

/// What identifies a key: its namespace and name, but not its tag.
pub(crate) fn key_id(key: &KeyConfig) -> (String, String) {
    (key.namespace.clone(), key.name.clone())
}

/// An end by an operator, a lost machine or a time limit says nothing about the version.
fn ended_itself(backend: &BackendInfo) -> bool {
    backend.status == BackendStatus::Terminated
        && !matches!(backend.termination_reason, Some(External | KeyExpired | Lost | Swept))
}

/// Whether a version is broken, by the numbers of keys that were not ready and have newly failed with it, and
/// that work with it.
pub(crate) fn is_broken(failed: usize, working: usize) -> bool {
    failed > working.min(FAILED_KEYS_MAX)
}

/// Whether to roll back from a version that has just failed on a key that was healthy. After it has worked on
/// many, going back would put more keys at risk than it protects: the earlier version may be unable to read
/// their files.
pub(crate) fn is_worth_going_back(working: usize) -> bool {
    working <= WORKING_KEYS_MAX
}

/// The versions whose failures are not held against a key: those that are not released, and `also`.
pub(crate) fn suspect_versions(history: &TemplateHistory, also: Option<u64>) -> Vec<u64> {
    let unreleased = history.versions.iter().filter(|stored| stored.state != TemplateVersionState::Released);
    unreleased.map(|stored| stored.version).chain(also).collect()
}

/// The keys of these backends, by [`key_id`]. A failure with one of the `suspect` versions is not held
/// against its key.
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
