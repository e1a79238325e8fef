//! Writes of a template's versions and of its trial.

use super::limits::TEMPLATE_VERSIONS_MAX;
use super::records::{Template, TemplateCounts};
use super::version_records::{TemplateVersion, Trial, VersionState};
use crate::entry::Applier;
use crate::tables::codec::FORMAT_LEVEL_VERSIONS;
use crate::tables::{ReadState, StateError, Table, damaged, row_keys};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn put_counts(&mut self, counts: &TemplateCounts) {
        self.txn.put(Table::Meta, row_keys::TEMPLATE_COUNTS.to_vec(), self.encode(counts));
    }

    /// Adds the version of this entry to a template's history, before the template's own record changes.
    pub(crate) fn add_version(
        &mut self,
        name: &str,
        template: &Template,
        state: VersionState,
    ) -> Result<(), StateError> {
        if self.format_level < FORMAT_LEVEL_VERSIONS {
            return Ok(());
        }
        self.close_trial(name, VersionState::Withdrawn)?;
        let current = self.view().template(name)?.map(|record| record.version);
        let mut versions = self.view().template_versions(name)?;
        if let [(number, only)] = versions.as_slice() {
            self.put_version(name, *number, only);
        }
        if versions.len() >= TEMPLATE_VERSIONS_MAX {
            // Failed trials must not displace the version that a rollback needs.
            let is_earlier = |(number, stored): &&(u64, TemplateVersion)| {
                Some(*number) != current && stored.state == VersionState::Released
            };
            let earlier = versions.iter().find(is_earlier).map(|(number, _)| *number);
            versions.retain(|(number, _)| ![current, earlier].contains(&Some(*number)));
            if let Some((oldest, _)) = versions.last() {
                self.txn.delete(Table::TemplateVersions, row_keys::template_version(name, *oldest));
            }
        }
        let version = TemplateVersion { template: template.clone(), stored_at_ms: Some(self.now_ms), state };
        self.put_version(name, self.at.index, &version);
        Ok(())
    }

    pub(crate) fn delete_versions(&mut self, name: &str) -> Result<(), StateError> {
        if self.format_level >= FORMAT_LEVEL_VERSIONS {
            for (number, _) in self.view().template_versions(name)? {
                self.txn.delete(Table::TemplateVersions, row_keys::template_version(name, number));
            }
            self.txn.delete(Table::Trials, name.into());
        }
        Ok(())
    }

    pub(crate) fn put_version(&mut self, name: &str, number: u64, version: &TemplateVersion) {
        self.txn.put(Table::TemplateVersions, row_keys::template_version(name, number), self.encode(version));
    }

    pub(crate) fn put_trial(&mut self, name: &str, trial: &Trial) {
        self.txn.put(Table::Trials, name.into(), self.encode(trial));
    }

    /// Ends a template's trial, if there is one. A version that is released becomes the current one.
    pub(crate) fn close_trial(&mut self, name: &str, state: VersionState) -> Result<(), StateError> {
        let Some(trial) = self.view().trial(name)? else { return Ok(()) };
        let found = self.view().template_version(name, trial.version)?.zip(self.view().template(name)?);
        let (stored, mut record) = found.ok_or_else(|| damaged("a trial has no version"))?;
        self.txn.delete(Table::Trials, name.into());
        if state == VersionState::Released {
            (record.template, record.version) = (stored.template.clone(), trial.version);
            self.txn.put(Table::Templates, name.into(), self.encode(&record));
        }
        self.put_version(name, trial.version, &TemplateVersion { state, ..stored });
        Ok(())
    }
}
