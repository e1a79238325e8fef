//! Reads listings and chunks from the store, and verifies them.

use crate::budget::{Permit, SMALL_TREE_BYTES, Transfer, blocking};
use crate::format::catalog::{Catalog, PAGE_BYTES_MAX, PAGES_BYTES_MAX, Pages, decode_page};
use crate::format::chunk::{Chunk, Hash, Slots, Span, spans};
use crate::format::format1;
use crate::format::manifest::{FIRST_READ_BYTES, Listing, Manifest};
use crate::format::tree::Tree;
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::store::objects::ObjectName;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::files::SaveId;
use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;

/// The size limit of a read whose chunks are then copied to another buffer. It is small, since the memory
/// budget counts only that other buffer.
pub(crate) const COPIED_SPAN_BYTES_MAX: usize = 512 << 10;
pub(crate) const REQUESTS_MAX: usize = 8;
/// Limits a listing's pages, so that a forged one costs little memory and few requests. Real pages average a
/// kilobyte or more.
const PAGES_MAX: usize = 100_000;

/// The first bytes of a manifest object, with their memory reservation.
pub(crate) type Prefix = Option<(Bytes, Permit)>;

/// A cache of verified listing pages, by hash.
pub(crate) type KnownPages = HashMap<Hash, Vec<u8>>;

/// A listing whose hashes have been verified.
pub(crate) enum Fetched {
    Whole(Bytes),
    Paged(Pages),
}

impl KeyStore {
    /// Reads a save's summary, and the pages of its listing that are not in `local`. The first request
    /// fetches `prefix_bytes` of the manifest. If that much buffer memory is not free, it fetches less
    /// instead of waiting, since most manifests are short.
    pub(crate) async fn listing(
        &self,
        mut local: KnownPages,
        id: SaveId,
        prefix_bytes: usize,
        transfer: &Transfer,
    ) -> Result<(Manifest, Fetched, Prefix)> {
        let long = (prefix_bytes > FIRST_READ_BYTES).then(|| transfer.try_reserve_shared(prefix_bytes));
        let mut permit = match long.flatten() {
            Some(permit) => permit,
            None => transfer.reserve(FIRST_READ_BYTES).await?,
        };
        let (manifest, bytes) = self.manifest_and_prefix(id, permit.bytes()).await?;
        permit.shrink_to(bytes.len());
        transfer.step(0)?;
        let name = manifest.name();
        let mut prefix = Some((bytes, permit));
        let fetched = match &manifest.listing {
            Listing::Whole { range, hash } => {
                let known = admit(range.len(), &mut prefix, transfer).await;
                Fetched::Whole(self.read_tree(name, &known, range.clone(), *hash).await?)
            }
            Listing::Paged(index) => {
                let mut pages = Pages { index: Vec::new(), leaves: Vec::new() };
                let mut leaves = Vec::new();
                let index_pages =
                    self.read_pages(&manifest, index, &mut local, &mut prefix, transfer).await?;
                for (chunk, page) in index.iter().zip(index_pages) {
                    let listed: Option<Vec<Chunk>> =
                        if leaves.len() <= PAGES_MAX { decode_page(&page) } else { None };
                    let listed = listed.ok_or_else(|| self.damaged(name, "an index page is malformed"))?;
                    pages.index.push((*chunk, listed.len()));
                    leaves.extend(listed);
                }
                let contents = self.read_pages(&manifest, &leaves, &mut local, &mut prefix, transfer).await?;
                pages.leaves = leaves.into_iter().zip(contents).collect();
                Fetched::Paged(pages)
            }
        };
        Ok((manifest, fetched, prefix))
    }

    /// Reads and verifies a listing of format 1. `prefix` is the cached start of the manifest `name`.
    pub(crate) async fn read_tree(
        &self,
        name: ObjectName,
        prefix: &Bytes,
        range: Range<usize>,
        hash: [u8; 32],
    ) -> Result<Bytes> {
        let tree = self.read_range(name, prefix, range).await?;
        let intact = blocking(move || Ok((blake3::hash(&tree) == hash).then_some(tree))).await?;
        intact.ok_or_else(|| self.damaged(name, "the checksum of its tree does not match"))
    }

    async fn read_pages(
        &self,
        manifest: &Manifest,
        pages: &[Chunk],
        local: &mut KnownPages,
        prefix: &mut Prefix,
        transfer: &Transfer,
    ) -> Result<Vec<Vec<u8>>> {
        let bytes: usize = pages.iter().map(|page| page.len as usize).sum();
        if !pages.iter().all(|page| page.is_valid(&manifest.slots, PAGE_BYTES_MAX)) {
            return Err(self.damaged(manifest.name(), "the place of a page is malformed"));
        }
        if pages.len() > PAGES_MAX || bytes > PAGES_BYTES_MAX {
            return Err(self.damaged(manifest.name(), "its listing exceeds the limits"));
        }
        let known = admit(bytes, prefix, transfer).await;
        let found: Vec<_> = pages.iter().map(|page| local.remove(&page.hash)).collect();
        let missing: Vec<Chunk> =
            pages.iter().zip(&found).filter(|(_, found)| found.is_none()).map(|(page, _)| *page).collect();
        let read =
            self.read_chunks(&missing, &manifest.slots, Some((manifest.name(), known)), transfer).await?;
        let mut read = read.into_iter();
        Ok(found.into_iter().filter_map(|found| found.or_else(|| read.next())).collect())
    }

