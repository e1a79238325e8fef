//! Uploads a save: its packs while its source is still being read, and its manifest last.

use crate::budget::throttle::Load;
use crate::budget::{Transfer, blocking};
use crate::format::manifest::{Manifest, NewSave};
use crate::format::retention;
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::store::objects::ObjectName;
use crate::transfer::finish::Content;
use crate::transfer::packer::{Pack, Packer};
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::files::Save;
use std::sync::Arc;
use std::time::Duration;

/// How long a failed save tries to delete its packs. Garbage collection removes the rest later.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl KeyStore {
    /// Returns the saves that `new` retains. `parent` is its parent's manifest, if already read.
    pub(crate) async fn earlier(&self, parent: Option<&Manifest>, new: &NewSave) -> Result<Vec<Save>> {
        let lineage = match (parent, new.parent) {
            (Some(parent), _) => [&[parent.save], &parent.earlier[..]].concat(),
            (None, Some(id)) => self.lineage(id, new.logged_head).await?,
            (None, None) => Vec::new(),
        };
        Ok(retention::earlier(&lineage, new))
    }
}

pub(crate) struct SaveWriter<'a> {
    key: &'a KeyStore,
    new: NewSave,
    earlier: Vec<Save>,
    transfer: Arc<Transfer>,
    /// The last pack number used. A retry uses new numbers, since the failed attempt's PUTs may still arrive.
    last_part: u32,
}

/// A written manifest and, if it holds chunks, its index among the save's objects.
type Written = (Manifest, Option<u32>);

impl<'a> SaveWriter<'a> {
    pub async fn new(
        key: &'a KeyStore,
        new: NewSave,
        parent: Option<&Manifest>,
        transfer: Arc<Transfer>,
    ) -> Result<Self> {
        Ok(Self { key, new, earlier: key.earlier(parent, &new).await?, transfer, last_part: 0 })
    }

    /// Runs `source` on a blocking thread and uploads its packs. Writes no save if it returns no content.
    pub async fn write<T: Send + 'static>(
        &mut self,
        source: impl FnOnce(&mut Packer) -> Result<(Option<Content>, T)> + Send + 'static,
    ) -> Result<(Option<Written>, T)> {
        let Self { key, new, earlier, transfer, last_part } = self;
        let key = *key;
        let transfer = &*transfer;
        let before = ObjectName { save: new.id, part: *last_part };
        transfer.progress.begin(0);
        let (sender, packs) = futures::channel::mpsc::unbounded();
        let mut packer = Packer::new(transfer.clone(), before, sender);
        let pack = blocking(move || source(&mut packer));
        let upload = packs.map(Ok).try_for_each_concurrent(None, |(name, Pack { bytes, permit })| {
            *last_part = name.part;
            async move {
                let _paced = transfer.pace(Load::PackUpload, bytes.len()).await;
                key.put(name, vec![bytes.into()]).await?;
                drop(permit);
                transfer.step(0)
            }
        });
        // Poll the upload first, so that its error is reported rather than the cancellation that it causes.
        // Without the box, the compiler cannot prove that this future is `Send`.
        match futures::future::try_join(upload.boxed(), pack).await {
            Ok(((), (None, rest))) => Ok((None, rest)),
            // Keep the packs if writing the manifest fails, since the write may still have happened.
            Ok(((), (Some(Content { listing, tail, tail_slot, bytes, files }), rest))) => {
                let save = Save { id: new.id, kind: new.kind, as_of_ms: new.now_ms, bytes, files };
                let (tail, _permit) = tail.map(|pack| (pack.bytes, pack.permit)).unzip();
                let manifest =
                    key.put_manifest(save, earlier.clone(), listing, tail.unwrap_or_default().into()).await?;
                transfer.step(0).map(|()| (Some((manifest, tail_slot)), rest))
            }
            Err(error) => {
                let parts = futures::stream::iter(before.part + 1..=*last_part).map(Ok);
                let delete =
                    parts.try_for_each_concurrent(8, |part| key.delete(ObjectName { part, ..before }));
                let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, delete).await;
                Err(error)
            }
        }
    }
}
