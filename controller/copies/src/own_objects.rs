//! Presents this controller's replica as a store, in which a damaged object counts as missing.

use crate::error::FilesResult;
use crate::own::{ObjectSource, ReplicaDirectory};
use crate::wire::Integrity;
use crate::wire::SizeClass::Small;
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_files::{Folder, Objects, joined};
use std::ops::Range;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Stores a client's save. The client sends the manifest, and missing objects come from other replicas.
    Upload,
    CatchUp,
    /// Reads only manifests' summaries, which have their own checksums, without verifying the whole object.
    Summaries,
}

pub(crate) struct OwnObjects(pub Arc<ReplicaDirectory>, pub Purpose);

#[async_trait]
impl Objects for OwnObjects {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> FilesResult<()> {
        Ok(self.0.write(folder, name, joined(pieces), ObjectSource::OtherReplica).await?)
    }

    async fn put_save(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> FilesResult<()> {
        let source =
            if self.1 == Purpose::Upload { ObjectSource::Client } else { ObjectSource::OtherReplica };
        Ok(self.0.write(folder, name, joined(pieces), source).await?)
    }

    async fn get(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> FilesResult<Option<Bytes>> {
        if let (Purpose::Summaries, Some(range)) = (self.1, range.clone()) {
            let path = format!("{}/{name}", folder.path());
            return Ok(self
                .0
                .on_disk(Small, move |_, disk| disk.read_unverified(&path, range))
                .await?
                .map(Bytes::from));
        }
        let found = self.0.read(folder, name, range).await?;
        Ok(found.filter(|it| it.integrity != Integrity::Damaged).map(|it| it.bytes.into()))
    }

    async fn size(&self, folder: &Folder, name: &str) -> FilesResult<Option<u64>> {
        Ok(self.0.sizes(folder, vec![name.to_owned()]).await?.pop().flatten())
    }

    async fn sizes(&self, folder: &Folder, names: Vec<String>) -> FilesResult<Vec<Option<u64>>> {
        Ok(self.0.sizes(folder, names).await?)
    }

    async fn list(&self, folder: &Folder) -> FilesResult<Vec<(String, u64)>> {
        Ok(self.0.list(folder.path()).await?)
    }
}
