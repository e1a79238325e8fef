//! Backups of the controllers, which `holdfast files backup --with-controllers` keeps beside the keys' saves.
//!
//! ```text
//! controllers/NUMBER.PART  4 MiB of a backup, counted from 1
//! controllers/NUMBER       its index, in JSON: the size, and the BLAKE3 hash
//! ```
//!
//! The index is written last and deleted first, so a backup that has one is complete. `NUMBER` is the time in
//! milliseconds since 1970, raised if needed to exceed all others. Only one writer may run at a time.

use crate::budget::blocking;
use crate::store::Store;
use crate::store::error::{FilesError, Result};
use crate::store::objects::Folder;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;

const PART_BYTES: u64 = 4 << 20;
/// How much to read to get a backup's header: several times the header's size.
const START_BYTES: u64 = 16 << 10;
/// The most backups of the controllers that are kept: two days' worth, at one per hour.
const KEPT_MAX: usize = 48;

#[derive(Serialize, Deserialize)]
struct BackupIndex {
    bytes: u64,
    blake3: String,
}

/// Returns the name of a part of a backup of the controllers, or of a copy of the index of generations.
pub(super) fn name_of(number: u64, part: u64) -> String {
    if part == 0 { format!("{number:020}") } else { format!("{number:020}.{part}") }
}

/// Parses an object name into number and part. Accepts only the exact output of `name_of`.
fn parse(name: &str) -> Option<(u64, u64)> {
    let (number, part) = name.split_once('.').unwrap_or((name, "0"));
    Some((number.parse().ok()?, part.parse().ok()?)).filter(|&(number, part)| name_of(number, part) == name)
}

/// Returns the numbers of the complete backups, newest first. Those have part 0, which is written last.
fn indexed(objects: &[(u64, u64)]) -> Vec<u64> {
    objects.iter().rev().filter(|(_, part)| *part == 0).map(|(number, _)| *number).collect()
}

fn damaged(number: u64, why: &str) -> FilesError {
    FilesError::Damaged(format!("{}/{}: {why}", Folder::Controllers.path(), name_of(number, 0)))
}

impl Store {
    /// Stores a backup of the controllers and returns its number. Call `Store::claim` first. May block.
    pub async fn put_controller_backup(&self, made_at_ms: u64, mut backup: impl Read) -> Result<u64> {
        let objects = self.numbered_objects(&Folder::Controllers).await?;
        self.create_private(&Folder::Controllers).await?;
        let number = objects.last().map_or(0, |(number, _)| number.saturating_add(1)).max(made_at_ms);
        let mut hasher = blake3::Hasher::new();
        for part in 1.. {
            let mut bytes = Vec::new();
            let read = backup.by_ref().take(PART_BYTES).read_to_end(&mut bytes);
            if read.map_err(|error| FilesError::Disk(format!("cannot read the backup: {error}")))? == 0 {
                break;
            }
            hasher.update(&bytes);
            self.write(&Folder::Controllers, &name_of(number, part), vec![bytes.into()]).await?;
        }
        let index = BackupIndex { bytes: hasher.count(), blake3: hasher.finalize().to_hex().to_string() };
        let index = serde_json::to_vec(&index).map_err(|error| FilesError::Invalid(error.to_string()))?;
        self.write(&Folder::Controllers, &name_of(number, 0), vec![index.into()]).await?;
        Ok(number)
    }

    /// Deletes all backups except those in `needed` and the newest 48 that are not in `damaged`.
    pub(crate) async fn prune_controller_backups(&self, needed: &[u64], damaged: &[u64]) -> Result<()> {
        let mut objects = self.numbered_objects(&Folder::Controllers).await?;
        let mut kept = indexed(&objects);
        kept.retain(|number| !damaged.contains(number));
        kept.truncate(KEPT_MAX);
        kept.extend(needed);
        objects.retain(|(number, _)| !kept.contains(number));
        for (number, part) in objects {
            self.delete(&Folder::Controllers, &name_of(number, part)).await?;
        }
        Ok(())
    }

    /// Returns the numbers of the complete backups, newest first.
    pub async fn controller_backups(&self) -> Result<Vec<u64>> {
        Ok(indexed(&self.numbered_objects(&Folder::Controllers).await?))
    }

    /// Returns the first bytes of a backup, which contain its header, without verifying them.
    pub async fn controller_backup_start(&self, number: u64) -> Result<Bytes> {
        self.read(&Folder::Controllers, &name_of(number, 1), Some(0..START_BYTES)).await
    }

