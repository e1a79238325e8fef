//! A directory tree as flat tables, with its limits and its validation. This module does no IO.

use crate::format::chunk::{Extent, Slots};
use crate::store::error::{FilesError, Result};
use bincode::{Decode, Encode};

/// The limit on a save's data, excluding holes and blocks of zeros.
pub const DATA_BYTES_MAX: u64 = 16 << 30;
/// The size limit of one file, including its holes.
pub const FILE_BYTES_MAX: u64 = 1 << 47;
pub const ENTRIES_MAX: usize = 200_000;
pub const DEPTH_MAX: usize = 128;
/// The limit on the total length of all entry names and symbolic link targets.
pub const NAMES_BYTES_MAX: usize = 16 << 20;

/// The limit on a save's extents. A save that stores only whole blocks needs fewer than half as many.
pub(crate) const EXTENTS_MAX: usize = 1_000_000;
/// The index of the root's entry and of its node.
pub(crate) const ROOT: u32 = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Kind {
    Directory,
    File,
    Symlink,
    Fifo,
}

impl Kind {
    pub fn mode_mask(self) -> u32 {
        if self == Self::Directory { 0o3777 } else { 0o1777 }
    }
}

/// An inode. Hard links are entries that share a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Node {
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime_seconds: i64,
    pub mtime_nanos: u32,
    pub size: u64,
}

impl Node {
    pub fn directory(mode: u32, now_ms: u64) -> Self {
        let mtime_seconds = (now_ms / 1000) as i64;
        Self { kind: Kind::Directory, mode, uid: 0, gid: 0, mtime_seconds, mtime_nanos: 0, size: 0 }
    }

    pub fn without_time(self) -> Self {
        Self { mtime_seconds: 0, mtime_nanos: 0, ..self }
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
    /// The index of the parent directory's entry, which always comes earlier.
    pub parent: u32,
    pub node: u32,
    pub name: Text,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct FileExtent {
    pub node: u32,
    pub extent: Extent,
}

#[derive(Debug)]
pub(crate) struct Tree {
    pub nodes: Vec<Node>,
    /// The link target of each node. Empty unless the node is a symbolic link.
    pub targets: Vec<Text>,
    pub entries: Vec<Entry>,
    pub names: Vec<u8>,
    /// The chunks of all files. In a stored tree, they are sorted by node and position.
    pub extents: Vec<FileExtent>,
}

fn check_limit(is_within: bool, limit: std::fmt::Arguments<'_>) -> Result<()> {
    if is_within {
        return Ok(());
    }
    Err(FilesError::TooLarge(format!(
        "the files exceed the limit of {limit}; remove some, leave them out with `files.exclude`, or use a `mount` instead"
    )))
}

pub(crate) fn check_data(bytes: u64) -> Result<()> {
    check_limit(bytes <= DATA_BYTES_MAX, format_args!("{} GiB of data", DATA_BYTES_MAX >> 30))
}

pub(crate) fn check_size(bytes: u64) -> Result<()> {
    let tebibytes = FILE_BYTES_MAX >> 40;
    check_limit(bytes <= FILE_BYTES_MAX, format_args!("{tebibytes} TiB for one file with its holes"))
}

pub(crate) fn check_depth(depth: usize) -> Result<()> {
    check_limit(depth <= DEPTH_MAX, format_args!("{DEPTH_MAX} levels of directories"))
}

pub(crate) fn check_names(bytes: usize) -> Result<()> {
    let mebibytes = NAMES_BYTES_MAX >> 20;
    check_limit(bytes <= NAMES_BYTES_MAX, format_args!("{mebibytes} MiB of names and link targets"))
}

/// Checks the number of entries. `count` does not include the root.
pub(crate) fn check_count(count: usize) -> Result<()> {
    check_limit(count <= ENTRIES_MAX, format_args!("{ENTRIES_MAX} files, directories and links"))
}

pub(crate) fn is_valid_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && name.len() <= 255 && !name.iter().any(|byte| b"/\0".contains(byte))
}

pub(crate) fn is_valid_target(target: &[u8]) -> bool {
    (1..4096).contains(&target.len()) && !target.contains(&0)
}

impl Tree {
    /// Creates a tree with only an empty directory, which only root can enter.
    pub fn empty(now_ms: u64) -> Self {
        let entries = vec![Entry { parent: ROOT, node: ROOT, name: Text::default() }];
        let nodes = vec![Node::directory(0o700, now_ms)];
        Self { nodes, targets: vec![Text::default()], entries, names: Vec::new(), extents: Vec::new() }
    }

