//! Manifests of version 2 that are written here from `docs/internals/files-format.md`: valid, damaged and
//! hostile ones.

use crate::common::{BLOCK, Bench, MIB, id, noise, snapshot};
use bincode::Encode;
use holdfast_files::{DATA_BYTES_MAX, DEPTH_MAX, ENTRIES_MAX, Exclude, FilesError, Progress};
use holdfast_types::files::{Save, SaveId};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const PIECE: usize = 4 << 10;
const PAGE_BYTES_MAX: usize = 16 << 10;
const EXTENTS_MAX: u64 = 1_000_000;
const ID_MAX: u64 = (1 << 62) - 1;

const DIRECTORY: u32 = 0;
const FILE: u32 = 1;
const SYMLINK: u32 = 2;
const FIFO: u32 = 3;

// The positions of items in the valid listing.
const ROOT_NODE: usize = 0;
const DIR_NODE: usize = 1;
const DIR_NAME: usize = 2;
const FILE_NODE: usize = 3;
const FILE_NAME: usize = 4;
const HARD_NAME: usize = 5;
const PACKED_EXTENT: usize = 6;
const COMPRESSED_EXTENT: usize = 7;
const LAST_EXTENT: usize = 8;
const LINK_NODE: usize = 9;
const LINK_NAME: usize = 10;
const FIFO_NODE: usize = 11;
const FIFO_NAME: usize = 12;

/// The encoding of a number does not depend on its type, so these can exceed what a reader's types hold.
#[derive(Clone, Copy, Encode)]
struct Chunk {
    hash: [u8; 16],
    len: u64,
    slot: u64,
    offset: u64,
    stored_len: u64,
}

#[derive(Clone, Default, Encode)]
struct Node {
    kind: u32,
    mode: u32,
    uid: u32,
    gid: u32,
    mtime_seconds: i64,
    mtime_nanos: u32,
    size: u64,
    target: Vec<u8>,
}

#[derive(Clone, Encode)]
struct Name {
    number: u64,
    parent: u64,
    name: Vec<u8>,
}

#[derive(Clone, Encode)]
struct Extent {
    position: u64,
    chunk: Chunk,
}

#[derive(Clone, Encode)]
enum Item {
    Node(Node),
    Name(Name),
    Extent(Extent),
}

fn node(kind: u32, mode: u32, size: u64) -> Item {
    Item::Node(Node { kind, mode, size, mtime_seconds: 1_700_000_000, mtime_nanos: 5, ..Node::default() })
}

fn name(number: u64, parent: u64, name: &str) -> Item {
    Item::Name(Name { number, parent, name: name.into() })
}

fn extent(position: u64, chunk: Chunk) -> Item {
    Item::Extent(Extent { position, chunk })
}

fn encode(value: impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(value, bincode::config::standard()).unwrap()
}

fn hash(content: &[u8]) -> [u8; 16] {
    blake3::hash(content).as_bytes()[..16].try_into().unwrap()
}

fn compress(content: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(content, 1).unwrap()
}

/// A zstd frame of about `len` bytes that does not state its size. Every four bytes expand to 128 KiB.
fn bomb(len: usize) -> Vec<u8> {
    let header: [u8; 6] = [0x28, 0xB5, 0x2F, 0xFD, 0, 0x38];
    let run = [0x02, 0, 0x10, b'x'];
    let last_run = [0x03, 0, 0x10, b'x'];
    [&header[..], &run.repeat(len / 4), &last_run].concat()
}

/// The summary as it is stored.
fn framed(len: usize, frame: &[u8]) -> Vec<u8> {
    [&(len as u32).to_le_bytes()[..], frame].concat()
}

fn text() -> Vec<u8> {
    b"compress".repeat(2 * PIECE / 8)
}

/// A save before it is encoded.
struct Forged {
    name: &'static str,
    save: Save,
    /// The id, the part, the start and the length of each object.
    slots: Vec<Option<(SaveId, u32, u64, u64)>>,
    tail_slot: u64,
    tail: Vec<u8>,
    pack: Vec<u8>,
    /// With their ids.
    items: Vec<(u64, Item)>,
    /// Replaces the pages that are made from `items`.
    index: Option<Vec<Chunk>>,
    store_summary: fn(Vec<u8>) -> Vec<u8>,
    /// Changes the manifest after its hash was computed.
    damage: fn(&mut Vec<u8>),
}