    /// Writes a backup to `sink`, which may block. The output is verified only if this succeeds.
    pub async fn get_controller_backup(&self, number: u64, mut sink: impl Write) -> Result<()> {
        let index = self.controller_backup_index(number).await?;
        let mut hasher = blake3::Hasher::new();
        for part in 1..=index.bytes.div_ceil(PART_BYTES) {
            let bytes = self.read(&Folder::Controllers, &name_of(number, part), None).await?;
            hasher.update(&bytes);
            sink.write_all(&bytes)
                .map_err(|error| FilesError::Disk(format!("cannot write the backup: {error}")))?;
        }
        if hasher.count() != index.bytes || hasher.finalize().to_hex().as_str() != index.blake3 {
            return Err(damaged(number, "its parts do not match its size and hash"));
        }
        Ok(())
    }

    /// Checks that no part of a backup is missing or truncated, without reading the parts.
    pub(crate) async fn check_controller_backup(&self, number: u64) -> Result<()> {
        let index = self.controller_backup_index(number).await?;
        let mut parts = self.list(&Folder::Controllers).await?;
        parts.retain(|(name, _)| parse(name).is_some_and(|(of, part)| of == number && part > 0));
        if parts.iter().map(|(_, size)| size).sum::<u64>() != index.bytes {
            return Err(damaged(number, "a part is missing or has the wrong size"));
        }
        Ok(())
    }

    async fn controller_backup_index(&self, number: u64) -> Result<BackupIndex> {
        let index = self.read(&Folder::Controllers, &name_of(number, 0), None).await?;
        serde_json::from_slice(&index).map_err(|_| damaged(number, "it is not an index"))
    }

    /// Lists the (number, part) of each object in `folder` whose name has that form, in ascending order.
    pub(super) async fn numbered_objects(&self, folder: &Folder) -> Result<Vec<(u64, u64)>> {
        let listing = self.list(folder).await?;
        let mut objects: Vec<_> = listing.iter().filter_map(|(name, _)| parse(name)).collect();
        objects.sort_unstable();
        Ok(objects)
    }

    /// Creates `folder` with mode 0700 in a `file://` store, since backups contain secrets.
    pub(crate) async fn create_private(&self, folder: &Folder) -> Result<()> {
        let Some(folder) = self.directory().map(|root| root.join(folder.path())) else {
            return Ok(());
        };
        self.counted(blocking(move || {
            let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
            created.map_err(|error| FilesError::Store(error.to_string()))
        }))
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    async fn claimed(dir: &tempfile::TempDir) -> Store {
        let store = Store::open_with(&format!("file://{}", dir.path().display()), []).unwrap();
        store.claim("c", 1).await.unwrap();
        store
    }

    async fn fetched(store: &Store, number: u64) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        store.get_controller_backup(number, &mut bytes).await?;
        Ok(bytes)
    }

    #[tokio::test]
    async fn a_backup_of_several_parts_comes_back_and_damage_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let store = claimed(&dir).await;
        let backup: Vec<u8> = (0..PART_BYTES + 3).map(|at| (at % 251) as u8).collect();
        store.put_controller_backup(7, backup.as_slice()).await.unwrap();
        assert!(fetched(&store, 7).await.unwrap() == backup);
        let folder = dir.path().join("controllers");
        assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);

        fs::write(folder.join(name_of(7, 2)), "abc").unwrap();
        assert!(matches!(fetched(&store, 7).await, Err(FilesError::Damaged(_))));
        fs::remove_file(folder.join(name_of(7, 2))).unwrap();
        assert!(matches!(fetched(&store, 7).await, Err(FilesError::Damaged(_))));
    }

    #[tokio::test]
    async fn the_newest_are_kept_whatever_the_clock_says_and_stray_parts_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = claimed(&dir).await;
        let folder = dir.path().join("controllers");
        store.put_controller_backup(100, b"first".as_slice()).await.unwrap();
        fs::write(folder.join(name_of(200, 1)), "interrupted").unwrap();
        fs::write(folder.join("notes"), "not Holdfast's").unwrap();
        assert_eq!(store.controller_backups().await.unwrap(), [100]);
        assert_eq!(store.controller_backup_start(100).await.unwrap(), "first");

        for round in 1..=KEPT_MAX {
            store.put_controller_backup(5, round.to_string().as_bytes()).await.unwrap();
        }
        store.prune_controller_backups(&[100], &[]).await.unwrap();
        assert_eq!(fetched(&store, 100).await.unwrap(), b"first");
        store.prune_controller_backups(&[], &[]).await.unwrap();
        assert_eq!(store.controller_backups().await.unwrap(), Vec::from_iter((201..=248).rev()));
        assert_eq!(fetched(&store, 248).await.unwrap(), b"48");
        assert_eq!(fs::read_dir(folder).unwrap().count(), 2 * KEPT_MAX + 1);
    }
}
