//! Saves of version 2 in a store, as a download, an export and the next save read them
//! (`docs/internals/files-format.md`).
//!
//! Each level of a save has the hashes of the level below, so the target builds the manifest from the input's
//! parts, which [`SEPARATOR`] divides:
//!
//! 1. a mask that is XORed onto the summary before it is compressed and hashed
//! 2. the same for the index page
//! 3. a chunk of data as it is stored, compressed or not. Its hash replaces [`DATA_HASH`] in the leaves
//! 4. any number of leaves

use crate::Seeds;
use bincode::Encode;
use holdfast_files::{
    DEPTH_MAX, Exclude, FilesError, KEEP_MS_DEFAULT, KeyStore, NewSave, Progress, Store, remove_tree,
};
use holdfast_types::files::{Generation, Save, SaveFormat, SaveId, SaveKind};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use tokio::runtime::{Builder, Runtime};

const SEPARATOR: &[u8] = b"\n--\n";
const DATA_HASH: &[u8; 16] = b"HASH-OF-THE-DATA";
const BLOCK_BYTES: usize = 64 << 10;
pub const ID: SaveId = SaveId { generation: Generation { epoch: 1, token: 1 }, sequence: 1 };

pub static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().unwrap());

/// The hash, the length, the slot, the offset and the stored length.
type Chunk = ([u8; 16], usize, u32, usize, usize);

fn encode(value: impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::standard()).unwrap()
}

fn hash(content: &[u8]) -> [u8; 16] {
    blake3::hash(content).as_bytes()[..16].try_into().unwrap()
}

fn compress(content: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(content, 1).unwrap()
}

fn split<'a>(mut bytes: &'a [u8], separator: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    while let Some(at) = bytes.windows(separator.len()).position(|window| window == separator) {
        parts.push(&bytes[..at]);
        bytes = &bytes[at + separator.len()..];
    }
    parts.push(bytes);
    parts
}

fn masked(mut bytes: Vec<u8>, mask: &[u8]) -> Vec<u8> {
    bytes.resize(bytes.len().max(mask.len()), 0);
    bytes.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
    bytes
}

fn add_page(tail: &mut Vec<u8>, content: &[u8]) -> Chunk {
    let frame = compress(content);
    let stored = if frame.len() < content.len() { &frame[..] } else { content };
    let offset = tail.len();
    tail.extend_from_slice(stored);
    (hash(content), content.len(), 0, offset, stored.len())
}

fn manifest(input: &[u8]) -> Option<Vec<u8>> {
    let parts = split(input, SEPARATOR);
    let ([summary_mask, index_mask, data], leaves) = parts.split_first_chunk::<3>()?;
    let data_hash = zstd::bulk::decompress(data, BLOCK_BYTES).map_or_else(|_| hash(data), |it| hash(&it));
    let mut tail = data.to_vec();
    let mut index_page = Vec::new();
    for leaf in leaves {
        index_page.extend(encode(add_page(&mut tail, &split(leaf, DATA_HASH).join(&data_hash[..]))));
    }
    let index = vec![add_page(&mut tail, &masked(index_page, index_mask))];
    let save = Save { id: ID, kind: SaveKind::End, as_of_ms: 1, bytes: 0, files: 0 };
    let slots = vec![None::<(SaveId, u32, u32, u32)>];
    let summary = encode(("space", "key", save, Vec::<Save>::new(), slots, 0u32, tail.len(), index));
    let summary = masked(summary, summary_mask);
    let summary = [&(summary.len() as u32).to_le_bytes()[..], &compress(&summary)].concat();
    let checked = [&2u32.to_le_bytes()[..], &(summary.len() as u32).to_le_bytes(), &summary].concat();
    Some([&b"HFFILES\n"[..], blake3::hash(&checked).as_bytes(), &checked, &tail].concat())
}

/// Makes a store whose key has this manifest. The head of `drone/files/src/store/mod.rs` gives the names.
fn store(dir: &Path, manifest: &[u8]) -> KeyStore {
    let key_hash = blake3::hash(&[&5u64.to_le_bytes()[..], b"space", b"key"].concat()).to_hex();
    let folder = dir.join(format!("keys/key-{}", &key_hash[..32]));
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(format!("{0:020}-{0:020}-{0:020}", 1)), manifest).unwrap();
    Store::open_with(&format!("file://{}", dir.display()), []).unwrap().key("space", "key")
}

