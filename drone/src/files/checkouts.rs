//! The cache of templates' code on this drone's disk. All functions block.
//!
//! ```text
//!   DIR/files/code/<template>@<save>/   a checkout, of which backends see the tree
//! ```
//!
//! A checkout is synced in `incoming`, and is installed and removed by a rename, so it is never partial.

use super::working_copies::{CODE, Incoming, WorkingCopies, entries};
use crate::disk::data_dir::{BackendsDir, STAGING_PREFIX, is_over};
use holdfast_agent::files::{CodeRetention, CodeVersion};
use holdfast_files::{CHECKOUT_TREE, damage_in_checkout, remove_tree};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

pub(super) struct Checkouts {
    copies: Arc<WorkingCopies>,
    backends: BackendsDir,
    /// When each version of code was last needed. Locked during eviction.
    used_at: Mutex<HashMap<CodeVersion, Instant>>,
    checked_at: Mutex<HashMap<CodeVersion, Instant>>,
}

impl Checkouts {
    pub(super) fn new(copies: Arc<WorkingCopies>, backends: BackendsDir) -> Self {
        Self { copies, backends, used_at: Mutex::default(), checked_at: Mutex::default() }
    }

    fn dir_of(&self, CodeVersion { template, save }: &CodeVersion) -> PathBuf {
        self.copies.root.join(CODE).join(format!("{template}@{save}"))
    }

    fn list(&self) -> io::Result<Vec<CodeVersion>> {
        let parse = |dir: PathBuf| {
            let (template, save) = dir.file_name()?.to_str()?.rsplit_once('@')?;
            Some(CodeVersion { template: template.to_owned(), save: save.parse().ok()? })
        };
        Ok(entries(&self.copies.place(CODE)?)?.into_iter().filter_map(parse).collect())
    }

    /// Marks a version as used, and returns its tree if it is cached.
    fn find(&self, version: &CodeVersion) -> io::Result<Option<PathBuf>> {
        self.used_at.lock().insert(version.clone(), Instant::now());
        let tree = self.dir_of(version).join(CHECKOUT_TREE);
        Ok(tree.try_exists()?.then_some(tree))
    }

    /// Like [`Self::find`], but only if the version was verified less than `age_max` ago.
    pub(super) fn find_checked(
        &self,
        version: &CodeVersion,
        age_max: Duration,
    ) -> io::Result<Option<PathBuf>> {
        let is_checked = self.checked_at.lock().get(version).is_some_and(|at| at.elapsed() < age_max);
        if is_checked { self.find(version) } else { Ok(None) }
    }

    /// Like [`Self::find`], but verifies the version against its listing and returns `None` if it is damaged.
    pub(super) fn check(&self, version: &CodeVersion) -> io::Result<Option<PathBuf>> {
        let tree = self.find(version)?;
        if tree.is_none() || !damage_in_checkout(&self.dir_of(version)).is_empty() {
            self.checked_at.lock().remove(version);
            return Ok(None);
        }
        self.checked_at.lock().insert(version.clone(), Instant::now());
        Ok(tree)
    }

    /// Returns the same template's checkout that was uploaded closest to `wanted`, and likely differs least.
    pub(super) fn nearest(&self, wanted: &CodeVersion) -> io::Result<Option<PathBuf>> {
        let others = self.list()?.into_iter().filter(|it| it.template == wanted.template);
        let nearest = others.min_by_key(|it| it.save.sequence.abs_diff(wanted.save.sequence));
        Ok(nearest.map(|version| self.dir_of(&version)))
    }

    /// Moves a synced checkout into place, and returns its tree.
    pub(super) fn install(&self, incoming: &Incoming, version: &CodeVersion) -> io::Result<PathBuf> {
        let dir = self.dir_of(version);
        if self.find(version)?.is_some() {
            repair(&dir, &incoming.dir)?;
        } else {
            // Discard any remains of the checkout: an operator may have deleted only its tree.
            if dir.try_exists()? {
                self.copies.discard(&dir)?;
            }
            fs::rename(&incoming.dir, &dir)?;
        }
        self.checked_at.lock().insert(version.clone(), Instant::now());
        Ok(dir.join(CHECKOUT_TREE))
    }

