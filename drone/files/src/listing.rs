//! What a directory's metadata says about changes to its files, and when that can be believed.

use crate::capture::{FileLocation, Sink, walk};
use crate::disk::{Cursor, disk_error, inode, open_root};
use crate::error::Result;
use crate::manifest::encode;
use crate::tree::{Kind, Tree};
use rustix::fs::Stat;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A write gives a file another change time, unless the last one is more recent than this. The kernel's clock for files ticks at
/// least every 10 ms.
pub(crate) const TICK: Duration = Duration::from_millis(20);
const SECOND_NS: i128 = 1_000_000_000;
/// ext4, XFS, Btrfs and F2FS set a file's times at the first write through a new mapping. tmpfs and ZFS, for instance, do not.
const TRUSTED_FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x9123_683E, 0xF2F5_2010];

pub(crate) type Inode = (u64, u64);

/// Whether the times of a file below `dir` show every write, while the file is not mapped.
pub(crate) fn has_trusted_times(dir: &Path) -> bool {
    rustix::fs::statfs(dir).is_ok_and(|it| TRUSTED_FILE_SYSTEMS.contains(&(it.f_type as u32)))
}

/// Times are in nanoseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode)]
pub(crate) struct Stamp {
    pub inode: Inode,
    pub size: u64,
    pub modified: i128,
    pub changed: i128,
}

impl Stamp {
    pub fn of(stat: &Stat) -> Self {
        Self {
            inode: inode(stat),
            size: stat.st_size as u64,
            modified: i128::from(stat.st_mtime) * SECOND_NS + i128::from(stat.st_mtime_nsec),
            changed: i128::from(stat.st_ctime) * SECOND_NS + i128::from(stat.st_ctime_nsec),
        }
    }
}

/// Whether a time of a file is more than `margin` away from the present. It may be ahead, if the clock was corrected.
pub(crate) fn is_distant(time: i128, margin: Duration) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().cast_signed();
    // The file system may store whole seconds.
    let rounding = if time % SECOND_NS == 0 { SECOND_NS } else { 0 };
    (now - time).abs() > margin.as_nanos().cast_signed() + rounding
}

/// A directory without the content of its files.
pub(crate) struct Listing {
    pub tree: Tree,
    /// One for each node.
    pub stamps: Vec<Stamp>,
}

struct Lister<F>(Listing, F);

impl<F: FnMut() -> Result<()>> Sink for Lister<F> {
    fn tree(&mut self) -> &mut Tree {
        &mut self.0.tree
    }

    fn node(&mut self, _: u32, stat: &Stat, _: &FileLocation<'_>) -> Result<()> {
        self.0.stamps.push(Stamp::of(stat));
        Ok(())
    }

    fn name(&mut self) -> Result<()> {
        self.1()
    }
}

impl Listing {
    /// Blocks. `step` is called for each name, and may end the listing.
    pub fn of(dir: &Path, step: impl FnMut() -> Result<()>) -> Result<Self> {
        let mut lister = Lister(Self { tree: Tree::empty(0), stamps: Vec::new() }, step);
        walk(dir, &mut lister)?;
        Ok(lister.0)
    }

    /// Differs if anything but the content of a file does.
    pub fn fingerprint(&self) -> Result<blake3::Hash> {
        Ok(blake3::hash(&encode(&(&self.tree, &self.stamps))?))
    }

    /// One entry of each file that is not empty, in the order of their nodes.
    pub fn files(&self) -> Vec<(u32, Stamp)> {
        let entries = self.tree.first_entries().into_iter().zip(&self.stamps);
        let files = entries.filter_map(|(entry, stamp)| Some((entry?, *stamp)));
        files.filter(|(entry, stamp)| self.tree.node(*entry).kind == Kind::File && stamp.size > 0).collect()
    }

    /// Finds each of these files again. `visit` gets the error if its directory is gone.
    pub fn revisit(
        &self,
        root_path: &Path,
        files: &[(u32, Stamp)],
        mut visit: impl FnMut(Result<FileLocation<'_>>, Stamp) -> Result<()>,
    ) -> Result<()> {
        let root = open_root(root_path).map_err(|error| disk_error("read", root_path, b".", error))?;
        let mut cursor = Cursor::new(&root);
        for &(entry, stamp) in files {
            let parent = self.tree.parent(entry);
            let name = self.tree.name(entry);
            let dir_path = &self.tree.path(parent);
            let dir = cursor.directory(&self.tree, parent);
            let dir = dir.map_err(|error| disk_error("read", root_path, dir_path, error));
            visit(dir.map(|dir| FileLocation { root_path, dir, dir_path, name }), stamp)?;
        }
        Ok(())
    }
}
