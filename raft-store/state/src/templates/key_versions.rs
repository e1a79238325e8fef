//! Reads and writes [`KeyVersions`], and the index of the keys that run each version of a template.

use super::key_version_records::{KeyVersions, Setback};
use super::reads::TemplateReads;
use super::records::TemplateRecord;
use super::version_reads::VersionReads;
use super::version_records::{TemplateVersion, VersionState};
use crate::entry::Context;
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View, key_of, row_keys};
use holdfast_types::KeyConfig;

/// A key that stays on a version other than its template's current one, even at its next start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedKey {
    pub key: KeyConfig,
    /// The version that the key last served with.
    pub version: u64,
    /// Whether `version` is later than the template's current version.
    pub is_ahead: bool,
    pub setback: Option<Setback>,
}

/// Returns the prefix of a version's rows in `version_keys`. Keys that failed to upgrade sort last.
fn index_prefix(template: &str, has_setback: bool, version: u64) -> Vec<u8> {
    [template.as_bytes(), &[0, u8::from(has_setback)], &version.to_be_bytes()].concat()
}

impl KeyVersions {
    /// Returns the key's entry in the index `version_keys`. `row` is its row key.
    pub fn index_entry(&self, row: &[u8]) -> Option<Vec<u8>> {
        Some([&index_prefix(&self.template, self.setback.is_some(), self.served()?), row].concat())
    }
}

#[ext(KeyVersionReads)]
pub impl<R: ReadState> View<R> {
    fn key_versions(&self, key: &KeyConfig) -> Result<Option<KeyVersions>, StateError> {
        self.read(Table::KeyVersions, &row_keys::key(key.as_name()))
    }

    fn key_versions_of(&self, key: &KeyConfig, template: &str) -> Result<Option<KeyVersions>, StateError> {
        Ok(self.key_versions(key)?.filter(|versions| versions.template == template))
    }

    /// Returns the number by which a template version is ordered: its own or, for the copy that an automatic
    /// rollback stored, that of the copied version.
    fn version_order(&self, name: &str, version: u64) -> Result<u64, StateError> {
        Ok(self.template_version(name, version)?.and_then(|stored| stored.stands_for).unwrap_or(version))
    }

    /// Returns up to `limit` keys that last served with `version` of a template. `has_setback` selects either
    /// the keys that have failed to move to another version, or the rest.
    fn keys_of_version(
        &self,
        name: &str,
        version: u64,
        has_setback: bool,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let start = index_prefix(name, has_setback, version);
        let end = index_prefix(name, has_setback, version.saturating_add(1));
        let rows = self.0.scan(Table::VersionKeys, &start, Some(&end), limit)?;
        rows.iter().map(|(entry, _)| key_of(entry.get(start.len()..).unwrap_or_default())).collect()
    }

    /// Returns the key's template name and version, if the key is pinned ([`Self::pinned_keys`]).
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

    /// Returns up to `limit` keys that stay on a version other than the template's current one, even at their
    /// next start. Keys on a version that is still being tested do not count.
    fn pinned_keys(
        &self,
        name: &str,
        current: &TemplateRecord,
        limit: usize,
    ) -> Result<Vec<PinnedKey>, StateError> {
        let mut pinned = Vec::new();
        // Fast path: most templates have no pinned key, so avoid decoding their versions.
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

/// Returns true if a key's failure to upgrade (`setback`) is obsolete, because the template's current version
/// has the same content as `own`, the version that the key runs.
fn is_overtaken(setback: Option<&Setback>, own: &TemplateVersion, current: &TemplateRecord) -> bool {
    setback.is_some_and(|setback| setback.version != current.version) && own.template == current.template
}

pub(crate) fn change_key_versions(
    cx: &mut Context,
    key: &KeyConfig,
    change: impl FnOnce(&mut KeyVersions),
) -> Result<(), StateError> {
    let old = cx.view().key_versions(key)?.unwrap_or_default();
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(());
    }
    let row = row_keys::key(key.as_name());
    if let Some(entry) = old.index_entry(&row) {
        cx.txn.delete(Table::VersionKeys, entry);
    }
    if let Some(entry) = new.index_entry(&row) {
        cx.txn.put(Table::VersionKeys, entry, Vec::new());
    }
    cx.put_or_delete(Table::KeyVersions, row, (!new.periods.is_empty()).then_some(&new));
    Ok(())
}
