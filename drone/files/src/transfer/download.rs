//! Turns a save into a directory: first the entries, then the blocks in parallel, then the attributes.
//!
//! The root stays private (mode 0700) until the last step, and every entry is created exclusively, so no
//! other program can replace an entry during the download.

use crate::budget::progress::Progress;
use crate::budget::throttle::Load;
use crate::budget::{DOWNLOADS, Transfer, blocking, yielding};
use crate::format::chunk::{BULK_BYTES, PACK_BYTES, Span, spans};
use crate::format::manifest::{FIRST_READ_BYTES, Manifest};
use crate::format::tree::{FileExtent, Kind, ROOT, Tree};
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::store::objects::ObjectName;
use crate::transfer::checkout::{CHECKOUT_TREE, EarlierCheckout, write_listing};
use crate::transfer::disk::{Cursor, disk_error, open_in, open_root};
use crate::transfer::fetch::{Fetched, Prefix};
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::files::SaveId;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The limit on a download's concurrent requests. For whole packs, the memory budget allows fewer.
const REQUESTS_MAX: usize = 16;

impl KeyStore {
    /// Creates `dir`, which must not exist, from a save. Verifies every byte and syncs nothing. After an
    /// error or a cancellation, the caller must remove the partial `dir`.
    pub async fn download(&self, id: SaveId, dir: &Path, progress: &Progress) -> Result<()> {
        let (transfer, _cancel) = DOWNLOADS.enter(self, progress).await;
        let listed = self.tree(id, FIRST_READ_BYTES + PACK_BYTES, &transfer).await?;
        self.write_tree(listed, dir, None, transfer).await
    }

    /// Like [`Self::download`], but into [`CHECKOUT_TREE`] of the empty directory `dir`, and reusing data
    /// from the `earlier` checkout. The two checkouts then share files, so neither may be written to.
    pub async fn check_out(
        &self,
        id: SaveId,
        dir: &Path,
        earlier: Option<&Path>,
        progress: &Progress,
    ) -> Result<()> {
        let (transfer, _cancel) = DOWNLOADS.enter(self, progress).await;
        let earlier = earlier.map(Path::to_owned);
        let opened = blocking(move || Ok(earlier.as_deref().and_then(EarlierCheckout::open))).await?;
        let (earlier, pages) = opened.unzip();
        let (manifest, fetched, prefix) =
            self.listing(pages.unwrap_or_default(), id, FIRST_READ_BYTES, &transfer).await?;
        let key = self.clone();
        let path = dir.to_owned();
        let listed = blocking(move || {
            if let Fetched::Paged(pages) = &fetched {
                write_listing(&path, &manifest.slots, pages)?;
            }
            key.valid_tree(&manifest, fetched).map(|tree| (manifest, tree, prefix))
        })
        .await?;
        self.write_tree(listed, &dir.join(CHECKOUT_TREE), earlier, transfer).await
    }

    async fn write_tree(
        &self,
        (manifest, tree, prefix): (Manifest, Tree, Prefix),
        dir: &Path,
        earlier: Option<EarlierCheckout>,
        transfer: Arc<Transfer>,
    ) -> Result<()> {
        let key = self.clone();
        let path = dir.to_owned();
        let (target, spans) = blocking(move || {
            transfer.progress.begin(tree.data_bytes());
            let root = fs::mkdir(&path, Mode::RWXU).and_then(|()| open_root(&path));
            let root = root.map_err(|error| disk_error("create", &path, b".", error))?;
            let mut target = Target { first_entries: tree.first_entries(), key, path, root, tree, transfer };
            match earlier {
                Some(earlier) => target.tree.extents = target.create_from(&earlier)?,
                None => target.each_entry(1..target.tree.entries.len() as u32, Target::create)?,
            }
            let extents = &mut target.tree.extents;
            extents.sort_unstable_by_key(|it| (it.extent.chunk.location(), it.node));
            let mut spans = spans(extents.iter().map(|it| it.extent.chunk), &manifest.slots, PACK_BYTES);
            target.write_tail(manifest.save.id, &mut spans, prefix)?;
            Ok((Arc::new(target), spans))
        })
        .await?;

        let is_bulk = target.tree.data_bytes() > BULK_BYTES;
        let reserved = futures::stream::iter(spans).then(|span| async {
            let paced = target.transfer.pace(Load::PackDownload, span.bytes.len()).await;
            let permit = target.transfer.reserve(span.bytes.len()).await?;
            Ok((span, (paced, permit), target.clone()))
        });
        let written = reserved.try_for_each_concurrent(REQUESTS_MAX, |(span, held, target)| async move {
            let bytes = self.read_span(&span, &target.transfer).await?;
            blocking(move || yielding(is_bulk, || target.write(&span, &bytes)).map(|()| drop(held))).await
        });
        // Without the box, the compiler cannot prove that this future is `Send`.
        written.boxed().await?;
        // Set attributes in reverse order, children first, since a directory's mode may block access to them.
        blocking(move || {
            target.each_entry((0..target.tree.entries.len() as u32).rev(), Target::set_attributes)
        })
        .await
    }
}

struct Target {
    key: KeyStore,
    path: PathBuf,
    root: OwnedFd,
    /// The save's tree. Once the files exist, it keeps only the extents to download, sorted by location.
    tree: Tree,
    first_entries: Vec<Option<u32>>,
    transfer: Arc<Transfer>,
}