impl Forged {
    /// Has `a/file` with a second name and an extent of each kind, a link to the bench's directory, and a
    /// FIFO.
    fn valid(bench: &Bench, save: Save) -> Self {
        let pack = noise(1, PIECE);
        let len = PIECE as u64;
        let packed = Chunk { hash: hash(&pack), len, slot: 0, offset: 0, stored_len: len };
        let mut forged = Self {
            name: "key",
            save: Save { bytes: 3 * len + 4, files: 5, ..save },
            slots: vec![Some((save.id, 1, 0, len)), None, None],
            tail_slot: 2,
            tail: Vec::new(),
            pack,
            items: Vec::new(),
            index: None,
            store_summary: |summary| framed(summary.len(), &compress(&summary)),
            damage: |_| (),
        };
        forged.items = vec![
            (0, node(DIRECTORY, 0o750, 0)),
            (1, node(DIRECTORY, 0o711, 0)),
            (1, name(0, 0, "a")),
            (2, node(FILE, 0o640, BLOCK as u64 + 4)),
            (2, name(0, 1, "file")),
            (2, name(1, 0, "hard")),
            (2, extent(0, packed)),
            (2, extent(2 * len, forged.store(&text()))),
            (2, extent(BLOCK as u64, forged.store(b"data"))),
            (3, node(SYMLINK, 0o777, 0)),
            (3, name(0, 0, "link")),
            (4, node(FIFO, 0o600, 0)),
            (4, name(0, 0, "fifo")),
        ];
        forged.node(LINK_NODE).target = bench.dir.as_os_str().as_bytes().to_vec();
        forged
    }

    fn node(&mut self, at: usize) -> &mut Node {
        let Item::Node(node) = &mut self.items[at].1 else { panic!("item {at} is no node") };
        node
    }

    fn name(&mut self, at: usize) -> &mut Name {
        let Item::Name(name) = &mut self.items[at].1 else { panic!("item {at} is no name") };
        name
    }

    fn extent(&mut self, at: usize) -> &mut Extent {
        let Item::Extent(extent) = &mut self.items[at].1 else { panic!("item {at} is no extent") };
        extent
    }

    /// Appends `stored` to the tail, as the chunk with this content.
    fn store_as(&mut self, content: &[u8], stored: &[u8]) -> Chunk {
        let offset = self.tail.len() as u64;
        self.tail.extend_from_slice(stored);
        Chunk {
            hash: hash(content),
            len: content.len() as u64,
            slot: self.tail_slot,
            offset,
            stored_len: stored.len() as u64,
        }
    }

    fn store(&mut self, content: &[u8]) -> Chunk {
        let frame = compress(content);
        self.store_as(content, if frame.len() < content.len() { &frame } else { content })
    }

    fn page<T: Encode>(&mut self, values: &[T]) -> Chunk {
        self.store(&values.iter().map(encode).collect::<Vec<_>>().concat())
    }

    fn leaves(&mut self, items_each: usize) -> Vec<Chunk> {
        std::mem::take(&mut self.items).chunks(items_each).map(|items| self.page(items)).collect()
    }

    fn set_leaves(&mut self, leaves: &[Chunk], leaves_each: usize) {
        self.index = Some(leaves.chunks(leaves_each).map(|leaves| self.page(leaves)).collect());
    }

    /// Changes what the index page says of four leaves.
    fn change_leaves(&mut self, change: impl FnOnce(&mut Vec<Chunk>)) {
        let mut leaves = self.leaves(4);
        change(&mut leaves);
        self.set_leaves(&leaves, 400);
    }

    /// Changes what the summary says of two index pages.
    fn change_index(&mut self, change: impl FnOnce(&mut Vec<Chunk>)) {
        let leaves = self.leaves(4);
        self.set_leaves(&leaves, 2);
        change(self.index.as_mut().unwrap());
    }

