//! A directory tree as flat tables, with its limits and its validation. This module does no IO.

use crate::error::{FilesError, Result};
use crate::manifest::Object;
use bincode::{Decode, Encode};
use std::ops::Range;

/// The most data in one save, without holes and blocks of zeros.
pub const DATA_BYTES_MAX: u64 = 16 << 30;
/// The largest size of one file, with its holes.
pub const FILE_BYTES_MAX: u64 = 1 << 47;
/// The most files, directories and links in one save.
pub const ENTRIES_MAX: usize = 200_000;
/// The most components in a path.
pub const DEPTH_MAX: usize = 128;
/// The most bytes in the names of all entries and the targets of all symbolic links together.
pub const NAMES_BYTES_MAX: usize = 16 << 20;

pub(crate) const BLOCK_BYTES: usize = 64 << 10;
/// The number of the root's entry and of its node.
pub(crate) const ROOT: u32 = 0;

/// The first half of a block's BLAKE3 hash. Keys share nothing, so whoever spends 2^64 steps on a collision can only confuse two
/// blocks that they wrote themselves.
pub(crate) type BlockHash = [u8; 16];

pub(crate) fn block_hash(data: &[u8]) -> BlockHash {
    let hash = blake3::hash(data);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Kind {
    Directory,
    File,
    Symlink,
    Fifo,
}

impl Kind {
    /// The bits of a mode that are saved.
    pub fn mode_mask(self) -> u32 {
        if self == Self::Directory { 0o3777 } else { 0o1777 }
    }
}

/// An inode. Hard links are entries that share one.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Node {
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime_seconds: i64,
    pub mtime_nanos: u32,
    /// The length of a file.
    pub size: u64,
    /// The target of a symbolic link.
    pub target: Text,
}

impl Node {
    /// A directory of which nothing but its time is known.
    pub fn directory(mode: u32, now_ms: u64) -> Self {
        let mtime_seconds = (now_ms / 1000) as i64;
        let target = Text::default();
        Self { kind: Kind::Directory, mode, uid: 0, gid: 0, mtime_seconds, mtime_nanos: 0, size: 0, target }
    }
}

/// A range of [`Tree::names`].
#[derive(Debug, Clone, Copy, Default, Encode, Decode)]
pub(crate) struct Text {
    start: u32,
    len: u32,
}

#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Entry {
    /// The entry of its directory, which comes earlier.
    pub parent: u32,
    pub node: u32,
    pub name: Text,
}

/// The block number `index` of a file, and where it is stored.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Block {
    pub node: u32,
    pub index: u32,
    pub hash: BlockHash,
    pub object: u32,
    /// Counted from the object's first block.
    pub offset: u32,
}

impl Block {
    pub fn position(&self) -> u64 {
        u64::from(self.index) * BLOCK_BYTES as u64
    }

    pub fn location(&self) -> (u32, u32) {
        (self.object, self.offset)
    }
}

/// Blocks of one object that one request reads.
pub(crate) struct Span {
    /// Positions in the list that the span was made from.
    pub blocks: Range<usize>,
    pub object: Object,
    /// Where the blocks are in the object, with the gaps between them.
    pub bytes: Range<usize>,
}

#[derive(Debug, Encode, Decode)]
pub(crate) struct Tree {
    pub nodes: Vec<Node>,
    pub entries: Vec<Entry>,
    names: Vec<u8>,
    /// Sorted by node and index when stored.
    pub blocks: Vec<Block>,
}

pub(crate) fn too_large(limit: std::fmt::Arguments<'_>) -> FilesError {
    FilesError::TooLarge(format!(
        "the files exceed the limit of {limit}; remove some, or use a `mount` instead"
    ))
}

pub(crate) fn check_data(bytes: u64) -> Result<()> {
    if bytes <= DATA_BYTES_MAX {
        Ok(())
    } else {
        Err(too_large(format_args!("{} GiB of data", DATA_BYTES_MAX >> 30)))
    }
}

