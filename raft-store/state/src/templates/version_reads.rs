//! Reads a template's versions, and decides which key may try a version and when a trial has passed.

use super::key_version_records::KeyVersions;
use super::limits::{KEYS_VERSIONS_MAX, TEMPLATE_VERSIONS_MAX, TEMPLATES_MAX};
use super::reads::TemplateReads;
use super::records::Template;
use super::version_records::{TemplateVersion, Trial, VersionState};
use crate::backends::{BackendReads, BackendRecord, DroneReads};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::KeyConfig;

#[ext(VersionReads)]
pub impl<R: ReadState> View<R> {
    /// Returns a template's retained versions, including the current one, newest first.
    fn template_versions(&self, name: &str) -> Result<Vec<(u64, TemplateVersion)>, StateError> {
        let start = row_keys::template_version(name, 0);
        let end = row_keys::template_version(name, u64::MAX);
        let number_of = |row: Vec<u8>| {
            let number = row.last_chunk().ok_or_else(|| damaged("a key of template_versions"))?;
            Ok(u64::from_be_bytes(*number))
        };
        let limit = TEMPLATE_VERSIONS_MAX + KEYS_VERSIONS_MAX + 1;
        let mut versions = self.records(Table::TemplateVersions, &start, Some(&end), limit, number_of)?;
        // Fall back to the template's record: a version stored below format level 3 has no row here yet.
        if versions.is_empty()
            && let Some(current) = self.template(name)?
        {
            let only = TemplateVersion {
                template: current.template,
                stored_at_ms: None,
                state: VersionState::Released,
                stands_for: None,
                unproven: None,
            };
            versions.push((current.version, only));
        }
        versions.reverse();
        Ok(versions)
    }

    fn template_version(&self, name: &str, version: u64) -> Result<Option<TemplateVersion>, StateError> {
        self.read(Table::TemplateVersions, &row_keys::template_version(name, version))
    }

    fn trial(&self, name: &str) -> Result<Option<Trial>, StateError> {
        self.read(Table::Trials, name.as_bytes())
    }

    /// Returns the number, failed backend and cause of the newest version, if it failed its trial.
    fn failed_trial(&self, name: &str, current: u64) -> Result<Option<(u64, String, String)>, StateError> {
        let start = row_keys::template_version(name, current.saturating_add(1));
        let end = row_keys::template_version(name, u64::MAX);
        // Fast path: most templates have no version after the current one, so avoid decoding their versions.
        if self.0.scan(Table::TemplateVersions, &start, Some(&end), 1)?.is_empty() {
            return Ok(None);
        }
        Ok(self.template_versions(name)?.into_iter().next().and_then(|(number, newest)| match newest.state {
            VersionState::Failed { backend_id, cause } => Some((number, backend_id?, cause)),
            _ => None,
        }))
    }

    fn trials(&self) -> Result<Vec<(String, Trial)>, StateError> {
        self.named_rows(Table::Trials, TEMPLATES_MAX as usize)
    }

    /// Returns the version on trial if this free key may try it. Both versions must allow its namespace.
    fn trial_for(&self, key: &KeyConfig, name: &str) -> Result<Option<(u64, Template)>, StateError> {
        let is_for_key =
            |trial: &Trial| trial.key.as_ref().is_none_or(|only| only.as_name() == key.as_name());
        let Some(trial) = self.trial(name)?.filter(|trial| trial.backend_id.is_none() && is_for_key(trial))
        else {
            return Ok(None);
        };
        // If the key has just failed with the version being tested, skip that version, so that the key
        // alternates between it and the current one. Do so only if any key may run the test, or if this key
        // was already failing before the test, in which case its failures cannot end the test.
        let has_just_tried = self.last_backend(key)?.is_some_and(|(_, last)| {
            last.template_version() == Some(trial.version)
                && (was_failing(&last, trial.version) || (trial.key.is_none() && last.has_failed()))
        });
        // Never skip the version being tested if the key has served requests with it: the key cannot go back.
        let versions: Option<KeyVersions> = self.read(Table::KeyVersions, &row_keys::key(key.as_name()))?;
        let has_served = versions.is_some_and(|versions| versions.served() == Some(trial.version));
        if (has_just_tried && !has_served) || self.template_in(&key.namespace, name)?.is_none() {
            return Ok(None);
        }
        let stored = self.template_version(name, trial.version)?;
        Ok(stored
            .filter(|stored| stored.template.serves(&key.namespace))
            .map(|stored| (trial.version, stored.template)))
    }

    /// Returns true if the trial's backend was ready for `watch_ms`. This is measured up to its drone's last
    /// heartbeat, because a dead drone would report no failure.
    fn has_passed(&self, trial: &Trial) -> Result<bool, StateError> {
        let Some(id) = &trial.backend_id else { return Ok(false) };
        let Some(backend) = self.backend(id)?.filter(|backend| !backend.is_waited_for()) else {
            return Ok(false);
        };
        let heard_at_ms =
            self.drone(backend.drone.id)?.and_then(|drone| drone.heartbeat).map_or(0, |beat| beat.at_ms);
        Ok(backend.ready_at_ms().is_some_and(|at_ms| at_ms.saturating_add(trial.watch_ms) <= heard_at_ms))
    }
}

/// Returns true if the key of the backend `last` was already failing before it tried `trial_version`.
pub(crate) fn was_failing(last: &BackendRecord, trial_version: u64) -> bool {
    if last.template_version() == Some(trial_version) {
        last.start.as_ref().is_none_or(|start| !start.is_evidence)
    } else {
        last.has_failed()
            || last.start.as_ref().is_some_and(|start| !last.start_succeeded() && start.never_ready > 0)
    }
}