    /// Adds a leaf after the valid ones.
    fn add_leaf(&mut self, content: &[u8], stored: &[u8]) {
        let leaf = self.store_as(content, stored);
        self.change_leaves(|leaves| leaves.push(leaf));
    }

    fn add_raw_leaf(&mut self, content: &[u8]) {
        self.add_leaf(content, content);
    }

    /// Adds a file of so many extents. Their hash is wrong, so that a reader without limits does not fill the
    /// disk.
    fn add_large_file(&mut self, count: u64, len: usize) {
        let chunk = Chunk { hash: [0; 16], ..self.store(&vec![1; len]) };
        self.items.extend([(5, node(FILE, 0o600, count * len as u64)), (5, name(0, 0, "large"))]);
        self.items.extend((0..count).map(|number| (5, extent(number * len as u64, chunk))));
    }

    /// Replaces the content of the compressed extent, whose hash and length stay.
    fn store_text_as(&mut self, stored: &[u8]) {
        self.extent(COMPRESSED_EXTENT).chunk = self.store_as(&text(), stored);
    }

    fn manifest(mut self) -> Vec<u8> {
        if self.index.is_none() {
            let leaves = self.leaves(400);
            self.set_leaves(&leaves, 400);
        }
        assert!(self.tail.len() <= 4 * MIB, "it would be refused for its tail alone");
        let earlier = Vec::<Save>::new();
        let index = self.index.unwrap();
        let summary = encode((
            "space",
            self.name,
            self.save,
            earlier,
            self.slots,
            self.tail_slot,
            self.tail.len(),
            index,
        ));
        let summary = (self.store_summary)(summary);
        let checked = [&2u32.to_le_bytes()[..], &(summary.len() as u32).to_le_bytes(), &summary].concat();
        let mut manifest =
            [&b"HFFILES\n"[..], blake3::hash(&checked).as_bytes(), &checked, &self.tail].concat();
        (self.damage)(&mut manifest);
        manifest
    }
}

type Change = fn(&mut Forged);

/// A key whose first save is replaced by forged ones.
struct Forgery {
    bench: Bench,
    save: Save,
    manifest: PathBuf,
}

impl Forgery {
    async fn new() -> Self {
        let bench = Bench::new().await;
        let save = bench.save(None).await;
        Self { manifest: bench.objects().remove(0), bench, save }
    }

    fn write(&self, change: Change) {
        let mut forged = Forged::valid(&self.bench, self.save);
        change(&mut forged);
        fs::write(self.manifest.with_extension("1"), &forged.pack).unwrap();
        fs::write(&self.manifest, forged.manifest()).unwrap();
    }

    /// Returns whether the download has created its directory.
    async fn assert_is_damaged(&self, what: &str) -> bool {
        let key = &self.bench.key;
        let progress = Progress::default();
        let link_target = snapshot(&self.bench.dir);
        let parent = self.bench.unused_path();
        let dir = parent.join("dir");
        fs::create_dir(&parent).unwrap();
        let result = key.download(self.save.id, &dir, &progress).await;
        assert!(matches!(result, Err(FilesError::Damaged(_))), "download with {what}: {result:?}");
        let result = key.export(self.save.id, std::io::sink(), &progress).await;
        assert!(matches!(result, Err(FilesError::Damaged(_))), "export with {what}: {result:?}");
        assert_eq!(snapshot(&self.bench.dir), link_target, "{what}");
        assert_eq!(fs::read_dir(parent).unwrap().count(), usize::from(dir.exists()), "{what}");
        dir.exists()
    }
}

/// Each of these saves must be refused before anything is created, and must not keep the key from saving
/// again.
async fn assert_listings_are_refused(changes: &[(&str, Change)]) {
    for (what, change) in changes {
        let forgery = Forgery::new().await;
        forgery.write(*change);
        assert!(!forgery.assert_is_damaged(what).await, "with {what}, the directory was created");
        println!("saving after a save with {what}");
        forgery.bench.write("file", text());
        let child = forgery.bench.save(Some(forgery.save)).await;
        forgery.bench.assert_restores(child).await;
    }
}

