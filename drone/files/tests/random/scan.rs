//! The full scan that saves are compared with. It shares no code with them, and trusts no file's times.

use rustix::fs::SeekFrom;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// One pattern of each kind. [`is_excluded`] says what they mean.
pub const PATTERNS: [&str; 5] = ["*.log", "!keep.log", "cache/", "/a/b", "c/*/d"];

const CHUNK_BYTES: usize = 256 << 10;
static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

fn is_excluded(path: &Path, is_dir: bool) -> bool {
    let names: Vec<&str> = path.iter().map(|name| name.to_str().unwrap()).collect();
    match names[..] {
        [] | [.., "keep.log"] => false,
        ["a", "b"] | ["c", _, "d"] => true,
        [.., "cache"] => is_dir,
        [.., name] => name.ends_with(".log"),
    }
}

/// Everything that a save must restore of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    is_dir: bool,
    mode: u32,
    owner: (u32, u32),
    modified: (i64, i64),
    content: String,
    /// The first of the inode's names that are saved. Links outside the directory and excluded ones do not
    /// count.
    first_name: PathBuf,
}

#[derive(Clone)]
pub struct Scan(BTreeMap<PathBuf, Entry>);

impl Scan {
    pub fn without_directory_times(mut self) -> Self {
        self.0.values_mut().filter(|entry| entry.is_dir).for_each(|entry| entry.modified = (0, 0));
        self
    }

    #[track_caller]
    pub fn assert_is_saved_as(&self, saved: &Self, context: &str) {
        let paths: BTreeSet<_> = self.0.keys().chain(saved.0.keys()).collect();
        let differences: Vec<_> = paths
            .into_iter()
            .map(|path| (path, self.0.get(path), saved.0.get(path)))
            .filter(|(_, actual, saved)| actual != saved)
            .map(|(path, actual, saved)| format!("{path:?}\n  on disk {actual:?}\n  saved   {saved:?}"))
            .collect();
        assert!(differences.is_empty(), "{context}:\n{}", differences.join("\n"));
    }
}

pub struct Scanner {
    root: PathBuf,
    has_patterns: bool,
    /// Files stay open between scans. Opening one raises an event, which would reveal a change that has
    /// raised none.
    readers: HashMap<u64, File>,
}

impl Scanner {
    pub fn new(root: &Path, has_patterns: bool) -> Self {
        Self { root: root.to_owned(), has_patterns, readers: HashMap::new() }
    }

    /// Closes a file that is about to lose its last name, so that the file system can reuse its inode number.
    pub fn release(&mut self, path: &Path) {
        if let Some(meta) = fs::symlink_metadata(path).ok().filter(|meta| meta.nlink() == 1) {
            self.readers.remove(&meta.ino());
        }
    }

    pub fn scan(&mut self) -> Scan {
        let mut entries = BTreeMap::new();
        let mut first_names = HashMap::new();
        let mut pending = BTreeSet::from([PathBuf::new()]);
        while let Some(name) = pending.pop_first() {
            let path = self.root.join(&name);
            let meta = fs::symlink_metadata(&path).unwrap();
            if self.has_patterns && is_excluded(&name, meta.is_dir()) {
                continue;
            }
            let mut content = String::new();
            if meta.is_dir() {
                pending.extend(fs::read_dir(&path).unwrap().map(|it| name.join(it.unwrap().file_name())));
            } else if meta.is_symlink() {
                content = fs::read_link(&path).unwrap().display().to_string();
            } else if meta.is_file() && meta.len() > 0 {
                let file = self.readers.entry(meta.ino()).or_insert_with(|| File::open(&path).unwrap());
                content = describe_content(file, meta.len());
            }
            let entry = Entry {
                is_dir: meta.is_dir(),
                mode: meta.mode(),
                owner: (meta.uid(), meta.gid()),
                modified: (meta.mtime(), meta.mtime_nsec()),
                content,
                first_name: first_names.entry(meta.ino()).or_insert_with(|| name.clone()).clone(),
            };
            entries.insert(name, entry);
        }
        self.readers.retain(|inode, _| first_names.contains_key(inode));
        Scan(entries)
    }
}

/// Holes count as zeros. The first chunk is read even if the file system calls it a hole, as a check on saves
/// that skip holes.
fn describe_content(file: &File, size: u64) -> String {
    let mut hasher = blake3::Hasher::new();
    let mut next = Some(0);
    while let Some(start) = next {
        let mut chunk = vec![0; CHUNK_BYTES.min((size - start) as usize)];
        file.read_exact_at(&mut chunk, start).unwrap();
        if chunk != ZEROS[..chunk.len()] {
            hasher.update(&start.to_le_bytes()).update(&chunk);
        }
        let data = rustix::fs::seek(file, SeekFrom::Data(start + CHUNK_BYTES as u64));
        next = data.ok().map(|data| data - data % CHUNK_BYTES as u64);
    }
    format!("{size} bytes, {}", &hasher.finalize().to_hex()[..16])
}
