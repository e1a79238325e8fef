//! The versions of a template: its history, trials and rollbacks.
//!
//! A trial is decided here, so it ends safely even if the command that began it is interrupted.

use super::applier::Applier;
use crate::codec::{FORMAT_LEVEL_UNDO, FORMAT_LEVEL_VERSIONS};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::limits::{TEMPLATE_VERSIONS_MAX, UNDOS_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::{BackendRecord, DroneRecord, Template, TemplateVersion, Trial, Undo, VersionState};
use crate::view::Need;
use holdfast_types::KeyConfig;
use holdfast_types::files::Generation;
use holdfast_types::run_options::ReadyCheck;

/// The weight of a failure. It is only 1 on a suspect drone, and 0 on one that reports a problem.
const STRIKES_PER_FAILURE: u32 = 2;
/// A version has failed at this weight. One failure may be its drone's, and the next start goes to another.
const STRIKES_MAX: u32 = 2 * STRIKES_PER_FAILURE;

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Adds the version of this entry to a template's history, before the template's own record changes.
    pub(super) fn add_version(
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
                self.txn.delete(Table::TemplateVersions, keys::template_version(name, *oldest));
            }
        }
        let version = TemplateVersion { template: template.clone(), stored_at_ms: Some(self.now_ms), state };
        self.put_version(name, self.at.index, &version);
        Ok(())
    }

    pub(super) fn delete_versions(&mut self, name: &str) -> Result<(), StateError> {
        if self.format_level >= FORMAT_LEVEL_VERSIONS {
            for (number, _) in self.view().template_versions(name)? {
                self.txn.delete(Table::TemplateVersions, keys::template_version(name, number));
            }
            self.txn.delete(Table::Trials, name.into());
        }
        Ok(())
    }

    fn put_version(&mut self, name: &str, number: u64, version: &TemplateVersion) {
        self.txn.put(Table::TemplateVersions, keys::template_version(name, number), self.encode(version));
    }

    pub(super) fn put_trial(&mut self, name: &str, trial: &Trial) {
        self.txn.put(Table::Trials, name.into(), self.encode(trial));
    }

    /// How to undo the writes of the trial backend that this entry starts. `None` if it has no files, if they
    /// have no complete save, or if it will count as ready from its start.
    pub(super) fn undo_for(
        &self,
        key: &KeyConfig,
        backend_id: &str,
        Template { launch, .. }: &Template,
    ) -> Result<Option<Undo>, StateError> {
        if self.format_level < FORMAT_LEVEL_UNDO
            || launch.options().files.is_none()
            || launch.options().ready == Some(ReadyCheck::None)
        {
            return Ok(None);
        }
        let Some(record) = self.view().files(key)? else { return Ok(None) };
        let Some(store) = self.view().owned_files_store(&record.store)? else { return Ok(None) };
        // The store may have a newer save than a record from a backup knows.
        let is_complete = record.is_current(store.epoch) && !record.is_open && !record.is_damaged;
        let generation = Generation { epoch: store.epoch, token: self.at.index };
        let save = if is_complete { record.head_id() } else { None };
        Ok(save.map(|save| Undo { backend_id: backend_id.to_owned(), generation, save }))
    }

    /// Also deletes the rows that have become void.
    pub(super) fn put_undo(&mut self, key: &KeyConfig, undo: &Undo) -> Result<(), StateError> {
        let mut others = 0;
        for (other, earlier) in self.view().undos()? {
            if self.view().undo_subject(&other, &earlier)?.is_some() {
                others += 1;
            } else {
                self.txn.delete(Table::Undos, keys::pair(&other.namespace, &other.name));
            }
        }
        if others < UNDOS_MAX {
            self.txn.put(Table::Undos, keys::pair(&key.namespace, &key.name), self.encode(undo));
        }
        Ok(())
    }

    pub(super) fn try_template(
        &mut self,
        name: &str,
        template: &Template,
        key: Option<KeyConfig>,
        watch_ms: u64,
    ) -> Result<Outcome, StateError> {
        let Some(current) = self.view().template(name)? else {
            return Ok(Outcome::Refused(Refusal::NoSuchTemplate(name.to_owned())));
        };
        if let Some(refusal) = self.check_code(name, template)? {
            return Ok(Outcome::Refused(refusal));
        }
        self.add_version(name, template, VersionState::OnTrial)?;
        if let Some(key) = &key {
            self.end_back_off(key, name)?;
        }
        let version = self.at.index;
        self.put_trial(name, &Trial { version, key, watch_ms, backend_id: None, strikes: 0 });
        Ok(Outcome::Stored { version, kept_keys: current.kept_keys })
    }

    pub(super) fn end_trial(
        &mut self,
        name: &str,
        version: u64,
        releases: bool,
    ) -> Result<Outcome, StateError> {
        let Some(trial) = self.view().trial(name)?.filter(|trial| trial.version == version) else {
            return Ok(Outcome::Updated(false));
        };
        if releases && !self.view().has_passed(&trial)? {
            return Ok(Outcome::Updated(false));
        }
        self.close_trial(name, if releases { VersionState::Released } else { VersionState::Withdrawn })?;
        Ok(Outcome::Updated(true))
    }

    /// Ends a template's trial, if there is one. A version that is released becomes the current one.
    fn close_trial(&mut self, name: &str, state: VersionState) -> Result<(), StateError> {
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

    /// Judges a backend that has just terminated, if it was trying a version.
    pub(super) fn judge_trial(
        &mut self,
        id: &str,
        backend: &BackendRecord,
        drone: &DroneRecord,
    ) -> Result<(), StateError> {
        let Some((name, start)) = backend.template_name().zip(backend.start.as_ref()) else { return Ok(()) };
        let Some(mut trial) =
            self.view().trial(name)?.filter(|trial| trial.backend_id.as_deref() == Some(id))
        else {
            return Ok(());
        };
        // A kept key is meant to run, while any other may be a job.
        let has_failed = backend.has_failed() || (backend.ended_unasked() && self.is_kept(&backend.key)?);
        // The backend of a lost drone may have died long before its lifetime was over.
        let has_outlived = !backend.was_interrupted()
            && backend.limits.lifetime_ends_at_ms.is_some_and(|at_ms| at_ms <= self.now_ms);
        // What passes for a finished job here would end the template's kept keys.
        let is_done =
            backend.exited_cleanly() && self.view().template(name)?.is_some_and(|it| it.kept_keys == 0);
        if !has_failed && backend.has_worked() && (is_done || has_outlived) {
            return self.close_trial(name, VersionState::Released);
        }
        if has_failed
            && start.is_evidence
            && drone.scheduling().condition.problem.is_none()
            && !self.view().lacked_files(backend, drone)?
        {
            let need = Need {
                namespace: backend.key.namespace.clone(),
                start: start.clone(),
                files: None,
                is_trial: true,
                changes_version: false,
                needs_isolation: false,
                code_store: backend.code.and(drone.scheduling().condition.code_store()).map(str::to_owned),
            };
            let is_suspect =
                need.rank(backend.drone.id, drone, self.now_ms).is_some_and(|rank| rank.is_suspect());
            trial.strikes += if is_suspect { 1 } else { STRIKES_PER_FAILURE };
        }
        // The version may have ruined this key's files. Keep it from other keys, since even an undo can fail.
        if self.format_level >= FORMAT_LEVEL_UNDO
            && has_failed
            && start.is_evidence
            && self.view().files(&backend.key)?.is_some_and(|it| it.generation.token == backend.token)
        {
            trial.key.get_or_insert_with(|| backend.key.clone());
        }
        if trial.strikes >= STRIKES_MAX {
            let failed =
                VersionState::Failed { backend_id: Some(id.to_owned()), cause: backend.cause_of_end() };
            return self.close_trial(name, failed);
        }
        self.put_trial(name, &Trial { backend_id: None, ..trial });
        Ok(())
    }

    pub(super) fn roll_back(
        &mut self,
        name: &str,
        from: u64,
        to: u64,
        cause: Option<&str>,
    ) -> Result<Outcome, StateError> {
        let refused = |refusal| Ok(Outcome::Refused(refusal));
        match self.view().template(name)? {
            None => return refused(Refusal::NoSuchTemplate(name.to_owned())),
            Some(current) if current.version != from => {
                return refused(Refusal::VersionChanged(current.version));
            }
            Some(_) => {}
        }
        let Some(target) = self.view().template_version(name, to)? else {
            return refused(Refusal::NoSuchVersion(to));
        };
        if let Some((cause, broken)) = cause.zip(self.view().template_version(name, from)?) {
            let state = VersionState::Failed { backend_id: None, cause: cause.to_owned() };
            self.put_version(name, from, &TemplateVersion { state, ..broken });
        }
        self.put_template(name, &target.template)
    }
}
