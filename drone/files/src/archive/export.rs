//! Exports a save as a pax tar archive, using GNU's sparse format 1.0 for files with holes.

use crate::budget::progress::Progress;
use crate::budget::{DOWNLOADS, Transfer, blocking, cancelled};
use crate::format::chunk::{BLOCK_BYTES, Chunk, PACK_BYTES, Slots, ZEROS};
use crate::format::manifest::FIRST_READ_BYTES;
use crate::format::tree::{FileExtent, Kind, Node, ROOT, Tree};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::store::objects::ObjectName;
use crate::transfer::fetch::{COPIED_SPAN_BYTES_MAX, REQUESTS_MAX};
use holdfast_types::files::SaveId;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;
use tar::{EntryType, Header};
use tokio::sync::mpsc;

/// How often an export rereads its manifest. In the built-in store, each read protects the save from garbage
/// collection for three times this long.
const HOLD_INTERVAL: Duration = Duration::from_secs(20);

impl KeyStore {
    /// Writes a save to `to` as a tar archive, verifying every byte. A failed export has no end marker.
    pub async fn export(
        &self,
        id: SaveId,
        to: impl Write + Send + 'static,
        progress: &Progress,
    ) -> Result<()> {
        let (transfer, _cancel) = DOWNLOADS.enter(self, progress).await;
        let (manifest, tree, _) = self.tree(id, FIRST_READ_BYTES, &transfer).await?;
        progress.begin(tree.data_bytes());
        let tree = Arc::new(tree);
        let ordered = tree.clone();
        let order = Arc::new(blocking(move || Ok(archive_order(&ordered))).await?);

        // The reader and the writer visit blocks in the same order, so the channel carries only data.
        let (sender, receiver) = mpsc::channel(PACK_BYTES / BLOCK_BYTES);
        let write = blocking({
            let tree = tree.clone();
            let order = order.clone();
            let transfer = transfer.clone();
            move || {
                write_archive(&tree, &order, receiver, BufWriter::with_capacity(BLOCK_BYTES, to), &transfer)
            }
        });
        let read = async move {
            let mut batch = Vec::new();
            let mut batch_bytes = 0;
            for &(entry, first) in order.iter() {
                for FileExtent { extent, .. } in extents_of(&tree, entry, first) {
                    batch.push(extent.chunk);
                    batch_bytes += extent.chunk.len as usize;
                    if batch_bytes + BLOCK_BYTES > PACK_BYTES {
                        self.send_chunks(&manifest.slots, &std::mem::take(&mut batch), &sender, &transfer)
                            .await?;
                        batch_bytes = 0;
                    }
                }
            }
            self.send_chunks(&manifest.slots, &batch, &sender, &transfer).await
        };
        // Prefer the reader's error: when the store fails, the writer also fails, for lack of data.
        let (read, written) = tokio::select! {
            both = futures::future::join(read, write) => both,
            never = self.hold(id) => match never {},
        };
        match read {
            Err(FilesError::Disk(_)) | Ok(()) => written,
            failed => failed,
        }
    }

    /// Protects `save` from garbage collection, by rereading its manifest until the future is dropped.
    pub async fn hold(&self, save: SaveId) -> ! {
        loop {
            tokio::time::sleep(HOLD_INTERVAL).await;
            // Ignore errors: a lasting failure also fails the caller's own requests.
            let _ = self.get(ObjectName { save, part: 0 }, Some(0..1)).await;
        }
    }

    async fn send_chunks(
        &self,
        slots: &Slots,
        batch: &[Chunk],
        to: &mpsc::Sender<Vec<u8>>,
        transfer: &Transfer,
    ) -> Result<()> {
        // Reserve memory for this batch, its requests, and the previous batch in the channel.
        let _permit = transfer.reserve(2 * PACK_BYTES + REQUESTS_MAX * COPIED_SPAN_BYTES_MAX).await?;
        for data in self.read_chunks(batch, slots, None, transfer).await? {
            to.send(data).await.map_err(|_| cancelled())?;
        }
        Ok(())
    }
}

/// Returns the entries in archive order, each paired with the first hard link to the same file. A directory's
/// entries are contiguous, since tar sets its time and mode as soon as it meets an entry outside it.
fn archive_order(tree: &Tree) -> Vec<(u32, u32)> {
    let mut by_parent: Vec<u32> = (1..tree.entries.len() as u32).collect();
    by_parent.sort_by_key(|&entry| tree.parent(entry));
    let mut order = Vec::new();
    let mut first = vec![None; tree.nodes.len()];
    let mut remaining = vec![ROOT];
    while let Some(dir) = remaining.pop() {
        order.push((dir, dir));
        let children = &by_parent[by_parent.partition_point(|&entry| tree.parent(entry) < dir)..];
        for &entry in children.iter().take_while(|&&entry| tree.parent(entry) == dir) {
            match tree.node(entry).kind {
                Kind::Directory => remaining.push(entry),
                _ => order.push((entry, *first[tree.node_index(entry)].get_or_insert(entry))),
            }
        }
    }
    order
}

