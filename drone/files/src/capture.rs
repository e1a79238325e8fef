//! Reads a directory into a save. It reads every byte, since neither sizes nor times show every write.

use crate::disk::{Cursor, disk_error, file_type, inode, inspect, names, open_in, open_root};
use crate::error::Result;
use crate::packer::Packer;
use crate::tree::{BLOCK_BYTES, Kind, Node, ROOT, Text};
use rustix::fs::{self, FileType, OFlags, SeekFrom, Stat};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Blocks. It reads the files of a directory before its subdirectories, which is the order in which an export needs them.
pub(crate) fn capture(root_path: &Path, packer: &mut Packer) -> Result<()> {
    let failed = |path: &[u8], error| disk_error("read", root_path, path, error);
    let root = open_root(root_path).map_err(|error| failed(b".", error))?;
    packer.tree.nodes[ROOT as usize] =
        node(Kind::Directory, &fs::fstat(&root).map_err(|error| failed(b".", error))?);
    let mut capture = Capture { root_path, packer, linked: HashMap::new(), buffer: vec![0; BLOCK_BYTES] };
    let (mut cursor, mut remaining) = (Cursor::new(&root), vec![ROOT]);
    while let Some(parent) = remaining.pop() {
        let path = capture.packer.tree.path(parent);
        let dir = cursor.directory(&capture.packer.tree, parent).map_err(|error| failed(&path, error))?;
        for name in names(dir).map_err(|error| failed(&path, error))? {
            let name = name.map_err(|error| failed(&path, error))?;
            capture.packer.step(0)?;
            let Some(node) = capture.read_node(dir, &path, name.to_bytes())? else { continue };
            let entry = capture.packer.tree.add_entry(parent, name.to_bytes(), node)?;
            if capture.packer.tree.node(entry).kind == Kind::Directory {
                remaining.push(entry);
            }
        }
    }
    Ok(())
}

struct Capture<'a> {
    root_path: &'a Path,
    packer: &'a mut Packer,
    /// The nodes of the inodes that have several names.
    linked: HashMap<(u64, u64), u32>,
    buffer: Vec<u8>,
}

impl Capture<'_> {
    /// Returns nothing for sockets, devices and mount points.
    fn read_node(&mut self, dir: BorrowedFd<'_>, dir_path: &[u8], name: &[u8]) -> Result<Option<u32>> {
        let failed =
            |error: io::Error| disk_error("read", self.root_path, &[dir_path, name].join(&b'/'), error);
        let Some((pinned, stat)) = inspect(dir, name).map_err(|error| failed(error.into()))? else {
            return Ok(None);
        };
        if let Some(&node) = self.linked.get(&inode(&stat)) {
            return Ok(Some(node));
        }
        let (kind, target) = match file_type(&stat) {
            FileType::Directory => (Kind::Directory, Vec::new()),
            FileType::RegularFile => (Kind::File, Vec::new()),
            FileType::Fifo => (Kind::Fifo, Vec::new()),
            FileType::Symlink => {
                let target = fs::readlinkat(&pinned, "", Vec::new()).map_err(|error| failed(error.into()))?;
                (Kind::Symlink, target.into_bytes())
            }
            _ => return Ok(None),
        };
        let node = node(kind, &stat);
        let number = self.packer.tree.add_node(node, &target)?;
        if kind != Kind::Directory && stat.st_nlink > 1 {
            self.linked.insert(inode(&stat), number);
        }
        if node.size == 0 {
            return Ok(Some(number));
        }

        let file = open_same(dir, name, &stat).map_err(failed)?;
        // Seeking pays only where a hole is likely: at the start of a long file, and after a block of zeros.
        let (mut position, mut seek) = (0, node.size > BLOCK_BYTES as u64);
        while position < node.size {
            if std::mem::take(&mut seek) {
                position = match fs::seek(&file, SeekFrom::Data(position)) {
                    Ok(data) => data - data % BLOCK_BYTES as u64,
                    Err(Errno::NXIO) => break,
                    // The file system cannot find holes, so they are read.
                    Err(_) => position,
                };
                continue;
            }
            let data = &mut self.buffer[..(node.size - position).min(BLOCK_BYTES as u64) as usize];
            file.read_exact_at(data, position).map_err(failed)?;
            seek = !self.packer.add_block(number, position, data)?;
            position += BLOCK_BYTES as u64;
        }
        Ok(Some(number))
    }
}

/// If something else has taken the file's place since `stat`, these flags keep it from blocking, and it is never read.
fn open_same(dir: BorrowedFd<'_>, name: &[u8], stat: &Stat) -> io::Result<File> {
    let file = open_in(dir, name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY)?;
    if inode(&fs::fstat(&file)?) == inode(stat) {
        Ok(file.into())
    } else {
        Err(io::Error::other("it was replaced meanwhile"))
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
