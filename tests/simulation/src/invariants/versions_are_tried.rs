//! Versions are tried on one key: a version on trial has at most one live backend, a broken one never passes, and one that has
//! failed or was withdrawn is never started again. The exception is a key with files that has served with it: only an operator moves
//! such a key to an earlier version.

use super::Check;
use super::starts_are_placed::live_backends;
use holdfast_state::backends::{BackendReads, BackendRecord};
use holdfast_state::templates::{KeyVersionReads, TemplateReads, TemplateVersion, VersionState};
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Table, View};
use std::collections::{BTreeMap, BTreeSet};

/// The `source_json` of a version whose backends never become ready.
pub const BROKEN_SOURCE: &str = r#"{"broken":true}"#;

/// A version is the index of its entry, so no two templates or clusters of a run share one.
#[derive(Default)]
pub struct VersionsAreTried {
    on_trial: BTreeSet<u64>,
    /// Versions that have failed or were withdrawn.
    ended: BTreeSet<u64>,
    broken: BTreeSet<u64>,
    /// The backends of those.
    broken_backends: BTreeSet<String>,
    /// For the copy that an automatic rollback has stored, the version whose place it has.
    originals: BTreeMap<u64, u64>,
    /// By key with files: the last version that has served, and whether an operator has let the key go back since.
    served: BTreeMap<String, (u64, bool)>,
    /// The log index at which an operator did that last.
    unpinned_at: u64,
    /// By key with files: the id and the record of its last backend, which the state may have swept.
    last: BTreeMap<String, (String, BackendRecord)>,
    /// How often a key has started with its own version in place of the current one.
    pub pinned_starts: u64,
    /// How many trials have ended in each way.
    pub released: u64,
    pub withdrawn: u64,
    pub failed: u64,
    pub rolled_back: u64,
}

impl VersionsAreTried {
    /// Reads the versions and the keys' last backends after an entry that may have changed them.
    pub fn follow(&mut self, rows: &MemState) -> Check {
        for (id, last) in self.last.values_mut() {
            if let Some(backend) = View(rows).backend(id).expect("the state can be read") {
                *last = backend;
            }
        }
        for ((_, row), value) in rows.rows().filter(|((table, _), _)| *table == Table::TemplateVersions) {
            let number = u64::from_be_bytes(*row.last_chunk().expect("it ends with the version"));
            let version: TemplateVersion = decode(value).expect("the state can be read");
            if version.template.source_json == BROKEN_SOURCE {
                self.broken.insert(number);
            }
            self.originals.extend(version.stands_for.map(|original| (number, original)));
            let was_on_trial = u64::from(self.on_trial.remove(&number));
            match version.state {
                VersionState::OnTrial => _ = self.on_trial.insert(number),
                VersionState::Released if was_on_trial > 0 && self.broken.contains(&number) => {
                    return Err(format!("version {number} was never ready, and is released"));
                }
                VersionState::Released => self.released += was_on_trial,
                VersionState::Withdrawn => {
                    self.withdrawn += was_on_trial;
                    self.ended.insert(number);
                }
                VersionState::Failed { .. } => {
                    self.failed += was_on_trial;
                    self.ended.insert(number);
                }
            }
        }
        Ok(())
    }

    /// An entry has scheduled this backend.
    pub fn scheduled(&mut self, rows: &MemState, id: &str, backend: &BackendRecord) -> Check {
        let key = &backend.key.name;
        let view = View(rows);
        let has_files = backend.start.as_ref().is_some_and(|start| start.files.is_some());
        if has_files
            && let Some((_, previous)) = self.last.insert(key.clone(), (id.to_owned(), backend.clone()))
            && previous.was_ready()
            && let Some(version) = previous.template_version()
            && self.served.get(key).is_none_or(|(known, _)| *known != version)
            && view
                .key_versions(&backend.key)
                .expect("the state can be read")
                .is_some_and(|it| it.served().is_some())
        {
            self.served.insert(key.clone(), (version, self.unpinned_at > previous.token.0));
        }
        let Some(version) = backend.template_version() else { return Ok(()) };
        if self.broken.contains(&version) {
            self.broken_backends.insert(id.to_owned());
        }
        let order = |version: u64| self.originals.get(&version).copied().unwrap_or(version);
        match self.served.get(key).copied() {
            Some((served, _)) if served == version => {
                let current = view
                    .template(backend.template_name().unwrap_or_default())
                    .expect("the state can be read");
                self.pinned_starts += u64::from(current.is_some_and(|it| it.version != version));
                return Ok(());
            }
            Some((served, false)) if order(version) < order(served) => {
                return Err(format!(
                    "{id} starts version {version}, although {key} has served with {served}"
                ));
            }
            _ => {}
        }
        if self.ended.contains(&version) {
            return Err(format!("{id} starts version {version}, which has failed or was withdrawn"));
        }
        if self.on_trial.contains(&version)
            && live_backends(rows).filter(|live| live.template_version() == Some(version)).count() > 1
        {
            return Err(format!("{id} is a second live backend of version {version}, which is on trial"));
        }
        Ok(())
    }

    /// The entry with this index lets the keys go back.
    pub fn unpinned(&mut self, index: u64) {
        self.unpinned_at = index;
        self.served.values_mut().for_each(|(_, may_go_back)| *may_go_back = true);
    }

    pub fn is_broken(&self, backend: &str) -> bool {
        self.broken_backends.contains(backend)
    }
}