/// Returns the extents to write after an entry's header. A hard link to an earlier entry has none.
fn extents_of(tree: &Tree, entry: u32, first: u32) -> &[FileExtent] {
    if entry == first { tree.extents_of(entry) } else { &[] }
}

fn data_len(extents: &[FileExtent]) -> u64 {
    extents.iter().map(|it| u64::from(it.extent.chunk.len)).sum()
}

fn write_archive(
    tree: &Tree,
    order: &[(u32, u32)],
    mut data: mpsc::Receiver<Vec<u8>>,
    mut to: impl Write,
    transfer: &Transfer,
) -> Result<()> {
    let failed = |error| FilesError::Disk(format!("cannot write the archive: {error}"));
    for &(entry, first) in order {
        transfer.step(0)?;
        let extents = extents_of(tree, entry, first);
        write_head(tree, entry, first, extents, &mut to).map_err(failed)?;
        for _ in extents {
            let block = data.blocking_recv().ok_or_else(cancelled)?;
            to.write_all(&block).map_err(failed)?;
            transfer.step(block.len())?;
        }
        to.write_all(padding(data_len(extents))).map_err(failed)?;
    }
    to.write_all(&ZEROS[..1024]).and_then(|()| to.flush()).map_err(failed)
}

/// Writes an entry's pax records, header and sparse map.
fn write_head(
    tree: &Tree,
    entry: u32,
    first: u32,
    extents: &[FileExtent],
    to: &mut impl Write,
) -> io::Result<()> {
    let node = tree.node(entry);
    let path = tree.path(entry);
    let (entry_type, target) = match node.kind {
        _ if entry != first => (EntryType::Link, tree.path(first)),
        Kind::Symlink => (EntryType::Symlink, tree.target(entry).to_vec()),
        Kind::Directory => (EntryType::Directory, Vec::new()),
        Kind::Fifo => (EntryType::Fifo, Vec::new()),
        Kind::File => (EntryType::Regular, Vec::new()),
    };
    let data_len = data_len(extents);
    let mut records = record("mtime", decimal_time(node).as_bytes());
    let mut map = Vec::new();
    let mut name = &path[..];
    if entry_type == EntryType::Regular && data_len < node.size {
        records.extend([record("GNU.sparse.major", b"1"), record("GNU.sparse.minor", b"0")].concat());
        records.extend(record("GNU.sparse.name", &path));
        records.extend(record("GNU.sparse.realsize", node.size.to_string().as_bytes()));
        // Use a placeholder, so that a tar without sparse support can't unpack garbage under the real name.
        name = b"./GNUSparseFile";
        map = sparse_map(extents, node.size);
    }
    let mut header = new_header(entry_type, node, map.len() as u64 + data_len);
    let fields = header.as_old_mut();
    for (key, value, field) in [("path", name, &mut fields.name), ("linkpath", &target, &mut fields.linkname)]
    {
        let len = value.len().min(field.len());
        field[..len].copy_from_slice(&value[..len]);
        if len < value.len() {
            records.extend(record(key, value));
        }
    }
    header.set_cksum();
    let mut extension = new_header(EntryType::XHeader, node, records.len() as u64);
    extension.set_path("PaxHeader")?;
    extension.set_cksum();
    let parts = [extension.as_bytes(), &records[..], padding(records.len() as u64), header.as_bytes(), &map];
    parts.iter().try_for_each(|part| to.write_all(part))
}

fn new_header(entry_type: EntryType, node: &Node, size: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(entry_type);
    header.set_size(size);
    header.set_mode(node.mode);
    header.set_uid(node.uid.into());
    header.set_gid(node.gid.into());
    header.set_mtime(node.mtime_seconds.max(0) as u64);
    header
}

/// Builds tar's sparse map: a count, then each segment's offset and length. An empty segment marks the end.
fn sparse_map(extents: &[FileExtent], size: u64) -> Vec<u8> {
    let runs = extents.chunk_by(|a, b| a.extent.end() == b.extent.position);
    let mut map = format!("{}\n", runs.clone().count() + 1).into_bytes();
    for run in runs {
        map.extend(format!("{}\n{}\n", run[0].extent.position, data_len(run)).bytes());
    }
    map.extend(format!("{size}\n0\n").bytes());
    map.extend(padding(map.len() as u64));
    map
}

/// Formats a pax record. It begins with its own length in decimal, which counts those digits too.
fn record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.ilog10() as usize + 1;
    [format!("{} {key}=", rest + digits(rest + digits(rest))).as_bytes(), value, b"\n"].concat()
}

fn decimal_time(node: &Node) -> String {
    let nanos = i128::from(node.mtime_seconds) * 1_000_000_000 + i128::from(node.mtime_nanos);
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", nanos.abs() / 1_000_000_000, nanos.abs() % 1_000_000_000)
}

fn padding(len: u64) -> &'static [u8] {
    &ZEROS[..(len.wrapping_neg() % 512) as usize]
}
