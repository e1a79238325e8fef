//! Walks a directory and reads its files.

use crate::disk::{Cursor, disk_error, file_type, inode, inspect, names, open_in, open_root};
use crate::error::{FilesError, Result};
use crate::packer::Packer;
use crate::tree::{BLOCK_BYTES, Block, Kind, Node, ROOT, Text, Tree};
use rustix::fs::{self, FileType, OFlags, SeekFrom, Stat};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Receives what a walk finds.
pub(crate) trait Sink {
    fn tree(&mut self) -> &mut Tree;

    /// Is called once for each node, in their order, when the tree has it.
    fn node(&mut self, number: u32, stat: &Stat, location: &FileLocation<'_>) -> Result<()>;

    /// Is called for each name in a directory.
    fn name(&mut self) -> Result<()>;
}

/// A save of a directory that nothing changes. It reads every byte, since neither sizes nor times show every write.
impl Sink for Packer {
    fn tree(&mut self) -> &mut Tree {
        &mut self.tree
    }

    fn node(&mut self, number: u32, stat: &Stat, location: &FileLocation<'_>) -> Result<()> {
        let size = self.tree.nodes[number as usize].size;
        if size == 0 {
            return Ok(());
        }
        let file = location.open(inode(stat))?;
        location.read_blocks(&file, size, |position, data| self.add_block(number, position, data))
    }

    fn name(&mut self) -> Result<()> {
        self.step(0)
    }
}

/// Blocks. It visits the files of a directory before its subdirectories, which is the order in which an export needs them.
pub(crate) fn walk(root_path: &Path, sink: &mut impl Sink) -> Result<()> {
    let failed = |path: &[u8], error| disk_error("read", root_path, path, error);
    let root = open_root(root_path).map_err(|error| failed(b".", error))?;
    let stat = fs::fstat(&root).map_err(|error| failed(b".", error))?;
    sink.tree().nodes[ROOT as usize] = node(Kind::Directory, &stat);
    sink.node(ROOT, &stat, &FileLocation { root_path, dir: root.as_fd(), dir_path: b".", name: b"." })?;
    let mut cursor = Cursor::new(&root);
    let mut remaining = vec![ROOT];
    let mut linked = HashMap::new();
    while let Some(parent) = remaining.pop() {
        let path = sink.tree().path(parent);
        let dir = cursor.directory(sink.tree(), parent).map_err(|error| failed(&path, error))?;
        for name in names(dir).map_err(|error| failed(&path, error))? {
            let name = name.map_err(|error| failed(&path, error))?;
            sink.name()?;
            let location = FileLocation { root_path, dir, dir_path: &path, name: name.to_bytes() };
            let Some(node) = location.add_node(sink, &mut linked)? else { continue };
            let entry = sink.tree().add_entry(parent, location.name, node)?;
            if sink.tree().node(entry).kind == Kind::Directory {
                remaining.push(entry);
            }
        }
    }
    Ok(())
}

/// A name in an open directory.
pub(crate) struct FileLocation<'a> {
    pub root_path: &'a Path,
    pub dir: BorrowedFd<'a>,
    pub dir_path: &'a [u8],
    pub name: &'a [u8],
}

impl FileLocation<'_> {
    pub fn failed(&self, error: impl Into<io::Error>) -> FilesError {
        disk_error("read", self.root_path, &[self.dir_path, self.name].join(&b'/'), error)
    }

    /// Returns nothing for sockets, devices and mount points. `linked` has the nodes of the inodes with several names.
    fn add_node(&self, sink: &mut impl Sink, linked: &mut HashMap<(u64, u64), u32>) -> Result<Option<u32>> {
        let Some((pinned, stat)) = inspect(self.dir, self.name).map_err(|error| self.failed(error))? else {
            return Ok(None);
        };
        if let Some(&node) = linked.get(&inode(&stat)) {
            return Ok(Some(node));
        }
        let (kind, target) = match file_type(&stat) {
            FileType::Directory => (Kind::Directory, Vec::new()),
            FileType::RegularFile => (Kind::File, Vec::new()),
            FileType::Fifo => (Kind::Fifo, Vec::new()),
            FileType::Symlink => {
                let target = fs::readlinkat(&pinned, "", Vec::new()).map_err(|error| self.failed(error))?;
                (Kind::Symlink, target.into_bytes())
            }
            _ => return Ok(None),
        };
        let number = sink.tree().add_node(node(kind, &stat), &target)?;
        if kind != Kind::Directory && stat.st_nlink > 1 {
            linked.insert(inode(&stat), number);
        }
        sink.node(number, &stat, self).map(|()| Some(number))
    }

    /// If something else has taken the file's place, these flags keep it from blocking, and it is never read.
    pub fn open(&self, expected: (u64, u64)) -> Result<File> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = open_in(self.dir, self.name, flags).map_err(|error| self.failed(error))?;
        match fs::fstat(&file).map_err(|error| self.failed(error))? {
            stat if inode(&stat) == expected && file_type(&stat) == FileType::RegularFile => Ok(file.into()),
            _ => Err(self.failed(io::Error::other("it was replaced meanwhile"))),
        }
    }

    /// Passes each block that is no hole to `each` with its position. That returns false for a block of zeros.
    pub fn read_blocks(
        &self,
        file: &File,
        size: u64,
        mut each: impl FnMut(u64, &[u8]) -> Result<bool>,
    ) -> Result<()> {
        let mut buffer = vec![0; size.min(BLOCK_BYTES as u64) as usize];
        // Seeking pays only where a hole is likely: at the start of a long file, and after a block of zeros.
        let mut position = 0;
        let mut seek = size > BLOCK_BYTES as u64;
        while position < size {
            if std::mem::take(&mut seek) {
                position = match fs::seek(file, SeekFrom::Data(position)) {
                    Ok(data) => data - data % BLOCK_BYTES as u64,
                    Err(Errno::NXIO) => break,
                    // The file system cannot find holes, so they are read.
                    Err(_) => position,
                };
                continue;
            }
            let data = &mut buffer[..(size - position).min(BLOCK_BYTES as u64) as usize];
            file.read_exact_at(data, position).map_err(|error| self.failed(error))?;
            seek = !each(position, data)?;
            position += BLOCK_BYTES as u64;
        }
        Ok(())
    }
}

fn node(kind: Kind, stat: &Stat) -> Node {
    Node {
        kind,
        mode: stat.st_mode & kind.mode_mask(),
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime_seconds: stat.st_mtime,
        mtime_nanos: stat.st_mtime_nsec.min(999_999_999) as u32,
        size: if kind == Kind::File { stat.st_size as u64 } else { 0 },
        target: Text::default(),
    }
}

/// Reads what a block's place in the directory has now, which may be anything. It blocks.
pub(crate) fn read_block(root_path: &Path, tree: &Tree, entry: u32, block: &Block) -> Option<Vec<u8>> {
    let root = open_root(root_path).ok()?;
    let mut cursor = Cursor::new(&root);
    let dir = cursor.directory(tree, tree.parent(entry)).ok()?;
    let name = tree.name(entry);
    let (_, stat) = inspect(dir, name).ok()?.filter(|(_, stat)| file_type(stat) == FileType::RegularFile)?;
    let file = FileLocation { root_path, dir, dir_path: b".", name }.open(inode(&stat)).ok()?;
    let mut data = vec![0; tree.block_len(block)];
    file.read_exact_at(&mut data, block.position()).ok().map(|()| data)
}
