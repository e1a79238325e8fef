//! Reads and writes of [`KeyVersions`], and its index: the keys that run each version of a template.

use super::key_version_records::{KeyVersions, Setback};
use super::reads::TemplateReads;
use super::records::TemplateRecord;
use super::version_reads::VersionReads;
use super::version_records::{TemplateVersion, VersionState};
use crate::entry::Context;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::KeyConfig;

/// A key that keeps another version than its template's current one, also at its next start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedKey {
    pub key: KeyConfig,
    /// The version that it has served with.
    pub version: u64,
    /// Whether that is later than the current one.
    pub is_ahead: bool,
    pub setback: Option<Setback>,
}

/// Where the rows of `version_keys` begin that have this version. Keys with a setback follow all others.
fn index_prefix(template: &str, has_setback: bool, version: u64) -> Vec<u8> {
    [template.as_bytes(), &[0, u8::from(has_setback)], &version.to_be_bytes()].concat()
}

impl KeyVersions {
    /// Its entry in `version_keys`. `row` is that of its key.
    pub fn index_entry(&self, row: &[u8]) -> Option<Vec<u8>> {
        Some([&index_prefix(&self.template, self.setback.is_some(), self.served()?), row].concat())
    }
}

#[ext(KeyVersionReads)]
pub impl<R: ReadState> View<R> {
    fn key_versions(&self, key: &KeyConfig) -> Result<Option<KeyVersions>, StateError> {
        self.read(Table::KeyVersions, &row_keys::pair(&key.namespace, &key.name))
    }

    /// The key's record, if it is of this template.
    fn key_versions_of(&self, key: &KeyConfig, template: &str) -> Result<Option<KeyVersions>, StateError> {
        Ok(self.key_versions(key)?.filter(|versions| versions.template == template))
    }

    /// A version's place among those of its template. The copy that an automatic rollback stores has the place of its original.
    fn version_order(&self, name: &str, version: u64) -> Result<u64, StateError> {
        Ok(self.template_version(name, version)?.and_then(|stored| stored.stands_for).unwrap_or(version))
    }

    /// Up to `limit` keys that have served last with this version, and have a setback or have none.
    fn keys_of_version(
        &self,
        name: &str,
        version: u64,
        has_setback: bool,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let start = index_prefix(name, has_setback, version);
        let end = index_prefix(name, has_setback, version.saturating_add(1));
        let key_of = |(entry, _): &(Vec<u8>, Vec<u8>)| {
            let pair = entry.get(start.len()..).and_then(row_keys::split_pair);
            let (namespace, name) = pair.ok_or_else(|| damaged("an entry of version_keys"))?;
            Ok(KeyConfig { namespace: namespace.to_owned(), name: name.to_owned(), tag: String::new() })
        };
        self.0.scan(Table::VersionKeys, &start, Some(&end), limit)?.iter().map(key_of).collect()
    }

    /// The key as [`Self::pinned_keys`] lists it, with the name of its template.
    fn pin_of(&self, key: &KeyConfig) -> Result<Option<(String, PinnedKey)>, StateError> {
        let Some(versions) = self.key_versions(key)? else { return Ok(None) };
        let name = &versions.template;
        let Some((version, current)) = versions.served().zip(self.template(name)?) else { return Ok(None) };
        let Some(stored) = self.template_version(name, version)? else { return Ok(None) };
        let order = stored.stands_for.unwrap_or(version);
        let current_order = self.version_order(name, current.version)?;
        let is_ahead = order > current_order;
        let is_pinned = order != current_order
            && (is_ahead || versions.setback.is_some())
            && stored.state != VersionState::OnTrial
            && !is_overtaken(versions.setback.as_ref(), &stored, &current);
        let pinned = PinnedKey { key: key.clone(), version, is_ahead, setback: versions.setback };
        Ok(is_pinned.then_some((versions.template, pinned)))
    }

    /// Up to `limit` keys of a template that are pinned. The key that tries a version is not, while the trial lasts.
    fn pinned_keys(
        &self,
        name: &str,
        current: &TemplateRecord,
        limit: usize,
    ) -> Result<Vec<PinnedKey>, StateError> {
        let mut pinned = Vec::new();
        // Most templates have no such key, and their versions need not be decoded.
        let after_current = index_prefix(name, false, current.version.saturating_add(1));
        let end = [name.as_bytes(), &[1]].concat();
        let current_order = self.version_order(name, current.version)?;
        if current_order == current.version
            && self.0.scan(Table::VersionKeys, &after_current, Some(&end), 1)?.is_empty()
        {
            return Ok(pinned);
        }
        for (version, stored) in self.template_versions(name)? {
            let order = stored.stands_for.unwrap_or(version);
            if order == current_order || stored.state == VersionState::OnTrial {
                continue;
            }
            let is_ahead = order > current_order;
            let mut keys = self.keys_of_version(name, version, true, limit - pinned.len())?;
            if is_ahead {
                keys.extend(self.keys_of_version(name, version, false, limit - pinned.len() - keys.len())?);
            }
            for key in keys {
                let setback = self.key_versions(&key)?.and_then(|versions| versions.setback);
                if !is_overtaken(setback.as_ref(), &stored, current) {
                    pinned.push(PinnedKey { key, version, is_ahead, setback });
                }
            }
        }
        Ok(pinned)
    }
}

/// Whether a later version has put an end to a key's setback, by being a copy of the key's `own`.
fn is_overtaken(setback: Option<&Setback>, own: &TemplateVersion, current: &TemplateRecord) -> bool {
    setback.is_some_and(|setback| setback.version != current.version) && own.template == current.template
}

/// Changes a key's record and its index. Returns whether it differs now.
pub(crate) fn change_key_versions(
    cx: &mut Context,
    key: &KeyConfig,
    change: impl FnOnce(&mut KeyVersions),
) -> Result<bool, StateError> {
    let old = cx.view().key_versions(key)?.unwrap_or_default();
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(false);
    }
    let row = row_keys::pair(&key.namespace, &key.name);
    if let Some(entry) = old.index_entry(&row) {
        cx.txn.delete(Table::VersionKeys, entry);
    }
    if let Some(entry) = new.index_entry(&row) {
        cx.txn.put(Table::VersionKeys, entry, Vec::new());
    }
    if new.periods.is_empty() {
        cx.txn.delete(Table::KeyVersions, row);
    } else {
        cx.txn.put(Table::KeyVersions, row, cx.encode(&new));
    }
    Ok(true)
}