pub fn new_save(id: SaveId, parent: Option<SaveId>) -> NewSave {
    NewSave {
        id,
        kind: SaveKind::End,
        parent,
        donor: None,
        logged_head: None,
        reuses: true,
        format: SaveFormat::V2,
        now_ms: 2,
        keep_ms: KEEP_MS_DEFAULT,
    }
}

/// A download creates nothing beside its directory. What it accepts can be exported, and can be the parent of
/// a save that is whole.
async fn is_restored(root: &Path, manifest: &[u8]) -> bool {
    let key = store(&root.join("store"), manifest);
    let progress = Progress::default();
    let dir = root.join("dir");
    let downloaded = key.download(ID, &dir, &progress).await;
    assert_eq!(fs::read_dir(root).unwrap().count(), 1 + usize::from(dir.exists()));
    if downloaded.is_err() {
        return false;
    }
    key.export(ID, std::io::sink(), &progress).await.unwrap();
    let new = new_save(SaveId { sequence: 2, ..ID }, Some(ID));
    // Without root, the modes may forbid reading.
    if let Ok(child) = key.save(&dir, &Exclude::default(), None, new, &progress).await {
        let downloaded = key.download(child.id, &root.join("child"), &progress).await;
        assert!(!matches!(downloaded, Err(FilesError::Damaged(_))), "{downloaded:?}");
    }
    true
}

pub fn run(input: &[u8]) -> bool {
    let Some(manifest) = manifest(input) else { return false };
    let root = tempfile::tempdir_in("/dev/shm").unwrap();
    let is_restored = RUNTIME.block_on(is_restored(root.path(), &manifest));
    remove_tree(root.path()).unwrap();
    is_restored
}

fn node(id: u64, kind: u32, mode: u32, size: usize, target: &str) -> Vec<u8> {
    encode((id, 0u32, kind, mode, 0u32, 0u32, 1_700_000_000i64, 5u32, size, target))
}

fn name(id: u64, number: u32, parent: u64, name: &str) -> Vec<u8> {
    encode((id, 1u32, number, parent, name))
}

/// Listings of directories alone: chains, one wide directory, a long name, and a chain in which each
/// directory has two names, so that its paths double with each level.
pub fn extremes() -> Vec<(Vec<u8>, bool)> {
    let listing = |count: usize, names: &dyn Fn(u64) -> Vec<Vec<u8>>| {
        let directory = |id| std::iter::once(node(id, 0, 0o700, 0, "")).chain(names(id));
        let mut items = vec![node(0, 0, 0o700, 0, "")];
        items.extend((1..=count as u64).flat_map(directory));
        let mut parts = vec![Vec::new(); 3];
        parts.extend(items.chunks(200).map(|leaf| leaf.concat()));
        parts.join(SEPARATOR)
    };
    let chain = |id| vec![name(id, 0, id - 1, "d")];
    vec![
        (listing(DEPTH_MAX, &chain), true),
        (listing(DEPTH_MAX + 1, &chain), false),
        (listing(2_000, &chain), false),
        (listing(2_000, &|id| vec![name(id, 0, 0, &id.to_string())]), true),
        (listing(1, &|id| vec![name(id, 0, 0, &"n".repeat(10_000))]), false),
        (listing(100, &|id| vec![name(id, 0, id - 1, "a"), name(id, 1, id - 1, "b")]), false),
    ]
}

/// A listing with every type of item and every kind of node, in one leaf and in several, with plain and with
/// compressed data.
pub fn seeds() -> Seeds {
    let text = b"compress".repeat(512);
    let mut seeds = Vec::new();
    for (len, data) in [(4, b"data".to_vec()), (text.len(), compress(&text))] {
        let chunk: Chunk = (*DATA_HASH, len, 0, 0, data.len());
        let items = [
            node(0, 0, 0o700, 0, ""),
            node(1, 0, 0o700, 0, ""),
            name(1, 0, 0, "a"),
            node(2, 1, 0o600, BLOCK_BYTES + len, ""),
            name(2, 0, 1, "file"),
            name(2, 1, 0, "hard"),
            encode((2u64, 2u32, 4096u64, chunk)),
            encode((2u64, 2u32, BLOCK_BYTES, chunk)),
            node(3, 2, 0o777, 0, ".."),
            name(3, 0, 0, "link"),
            node(4, 3, 0o600, 0, ""),
            name(4, 0, 1, "fifo"),
        ];
        for items_each in [items.len(), 4] {
            let mut parts = vec![vec![0; 40], vec![0; 20], data.clone()];
            parts.extend(items.chunks(items_each).map(|leaf| leaf.concat()));
            seeds.push(parts.join(SEPARATOR));
        }
    }
    seeds
}
