//! Versions are tried on one key: a version on trial has at most one live backend, a broken one is never released, and one that has
//! failed or was withdrawn is never started again.

use super::Check;
use super::starts_are_placed::live_backends;
use holdfast_state::backends::BackendRecord;
use holdfast_state::templates::{TemplateVersion, VersionState};
use holdfast_tables::codec::decode;
use holdfast_tables::{MemState, Table};
use std::collections::BTreeSet;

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
    /// How many trials have ended in each way.
    pub released: u64,
    pub withdrawn: u64,
    pub failed: u64,
    pub rolled_back: u64,
}

impl VersionsAreTried {
    /// Reads the versions after an entry that may have changed them.
    pub fn follow(&mut self, rows: &MemState) -> Check {
        for ((_, row), value) in rows.rows().filter(|((table, _), _)| *table == Table::TemplateVersions) {
            let number = u64::from_be_bytes(*row.last_chunk().expect("it ends with the version"));
            let version: TemplateVersion = decode(value).expect("the state can be read");
            if version.template.source_json == BROKEN_SOURCE {
                self.broken.insert(number);
            }
            let was_on_trial = u64::from(self.on_trial.remove(&number));
            match version.state {
                VersionState::OnTrial => _ = self.on_trial.insert(number),
                VersionState::Released if self.broken.contains(&number) => {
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
        let Some(version) = backend.template_version() else { return Ok(()) };
        if self.broken.contains(&version) {
            self.broken_backends.insert(id.to_owned());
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

    pub fn is_broken(&self, backend: &str) -> bool {
        self.broken_backends.contains(backend)
    }
}