impl Target {
    fn each_entry(
        &self,
        mut entries: impl Iterator<Item = u32>,
        mut action: impl FnMut(&Self, &mut Cursor<'_>, u32) -> rustix::io::Result<()>,
    ) -> Result<()> {
        let mut cursor = Cursor::new(&self.root);
        entries.try_for_each(|entry| {
            self.transfer.step(0)?;
            action(self, &mut cursor, entry)
                .map_err(|error| disk_error("create", &self.path, &self.tree.path(entry), error))
        })
    }

    fn create(&self, cursor: &mut Cursor<'_>, entry: u32) -> rustix::io::Result<()> {
        let tree = &self.tree;
        let private = Mode::RUSR | Mode::WUSR;
        let dir = cursor.directory(tree, tree.parent(entry))?;
        let name = tree.name(entry);
        let node = tree.node(entry);
        if let Some(first) = self.first_entries[tree.node_index(entry)].filter(|&first| first != entry) {
            let mut other = Cursor::new(&self.root);
            let first_dir = other.directory(tree, tree.parent(first))?;
            return fs::linkat(first_dir, tree.name(first), dir, name, AtFlags::empty());
        }
        match node.kind {
            Kind::Directory => fs::mkdirat(dir, name, Mode::RWXU),
            Kind::Symlink => fs::symlinkat(tree.target(entry), dir, name),
            Kind::Fifo => fs::mknodat(dir, name, FileType::Fifo, private, 0),
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                fs::ftruncate(fs::openat(dir, name, flags, private)?, node.size)
            }
        }
    }

    /// Creates all entries, reusing content from `earlier`. Returns the extents still to download.
    fn create_from(&self, earlier: &EarlierCheckout) -> Result<Vec<FileExtent>> {
        let tree = &self.tree;
        let mut earlier = earlier.reader();
        let mut is_linked = vec![false; tree.nodes.len()];
        self.each_entry(1..tree.entries.len() as u32, |target, cursor, entry| {
            let node = tree.node_index(entry);
            let dir = cursor.directory(tree, tree.parent(entry))?;
            if target.first_entries[node] == Some(entry) && earlier.link(tree, entry, dir).is_some() {
                is_linked[node] = true;
                target.transfer.progress.advance(tree.node(entry).size);
                return Ok(());
            }
            target.create(cursor, entry)
        })?;
        let mut cursor = Cursor::new(&self.root);
        let mut missing = Vec::new();
        for wanted in tree.extents.iter().filter(|it| !is_linked[it.node as usize]) {
            let entry = self.first_entries[wanted.node as usize];
            let Some((entry, data)) = entry.zip(earlier.read(&wanted.extent.chunk)) else {
                missing.push(*wanted);
                continue;
            };
            self.open(&mut cursor, entry)
                .and_then(|file| file.write_all_at(&data, wanted.extent.position))
                .map_err(|error| disk_error("write", &self.path, &tree.path(entry), error))?;
            self.transfer.step(data.len())?;
        }
        Ok(missing)
    }

    fn open(&self, cursor: &mut Cursor<'_>, entry: u32) -> io::Result<File> {
        let dir = cursor.directory(&self.tree, self.tree.parent(entry))?;
        Ok(open_in(dir, self.tree.name(entry), OFlags::WRONLY)?.into())
    }

    /// Writes the file chunks that lie in `prefix`, the already downloaded start of the manifest object, and
    /// removes them from `spans`. Frees `prefix`.
    fn write_tail(&self, id: SaveId, spans: &mut Vec<Span>, prefix: Prefix) -> Result<()> {
        let Some((prefix, _permit)) = prefix else { return Ok(()) };
        let manifest = ObjectName { save: id, part: 0 };
        let mut tail =
            spans.extract_if(.., |span| span.object.name() == manifest && span.bytes.end <= prefix.len());
        tail.try_for_each(|span| self.write(&span, &prefix[span.bytes.clone()]))
    }

    fn write(&self, span: &Span, bytes: &[u8]) -> Result<()> {
        let tree = &self.tree;
        let mut cursor = Cursor::new(&self.root);
        for extents in tree.extents[span.chunks.clone()].chunk_by(|a, b| a.node == b.node) {
            let Some(entry) = self.first_entries[extents[0].node as usize] else { continue };
            let failed = |error: io::Error| disk_error("write", &self.path, &tree.path(entry), error);
            let file = self.open(&mut cursor, entry).map_err(failed)?;
            for extent in extents.iter().map(|it| it.extent) {
                let data = self.key.verified(&extent.chunk, span, bytes)?;
                file.write_all_at(&data, extent.position).map_err(failed)?;
                self.transfer.step(data.len())?;
            }
        }
        Ok(())
    }

    fn set_attributes(&self, cursor: &mut Cursor<'_>, entry: u32) -> rustix::io::Result<()> {
        let tree = &self.tree;
        let dir = cursor.directory(tree, tree.parent(entry))?;
        let name = tree.name(entry);
        let node = tree.node(entry);
        let name_or_dot = if entry == ROOT { b"." } else { name };
        let time = Timespec { tv_sec: node.mtime_seconds, tv_nsec: node.mtime_nanos.into() };
        let times = Timestamps { last_access: time, last_modification: time };
        fs::utimensat(dir, name_or_dot, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        // Skip symbolic links: they have no mode, and `chmod` would follow them.
        if node.kind != Kind::Symlink {
            let set = |mode| fs::chmodat(dir, name_or_dot, mode, AtFlags::empty());
            let mode = Mode::from_raw_mode(node.mode);
            // Retry without the setgid bit, which systemd's `RestrictSUIDSGID=` forbids even on directories.
            set(mode)
                .or_else(|error| if error == Errno::PERM { set(mode - Mode::SGID) } else { Err(error) })?;
        }
        let uid = Some(Uid::from_raw(node.uid));
        let gid = Some(Gid::from_raw(node.gid));
        match fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH) {
            // Keep the current owner if this process is not root, or its user namespace lacks the saved one.
            Err(Errno::PERM | Errno::INVAL) => Ok(()),
            result => result,
        }
    }
}
