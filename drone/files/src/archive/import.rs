//! Builds a save from a tar archive. Paths are resolved in the tree, so the disk is never touched.

use crate::archive::decompress::open_archive;
use crate::archive::tar_reader::{Member, TarReader, invalid};
use crate::format::catalog::Inventory;
use crate::format::chunk::{BLOCK_BYTES, Extent, Hash, hash, is_zeros};
use crate::format::tree::{FileExtent, Kind, Node, ROOT, Tree, check_data, is_valid_name, is_valid_target};
use crate::store::error::Result;
use crate::transfer::disk::shown;
use crate::transfer::packer::Packer;
use std::collections::HashMap;
use std::io::Read;
use tar::EntryType;

/// Reads an archive into a tree, blocking. Directories that are only implied get the mtime `now_ms`.
pub(crate) fn import(
    from: impl Read,
    now_ms: u64,
    packer: &mut Packer,
    inventory: &mut Inventory,
) -> Result<Tree> {
    let mut tree = Tree::empty(now_ms);
    let mut data_bytes = 0;
    let mut reader = TarReader::new(open_archive(from)?);
    let mut index = Index::default();
    let mut is_first = true;
    while let Some(member) = reader.next_member()? {
        // Reserve listing memory for this member: one entry, plus one per 64 bytes of path and link target.
        (0..=(member.path.len() + member.target.len()) / 64).try_for_each(|_| packer.grow(0))?;
        let refuse = |why: &str| invalid(format_args!("the member {} {why}", shown(&member.path)));
        let kind = match member.entry_type {
            // Old archives mark a directory only by a trailing slash.
            EntryType::Regular if member.path.ends_with(b"/") => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => Kind::File,
            EntryType::Directory => Kind::Directory,
            EntryType::Symlink if is_valid_target(&member.target) => Kind::Symlink,
            EntryType::Symlink => return Err(refuse("is a link with an empty or overlong target")),
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char | EntryType::Block => continue,
            _ => return Err(refuse("is not a file, a directory, a link, a FIFO or a device")),
        };
        let node =
            node(kind, &member).ok_or_else(|| refuse("has an owner or a time that is out of range"))?;
        if std::mem::take(&mut is_first) {
            tree.nodes[ROOT as usize] = Node { uid: node.uid, gid: node.gid, ..tree.nodes[ROOT as usize] };
        }

        let names = components(&member.path)
            .ok_or_else(|| refuse("has an absolute path, `..` or an invalid name"))?;
        let (name, above) = names.split_last().map_or((None, &[][..]), |(name, above)| (Some(*name), above));
        let mut parent = ROOT;
        for name in above {
            parent = match index.get(parent, name) {
                Some(entry) if tree.node(entry).kind == Kind::Directory => entry,
                Some(_) => return Err(refuse("has a path that leads through a link or a file")),
                None => {
                    let implied = Node { uid: node.uid, gid: node.gid, ..Node::directory(0o755, now_ms) };
                    let implied = tree.add_node(implied, b"")?;
                    index.set(&mut tree, parent, name, implied)?
                }
            };
        }
        let existing = name.map_or(Some(ROOT), |name| index.get(parent, name));
        if let Some(entry) = existing.filter(|&entry| tree.node(entry).kind == Kind::Directory) {
            if kind != Kind::Directory {
                return Err(refuse("would replace a directory"));
            }
            tree.nodes[tree.entries[entry as usize].node as usize] = node;
            continue;
        }

        let is_link = member.entry_type == EntryType::Link;
        let number = if is_link {
            let names = components(&member.target);
            let target =
                names.and_then(|names| names.iter().try_fold(ROOT, |dir, name| index.get(dir, name)));
            let target = target.filter(|&entry| tree.node(entry).kind != Kind::Directory);
            let target = target.ok_or_else(|| refuse("is a hard link to no earlier file of the archive"))?;
            tree.entries[target as usize].node
        } else {
            tree.add_node(node, if kind == Kind::Symlink { &member.target } else { b"" })?
        };
        index.set(&mut tree, parent, name.unwrap_or_default(), number)?;
        if kind == Kind::File && !is_link {
            read_blocks(&mut reader, &member, |position, data| {
                if is_zeros(data) {
                    return packer.step(0);
                }
                data_bytes += data.len() as u64;
                check_data(data_bytes)?;
                let chunk = packer.store(inventory, hash(data), data)?;
                tree.extents.push(FileExtent { node: number, extent: Extent { position, chunk } });
                packer.grow(data.len())
            })?;
        }
    }
    if is_first {
        return Err(invalid("it has no file, directory or link; `holdfast files delete` empties a key"));
    }
    let first_entries = tree.first_entries();
    tree.extents.retain(|it| first_entries[it.node as usize].is_some());
    Ok(tree)
}

/// Finds a tree entry by its directory and name. The keys are hashes, since the tree already holds the names.
#[derive(Default)]
struct Index(HashMap<Hash, u32>);

impl Index {
    fn key(parent: u32, name: &[u8]) -> Hash {
        hash(&[&parent.to_le_bytes(), name].concat())
    }

    fn get(&self, parent: u32, name: &[u8]) -> Option<u32> {
        self.0.get(&Self::key(parent, name)).copied()
    }

    /// Adds or replaces an entry. As in tar, hard links to a replaced entry keep the old node.
    fn set(&mut self, tree: &mut Tree, parent: u32, name: &[u8], node: u32) -> Result<u32> {
        let entry = self.get(parent, name).map_or_else(|| tree.add_entry(parent, name, node), Ok)?;
        tree.entries[entry as usize].node = node;
        self.0.insert(Self::key(parent, name), entry);
        Ok(entry)
    }
}

fn components(path: &[u8]) -> Option<Vec<&[u8]>> {
    let names: Vec<&[u8]> =
        path.split(|&byte| byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect();
    (!path.starts_with(b"/") && names.iter().all(|name| is_valid_name(name))).then_some(names)
}

fn node(kind: Kind, member: &Member) -> Option<Node> {
    let id = |id: u64| u32::try_from(id).ok().filter(|&id| id < u32::MAX);
    Some(Node {
        kind,
        mode: member.mode & kind.mode_mask(),
        uid: id(member.uid)?,
        gid: id(member.gid)?,
        mtime_seconds: member.mtime.div_euclid(1_000_000_000).try_into().ok()?,
        mtime_nanos: member.mtime.rem_euclid(1_000_000_000) as u32,
        size: if kind == Kind::File { member.size } else { 0 },
    })
}

/// Cuts the data segments of a possibly sparse archive member into blocks. Segments may share a block, and
/// blocks that are entirely holes are skipped.
fn read_blocks(
    reader: &mut TarReader<impl Read>,
    member: &Member,
    mut each: impl FnMut(u64, &[u8]) -> Result<()>,
) -> Result<()> {
    let segments = member.segments.iter().map(|&(offset, len)| offset..offset + len);
    let mut segments = segments.filter(|segment| !segment.is_empty()).peekable();
    while let Some(next) = segments.peek() {
        let start = next.start - next.start % BLOCK_BYTES as u64;
        let end = member.size.min(start + BLOCK_BYTES as u64);
        let mut block = vec![0; (end - start) as usize];
        while let Some(segment) = segments.peek_mut().filter(|segment| segment.start < end) {
            let until = segment.end.min(end);
            reader.read(&mut block[(segment.start - start) as usize..(until - start) as usize])?;
            segment.start = until;
            segments.next_if(|segment| segment.is_empty());
        }
        each(start, &block)?;
    }
    Ok(())
}