    pub fn add_node(&mut self, node: Node, target: &[u8]) -> Result<u32> {
        check_size(node.size)?;
        check_count(self.nodes.len())?;
        let target = self.add_text(target)?;
        self.targets.push(target);
        self.nodes.push(node);
        Ok(self.nodes.len() as u32 - 1)
    }

    pub fn add_entry(&mut self, parent: u32, name: &[u8], node: u32) -> Result<u32> {
        check_depth(self.ancestry(parent).count() + 1)?;
        check_count(self.entries.len())?;
        let name = self.add_text(name)?;
        self.entries.push(Entry { parent, node, name });
        Ok(self.entries.len() as u32 - 1)
    }

    fn add_text(&mut self, text: &[u8]) -> Result<Text> {
        let start = self.names.len();
        check_names(start + text.len())?;
        self.names.extend_from_slice(text);
        Ok(if text.is_empty() {
            Text::default()
        } else {
            Text { start: start as u32, len: text.len() as u32 }
        })
    }

    /// Returns a name or target. An out-of-bounds range gives an empty slice, which fails validation.
    fn text(&self, text: Text) -> &[u8] {
        self.names.get(text.start as usize..text.start as usize + text.len as usize).unwrap_or_default()
    }

    pub fn name(&self, entry: u32) -> &[u8] {
        self.text(self.entries[entry as usize].name)
    }

    pub fn node_index(&self, entry: u32) -> usize {
        self.entries[entry as usize].node as usize
    }

    pub fn node(&self, entry: u32) -> &Node {
        &self.nodes[self.node_index(entry)]
    }

    pub fn target(&self, entry: u32) -> &[u8] {
        self.text(self.targets[self.node_index(entry)])
    }

    pub fn parent(&self, entry: u32) -> u32 {
        self.entries[entry as usize].parent
    }

    /// Iterates over `entry` and its ancestors, excluding the root.
    pub fn ancestry(&self, entry: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(entry), |&entry| Some(self.parent(entry)))
            .take_while(|&entry| entry != ROOT)
    }

    /// Returns the entry's path from the root, beginning with `.`.
    pub fn path(&self, entry: u32) -> Vec<u8> {
        let mut names: Vec<&[u8]> =
            self.ancestry(entry).map(|entry| self.name(entry)).chain([&b"."[..]]).collect();
        names.reverse();
        names.join(&b'/')
    }

    /// Returns each node's first entry, or `None` if a later archive member has replaced the node.
    pub fn first_entries(&self) -> Vec<Option<u32>> {
        let mut first = vec![None; self.nodes.len()];
        for (number, entry) in self.entries.iter().enumerate().rev() {
            first[entry.node as usize] = Some(number as u32);
        }
        first
    }

    /// Returns the extents of the entry's node. `self.extents` must be sorted by node.
    pub fn extents_of(&self, entry: u32) -> &[FileExtent] {
        let node = self.entries[entry as usize].node;
        let from = &self.extents[self.extents.partition_point(|it| it.node < node)..];
        &from[..from.partition_point(|it| it.node == node)]
    }

    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|it| u64::from(it.extent.chunk.len)).sum()
    }

    /// Checks a tree that was read from the store. All other code that uses a tree relies on these checks.
    pub fn validate(&self, slots: &Slots) -> Result<(), &'static str> {
        let check = |holds: bool, otherwise| if holds { Ok(()) } else { Err(otherwise) };
        check(self.entries.len().max(self.nodes.len()) <= ENTRIES_MAX + 1, "it has too many entries")?;
        let is_valid_node = |(node, target): (&Node, &Text)| {
            node.mode & !node.kind.mode_mask() == 0
                && node.uid.max(node.gid) < u32::MAX
                && node.mtime_nanos < 1_000_000_000
                && node.size <= if node.kind == Kind::File { FILE_BYTES_MAX } else { 0 }
                && (node.kind != Kind::Symlink || is_valid_target(self.text(*target)))
        };
        check(self.nodes.iter().zip(&self.targets).all(is_valid_node), "a node is malformed")?;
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

        let is_valid_extent = |FileExtent { node, extent }: &FileExtent| {
            first.get(*node as usize).is_some_and(Option::is_some)
                && extent.is_valid(slots, self.nodes[*node as usize].size)
        };
        let in_order =
            self.extents.is_sorted_by(|a, b| (a.node, a.extent.end()) <= (b.node, b.extent.position));
        check(in_order && self.extents.iter().all(is_valid_extent), "a block is malformed")?;
        check(self.data_bytes() <= DATA_BYTES_MAX, "it has too much data")
    }
}
