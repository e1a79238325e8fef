use crate::format::tree::DEPTH_MAX;
use crate::transfer::disk::{DIRECTORY, Inode, file_type, inode, open_in, open_root};
use holdfast_types::files::Usage;
use rustix::fs::{self, AtFlags, Dir};
use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// Measures the disk usage below `dir`, like `du`. Blocks, follows no link, and enters no other mount. Skips
/// entries that vanish meanwhile, are unreadable, or are much deeper than a save allows.
pub fn measure(dir: &Path) -> io::Result<Usage> {
    let mut usage = Usage::default();
    add(open_root(dir)?, 2 * DEPTH_MAX, &mut usage, &mut HashSet::new())?;
    Ok(usage)
}

fn add(dir: OwnedFd, levels: usize, usage: &mut Usage, linked: &mut HashSet<Inode>) -> io::Result<()> {
    let mut entries = Dir::new(dir)?;
    while let Some(Ok(entry)) = entries.read() {
        let name = entry.file_name().to_bytes();
        let dir = entries.fd()?;
        if matches!(name, b"." | b"..") {
            continue;
        }
        let Ok(stat) = fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
        let is_directory = file_type(&stat).is_dir();
        usage.files += 1;
        if is_directory || stat.st_nlink < 2 || linked.insert(inode(&stat)) {
            usage.bytes += 512 * stat.st_blocks as u64;
        }
        if is_directory
            && levels > 0
            && let Ok(below) = open_in(dir, name, DIRECTORY)
        {
            add(below, levels - 1, usage, linked)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_a_linked_file_once_and_neither_holes_nor_a_links_target() {
        let outside = tempfile::tempdir().unwrap();
        let dir = outside.path().join("data");
        std::fs::create_dir_all(dir.join("sub")).unwrap();
        let noise: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
        std::fs::write(outside.path().join("large"), &noise).unwrap();
        std::fs::write(dir.join("sub/file"), &noise).unwrap();
        std::fs::hard_link(dir.join("sub/file"), dir.join("again")).unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.join("out")).unwrap();
        std::fs::File::create(dir.join("hole")).unwrap().set_len(1 << 30).unwrap();
        let Usage { bytes, files } = measure(&dir).unwrap();
        assert_eq!((bytes >> 20, files), (1, 5));
    }
}