    pub(crate) async fn tree(
        &self,
        id: SaveId,
        prefix_bytes: usize,
        transfer: &Transfer,
    ) -> Result<(Manifest, Tree, Prefix)> {
        let (manifest, fetched, prefix) = self.listing(KnownPages::new(), id, prefix_bytes, transfer).await?;
        let key = self.clone();
        blocking(move || key.valid_tree(&manifest, fetched).map(|tree| (manifest, tree, prefix))).await
    }

    pub(crate) async fn catalog(&self, id: SaveId, transfer: &Transfer) -> Result<(Manifest, Catalog)> {
        let (manifest, fetched, _) = self.listing(KnownPages::new(), id, FIRST_READ_BYTES, transfer).await?;
        let key = self.clone();
        blocking(move || {
            let catalog = match fetched {
                Fetched::Paged(pages) => {
                    pages.into_catalog(&manifest.slots).map_err(|why| key.damaged(manifest.name(), why))?
                }
                whole => Catalog::of_tree(&key.valid_tree(&manifest, whole)?, &manifest.slots)?,
            };
            Ok((manifest, catalog))
        })
        .await
    }

    pub(crate) fn valid_tree(&self, manifest: &Manifest, fetched: Fetched) -> Result<Tree> {
        let tree = match fetched {
            Fetched::Whole(bytes) => format1::decode_tree(&bytes).ok_or("its tree is malformed"),
            Fetched::Paged(pages) => pages.into_tree(&manifest.slots),
        };
        let tree = tree.and_then(|tree| tree.validate(&manifest.slots).map(|()| tree));
        tree.map_err(|why| self.damaged(manifest.name(), why))
    }

    /// Fetches validated chunks with few requests, and returns their contents in the order of `chunks`.
    /// `known` is the already fetched start of one object.
    pub(crate) async fn read_chunks(
        &self,
        chunks: &[Chunk],
        slots: &Slots,
        known: Option<(ObjectName, Bytes)>,
        transfer: &Transfer,
    ) -> Result<Vec<Vec<u8>>> {
        let mut order: Vec<usize> = (0..chunks.len()).collect();
        order.sort_unstable_by_key(|&at| chunks[at].location());
        let spans = spans(order.iter().map(|&at| chunks[at]), slots, COPIED_SPAN_BYTES_MAX);
        let known = &known;
        let read = |span: Span| async move {
            let name = span.object.name();
            let prefix =
                known.clone().filter(|(of, _)| *of == name).map(|(_, bytes)| bytes).unwrap_or_default();
            self.read_range(name, &prefix, span.bytes.clone()).await.map(|bytes| (span, bytes))
        };
        // Without the box, the compiler cannot prove that this future is `Send`.
        let reads: Vec<_> = spans.into_iter().map(|span| read(span).boxed()).collect();
        let mut reads = futures::stream::iter(reads).buffer_unordered(REQUESTS_MAX);
        let mut contents = vec![Vec::new(); chunks.len()];
        while let Some((span, bytes)) = reads.try_next().await? {
            for &at in &order[span.chunks.clone()] {
                contents[at] = self.verified(&chunks[at], &span, &bytes)?.into_owned();
            }
            transfer.step(0)?;
        }
        Ok(contents)
    }

    pub(crate) async fn read_span(&self, span: &Span, transfer: &Transfer) -> Result<Bytes> {
        let bytes = self.read_range(span.object.name(), &Bytes::new(), span.bytes.clone()).await?;
        transfer.step(0)?;
        Ok(bytes)
    }

    pub(crate) fn verified<'a>(&self, chunk: &Chunk, span: &Span, bytes: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let start = span.object.start as usize + chunk.offset as usize - span.bytes.start;
        let data =
            bytes.get(start..start + chunk.stored_len as usize).and_then(|stored| chunk.unpack(stored));
        data.ok_or_else(|| self.damaged(span.object.name(), "the hash of a block does not match"))
    }
}

/// Reserves `bytes` of memory for a listing, and returns `prefix`, the already fetched start of the manifest.
/// If it must wait for the memory, it frees `prefix` first and returns no bytes.
async fn admit(bytes: usize, prefix: &mut Prefix, transfer: &Transfer) -> Bytes {
    if bytes > SMALL_TREE_BYTES && !transfer.try_allow_large_tree(bytes) {
        *prefix = None;
        transfer.allow_large_tree(bytes).await;
    }
    prefix.as_ref().map(|(bytes, _)| bytes.clone()).unwrap_or_default()
}