#[tokio::test]
async fn a_save_of_version_2_that_follows_the_document_restores_and_can_be_a_parent() {
    let changes: &[(&str, Change)] = &[
        ("one leaf", |_| ()),
        ("two index pages", |it| it.change_index(|_| ())),
        ("a leaf for each item", |it| {
            let leaves = it.leaves(1);
            it.set_leaves(&leaves, 1);
        }),
        ("the largest id", |it| it.items[FIFO_NODE..].iter_mut().for_each(|item| item.0 = ID_MAX)),
        ("a directory whose id is above its child's", |it| {
            it.name(FILE_NAME).parent = 9;
            let moved: Vec<_> = it.items.drain(DIR_NODE..=DIR_NAME).map(|(_, item)| (9, item)).collect();
            it.items.extend(moved);
        }),
        ("gaps between the numbers of names", |it| it.name(HARD_NAME).number = 1_000),
    ];
    let mut content = [noise(1, PIECE), vec![0; PIECE], text()].concat();
    content.resize(BLOCK, 0);
    content.extend(b"data");
    for (what, change) in changes {
        println!("{what}");
        let forgery = Forgery::new().await;
        let bench = &forgery.bench;
        forgery.write(*change);
        let dir = bench.download(forgery.save.id).await.unwrap();
        let meta = |name: &str| fs::symlink_metadata(dir.join(name)).unwrap();
        assert_eq!(snapshot(&dir).len(), 6);
        assert!(fs::read(dir.join("a/file")).unwrap() == content);
        assert_eq!(fs::read_link(dir.join("link")).unwrap(), bench.dir);
        assert_eq!(meta("hard").ino(), meta("a/file").ino());
        assert_eq!(
            ["", "a", "hard", "fifo"].map(|name| meta(name).mode()),
            [0o40750, 0o40711, 0o100640, 0o10600]
        );
        assert_eq!((meta("hard").mtime(), meta("hard").mtime_nsec()), (1_700_000_000, 5));

        fs::write(dir.join("a/new"), "new").unwrap();
        fs::hard_link(dir.join("hard"), dir.join("third")).unwrap();
        let new = bench.next(Some(forgery.save));
        let child = bench.key.save(&dir, &Exclude::default(), None, new, &Progress::default()).await.unwrap();
        assert_eq!(snapshot(&bench.download(child.id).await.unwrap()), snapshot(&dir));
    }
}

#[tokio::test]
async fn a_forged_summary_is_refused() {
    assert_listings_are_refused(&[
        ("another key", |it| it.name = "another key"),
        ("another id", |it| it.save.id = id(99)),
        ("a flipped bit", |it| it.damage = |bytes| bytes[55] ^= 1),
        ("a cut in the summary", |it| it.damage = |bytes| bytes.truncate(55)),
        ("no bytes", |it| it.store_summary = |_| Vec::new()),
        ("no frame", |it| it.store_summary = |plain| framed(plain.len(), &plain)),
        ("a length that is too small", |it| {
            it.store_summary = |plain| framed(plain.len() - 1, &compress(&plain))
        }),
        ("a length that is too large", |it| {
            it.store_summary = |plain| framed(plain.len() + 1, &compress(&plain))
        }),
        ("a bomb", |it| it.store_summary = |_| framed(4 * MIB, &bomb(3 * MIB))),
        ("a bomb of 4 GiB", |it| it.store_summary = |_| framed(u32::MAX as usize, &bomb(3 * MIB))),
        ("half of its fields", |it| {
            it.store_summary = |plain| framed(plain.len() / 2, &compress(&plain[..plain.len() / 2]));
        }),
        ("a string of a terabyte", |it| it.store_summary = |_| framed(9, &compress(&encode(1u64 << 40)))),
        ("a tail slot that is taken", |it| it.slots[2] = it.slots[0]),
        ("a tail slot out of range", |it| it.slots.truncate(2)),
        ("an object whose end overflows", |it| it.slots[0] = Some((it.save.id, 1, u64::MAX, PIECE as u64))),
        ("no index page", |it| it.index = Some(Vec::new())),
    ])
    .await;
}

