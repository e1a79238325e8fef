//! Packs a save's chunks, and passes each full pack to the uploader. All functions here block.

use crate::budget::{OWN_BUFFER_BYTES, Permit, Transfer, cancelled};
use crate::format::catalog::Inventory;
use crate::format::chunk::{Chunk, Hash, Object, PACK_BYTES, ZSTD_LEVEL};
use crate::store::error::Result;
use crate::store::objects::ObjectName;
use futures::channel::mpsc::UnboundedSender;
use futures::executor::block_on;
use std::sync::Arc;
use zstd::bulk::Compressor;

/// After this many names and blocks, a save must reserve `LARGE_LISTING_BYTES` of memory for its listing.
const SMALL_LISTING_STEPS: usize = 16_000;
/// Memory reserved for a large file listing. The budget fits three such listings, at most two per namespace.
const LARGE_LISTING_BYTES: usize = 10 << 20;
const COMPRESSED_BYTES_MIN: usize = 128;

/// The chunks of one object, with their memory reservation.
pub(crate) struct Pack {
    pub bytes: Vec<u8>,
    pub permit: Permit,
}

pub(crate) struct Packer {
    pub transfer: Arc<Transfer>,
    /// The zstd compressor. `None` in save format 1, which has no compression.
    compressor: Option<Compressor<'static>>,
    pack: Option<(Pack, u32)>,
    last_sent: ObjectName,
    /// The upload queue, which the memory budget bounds.
    uploads: UnboundedSender<(ObjectName, Pack)>,
    steps: usize,
}

impl Packer {
    pub fn new(
        transfer: Arc<Transfer>,
        last_sent: ObjectName,
        uploads: UnboundedSender<(ObjectName, Pack)>,
    ) -> Self {
        Self { transfer, compressor: None, pack: None, last_sent, uploads, steps: 0 }
    }

    pub fn compress(&mut self) {
        self.compressor = Compressor::new(ZSTD_LEVEL).ok();
    }

    /// Reports progress, and fails if the save was cancelled.
    pub fn step(&self, bytes: usize) -> Result<()> {
        // A failed upload closes the channel.
        if self.uploads.is_closed() { Err(cancelled()) } else { self.transfer.step(bytes) }
    }

    /// Counts one more name or block in the save's listing. Once the listing is large, waits for its memory.
    pub fn grow(&mut self, bytes: usize) -> Result<()> {
        self.steps += 1;
        if self.steps > SMALL_LISTING_STEPS && !self.transfer.try_allow_large_tree(LARGE_LISTING_BYTES) {
            self.send_pack()?;
            block_on(self.transfer.allow_large_tree(LARGE_LISTING_BYTES));
        }
        self.step(bytes)
    }

    /// Appends `data` to the current pack, unless `inventory` shows that it is stored. Returns its location.
    pub fn store(&mut self, inventory: &mut Inventory, hash: Hash, data: &[u8]) -> Result<Chunk> {
        if let Some(chunk) = inventory.find(&hash) {
            return Ok(chunk);
        }
        let compressor = if data.len() >= COMPRESSED_BYTES_MIN { self.compressor.as_mut() } else { None };
        let compressed = compressor.and_then(|compressor| compressor.compress(data).ok());
        let stored =
            compressed.as_deref().filter(|it| it.len() <= data.len() - data.len() / 8).unwrap_or(data);
        if self.pack.as_ref().is_some_and(|(pack, _)| pack.bytes.len() + stored.len() > PACK_BYTES) {
            self.send_pack()?;
        }
        let (pack, slot) = match self.pack.take() {
            Some(open) => self.pack.insert(open),
            None => {
                // The first pack uses the save's own buffer, so small saves never wait for shared memory.
                let bytes = if self.last_sent.part == 0 { OWN_BUFFER_BYTES } else { PACK_BYTES };
                let permit = block_on(self.transfer.reserve(bytes))?;
                let ObjectName { save, part } = self.last_sent;
                let slot = inventory.add_object(Object { save, part: part + 1, start: 0, len: 0 });
                self.pack.insert((Pack { permit, bytes: Vec::with_capacity(bytes) }, slot))
            }
        };
        if pack.bytes.len() + stored.len() > pack.permit.bytes() {
            pack.permit.shrink_to(0);
            pack.permit = block_on(self.transfer.reserve(PACK_BYTES))?;
            pack.bytes.reserve_exact(PACK_BYTES - pack.bytes.len());
        }
        let offset = pack.bytes.len() as u32;
        let chunk =
            Chunk { hash, len: data.len() as u32, slot: *slot, offset, stored_len: stored.len() as u32 };
        pack.bytes.extend_from_slice(stored);
        inventory.add_chunk(&chunk);
        self.step(0).map(|()| chunk)
    }

    /// Takes the current pack and its object index. Frees its spare memory, so more saves can upload at once.
    pub fn take_pack(&mut self) -> Option<(Pack, u32)> {
        let (mut pack, slot) = self.pack.take()?;
        pack.bytes.shrink_to_fit();
        pack.permit.shrink_to(pack.bytes.len());
        Some((pack, slot))
    }

    fn send_pack(&mut self) -> Result<()> {
        let Some((pack, _)) = self.take_pack() else { return Ok(()) };
        self.last_sent.part += 1;
        self.uploads.unbounded_send((self.last_sent, pack)).map_err(|_| cancelled())
    }
}