pub(crate) fn is_valid_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && name.len() <= 255 && !name.iter().any(|byte| b"/\0".contains(byte))
}

pub(crate) fn is_valid_target(target: &[u8]) -> bool {
    (1..4096).contains(&target.len()) && !target.contains(&0)
}

impl Tree {
    /// An empty directory that only root can enter.
    pub fn empty(now_ms: u64) -> Self {
        let entries = vec![Entry { parent: ROOT, node: ROOT, name: Text::default() }];
        Self { nodes: vec![Node::directory(0o700, now_ms)], entries, names: Vec::new(), blocks: Vec::new() }
    }

    /// `target` is empty unless the node is a symbolic link.
    pub fn add_node(&mut self, mut node: Node, target: &[u8]) -> Result<u32> {
        if node.size > FILE_BYTES_MAX {
            return Err(too_large(format_args!("{} TiB for one file with its holes", FILE_BYTES_MAX >> 40)));
        }
        check_count(self.nodes.len())?;
        node.target = self.add_text(target)?;
        self.nodes.push(node);
        Ok(self.nodes.len() as u32 - 1)
    }

    pub fn add_entry(&mut self, parent: u32, name: &[u8], node: u32) -> Result<u32> {
        if self.ancestry(parent).count() >= DEPTH_MAX {
            return Err(too_large(format_args!("{DEPTH_MAX} levels of directories")));
        }
        check_count(self.entries.len())?;
        let name = self.add_text(name)?;
        self.entries.push(Entry { parent, node, name });
        Ok(self.entries.len() as u32 - 1)
    }

    fn add_text(&mut self, text: &[u8]) -> Result<Text> {
        let start = self.names.len();
        if start + text.len() > NAMES_BYTES_MAX {
            return Err(too_large(format_args!("{} MiB of names and link targets", NAMES_BYTES_MAX >> 20)));
        }
        self.names.extend_from_slice(text);
        Ok(if text.is_empty() {
            Text::default()
        } else {
            Text { start: start as u32, len: text.len() as u32 }
        })
    }

    /// A range that is out of bounds is empty, which no valid name or target is.
    pub fn text(&self, text: Text) -> &[u8] {
        self.names.get(text.start as usize..text.start as usize + text.len as usize).unwrap_or_default()
    }

    pub fn name(&self, entry: u32) -> &[u8] {
        self.text(self.entries[entry as usize].name)
    }

    pub fn node(&self, entry: u32) -> &Node {
        &self.nodes[self.entries[entry as usize].node as usize]
    }

    pub fn parent(&self, entry: u32) -> u32 {
        self.entries[entry as usize].parent
    }