#[tokio::test]
async fn forged_pages_are_refused() {
    assert_listings_are_refused(&[
        ("a flipped bit in the index page", |it| it.damage = |bytes| *bytes.last_mut().unwrap() ^= 1),
        ("a cut in the index page", |it| it.damage = |bytes| bytes.truncate(bytes.len() - 1)),
        ("an index page with a wrong hash", |it| it.change_index(|pages| pages[1].hash[0] ^= 1)),
        ("an index page in an empty slot", |it| it.change_index(|pages| pages[1].slot = 1)),
        ("an index page in no slot", |it| it.change_index(|pages| pages[1].slot = 3)),
        ("an index page beyond the tail", |it| it.change_index(|pages| pages[1].offset += 1)),
        ("an index page of 4 GiB", |it| it.change_index(|pages| pages[1].len = u32::MAX.into())),
        ("a repeated index page", |it| it.change_index(|pages| pages.push(pages[1]))),
        ("index pages in the wrong order", |it| it.change_index(|pages| pages.reverse())),
        ("an empty index page", |it| {
            let empty = it.store(b"");
            it.change_index(|pages| pages.push(empty));
        }),
        ("an index page that ends within a chunk", |it| {
            let page = it.store(&[7; 17]);
            it.change_index(|pages| pages.push(page));
        }),
        ("an index page that is a bomb", |it| {
            let page = it.store_as(&[b'x'; PAGE_BYTES_MAX], &bomb(PAGE_BYTES_MAX - 100));
            it.change_index(|pages| pages.push(page));
        }),
        ("leaves in place of index pages", |it| it.index = Some(it.leaves(4))),
        ("index pages in place of leaves", |it| {
            it.change_index(|_| ());
            let pages = it.index.take().unwrap();
            it.set_leaves(&pages, 2);
        }),
        ("pages that multiply to 700 GB", |it| {
            let leaf = it.store(&[0; PAGE_BYTES_MAX]);
            it.index = Some(vec![it.page(&[leaf; 450]); 100_000]);
        }),
        ("a leaf with a wrong hash", |it| it.change_leaves(|leaves| leaves[3].hash[15] ^= 1)),
        ("a leaf in an empty slot", |it| it.change_leaves(|leaves| leaves[3].slot = 1)),
        ("a leaf in no slot", |it| it.change_leaves(|leaves| leaves[3].slot = u32::MAX.into())),
        ("a leaf whose end overflows", |it| it.change_leaves(|leaves| leaves[3].offset = u32::MAX.into())),
        ("a leaf that is stored in more than its length", |it| it.change_leaves(|leaves| leaves[3].len = 1)),
        ("a leaf that is stored in no bytes", |it| it.change_leaves(|leaves| leaves[3].stored_len = 0)),
        ("a repeated leaf", |it| it.change_leaves(|leaves| leaves.push(leaves[3]))),
        ("leaves in the wrong order", |it| it.change_leaves(|leaves| leaves.swap(1, 2))),
        ("an empty leaf", |it| it.add_raw_leaf(b"")),
        ("a leaf that ends within an item", |it| it.add_raw_leaf(&[5, 0, 1])),
        ("an item of an unknown type", |it| it.add_raw_leaf(&[4, 3, 0, 0, 0])),
        ("a name of a terabyte", |it| it.add_raw_leaf(&encode((4u64, 1u32, 1u64, 0u64, 1u64 << 40)))),
        ("a leaf that is a bomb", |it| it.add_leaf(&[b'x'; PAGE_BYTES_MAX], &bomb(PAGE_BYTES_MAX - 100))),
        ("a leaf that is too large", |it| {
            it.items.extend((1..100).map(|number| (4, name(number, 0, &format!("{number:0200}")))));
        }),
    ])
    .await;
}

