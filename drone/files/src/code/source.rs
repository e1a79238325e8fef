//! Lists the code in a directory, and checks its limits before anything is uploaded.

use super::rules::{IGNORE_FILE, IgnoreFile, Inclusion, inclusion, points_outside};
use crate::format::tree::{DATA_BYTES_MAX, DEPTH_MAX, ENTRIES_MAX, Kind, NAMES_BYTES_MAX, is_valid_name};
use crate::store::error::{FilesError, Result};
use holdfast_types::written::read_text;
use std::fmt::Display;
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const IGNORE_FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone)]
pub(super) struct SourceEntry {
    /// The index of the parent directory's entry, which comes earlier. `None` for the root.
    pub parent: Option<usize>,
    pub path: PathBuf,
    pub kind: Kind,
    pub target: PathBuf,
}

impl SourceEntry {
    pub fn name(&self) -> &[u8] {
        self.path.file_name().unwrap_or_default().as_bytes()
    }
}

/// The listing of a directory with code. Its paths are relative to that directory.
#[derive(Debug, Clone, Default)]
pub struct CodeSource {
    pub(super) root: PathBuf,
    pub(super) entries: Vec<SourceEntry>,
    names_bytes: usize,
    pub files: u64,
    pub bytes: u64,
    /// How many paths `.holdfastignore` has left out. A directory counts once.
    pub ignored: u64,
    /// The `.git`, `.env` and `.env.*` paths that were left out because no pattern names them.
    pub left_out_by_default: Vec<PathBuf>,
    /// Sockets, FIFOs and devices, which are left out.
    pub special_files: Vec<PathBuf>,
    /// The symbolic links that point outside the directory. They are stored unchanged.
    pub outside_links: Vec<PathBuf>,
}

pub(super) fn unreadable(path: &Path, why: impl Display) -> FilesError {
    FilesError::Disk(format!("cannot read {}: {why}", path.display()))
}

impl CodeSource {
    /// Lists `dir` without reading its files. Blocks.
    pub fn scan(dir: &Path) -> Result<Self> {
        let root = fs::canonicalize(dir).map_err(|error| unreadable(dir, error))?;
        let top =
            SourceEntry { parent: None, path: PathBuf::new(), kind: Kind::Directory, target: PathBuf::new() };
        let mut source = Self { root, entries: vec![top], ..Self::default() };
        source.add_children(0, &mut Vec::new())?;
        if source.files == 0 {
            let but = if source.ignored > 0 { " besides those that .holdfastignore leaves out" } else { "" };
            return Err(FilesError::Invalid(format!("{} has no files to upload{but}", dir.display())));
        }
        Ok(source)
    }

    pub fn file_paths(&self) -> impl Iterator<Item = &Path> {
        self.entries.iter().filter(|entry| entry.kind == Kind::File).map(|entry| entry.path.as_path())
    }

    fn add_children(&mut self, parent: usize, rules: &mut Vec<IgnoreFile>) -> Result<()> {
        let relative = self.entries[parent].path.clone();
        let dir: PathBuf = self.root.iter().chain(&relative).collect();
        let children = fs::read_dir(&dir).and_then(|children| children.collect::<io::Result<Vec<_>>>());
        let mut children = children.map_err(|error| unreadable(&dir, error))?;
        children.sort_by_cached_key(DirEntry::file_name);
        let outer_rules = rules.len();
        if let Some(at) = children.iter().position(|child| child.file_name() == IGNORE_FILE) {
            let path = children.remove(at).path();
            if !path.is_file() {
                return Err(unreadable(&path, "it is not a regular file"));
            }
            let text = File::open(&path).and_then(|file| read_text(file, IGNORE_FILE_BYTES_MAX));
            let text = text.map_err(|error| unreadable(&path, error))?;
            rules.push(IgnoreFile::parse(&relative, &text).map_err(|why| unreadable(&path, why))?);
        }
        for child in children {
            let path = relative.join(child.file_name());
            let is_directory = child.file_type().map_err(|error| unreadable(&child.path(), error))?.is_dir();
            match inclusion(rules, &path, is_directory) {
                Inclusion::Ignored => self.ignored += 1,
                Inclusion::LeftOutByDefault => self.left_out_by_default.push(path),
                Inclusion::Included => self.add(parent, path, rules)?,
            }
        }
        rules.truncate(outer_rules);
        Ok(())
    }

    fn add(&mut self, parent: usize, path: PathBuf, rules: &mut Vec<IgnoreFile>) -> Result<()> {
        let absolute = self.root.join(&path);
        let metadata = fs::symlink_metadata(&absolute).map_err(|error| unreadable(&absolute, error))?;
        let mut entry =
            SourceEntry { parent: Some(parent), path, kind: Kind::Directory, target: PathBuf::new() };
        if metadata.is_file() {
            entry.kind = Kind::File;
            self.files += 1;
            self.bytes = self.bytes.saturating_add(metadata.len());
        } else if metadata.is_symlink() {
            entry.kind = Kind::Symlink;
            entry.target = fs::read_link(&absolute).map_err(|error| unreadable(&absolute, error))?;
            if points_outside(&entry.path, &entry.target) {
                self.outside_links.push(entry.path.clone());
            }
        } else if !metadata.is_dir() {
            self.special_files.push(entry.path);
            return Ok(());
        }
        self.names_bytes += entry.name().len() + entry.target.as_os_str().len();
        self.check_limits(&entry)?;
        self.entries.push(entry);
        if metadata.is_dir() { self.add_children(self.entries.len() - 1, rules) } else { Ok(()) }
    }

    fn check_limits(&self, next: &SourceEntry) -> Result<()> {
        let limit = if self.bytes > DATA_BYTES_MAX {
            format!("{} GiB", DATA_BYTES_MAX >> 30)
        } else if self.entries.len() > ENTRIES_MAX {
            format!("{ENTRIES_MAX} files, directories and links")
        } else if next.path.components().count() > DEPTH_MAX {
            format!("{DEPTH_MAX} levels of directories")
        } else if self.names_bytes > NAMES_BYTES_MAX {
            format!("{} MiB of names and link targets", NAMES_BYTES_MAX >> 20)
        } else if !is_valid_name(next.name()) {
            "255 bytes for a name".to_owned()
        } else {
            return Ok(());
        };
        Err(FilesError::TooLarge(format!(
            "the code exceeds the limit of {limit} at {}; list what backends do not need in {IGNORE_FILE}",
            next.path.display()
        )))
    }
}