    /// Discards the versions that have expired, and that no backend needs.
    pub(super) fn evict(&self, retention: &CodeRetention) -> io::Result<()> {
        let began = Instant::now();
        let present = self.list()?;
        let expired = |used_at: &mut HashMap<CodeVersion, Instant>| {
            let last_use = |it: &CodeVersion| (it.clone(), *used_at.entry(it.clone()).or_insert(began));
            retention.expired(present.iter().map(last_use).collect(), began)
        };
        if expired(&mut self.used_at.lock()).is_empty() {
            return Ok(());
        }
        // `needed` misses a backend that starts later. Its code is safe too, as `find` updates `used_at`.
        let needed = self.needed_by_backends()?;
        let mut used_at = self.used_at.lock();
        used_at.extend(needed.iter().map(|version| (version.clone(), Instant::now())));
        for version in expired(&mut used_at).into_iter().filter(|it| !needed.contains(it)) {
            self.copies.discard(&self.dir_of(&version))?;
            used_at.remove(&version);
            self.checked_at.lock().remove(&version);
        }
        Ok(())
    }

    /// Returns the versions named in the journals of unfinished backends, including those of earlier drones.
    fn needed_by_backends(&self) -> io::Result<Vec<CodeVersion>> {
        let mut needed = Vec::new();
        for dir in entries(self.backends.path())? {
            let backend = dir.file_name().unwrap_or_default().to_string_lossy();
            if backend.starts_with(STAGING_PREFIX) || dir.is_file() || is_over(&dir)? {
                continue;
            }
            let unreadable = || io::Error::other(format!("the journal of {backend} cannot be read"));
            let record = self.backends.last_record(&backend).ok_or_else(unreadable)?;
            needed.extend(record.options.code.as_deref().map(CodeVersion::of));
        }
        Ok(needed)
    }
}

/// Replaces the damaged entries of the code in `dir` with those from `fresh`. The directory cannot be swapped
/// as a whole, since running backends have it mounted.
fn repair(dir: &Path, fresh: &Path) -> io::Result<()> {
    let damage = damage_in_checkout(dir);
    if let Some(first) = damage.first() {
        warn!(entries = damage.len(), ?first, "repairing code that was changed in {}", dir.display());
    }
    for path in damage {
        let [from, to] = [fresh, dir].map(|checkout| checkout.join(CHECKOUT_TREE).join(&path));
        match to.symlink_metadata() {
            Ok(found) if found.is_dir() => remove_tree(&to)?,
            Ok(_) if from.is_dir() => fs::remove_file(&to)?,
            _ => {}
        }
        fs::rename(from, to)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::data_dir::DataDir;
    use holdfast_agent::JOURNAL;
    use serde_json::json;

    #[test]
    fn a_version_stays_while_the_journal_of_an_earlier_drone_may_name_it() {
        let root = tempfile::tempdir().unwrap();
        let backends = DataDir::open(root.path()).unwrap().backends();
        let checkouts = Checkouts::new(Arc::new(WorkingCopies::new(root.path(), "store")), backends.clone());
        let [running, unused] =
            ["1-1-1", "1-2-2"].map(|id| CodeVersion { template: "app".into(), save: id.parse().unwrap() });
        for version in [&running, &unused] {
            fs::create_dir_all(checkouts.dir_of(version).join(CHECKOUT_TREE)).unwrap();
        }
        let save = json!({"id": "1-1-1", "kind": "import", "as_of_ms": 0, "bytes": 0, "files": 0});
        let record = json!({"boot_id": "b", "backend": "ba-1", "key": {"name": "k"}, "token": 1,
            "address": "127.0.0.1:1", "soft_boot_ms": 0, "hard_boot_ms": 0,
            "options": {"code": {"template": "app", "save": save}}});
        backends.create_backend(&serde_json::from_value(record).unwrap()).unwrap();
        let deleted = CodeRetention::Deleted("app".into());
        checkouts.evict(&deleted).unwrap();
        assert_eq!(checkouts.list().unwrap(), [running]);

        fs::write(backends.path().join("ba-1").join(JOURNAL), "damaged").unwrap();
        checkouts.evict(&deleted).unwrap_err();
        assert_eq!(checkouts.list().unwrap().len(), 1);

        backends.forget_backend("ba-1").unwrap();
        checkouts.evict(&deleted).unwrap();
        assert!(checkouts.list().unwrap().is_empty());
    }
}