#[tokio::test]
async fn forged_nodes_and_names_are_refused() {
    assert_listings_are_refused(&[
        ("no root", |it| drop(it.items.remove(ROOT_NODE))),
        ("a root that is a file", |it| it.node(ROOT_NODE).kind = FILE),
        ("a root with a name", |it| it.items.insert(DIR_NODE, (0, name(0, 1, "root")))),
        ("an id of 2^62", |it| it.items[FIFO_NODE..].iter_mut().for_each(|item| item.0 = ID_MAX + 1)),
        ("ids in the wrong order", |it| it.items[LINK_NODE..].rotate_left(2)),
        ("a name before its node", |it| it.items.swap(FIFO_NODE, FIFO_NAME)),
        ("a name after an extent", |it| it.items.swap(HARD_NAME, PACKED_EXTENT)),
        ("names in the wrong order", |it| it.items.swap(FILE_NAME, HARD_NAME)),
        ("two names with one number", |it| it.name(HARD_NAME).number = 0),
        ("two nodes with one id", |it| it.items.insert(FIFO_NAME, (4, node(FILE, 0o600, 0)))),
        ("a name without a node", |it| drop(it.items.remove(FIFO_NODE))),
        ("a node without a name", |it| drop(it.items.remove(FIFO_NAME))),
        ("a parent that does not exist", |it| it.name(HARD_NAME).parent = 99),
        ("a parent that is a file", |it| it.name(FIFO_NAME).parent = 2),
        ("a parent that is a link", |it| it.name(FILE_NAME).parent = 3),
        ("a directory in itself", |it| it.name(DIR_NAME).parent = 1),
        ("two directories in each other", |it| {
            it.items.extend([(5, node(DIRECTORY, 0o700, 0)), (5, name(0, 6, "x"))]);
            it.items.extend([(6, node(DIRECTORY, 0o700, 0)), (6, name(0, 5, "y"))]);
        }),
        ("a directory with two names", |it| it.items.insert(FILE_NODE, (1, name(1, 0, "b")))),
        ("a directory with a second name in itself", |it| it.items.insert(FILE_NODE, (1, name(1, 1, "b")))),
        ("a link and a directory of one name", |it| it.name(LINK_NAME).name = "a".into()),
        ("an empty name", |it| it.name(DIR_NAME).name.clear()),
        ("the name .", |it| it.name(DIR_NAME).name = ".".into()),
        ("the name ..", |it| it.name(DIR_NAME).name = "..".into()),
        ("a name that leads out", |it| it.name(HARD_NAME).name = "../out".into()),
        ("a name that leads through a link", |it| it.name(FIFO_NAME).name = "link/out".into()),
        ("an absolute name", |it| {
            it.name(HARD_NAME).name = [&it.node(LINK_NODE).target[..], b"/out"].concat();
        }),
        ("a name with a zero", |it| it.name(HARD_NAME).name = "a\0b".into()),
        ("an unknown kind", |it| it.node(FIFO_NODE).kind = 4),
        ("the setuid bit", |it| it.node(FILE_NODE).mode = 0o4755),
        ("the mode of a device", |it| it.node(FIFO_NODE).mode = 0o60600),
        ("a billion nanoseconds", |it| it.node(FILE_NODE).mtime_nanos = 1_000_000_000),
        ("a file that is too large", |it| it.node(FILE_NODE).size = u64::MAX),
        ("a link without a target", |it| it.node(LINK_NODE).target.clear()),
        ("a target with a zero", |it| it.node(LINK_NODE).target.push(0)),
        ("a file with a target", |it| it.node(FILE_NODE).target = "target".into()),
    ])
    .await;
}

