//! A key in a store of its own, and directories to save.

use holdfast_files::{Exclude, FilesError, KEEP_MS_DEFAULT, KeyStore, NewSave, Progress, Store};
use holdfast_test_s3::S3;
use holdfast_types::files::{Generation, Save, SaveFormat, SaveId, SaveKind};
use rustix::fs::{self as at, AtFlags, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub const BLOCK: usize = 64 << 10;
pub const MIB: usize = 1 << 20;

pub struct Bench {
    pub store: Store,
    pub key: KeyStore,
    /// The directory that is saved.
    pub dir: PathBuf,
    root: tempfile::TempDir,
    counter: AtomicU64,
}

impl Bench {
    pub async fn new() -> Self {
        Self::open(|root| Store::open_with(&format!("file://{}/store", root.display()), [])).await
    }

    pub async fn on(s3: &S3) -> Self {
        Self::open(|_| Store::open_with(&s3.url(), s3.variables())).await
    }

    async fn open(open: impl FnOnce(&Path) -> Result<Store, FilesError>) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (store, dir) = (open(root.path()).unwrap(), root.path().join("dir"));
        store.claim("cluster", 1).await.unwrap();
        fs::create_dir(&dir).unwrap();
        Self { key: store.key("space", "key"), store, dir, root, counter: AtomicU64::new(1) }
    }

    pub fn unused_path(&self) -> PathBuf {
        self.root.path().join(self.counter.fetch_add(1, Relaxed).to_string())
    }

    pub fn write(&self, name: &str, data: impl AsRef<[u8]>) {
        fs::write(self.dir.join(name), data).unwrap();
    }

    pub fn write_at(&self, name: &str, offset: usize, data: &[u8]) {
        let file = File::options().create(true).truncate(false).write(true).open(self.dir.join(name));
        file.unwrap().write_all_at(data, offset as u64).unwrap();
    }

    pub fn next(&self, parent: Option<Save>) -> NewSave {
        new_save(id(self.counter.fetch_add(1, Relaxed)), SaveKind::End, parent.map(|parent| parent.id))
    }

    pub async fn try_save(&self, parent: Option<Save>) -> Result<Save, FilesError> {
        self.save_as(self.next(parent)).await
    }

    pub async fn save_as(&self, new: NewSave) -> Result<Save, FilesError> {
        self.key.save(&self.dir, &Exclude::default(), None, new, &Progress::default()).await
    }

    pub async fn save(&self, parent: Option<Save>) -> Save {
        self.try_save(parent).await.unwrap()
    }

    pub async fn download(&self, id: SaveId) -> Result<PathBuf, FilesError> {
        let dir = self.unused_path();
        self.key.download(id, &dir, &Progress::default()).await.map(|()| dir)
    }

    pub async fn export(&self, id: SaveId) -> Result<PathBuf, FilesError> {
        let path = self.unused_path();
        self.key.export(id, File::create(&path).unwrap(), &Progress::default()).await.map(|()| path)
    }

    pub async fn import(&self, archive: Vec<u8>) -> Result<Save, FilesError> {
        self.key.import(std::io::Cursor::new(archive), self.next(None), &Progress::default()).await
    }

    pub async fn assert_restores(&self, save: Save) {
        assert_eq!(snapshot(&self.download(save.id).await.unwrap()), snapshot(&self.dir));
    }

    /// The objects of a `file://` store that has one key, in order.
    pub fn objects(&self) -> Vec<PathBuf> {
        let children = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let mut objects: Vec<_> = children(self.root.path().join("store/keys")).flat_map(children).collect();
        objects.sort();
        objects
    }
}

/// A user who is not root cannot remove read-only directories in the usual way.
impl Drop for Bench {
    fn drop(&mut self) {
        let _ = holdfast_files::remove_tree(self.root.path());
    }
}

pub fn id(sequence: u64) -> SaveId {
    SaveId { generation: Generation { epoch: 1, token: 1 }, sequence }
}

pub fn new_save(id: SaveId, kind: SaveKind, parent: Option<SaveId>) -> NewSave {
    NewSave {
        id,
        kind,
        parent,
        donor: None,
        logged_head: None,
        reuses: true,
        format: SaveFormat::V2,
        now_ms: id.sequence,
        keep_ms: KEEP_MS_DEFAULT,
    }
}

pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut data);
    data
}