    /// The entry and the directories above it, without the root.
    pub fn ancestry(&self, entry: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(entry), |&entry| Some(self.parent(entry)))
            .take_while(|&entry| entry != ROOT)
    }

    /// The path from the root, which begins with `.`.
    pub fn path(&self, entry: u32) -> Vec<u8> {
        let mut names: Vec<&[u8]> =
            self.ancestry(entry).map(|entry| self.name(entry)).chain([&b"."[..]]).collect();
        names.reverse();
        names.join(&b'/')
    }

    /// The first entry of each node. A node has none if an archive has replaced it.
    pub fn first_entries(&self) -> Vec<Option<u32>> {
        let mut first = vec![None; self.nodes.len()];
        for (number, entry) in self.entries.iter().enumerate().rev() {
            first[entry.node as usize] = Some(number as u32);
        }
        first
    }

    /// Only the last block of a file is shorter than the others.
    pub fn block_len(&self, block: &Block) -> usize {
        self.nodes[block.node as usize].size.saturating_sub(block.position()).min(BLOCK_BYTES as u64) as usize
    }

    pub fn data_bytes(&self) -> u64 {
        self.blocks.iter().map(|block| self.block_len(block) as u64).sum()
    }

    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.nodes)
            + size_of_val(&*self.entries)
            + self.names.len()
            + size_of_val(&*self.blocks)
    }

    /// Groups blocks that are sorted by location into spans of at most `bytes_max`.
    pub fn spans(&self, blocks: &[Block], objects: &[Object], bytes_max: usize) -> Vec<Span> {
        let mut spans = Vec::<Span>::new();
        for (at, block) in blocks.iter().enumerate() {
            let object = objects[block.object as usize];
            let start = object.start as usize + block.offset as usize;
            let end = start + self.block_len(block);
            match spans.last_mut() {
                Some(span)
                    if blocks[at - 1].object == block.object && end - span.bytes.start <= bytes_max =>
                {
                    (span.blocks.end, span.bytes.end) = (at + 1, end.max(span.bytes.end));
                }
                _ => spans.push(Span { blocks: at..at + 1, object, bytes: start..end }),
            }
        }
        spans
    }

    /// Checks a tree that was read from the store. The other methods, and all who use a tree, rely on what this checks.
    pub fn validate(&self, objects: &[Object]) -> Result<(), &'static str> {
        let check = |holds: bool, otherwise| if holds { Ok(()) } else { Err(otherwise) };
        check(self.entries.len().max(self.nodes.len()) <= ENTRIES_MAX + 1, "it has too many entries")?;
        let is_valid_node = |node: &Node| {
            node.mode & !node.kind.mode_mask() == 0
                && node.uid.max(node.gid) < u32::MAX
                && node.mtime_nanos < 1_000_000_000
                && node.size <= if node.kind == Kind::File { FILE_BYTES_MAX } else { 0 }
                && (node.kind != Kind::Symlink || is_valid_target(self.text(node.target)))
        };
        check(self.nodes.iter().all(is_valid_node), "a node is malformed")?;
        check(
            self.entries.iter().all(|entry| (entry.node as usize) < self.nodes.len()),
            "a node is missing",
        )?;
        let has_root = !self.entries.is_empty() && self.node(ROOT).kind == Kind::Directory;
        check(has_root && self.parent(ROOT) == ROOT && self.name(ROOT).is_empty(), "it has no root")?;

        let first = self.first_entries();
        let mut numbers: Vec<u32> = (1..self.entries.len() as u32).collect();
        for (&number, entry) in numbers.iter().zip(&self.entries[1..]) {
            let in_directory = entry.parent < number && self.node(entry.parent).kind == Kind::Directory;
            check(
                in_directory && self.ancestry(number).count() <= DEPTH_MAX,
                "an entry has no valid parent",
            )?;
            check(is_valid_name(self.name(number)), "a name is malformed")?;
            let is_link = first[entry.node as usize] != Some(number);
            check(!is_link || self.node(number).kind != Kind::Directory, "a directory has two names")?;
        }
        let sort_key = |&number: &u32| (self.parent(number), self.name(number));
        numbers.sort_unstable_by_key(sort_key);
        check(numbers.is_sorted_by(|a, b| sort_key(a) < sort_key(b)), "a name occurs twice")?;

        let is_valid_block = |block: &Block| {
            first.get(block.node as usize).is_some_and(Option::is_some)
                && self.block_len(block) > 0
                && (objects.get(block.object as usize)).is_some_and(|object| {
                    block.offset as usize + self.block_len(block) <= object.len as usize
                })
        };
        let in_order = self.blocks.is_sorted_by(|a, b| (a.node, a.index) < (b.node, b.index));
        check(in_order && self.blocks.iter().all(is_valid_block), "a block is malformed")?;
        check(self.data_bytes() <= DATA_BYTES_MAX, "it has too much data")
    }
}

/// `count` includes the root, which the limit does not.
fn check_count(count: usize) -> Result<()> {
    if count <= ENTRIES_MAX {
        Ok(())
    } else {
        Err(too_large(format_args!("{ENTRIES_MAX} files, directories and links")))
    }
}