#[tokio::test]
async fn forged_extents_are_refused() {
    assert_listings_are_refused(&[
        ("an extent of a FIFO", |it| it.items.push((4, it.items[PACKED_EXTENT].1.clone()))),
        ("an extent of a link with a size", |it| {
            it.node(LINK_NODE).size = PIECE as u64;
            it.items.insert(FIFO_NODE, (3, it.items[PACKED_EXTENT].1.clone()));
        }),
        ("an extent without a node", |it| it.items.push((5, it.items[PACKED_EXTENT].1.clone()))),
        ("extents in the wrong order", |it| it.items.swap(PACKED_EXTENT, COMPRESSED_EXTENT)),
        ("a repeated extent", |it| it.items.insert(LAST_EXTENT, it.items[LAST_EXTENT].clone())),
        ("extents that overlap", |it| it.extent(LAST_EXTENT).position = 3 * PIECE as u64),
        ("an unaligned extent", |it| it.extent(PACKED_EXTENT).position = 1),
        ("an extent in two blocks", |it| {
            it.node(FILE_NODE).size = 2 * BLOCK as u64;
            it.extent(COMPRESSED_EXTENT).position = (BLOCK - PIECE) as u64;
            it.items.remove(LAST_EXTENT);
        }),
        ("an extent that ends beyond its file", |it| it.node(FILE_NODE).size -= 1),
        ("an extent whose end overflows", |it| {
            it.extent(COMPRESSED_EXTENT).position = u64::MAX - (PIECE as u64 - 1);
            it.items.remove(LAST_EXTENT);
        }),
        ("an empty chunk", |it| it.extent(LAST_EXTENT).chunk = it.store(b"")),
        ("a chunk of 4 GiB", |it| {
            it.node(FILE_NODE).size = 1 << 40;
            it.extent(LAST_EXTENT).chunk.len = u32::MAX.into();
        }),
        ("a chunk that is stored in no bytes", |it| it.extent(LAST_EXTENT).chunk.stored_len = 0),
        ("a chunk that is stored in more than its length", |it| it.extent(LAST_EXTENT).chunk.stored_len = 5),
        ("a chunk in an empty slot", |it| it.extent(PACKED_EXTENT).chunk.slot = 1),
        ("a chunk in no slot", |it| it.extent(PACKED_EXTENT).chunk.slot = 3),
        ("a chunk in slot 2^32", |it| it.extent(PACKED_EXTENT).chunk.slot = 1 << 32),
        ("a chunk beyond its pack", |it| it.extent(PACKED_EXTENT).chunk.offset = 1),
        ("a chunk whose end overflows", |it| it.extent(PACKED_EXTENT).chunk.offset = u32::MAX.into()),
    ])
    .await;
}

#[tokio::test]
async fn a_listing_beyond_the_limits_is_refused_however_well_it_compresses() {
    assert_listings_are_refused(&[
        ("too many extents", |it| it.add_large_file(EXTENTS_MAX + 1, PIECE)),
        ("too much data", |it| it.add_large_file(DATA_BYTES_MAX / BLOCK as u64 + 1, BLOCK)),
        ("too many names", |it| {
            let numbers = 1..=ENTRIES_MAX as u64;
            it.items.extend(numbers.map(|number| (4, name(number, 0, &number.to_string()))));
        }),
        ("too deep a path", |it| {
            for id in 5..=5 + DEPTH_MAX as u64 {
                let parent = if id == 5 { 0 } else { id - 1 };
                it.items.extend([(id, node(DIRECTORY, 0o700, 0)), (id, name(0, parent, "d"))]);
            }
        }),
    ])
    .await;
}

#[tokio::test]
async fn a_damaged_or_hostile_chunk_of_a_file_is_refused() {
    let changes: &[(&str, Change)] = &[
        ("a flipped bit in the pack", |it| it.pack[9] ^= 1),
        ("a short pack", |it| it.pack.truncate(PIECE - 1)),
        ("a flipped bit in a frame", |it| it.tail[12] ^= 1),
        ("a wrong hash", |it| it.extent(LAST_EXTENT).chunk.hash[0] ^= 1),
        ("no frame", |it| it.store_text_as(b"no frame")),
        ("a frame that is cut off", |it| it.extent(COMPRESSED_EXTENT).chunk.stored_len -= 1),
        ("a frame of other content", |it| it.store_text_as(&compress(&[1; 2 * PIECE]))),
        ("a frame that goes on", |it| it.store_text_as(&compress(&text().repeat(2)))),
        ("a second frame", |it| it.store_text_as(&compress(&text()).repeat(2))),
        ("a bomb", |it| it.store_text_as(&bomb(2 * PIECE - 100))),
        ("a frame that is shorter than its chunk, with its own hash", |it| {
            it.extent(COMPRESSED_EXTENT).chunk =
                Chunk { len: 2 * PIECE as u64, ..it.store(&text()[..PIECE]) };
        }),
        ("a chunk that is stored where another is, with another length", |it| {
            let chunk = it.extent(COMPRESSED_EXTENT).chunk;
            it.extent(PACKED_EXTENT).chunk = Chunk { len: PIECE as u64, ..chunk };
        }),
    ];
    let forgery = Forgery::new().await;
    for (what, change) in changes {
        forgery.write(*change);
        forgery.assert_is_damaged(what).await;
    }
}
