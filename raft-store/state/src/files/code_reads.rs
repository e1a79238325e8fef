use super::limits::CODE_UPLOADS_KEPT;
use super::reads::FileReads;
use crate::backends::Launch;
use crate::templates::VersionReads;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys};
use holdfast_types::files::{Code, FilesRecord, Generation, Save, SaveId, code_key};
use std::collections::{BTreeMap, BTreeSet};

#[ext(CodeReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the template's code in save `id`, if it is pinned. A new version may use only pinned code.
    fn code(&self, template: &str, id: SaveId) -> Result<Option<Code>, StateError> {
        let record = self.files(&code_key(template))?.unwrap_or_default();
        let save = record.checkpoints.saves.get(&id.to_string());
        Ok(save.map(|save| Code { template: template.to_owned(), save: *save }))
    }

    fn code_store(&self, launch: &Launch) -> Result<Option<String>, StateError> {
        let Some(code) = launch.code() else { return Ok(None) };
        Ok(Some(self.files(&code.key())?.unwrap_or_default().store))
    }

    fn code_backends(&self, template: &str, id: SaveId) -> Result<u64, StateError> {
        let row = row_keys::pair(template, &id.to_string());
        self.count(Table::CodeBackends, &row, "a number of backends")
    }

    /// Returns the generation (store epoch and fencing token) of the code upload or deletion in progress.
    fn code_writer(&self, record: &FilesRecord, now_ms: u64) -> Result<Option<Generation>, StateError> {
        let writer = self.owned_files_store(&record.store)?.zip(record.checkpoints.paused_by(now_ms));
        let generation = writer.map(|(store, token)| Generation { epoch: store.epoch, token });
        Ok(generation.filter(|generation| *generation > record.generation))
    }

    /// Returns the saves of a template's code that a version, a backend or a recent upload still needs.
    fn needed_code(
        &self,
        template: &str,
        record: &FilesRecord,
        now_ms: u64,
    ) -> Result<BTreeMap<String, Save>, StateError> {
        let versions = self.template_versions(template)?;
        let of_versions = versions.iter().filter_map(|(_, stored)| stored.template.launch.code());
        let mut needed: BTreeSet<SaveId> = of_versions.map(|code| code.save.id).collect();
        let pinned = BTreeSet::from_iter(record.checkpoints.ids());
        for &id in &pinned {
            if self.code_backends(template, id)? > 0 {
                needed.insert(id);
            }
        }
        if record.checkpoints.paused_by(now_ms).is_some() {
            needed.extend(pinned.iter().rev().take(CODE_UPLOADS_KEPT));
        }
        if !needed.is_empty() {
            // Also keep the latest save, because the next upload builds on it.
            needed.extend(record.head_id());
        }
        let mut saves = record.checkpoints.saves.clone();
        saves.retain(|_, save| needed.contains(&save.id));
        Ok(saves)
    }

    fn has_unneeded_code(
        &self,
        template: &str,
        record: &FilesRecord,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        let checkpoints = &record.checkpoints;
        if checkpoints.saves.is_empty() {
            let has_leftovers = record.has_content() || checkpoints.pause.is_some();
            return Ok(has_leftovers && checkpoints.paused_by(now_ms).is_none());
        }
        Ok(self.needed_code(template, record, now_ms)? != checkpoints.saves)
    }
}
