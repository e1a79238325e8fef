//! Saves a directory again and again while a backend writes to it, and tells without a stop whether it has changed.

use crate::budget::{LIVE_SAVES, blocking, cancelled};
use crate::error::Result;
use crate::listing::{Inode, Listing, TICK, has_trusted_times, is_distant};
use crate::live_capture::{KnownFile, LiveCapture, hash_file};
use crate::manifest::{Manifest, NewSave, encode};
use crate::packer::{Packer, Reusable};
use crate::progress::Progress;
use crate::save::SaveWriter;
use crate::settled::Settled;
use crate::store::KeyStore;
use crate::tree::BlockHash;
use crate::writers::Writers;
use holdfast_types::files::Save;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A start waits for [`LiveFiles::saved`], so that lists no more files than this.
const SAVED_NAMES_MAX: usize = 1_000;

/// How often saves check the objects that they reuse. One that the store has lost would otherwise spoil them all.
const CHECK_INTERVAL_MS: u64 = 60_000;

/// What is known of a directory in use, and of the save that it was equal to last.
pub struct LiveFiles {
    dir: PathBuf,
    /// Of the listing when it was equal to that save. Absent if it is not known to have been.
    fingerprint: Option<blake3::Hash>,
    known: HashMap<Inode, KnownFile>,
    /// Absent unless [`Self::save`] has written that save.
    last: Option<LastSave>,
}

struct LastSave {
    manifest: Manifest,
    reusable: Reusable,
    /// Of its tree and its blocks, wherever they are stored.
    digest: blake3::Hash,
    /// When the store was last seen to have its objects, in milliseconds since 1970.
    checked_ms: u64,
}

impl LiveFiles {
    /// For a directory that may have unsaved changes.
    pub fn unsaved(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), fingerprint: None, known: HashMap::new(), last: None }
    }

    /// For a directory that equals the last save, and that nothing writes to yet. It blocks, and reads no file.
    pub fn saved(dir: &Path) -> Self {
        let mut names = 0..SAVED_NAMES_MAX;
        let listing = Listing::of(dir, || names.next().map(drop).ok_or_else(cancelled)).ok();
        let shows_writes = |listing: &Listing| {
            has_trusted_times(dir)
                && listing.files().iter().all(|(_, stamp)| is_distant(stamp.modified, TICK))
        };
        Self {
            fingerprint: listing.filter(shows_writes).and_then(|it| it.fingerprint().ok()),
            ..Self::unsaved(dir)
        }
    }

    /// Whether the directory may differ from the last save. It blocks, and stops nothing.
    ///
    /// A mapped file that is changed back and forth during the call can look unchanged. `is_exact` rules that out.
    pub fn may_have_changed(&mut self, is_exact: bool, writers: &dyn Writers) -> bool {
        self.fingerprint.is_none()
            || (is_exact && self.known.values().any(|file| file.was_mapped))
            || !self.is_unchanged(writers).unwrap_or(false)
    }

    fn is_unchanged(&mut self, writers: &dyn Writers) -> Result<bool> {
        let listing = Listing::of(&self.dir, || Ok(()))?;
        let mut is_same = Some(listing.fingerprint()?) == self.fingerprint;
        let mut doubtful = listing.files();
        doubtful.retain(|(_, stamp)| {
            is_same && self.known.get(&stamp.inode).is_some_and(|file| !file.is_trusted)
        });
        let settled = Settled::among(&doubtful, writers);
        listing.revisit(&self.dir, &doubtful, |location, stamp| {
            let Some(file) = self.known.get_mut(&stamp.inode).filter(|_| is_same) else { return Ok(()) };
            let location = location?;
            let opened = location.open(stamp.inode)?;
            let has_settled = !file.was_mapped && settled.has(&opened, stamp.inode);
            let blocks = hash_file(&location, &opened, stamp, |_, _| Ok(()))?;
            is_same = blocks.as_ref() == Some(&file.blocks);
            file.is_trusted = is_same && has_settled;
            Ok(())
        })?;
        Ok(is_same)
    }

    /// Stops the writers, captures the directory, lets them go on, and uploads. It writes no save if the capture equals the last one.
    ///
    /// The value that it returns takes the new save for the last one, so it must be dropped unless that save is committed.
    pub async fn save(
        self,
        key: &KeyStore,
        new: NewSave,
        writers: Arc<dyn Writers>,
        progress: &Progress,
    ) -> Result<(Option<Save>, Self)> {
        let (turn, _cancel) = LIVE_SAVES.enter(progress).await?;
        let Self { dir, mut known, last, .. } = self;
        let mut last = last.filter(|last| new.reuses && Some(last.manifest.save.id) == new.parent);
        if let Some(old) = last.take_if(|last| new.now_ms.abs_diff(last.checked_ms) >= CHECK_INTERVAL_MS) {
            let is_whole = !key.are_present(&old.manifest, &new).await?.contains(&false);
            last = is_whole.then_some(LastSave { checked_ms: new.now_ms, ..old });
        }
        let (parent, reusable, last_digest, checked_ms) = match last {
            Some(last) => (Some(last.manifest), last.reusable, Some(last.digest), last.checked_ms),
            None => {
                known.clear();
                let (parent, reusable) = key.reusable(&new, &turn).await?;
                (parent, reusable, None, new.now_ms)
            }
        };
        let capture_turn = Arc::clone(&turn);
        let (mut next, listing, mut spool, reusable, digest) = blocking(move || {
            let mut capture = LiveCapture::new(&dir, &*writers, &capture_turn, &reusable, known);
            let listing = capture.run()?;
            let LiveCapture { known, spool, .. } = capture;
            let next = Self { dir, fingerprint: Some(listing.fingerprint()?), known, last: None };
            let digest = blake3::hash(&encode(&(&listing.tree, next.blocks(&listing)))?);
            Ok((next, listing, spool, reusable, digest))
        })
        .await?;
        if let Some(manifest) = parent.clone().filter(|_| last_digest == Some(digest)) {
            next.last = Some(LastSave { manifest, reusable, digest, checked_ms });
            return Ok((None, next));
        }
        let blocks = next.blocks(&listing);
        let source = move |packer: &mut Packer| {
            packer.tree = listing.tree;
            blocks.iter().try_for_each(|(node, index, hash)| spool.pack(packer, *node, *index, hash))
        };
        let mut writer = SaveWriter::new(key, new, parent, turn);
        writer.live_dir = Some(next.dir.clone());
        let (manifest, blocks) = writer.write(reusable, source).await?;
        let save = manifest.save;
        let objects = manifest.sources.clone();
        let reusable = blocking(move || Ok(Reusable::new(objects, blocks))).await?;
        next.last = Some(LastSave { manifest, reusable, digest, checked_ms });
        Ok((Some(save), next))
    }

    /// The node, index and hash of every block of the listing's files.
    fn blocks(&self, listing: &Listing) -> Vec<(u32, u32, BlockHash)> {
        let files = (0..)
            .zip(&listing.stamps)
            .filter_map(|(node, stamp)| Some((node, self.known.get(&stamp.inode)?)));
        files
            .flat_map(|(node, file)| file.blocks.iter().map(move |(index, hash)| (node, *index, *hash)))
            .collect()
    }
}
