//! Reads trees and blocks from the store, and verifies them.

use crate::budget::{Permit, SMALL_TREE_BYTES, Turn, blocking};
use crate::error::Result;
use crate::manifest::{Manifest, TREE_BYTES_MAX, decode};
use crate::store::{KeyStore, ObjectName};
use crate::tree::{Block, Span, Tree, block_hash};
use bytes::Bytes;
use holdfast_types::files::SaveId;

/// The longest read whose blocks are copied into another buffer. The budget covers only that buffer.
pub(crate) const COPIED_SPAN_BYTES_MAX: usize = 512 << 10;

/// The first bytes of a manifest object, with their share of the budget.
pub(crate) type Prefix = Option<(Bytes, Permit)>;

impl KeyStore {
    /// Reads a save's summary and its encoded tree, in one request if they are within `prefix_bytes`.
    pub(crate) async fn encoded_tree(
        &self,
        id: SaveId,
        prefix_bytes: usize,
        turn: &Turn,
    ) -> Result<(Manifest, Bytes, Prefix)> {
        let name = ObjectName { save: id, part: 0 };
        let permit = turn.reserve(prefix_bytes).await?;
        let (manifest, bytes) = self.manifest_and_prefix(id, prefix_bytes).await?;
        turn.step(0)?;
        let mut prefix = Some((bytes, permit));
        if manifest.tree.len() > SMALL_TREE_BYTES && !turn.try_allow_large_tree() {
            prefix = None;
            turn.allow_large_tree().await?;
        }
        let known = prefix.as_ref().map(|(bytes, _)| bytes.clone()).unwrap_or_default();
        let tree = self.read_range(name, &known, manifest.tree.clone()).await?;
        let hashed = tree.clone();
        if blocking(move || Ok(blake3::hash(&hashed))).await? != manifest.tree_hash {
            return Err(self.damaged(name, "the checksum of its tree does not match"));
        }
        Ok((manifest, tree, prefix))
    }

    pub(crate) async fn tree(
        &self,
        id: SaveId,
        prefix_bytes: usize,
        turn: &Turn,
    ) -> Result<(Manifest, Tree, Prefix)> {
        let (manifest, bytes, prefix) = self.encoded_tree(id, prefix_bytes, turn).await?;
        let key = self.clone();
        blocking(move || {
            let damaged = |why| key.damaged(ObjectName { save: id, part: 0 }, why);
            let tree =
                decode::<Tree, TREE_BYTES_MAX>(&bytes).ok_or_else(|| damaged("its tree is malformed"))?;
            drop(bytes);
            tree.validate(&manifest.sources).map_err(damaged)?;
            Ok((manifest, tree, prefix))
        })
        .await
    }

    pub(crate) async fn read_span(&self, span: &Span, turn: &Turn) -> Result<Bytes> {
        let bytes = self.read_range(span.object.name(), &Bytes::new(), span.bytes.clone()).await?;
        turn.step(0)?;
        Ok(bytes)
    }

    /// Finds one of a span's blocks in the span's `bytes`.
    pub(crate) fn verified<'a>(
        &self,
        tree: &Tree,
        block: &Block,
        span: &Span,
        bytes: &'a [u8],
    ) -> Result<&'a [u8]> {
        let start = span.object.start as usize + block.offset as usize - span.bytes.start;
        let data =
            bytes.get(start..start + tree.block_len(block)).filter(|data| block_hash(data) == block.hash);
        data.ok_or_else(|| self.damaged(span.object.name(), "the hash of a block does not match"))
    }
}