/// Describes each entry of `dir` with all that a save must restore.
pub fn snapshot(dir: &Path) -> BTreeMap<String, String> {
    fn add(path: &Path, shown: String, into: &mut BTreeMap<String, String>) {
        let meta = fs::symlink_metadata(path).unwrap();
        let content = match FileType::from_raw_mode(meta.mode()) {
            FileType::Directory => {
                // The short path of a descriptor reaches entries beyond PATH_MAX.
                let open = File::open(path).unwrap();
                for entry in
                    fs::read_dir(format!("/proc/self/fd/{}", open.as_raw_fd())).unwrap().map(Result::unwrap)
                {
                    add(
                        &entry.path(),
                        format!("{shown}/{}", entry.file_name().as_bytes().escape_ascii()),
                        into,
                    );
                }
                String::new()
            }
            FileType::RegularFile => format!("{} links, {}", meta.nlink(), content_hash(path, meta.len())),
            FileType::Symlink => format!("{} links, {:?}", meta.nlink(), fs::read_link(path).unwrap()),
            _ => String::new(),
        };
        let (owner, time) = ((meta.uid(), meta.gid()), (meta.mtime(), meta.mtime_nsec()));
        into.insert(shown, format!("{:o} {owner:?} {time:?} {content}", meta.mode()));
    }
    let mut entries = BTreeMap::new();
    add(dir, ".".into(), &mut entries);
    entries
}

/// Skips holes, and does not tell them from zeros.
fn content_hash(path: &Path, size: u64) -> String {
    let (file, mut hasher, mut next) = (File::open(path).unwrap(), blake3::Hasher::new(), 0);
    while let Ok(data) = at::seek(&file, SeekFrom::Data(next)) {
        let start = data - data % BLOCK as u64;
        let mut block = vec![0; BLOCK.min((size - start) as usize)];
        file.read_exact_at(&mut block, start).unwrap();
        if block != [0; BLOCK][..block.len()] {
            hasher.update(&start.to_le_bytes()).update(&block);
        }
        next = start + BLOCK as u64;
    }
    format!("{size} bytes, {}", hasher.finalize())
}

/// Makes `depth` directories in each other, and returns the last.
pub fn nest(dir: &Path, name: &str, depth: usize) -> OwnedFd {
    (0..depth).fold(File::open(dir).unwrap().into(), |dir: OwnedFd, _| {
        at::mkdirat(&dir, name, Mode::RWXU).unwrap();
        at::openat(&dir, name, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).unwrap()
    })
}

pub fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

pub fn set_time(path: &Path, tv_sec: i64, tv_nsec: i64) {
    let time = Timespec { tv_sec, tv_nsec };
    let times = Timestamps { last_access: time, last_modification: time };
    at::utimensat(at::CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

/// Fills the bench's directory with all that both a save and GNU tar can restore. Returns the directory that its links lead to.
pub fn odd_tree(bench: &Bench) -> PathBuf {
    let (dir, outside) = (&bench.dir, bench.unused_path());
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "outside").unwrap();
    let long = "n".repeat(255);
    for name in ["empty", "read-only/below", "shared", &format!("{long}/{long}")] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    bench.write("nothing", "");
    bench.write("zeros", vec![0; 2 * BLOCK + 1]);
    bench.write("large", noise(1, 5 * MIB + 7));
    bench.write("read-only/below/twin", noise(1, 2 * BLOCK));
    bench.write(&format!("{long}/{long}/line\nbreak = é"), "long");
    fs::write(dir.join(OsStr::from_bytes(b"not \xff\xfe UTF-8")), "odd").unwrap();
    for at in 0..30 {
        bench.write_at("sparse", (at << 35) + BLOCK - 3, b"across two blocks");
    }
    File::options().write(true).open(dir.join("sparse")).unwrap().set_len(1 << 40).unwrap();
    symlink(&outside, dir.join("way out")).unwrap();
    symlink(outside.join("secret"), dir.join("read-only/secret")).unwrap();
    symlink(format!("../{long}"), dir.join("dangling")).unwrap();
    fs::hard_link(dir.join("large"), dir.join("read-only/hard")).unwrap();
    fs::hard_link(dir.join(format!("{long}/{long}/line\nbreak = é")), dir.join("shared/hard")).unwrap();
    at::mknodat(at::CWD, dir.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    if rustix::process::geteuid().is_root() {
        for (name, owner) in [("", 1234), ("large", 4_000_000_000), ("dangling", 77), ("shared", 5)] {
            lchown(dir.join(name), Some(owner), Some(owner + 1)).unwrap();
        }
    }
    for (name, mode) in [("read-only", 0o500), ("shared", 0o3775), ("large", 0o440), ("", 0o751)] {
        set_mode(dir.join(name), mode);
    }
    for (name, seconds) in [("nothing", -5), ("dangling", 7), ("read-only", 1 << 30), ("", 99)] {
        set_time(&dir.join(name), seconds, 123_456_789);
    }
    outside
}
